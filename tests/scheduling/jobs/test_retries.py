"""Failed attempts: when a task is repeated, when a record is skipped, and when the job fails."""

import msgspec
import pytest
from scheduling_fakes import (
    FakeCluster,
    died,
    failed_at,
    items,
    job,
    member,
    raised,
    scheduler_of,
    sizes_of,
)

from map_reduce.messages import (
    AttemptEnded,
    BadRecord,
    Counts,
    Failed,
    Failure,
    MapOutput,
    OutputPart,
    RecordsReturned,
    ReduceOutput,
    Rest,
    Skipping,
    Tally,
    TaskRules,
)
from map_reduce.messages.tally import Handover
from map_reduce.messages.work import Cause
from map_reduce.scheduling.jobs.events import AttemptRefused
from map_reduce.scheduling.jobs.ledger import Ledger
from map_reduce.scheduling.jobs.placement import NodeTable
from map_reduce.scheduling.jobs.retries import KNOWN_BAD_MAX, RetryPolicy, count_records_to_keep
from map_reduce.scheduling.jobs.tasks import MapTask, StageTasks

A, B, C = member(1), member(2), member(3)
ANY = TaskRules(skips=True, skips_share_max=1.0)


def cluster_of(splits=3, rules=None, nodes=(A, B, C), **settings):
    spec = msgspec.structs.replace(job(*map(items, range(splits))), rules=rules or TaskRules())
    cluster = FakeCluster(scheduler_of(spec, **settings))
    cluster.join(*nodes)
    cluster.take_all()
    return cluster


def fail(cluster, outcome, task=0, phase="map"):
    cluster.end_one(phase, task, outcome)
    cluster.take_all()


def starts_of(cluster, task=0, phase="map"):
    return [s for s in cluster.all_starts if (s.attempt.phase, s.attempt.task) == (phase, task)]


def failure_of(cluster):
    assert cluster.ending.failure, cluster.ending
    return cluster.ending.failure


def timeout(suspect=None):
    return Failed(Failure("TaskTimeoutError", "too long"), retry=True, suspect=suspect)


def test_exception_is_retried_on_another_node_with_tracing():
    cluster = cluster_of()
    fail(cluster, failed_at("map", 7))
    first, second = starts_of(cluster)
    assert first.node != second.node
    assert (first.careful, second.careful) == (False, True)
    assert second.skipping is None
    cluster.settle()
    cluster.check_result()


def test_repeated_exception_at_same_record_fails_job():
    cluster = cluster_of(attempts_max=10)
    fail(cluster, failed_at("map", 7))
    first = starts_of(cluster)[0]
    fail(cluster, failed_at("map", 7))
    failure = failure_of(cluster)
    assert failure.kind == "MapError"
    assert failure.message.splitlines() == [
        "at record 7: ValueError",
        f"The same happened in attempt 1 on {first.node}, so it was not tried again.",
    ]


@pytest.mark.parametrize(
    "other", [failed_at("map", 8), failed_at("map", 7, "KeyError"), failed_at("reduce", 7), died()]
)
def test_different_failures_are_retried_up_to_attempt_limit(other):
    cluster = cluster_of(attempts_max=3)
    fail(cluster, failed_at("map", 7))
    fail(cluster, other)
    assert cluster.ending is None
    fail(cluster, failed_at("map", 9))
    assert "the last of 3 failed attempts" in failure_of(cluster).message


def test_transient_failures_at_same_record_are_retried_up_to_attempt_limit():
    cluster = cluster_of(attempts_max=3)
    fail(cluster, failed_at("map", 7, ""))
    fail(cluster, failed_at("map", 7, ""))
    assert cluster.ending is None
    fail(cluster, failed_at("map", 7, ""))
    assert "the last of 3 failed attempts" in failure_of(cluster).message


def test_timeout_is_retried_once():
    cluster = cluster_of(attempts_max=10)
    fail(cluster, timeout())
    assert cluster.ending is None
    fail(cluster, timeout())
    assert "The same happened in attempt 1" in failure_of(cluster).message


