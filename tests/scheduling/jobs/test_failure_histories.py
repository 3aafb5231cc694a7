"""Which failed attempts still count after a new master takes over."""

import msgspec
import pytest
from scheduling_fakes import FakeCluster, died, failed_at, items, job, member, scheduler_of

from map_reduce.messages import AttemptEnded, TaskRules
from map_reduce.scheduling.jobs.commits import GATHER_S
from map_reduce.scheduling.jobs.stored_state import FAILURE_HISTORIES_BYTES_MAX, Shard

A, B, C = member(1), member(2), member(3)
ANY = TaskRules(skips=True, skips_share_max=1.0)


def cluster_of(splits=3, rules=None, slots=2, **settings):
    spec = msgspec.structs.replace(job(*map(items, range(splits))), rules=rules or TaskRules())
    cluster = FakeCluster(scheduler_of(spec, **settings))
    cluster.join(A, B, C, slots=slots)
    cluster.take_all()
    return cluster


def fail(cluster, outcome, task=0, phase="map"):
    cluster.end_one(phase, task, outcome)
    cluster.take_all()


def write_all(cluster):
    cluster.tick(GATHER_S)
    cluster.take_all()


def starts_of(cluster, task=0):
    return [start for start in cluster.all_starts if start.attempt.task == task]


@pytest.mark.parametrize("splits", [1, 3])
def test_recorded_failure_still_counts_after_takeover(splits):
    cluster = cluster_of(splits, attempts_max=10)
    fail(cluster, failed_at("map", 7))
    write_all(cluster)
    cluster.take_over()
    fail(cluster, failed_at("map", 7))
    assert cluster.ending.failure
    assert "The same happened in attempt 1 on" in cluster.ending.failure.message


def test_unrecorded_failure_does_not_count_after_takeover():
    cluster = cluster_of(attempts_max=10)
    fail(cluster, failed_at("map", 7))
    for node in cluster.nodes.values():
        # Nodes do not report failures again after a takeover.
        node.kept.clear()
    cluster.take_over()
    fail(cluster, failed_at("map", 7))
    assert cluster.ending is None
    fail(cluster, failed_at("map", 7))
    assert cluster.ending.failure


def test_new_master_retries_crashed_task_on_another_node_with_tracing():
    cluster = cluster_of(attempts_max=10)
    where = starts_of(cluster)[0].node
    fail(cluster, died())
    write_all(cluster)
    at, attempt = next(one for one in cluster.running() if one[1].task == 0)
    cluster.crash(at, noticed=False)
    cluster.take_over()
    last = starts_of(cluster)[-1]
    assert last.careful
    assert last.node not in (where, at)
    assert last.attempt.epoch == attempt.epoch + 1


def test_new_master_also_skips_record_that_crashed_worker():
    cluster = cluster_of(rules=ANY)
    fail(cluster, failed_at("map", 7, "SIGSEGV", sure=True))
    write_all(cluster)
    at, _ = next(one for one in cluster.running() if one[1].task == 0)
    cluster.crash(at)
    cluster.take_over()
    (known,) = starts_of(cluster)[-1].skipping.known
    assert known.position == 7


def test_bad_record_is_remembered_after_output_loss_and_takeover():
    cluster = cluster_of(rules=ANY)
    fail(cluster, failed_at("map", 7, "SIGSEGV", sure=True))
    at, attempt = next(one for one in cluster.running() if one[1].task == 0)
    cluster.feed(cluster.end(at, attempt))
    write_all(cluster)
    cluster.crash(at)
    cluster.take_over()
    (known,) = starts_of(cluster)[-1].skipping.known
    assert known.position == 7


def test_failure_reported_to_both_masters_counts_once():
    cluster = cluster_of(attempts_max=10)
    at, attempt = next(one for one in cluster.running() if one[1].task == 0)
    work = cluster.nodes[at].running[attempt]
    fail(cluster, failed_at("map", 7))
    write_all(cluster)
    # The acknowledgement was lost, so the node sends its report again.
    cluster.nodes[at].running[attempt] = work
    cluster.take_over()
    cluster.feed(AttemptEnded(attempt, attempt.epoch, at, failed_at("map", 7)))
    assert cluster.ending is None
    assert len(cluster.scheduler.ledger.maps[0].endings) == 1
    cluster.take_all()
    cluster.settle()
    assert cluster.ending.failure is None
    cluster.check_result()


def test_failure_history_is_committed_in_same_batch_as_results():
    cluster = cluster_of(2)
    cluster.writes_at_once = False
    fail(cluster, died())
    for at, attempt in list(cluster.running()):
        cluster.feed(cluster.end(at, attempt))
    (batch,) = cluster.batches
    assert set(batch.map_tasks) == {0, 1}, "one batch has all of it, at once"
    assert [trouble.task for _, shard in batch.shards for trouble in shard.troubles] == [0]


@pytest.mark.long
def test_shard_size_is_bounded_despite_many_failures():
    cluster = cluster_of(200, rules=ANY, slots=100, attempts_max=10)
    long = failed_at("map", 7, "ValueError")
    bad = msgspec.structs.replace(long.suspect.bad, record="x" * 1000)
    long = msgspec.structs.replace(long, suspect=msgspec.structs.replace(long.suspect, bad=bad))
    for task in range(200):
        fail(cluster, long, task)
    write_all(cluster)
    shards = [shard for batch in cluster.all_batches for _, shard in batch.shards]
    assert max(len(shard.troubles) for shard in shards) > 20
    assert max(len(shard.encode()) for shard in shards) < 1.5 * FAILURE_HISTORIES_BYTES_MAX
    assert all(Shard.decode(shard.encode()) == shard for shard in shards)
