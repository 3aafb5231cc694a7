"""Job statistics include each committed task exactly once, even after a takeover."""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from scheduling_fakes import FakeCluster, items, job, member, scheduler_of, sizes_of

from map_reduce.messages import (
    AttemptId,
    BlockItems,
    BlockRef,
    Counts,
    Figures,
    Functions,
    MapOutput,
    OutputPart,
    PartItems,
    Progress,
    ReduceOutput,
    Spread,
    names,
)
from map_reduce.scheduling.jobs.events import AttemptRefused
from map_reduce.scheduling.jobs.ledger import Ledger
from map_reduce.scheduling.jobs.states import TaskStep
from map_reduce.scheduling.jobs.stats import (
    InputMetrics,
    compute_metrics,
    count_replica_bytes,
    estimate_disk_usage,
    summarize_distribution,
)
from map_reduce.util.hints import describe_full_disk


def counts(task):
    """Return counts that are unique to this task."""
    wall_s = 1.0 + task
    return Counts(10, 100 + task, 0, 0, 2.0**-task, wall_s, wall_s / 2, wall_s / 4, 1000 * task)


def cluster_of(splits, *nodes):
    cluster = FakeCluster(scheduler_of(job(*splits)))
    cluster.join(*nodes)
    return cluster


def end_map(cluster, task):
    at, attempt = [(at, id_) for at, id_ in cluster.running() if id_.task == task][-1]
    partitions = cluster.scheduler.ledger.partitions
    name = f"{task}-{attempt.epoch}.{attempt.number}"
    cluster.nodes[at].outputs[name] = task
    output = MapOutput(name, sizes_of(task, partitions), counts(task))
    cluster.feed(cluster.end(at, attempt, output))


def figures(cluster):
    return cluster.scheduler.figures()


def test_final_stats_aggregate_committed_tasks():
    cluster = cluster_of(map(items, range(4)), member(1), member(2))
    cluster.take_all()
    for task in range(4):
        end_map(cluster, task)
    cluster.settle()
    result = cluster.scheduler.ending.figures
    assert result == figures(cluster)
    assert result.cpu_s == 1.0 + 0.5 + 0.25 + 0.125
    assert result.watched_s == pytest.approx(2 * result.in_user_code_s) == 5.0
    assert result.input_bytes == 4 * 100 + 6
    assert result.spilled_bytes == 6000
    partitions = cluster.scheduler.ledger.partitions
    written = [sizes_of(task, partitions) for task in range(4)]
    assert result.shuffled_bytes == sum(map(sum, written)) == result.reduce_bytes.total
    assert result.partition_bytes == summarize_distribution(map(sum, zip(*written, strict=True)))
    assert result.map_s == Spread(4, 10.0, 3.0, 4.0)
    assert (
        result.reduce_s.count == result.reduce_bytes.count == len(cluster.scheduler.ledger.finals)
    )
    assert (result.nodes, result.slots, result.partitions) == (2, 4, partitions)
    assert (result.attempts, result.repeated) == (4 + result.reduce_s.count, 0)


def test_stats_include_all_attempts_but_exclude_lost_work():
    cluster = cluster_of(map(items, range(4)), member(1), member(2))
    cluster.take_all()
    end_map(cluster, 1)
    victim = next(task.output.node for task in cluster.scheduler.ledger.maps if task.output)
    assert figures(cluster).cpu_s == 0.5
    cluster.crash(victim)
    assert figures(cluster).cpu_s == 0.0
    cluster.settle()
    again = figures(cluster)
    assert again.repeated >= 1
    assert again.attempts == again.repeated + 4 + again.reduce_s.count


def test_stats_survive_takeover():
    cluster = cluster_of(map(items, range(4)), member(1), member(2))
    cluster.take_all()
    for task in (0, 2, 3):
        end_map(cluster, task)
    cluster.tick()
    before = figures(cluster)
    assert before.map_s.count == 3
    cluster.take_over()
    after = figures(cluster)
    assert after.cpu_s == before.cpu_s
    assert after.map_s == before.map_s
    assert after.partition_bytes == before.partition_bytes
    assert (after.attempts, after.repeated) == (before.attempts, 0)


@pytest.mark.parametrize(("name", "stored"), [("job/input/0", 750), ("another/result/0", 50)])
def test_stored_bytes_include_only_blocks_owned_by_job(name, stored):
    whole = BlockItems(BlockRef(name, 700, b""), 10, 0, False)
    cluster = cluster_of([whole], member(1))
    cluster.take_all()
    [(at, attempt)] = cluster.running()
    output = ReduceOutput(OutputPart(3, b"", BlockRef("out", 50, b"")), counts(0))
    cluster.feed(cluster.end(at, attempt, output))
    result = cluster.scheduler.ending.figures
    assert result.stored_bytes == stored
    assert result.split_bytes == Spread(1, 700.0, 700.0, 700.0)
    assert result.map_s.count == 1
    assert result.reduce_s.count == result.shuffled_bytes == 0