def test_non_retryable_failure_fails_job_immediately():
    cluster = cluster_of(rules=ANY)
    fail(cluster, raised())
    assert failure_of(cluster).message == "map raised ValueError"


def test_record_known_to_crash_worker_is_skipped_by_next_attempt():
    cluster = cluster_of(rules=ANY)
    fail(cluster, died())
    killer = failed_at("map", 7, "WorkerDiedError", sure=True)
    fail(cluster, killer)
    last = starts_of(cluster)[-1]
    assert last.careful
    assert last.skipping == Skipping(-1, (killer.suspect,), has_other_nodes=True, keeps_output=True)
    cluster.settle()
    cluster.check_result()
    tally = cluster.scheduler.ledger.tally.shown()
    assert (tally.records_skipped, tally.skipped) == (1, (killer.suspect.bad,))


def test_each_crashing_record_needs_one_extra_attempt():
    cluster = cluster_of(rules=ANY, attempts_max=2)
    fail(cluster, died())
    for position in range(50):
        fail(cluster, failed_at("map", position, "WorkerDiedError", sure=True))
    assert len(starts_of(cluster)) == 52
    cluster.settle()
    assert cluster.scheduler.ledger.tally.records_skipped == 50


def test_records_that_break_workers_do_not_count_as_crashes():
    cluster = cluster_of(rules=ANY)
    for position in range(KNOWN_BAD_MAX + 1):
        failed = failed_at("map", position, sure=True)
        fail(cluster, msgspec.structs.replace(failed, cause=Cause.BROKEN_WORKER))
    assert cluster.ending is None


def test_too_many_crashing_records_in_one_task_fail_job():
    cluster = cluster_of(rules=ANY)
    for position in range(KNOWN_BAD_MAX):
        fail(cluster, failed_at("map", position, sure=True))
    assert cluster.ending is None
    fail(cluster, failed_at("map", KNOWN_BAD_MAX, sure=True))
    assert "101 records of one task each caused an attempt to fail" in failure_of(cluster).message


@pytest.mark.parametrize("cause", ["", "WorkerDiedError"])
def test_suspected_record_is_skipped_after_second_failure(cause):
    cluster = cluster_of(rules=ANY)
    fail(cluster, failed_at("map", 7, cause))
    assert starts_of(cluster)[-1].skipping == Skipping(has_other_nodes=True, keeps_output=True)
    fail(cluster, failed_at("map", 7, cause))
    assert [known.position for known in starts_of(cluster)[-1].skipping.known] == [7]


def test_record_failing_in_attempt_and_backup_is_counted_once():
    cluster = cluster_of(splits=1, rules=TaskRules(True, 1), timeout_s=10.0)
    for _ in range(6):
        cluster.tick(1.0)
    cluster.take_all()
    assert len(starts_of(cluster, phase="map")) == 2
    for _ in range(2):
        cluster.end_one("map", 0, failed_at("map", 3, sure=True))
    cluster.take_all()
    assert cluster.ending is None
    assert [known.position for known in cluster.all_starts[-1].skipping.known] == [3]
    cluster.settle()
    assert cluster.scheduler.ledger.tally.records_skipped == 1


def test_failure_count_resets_when_bad_record_is_identified():
    cluster = cluster_of(rules=ANY, attempts_max=3)
    for position in range(10):
        fail(cluster, failed_at("map", position, ""))
        fail(cluster, failed_at("map", position, ""))
    assert cluster.ending is None
    cluster.settle()
    assert cluster.scheduler.ledger.tally.records_skipped == 10


def test_failures_without_known_record_still_fail_job_when_skipping_is_enabled():
    cluster = cluster_of(rules=ANY, attempts_max=3)
    for _ in range(3):
        fail(cluster, died())
    assert failure_of(cluster).kind == "WorkerDiedError"
    cluster = cluster_of(rules=ANY)
    fail(cluster, failed_at("combine", -1))
    fail(cluster, failed_at("combine", -1))
    assert "The same happened" in failure_of(cluster).message
    cluster = cluster_of(rules=ANY)
    fail(cluster, timeout())
    fail(cluster, timeout())
    assert failure_of(cluster).kind == "TaskTimeoutError"


def test_record_that_times_out_is_skipped():
    cluster = cluster_of(rules=ANY)
    fail(cluster, timeout())
    fail(cluster, timeout(failed_at("map", 3, sure=True).suspect))
    assert [known.position for known in starts_of(cluster)[-1].skipping.known] == [3]
    cluster.settle()
    cluster.check_result()


def test_remainder_of_divided_task_starts_with_zero_failures():
    cluster = cluster_of(splits=1, rules=ANY, nodes=(A,), attempts_max=2)
    fail(cluster, failed_at("map", 7, "WorkerDiedError"))
    attempt = cluster.all_starts[-1].attempt
    cluster.feed(RecordsReturned(attempt, 1, A, Rest(9, 10, 90, 0.0001, 0.0)))
    cluster.take_all()
    rest = cluster.all_starts[-1].attempt
    assert rest.first == 9
    cluster.feed(AttemptEnded(rest, 1, A, failed_at("map", 9, "WorkerDiedError")))
    assert cluster.ending is None


MANY = tuple(map(member, range(1, 8)))
NO_PACKAGE = Failed(Failure("MapError", "no module 'rare'"), retry=True, is_local=True)


def doubts(*records, is_local=True):
    return Failed(Failure("MapError", "no file"), True, is_local=is_local, doubtful=records)


def confirmed_in(cluster):
    return [start.skipping.confirmed for start in starts_of(cluster)]


@pytest.mark.parametrize("rules", [None, ANY])
def test_task_is_retried_until_it_reaches_node_with_required_package(rules):
    cluster = cluster_of(rules=rules, nodes=MANY)
    for _ in MANY[1:]:
        fail(cluster, NO_PACKAGE)
    assert {start.node for start in starts_of(cluster)} == set(MANY)
    cluster.settle()
    cluster.check_result()


def test_job_fails_and_lists_nodes_if_none_can_run_task():
    cluster = cluster_of(rules=ANY)
    for _ in range(5):
        fail(cluster, NO_PACKAGE)
    lines = failure_of(cluster).message.splitlines()
    assert lines[0] == "no module 'rare'"
    assert lines[-1].endswith(f"could run it: {A.address}, {B.address}, {C.address}.")


@pytest.mark.parametrize("outcome", [NO_PACKAGE, doubts(1)])
def test_retry_waits_for_busy_untried_node(outcome):
    cluster = cluster_of(splits=1, rules=ANY, nodes=(A, B))
    cluster.end_one("map", 0, outcome)
    second = cluster.starts.pop()
    cluster.feed(AttemptRefused(second.attempt, second.node, busy=True))
    assert not cluster.starts
    cluster.tick()
    assert [start.node for start in cluster.starts] == [second.node]


def test_only_records_that_fail_on_every_node_are_skipped():
    cluster = cluster_of(rules=ANY)
    fail(cluster, doubts(1, 2, 3))
    fail(cluster, doubts(2, 3, 4))
    fail(cluster, doubts(1, 3))
    assert len({start.node for start in starts_of(cluster)[:3]}) == 3
    assert confirmed_in(cluster) == [(), (), (2, 3), (3,)]


def test_record_that_crashes_only_some_nodes_is_not_skipped():
    cluster = cluster_of(rules=ANY)
    for position in (8, 8, 2):
        crash = failed_at("map", position, "WorkerDiedError", sure=True)
        fail(cluster, msgspec.structs.replace(crash, is_local=True))
    known = [[one.position for one in start.skipping.known] for start in starts_of(cluster)]
    assert known == [[], [], [], [8]]


def test_remote_service_errors_need_only_two_nodes_for_confirmation():
    cluster = cluster_of(rules=ANY, nodes=MANY)
    fail(cluster, doubts(5, 6, is_local=False))
    assert confirmed_in(cluster) == [(), (5, 6)]