def test_disk_space_estimate_covers_input_shuffle_and_results():
    spec = job(BlockItems(BlockRef("job/input/0", 700, b""), 10, 0, False))
    mapping = Figures(stored_bytes=700, shuffle_moved_bytes=100, nodes=8)
    assert estimate_disk_usage(spec, mapping, Progress("map", 1, 4), 5) == 5 * 700 + 400
    reducing = Figures(stored_bytes=730, intermediate_bytes=30, shuffle_moved_bytes=400, nodes=8)
    assert estimate_disk_usage(spec, reducing, Progress("reduce", 4, 4, 1, 2), 5) == 3900 + 3 * 60


@pytest.mark.parametrize("is_full", [True, False])
def test_full_disk_failure_reports_required_space(is_full):
    reason = describe_full_disk(Path("data"), 200 << 20, 256 << 20, 0) if is_full else "no answer"
    whole = BlockItems(BlockRef("job/input/0", 70 << 20, b""), 10, 0, False)
    cluster = cluster_of([whole], member(1), member(2))
    while cluster.ending is None:
        while cluster.starts:
            start = cluster.starts.pop()
            cluster.feed(AttemptRefused(start.attempt, start.node, False, reason))
        cluster.wait(1)
    message = cluster.ending.failure.message
    assert ("56 MiB more must be free" in message) == is_full
    assert ("at least 140 MiB on the disks of 2 nodes" in message) == is_full
    assert ("reach each other" in message) != is_full


@given(st.lists(st.integers(0, 10**12)))
def test_spread_reports_count_total_median_and_maximum(values):
    result = summarize_distribution(values)
    assert (result.count, result.total) == (len(values), sum(values))
    if values:
        assert result.largest == max(values)
        assert sum(value < result.median for value in values) <= len(values) / 2
        assert sum(value > result.median for value in values) <= len(values) / 2


def test_each_metric_sums_its_own_count_over_the_right_tasks():
    fields = Counts.__struct_fields__
    unit = {name: number for number, name in enumerate(fields, 1)}

    def commit(task, output):
        task.step(TaskStep.STARTED)
        ledger.commit(task, AttemptId("job", task.phase, task.index, 0), member(1), output)

    def scale(factor):
        return Counts(**{name: factor * value for name, value in unit.items()})

    ledger = Ledger()
    ledger.create_map_tasks(replace(job(items(0), items(1)), partitions=3))
    for task, factor in zip(ledger.maps, (1, 10), strict=True):
        commit(task, MapOutput("", (10, 20, 40), scale(factor), stored_sizes=(1, 2, 4)))
    # The first reduce task has been replaced, and the last one is unfinished.
    ledger.create_reduce_tasks((0, 1, 2, 3))
    for task, factor in zip(ledger.finals[1:3], (100, 1000), strict=True):
        part = OutputPart(1, b"", BlockRef("job/result/0", factor, b""))
        commit(task, ReduceOutput(part, scale(factor)))
    ledger.finals[3].part = OutputPart(0, b"", None)
    nodes = cluster_of([], member(1), member(2), member(3)).scheduler.nodes
    result = compute_metrics(InputMetrics(Spread(), 7, "cached", 5, 3), 3, ledger, nodes, 5)
    assert (result.cpu_s, result.input_bytes) == (1111 * unit["user_s"], 11 * unit["bytes_in"])
    for name in (
        "watched_s",
        "in_user_code_s",
        "reading_s",
        "grouping_s",
        "writing_s",
        "spilled_bytes",
        "results_reused",
    ):
        assert getattr(result, name) == 1111 * unit[name], name
    for name in (
        "records_reused",
        "items_reused",
        "entries_unusable",
        "calls_started",
        "calls_retried",
    ):
        assert getattr(result, name) == 11 * unit[name], name
    assert (result.shuffled_bytes, result.shuffle_moved_bytes) == (140, 14)
    assert (result.stored_bytes, result.intermediate_bytes) == (1107, 5)
    assert (result.uploaded_bytes, result.copied_bytes, result.cache) == (3, 2 * 1103, "cached")
    assert (result.map_s.total, result.reduce_s.total) == (
        11 * unit["wall_s"],
        1100 * unit["wall_s"],
    )
    assert (result.reduce_s.count, result.reduce_bytes) == (2, Spread(3, 140, 40, 80))


def test_input_metrics_include_chunks_and_functions_of_job():
    name = names.result(AttemptId("job", "map", 0, 0), intermediate=True)
    intermediate = BlockRef(name, 1, b"")
    chunks = (b"inline", intermediate, BlockRef("other/0", 10, b""), BlockRef("job/0", 100, b""))
    spec = replace(
        job(PartItems(b"", None, 3, pieces=chunks)),
        functions=Functions(b"", BlockRef("job/functions", 1000, b""), b""),
        uploaded_bytes=5,
    )
    metrics = InputMetrics.of(spec)
    assert (metrics.stored_bytes, metrics.intermediate_bytes, metrics.uploaded_bytes) == (
        1101,
        1,
        5,
    )


def test_replica_bytes_are_limited_by_nodes_and_lower_for_intermediate_data():
    for nodes, replicas, expected in [(0, 5, 0), (1, 5, 0), (2, 5, 101), (3, 5, 201), (9, 5, 402)]:
        assert count_replica_bytes(101, 1, nodes, replicas) == expected