def test_node_missing_a_package_is_not_needed_to_confirm_bad_record():
    cluster = cluster_of(rules=ANY, nodes=(A, B))
    fail(cluster, doubts(5))
    fail(cluster, NO_PACKAGE)
    first, _, last = starts_of(cluster)
    assert (last.node, last.skipping.confirmed) == (first.node, (5,))


def test_job_fails_if_each_node_is_missing_different_files():
    cluster = cluster_of(rules=ANY, nodes=(A, B))
    for _ in range(6):
        fail(cluster, doubts(starts_of(cluster)[-1].node.address.port))
    assert failure_of(cluster).message.startswith("no file")


def test_requeued_records_do_not_inherit_confirmed_failures():
    cluster = cluster_of(splits=1, rules=ANY, nodes=(A,))
    fail(cluster, msgspec.structs.replace(doubts(1), rest=Rest(5, 10, 50, 0.0001, 0.0)))
    again = {start.attempt.first: start.skipping.confirmed for start in starts_of(cluster)[1:]}
    assert again == {0: (1,), 5: ()}


def bad(count, first=0):
    return tuple(
        BadRecord(f"record {n}", "", f"ValueError: {n}") for n in range(first, first + count)
    )


def end_map(cluster, task, skipped):
    partitions = cluster.scheduler.ledger.partitions
    tally = Tally(records_skipped=skipped, skipped=bad(skipped, 100 * task))
    output = MapOutput(f"{task}-0", sizes_of(task, partitions), Counts(10), tally)
    cluster.end_one("map", task, output)
    cluster.take_all()


def test_attempts_receive_remaining_skip_budget():
    cluster = cluster_of(splits=8, rules=TaskRules(True, 5), nodes=(A,))
    assert {start.skipping for start in cluster.all_starts} == {Skipping(5, keeps_output=True)}
    end_map(cluster, 0, 3)
    assert cluster.all_starts[-1].skipping == Skipping(2, keeps_output=True)
    none = cluster_of(splits=1, rules=TaskRules(True, 0), nodes=(A,))
    assert none.all_starts[0].skipping == Skipping(0, keeps_output=True)


def test_skip_limit_applies_across_all_tasks():
    for second, ends in ((2, False), (3, True)):
        cluster = cluster_of(rules=TaskRules(True, 5))
        end_map(cluster, 0, 3)
        end_map(cluster, 1, second)
        assert (cluster.ending is not None) == ends
    assert failure_of(cluster).kind == "BadRecordsError"
    assert failure_of(cluster).message.splitlines() == [
        "6 records and keys cannot be processed, and at most 5 may be skipped (on_bad_record). "
        "The first ones:",
        *(f"  record {n}: ValueError: {n}" for n in (0, 1, 2, 100, 101)),
    ]


def test_crashing_records_count_toward_skip_limit():
    cluster = cluster_of(rules=TaskRules(True, 3))
    end_map(cluster, 1, 2)
    fail(cluster, failed_at("map", 7, sure=True))
    assert cluster.ending is None
    fail(cluster, failed_at("map", 8, sure=True))
    assert "4 records and keys cannot" in failure_of(cluster).message
    assert "record 8: '8'" not in failure_of(cluster).message.splitlines()[0]
    assert "  record 7: 7: ValueError" in failure_of(cluster).message.splitlines()


def test_skip_limit_error_also_lists_records_skipped_by_other_tasks():
    cluster = cluster_of(rules=TaskRules(True, 3))
    end_map(cluster, 1, 1)
    fail(cluster, Failed(Failure("BadRecordsError", "more than may be"), retry=False))
    message = failure_of(cluster).message
    assert message.startswith("more than may be\nOther tasks had already skipped")
    assert "  record 100: ValueError" in message


def test_skipped_record_fraction_is_checked_after_map_phase():
    # The limit is 10 % of 30 records.
    for skipped, ends in ((3, False), (4, True)):
        cluster = cluster_of(rules=TaskRules(True, -1, 0.1))
        end_map(cluster, 0, skipped)
        assert cluster.ending is None
        end_map(cluster, 1, 0)
        end_map(cluster, 2, 0)
        assert (cluster.ending is not None) == ends
    assert "4 of 30 records (13.3 %) cannot be processed, and at most 10 % may be skipped" in (
        failure_of(cluster).message
    )


def test_skipped_key_fraction_is_checked_at_job_end():
    for skipped, fails in ((1, False), (2, True)):
        cluster = cluster_of(splits=1, rules=TaskRules(True, -1, 0.1))
        output = ReduceOutput(OutputPart(10 - skipped, b"", None), Counts(5), Tally((), 0, skipped))
        cluster.end_one("map", 0, output)
        assert (cluster.ending.failure is not None) == fails


def test_skipped_record_count_excludes_lost_outputs():
    cluster = cluster_of(rules=TaskRules(True, 3), nodes=(A, B))
    end_map(cluster, 0, 2)
    cluster.crash(starts_of(cluster)[0].node)
    cluster.take_all()
    # Task 0 lost its output, and was requeued behind the other tasks.
    end_map(cluster, 1, 0)
    end_map(cluster, 2, 0)
    end_map(cluster, 0, 3)
    assert cluster.ending is None
    assert cluster.scheduler.ledger.tally.records_skipped == 3


def check_skip_limits(own, rules=None, maps_missing=0, finals_missing=0, **stage):
    """Check the limits of a stage that has mapped 100 records and reduced 90 keys."""
    ledger = Ledger(StageTasks(**stage))
    ledger.tally.add("map", (0, 0), own)
    ledger.records, ledger.keys, ledger.reduce_planned = 100, 90, True
    ledger.maps_missing, ledger.finals_missing = maps_missing, finals_missing
    rules = rules or TaskRules(skips=True, skips_share_max=0.1)
    failure = RetryPolicy(rules, 3, ledger, NodeTable(1)).check_limits(ledger)
    return failure and failure.message


@pytest.mark.parametrize(
    "earlier", [Tally(), Tally(records_skipped=70, keys_skipped=50, further_items=20)]
)
def test_fractional_skip_limit_counts_only_the_current_stage(earlier):
    def check(**own):
        return check_skip_limits(Tally(**own), earlier=earlier)

    assert check(records_skipped=10, keys_skipped=10) is None
    assert check(records_skipped=13, further_items=3) is None
    assert check(records_skipped=14, further_items=3).startswith("11 of 100 rec")
    assert check(keys_skipped=11).startswith("11 of 101 keys (10.9 %)")


def test_fractional_skip_limit_waits_for_end_of_phase_and_includes_all_items():
    records, keys = Tally(records_skipped=11), Tally(keys_skipped=11)
    assert check_skip_limits(records, maps_missing=1) is None
    assert check_skip_limits(records, finals_missing=1) is not None
    assert check_skip_limits(keys, maps_missing=1) is None
    assert check_skip_limits(keys, finals_missing=1) is None
    assert check_skip_limits(records, saved_items=10) is None
    assert check_skip_limits(records, step_items=110) is None
    assert "11 of 109 records" in check_skip_limits(records, step_items=109, saved_items=10)


def test_absolute_skip_limit_includes_earlier_stages():
    def check(skips_max):
        rules = TaskRules(skips=True, skips_max=skips_max)
        return check_skip_limits(Tally(keys_skipped=2), rules, 1, earlier=Tally(records_skipped=3))

    assert check(5) is None
    assert check(4).startswith("5 records and keys")
    assert "at most 0" in check(0)


def test_task_is_shortened_to_end_before_record_that_declared_worker_broken():
    task, handovers = MapTask(0, size_bytes=1, first=10), (Handover(14), Handover(17))
    for phase, cause, expected in [
        ("map", Cause.DECLARED_BROKEN, 4),
        ("reduce", Cause.DECLARED_BROKEN, 2),
        ("map", Cause.HANDOVER, 2),
    ]:
        failed = msgspec.structs.replace(
            failed_at(phase, 14), cause=cause, handovers=handovers, records_max=2
        )
        assert count_records_to_keep(task, failed) == expected
