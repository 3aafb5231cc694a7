"""Scripted scenarios for the job scheduler's decisions."""

import msgspec
import pytest
from scheduling_fakes import (
    MIB,
    NO_NODE_S_MAX,
    SILENCE_S_MAX,
    FakeCluster,
    died,
    items,
    job,
    lines,
    member,
    raised,
    scheduler_of,
    sizes_of,
    small_files,
)

from map_reduce import errors
from map_reduce.messages import (
    AttemptEnded,
    AttemptsRunning,
    BlockRef,
    CapacityAvailable,
    Counts,
    Failed,
    Failure,
    MapOutput,
    MapWork,
    OutputPart,
    ReduceOutput,
    ReduceWork,
    Running,
    Tally,
    WholeWork,
)
from map_reduce.messages.identifiers import identifier_of
from map_reduce.scheduling.jobs.effects import Start, Stop
from map_reduce.scheduling.jobs.events import (
    AttemptRefused,
    AttemptTaken,
    Cancel,
    NodesKnown,
    NodeSlots,
    Tick,
)

A, B, C = member(1), member(2), member(3)


def cluster_of(*splits, readers=(), input_bytes=None, **settings):
    spec = job(*splits, readers=readers, input_bytes=input_bytes)
    return FakeCluster(scheduler_of(spec, **settings))


def of_items(count, **settings):
    return cluster_of(*map(items, range(count)), **settings)


def failure_of(cluster):
    assert cluster.ending.failure
    failure = cluster.ending.failure
    assert issubclass(getattr(errors, failure.kind), errors.MapReduceError)
    return failure


def starts_on(cluster, at):
    return [start for start in cluster.all_starts if start.node == at]


def test_job_without_input_finishes_immediately():
    cluster = of_items(0)
    cluster.feed(Tick())
    assert (cluster.ending.parts, cluster.ending.failure) == ((), None)


def test_single_split_job_runs_as_one_task():
    cluster = of_items(1)
    cluster.join(A, B)
    assert [start.work for start in cluster.all_starts] == [
        WholeWork(items(0), partitions=cluster.scheduler.ledger.partitions, has_idle_slots=True)
    ]
    cluster.settle()
    assert len(cluster.ending.parts) == 1
    shown = cluster.scheduler.progress(cluster.now_s)
    assert (shown.phase, shown.map_tasks_done, shown.map_tasks_total) == ("done", 1, 1)


@pytest.mark.parametrize("near", [A, B, C])
def test_first_task_runs_on_preferred_node(near):
    cluster = of_items(1, near=near)
    cluster.join(A, B, C)
    assert [start.node for start in cluster.all_starts] == [near]


def test_splits_are_mapped_and_then_reduced_by_two_tasks_per_slot():
    cluster = of_items(5)
    cluster.join(A, B)
    cluster.settle()
    cluster.check_result()
    maps = [start.work for start in cluster.all_starts if isinstance(start.work, MapWork)]
    reduces = [start.work for start in cluster.all_starts if isinstance(start.work, ReduceWork)]
    assert [work.split for work in maps] == [items(index) for index in range(5)]
    assert {work.partitions for work in maps + reduces} == {cluster.scheduler.ledger.partitions}
    assert len(reduces) == 8


def test_reduce_sources_are_in_split_order_and_omit_empty_segments():
    cluster = of_items(3)
    cluster.join(A, slots=1)
    cluster.take_all()
    partitions = cluster.scheduler.ledger.partitions
    for task in (0, 1, 2):
        sizes = (0,) * partitions if task == 1 else (10,) * partitions
        outcome = MapOutput(f"out{task}", sizes, Counts())
        while not cluster.running():
            cluster.take_all()
        cluster.feed(cluster.end(*cluster.running()[0], outcome))
        cluster.take_all()
    (work,) = (s.work for s in cluster.all_starts if isinstance(s.work, ReduceWork))
    assert [source.name for source in work.sources] == ["out0", "out2"]


def test_job_with_empty_map_outputs_finishes_without_reduce_tasks():
    cluster = of_items(2)
    cluster.join(A)
    cluster.take_all()
    for at, attempt in cluster.running():
        empty = MapOutput("x", (0,) * cluster.scheduler.ledger.partitions, Counts())
        cluster.feed(cluster.end(at, attempt, empty))
    assert (cluster.ending.parts, cluster.ending.failure) == ((), None)


def test_output_parts_are_ordered_regardless_of_completion_order():
    cluster = of_items(4)
    cluster.join(A, B, slots=4)
    cluster.settle("reduce")
    cluster.take_all()
    for at, attempt in reversed(cluster.running()):
        part = OutputPart(attempt.task, b"", None)
        cluster.feed(cluster.end(at, attempt, ReduceOutput(part, Counts())))
        cluster.take_all()
    while cluster.ending is None:
        at, attempt = cluster.running()[-1]
        part = OutputPart(attempt.task, b"", None)
        cluster.feed(cluster.end(at, attempt, ReduceOutput(part, Counts())))
        cluster.take_all()
    assert [part.records for part in cluster.ending.parts] == list(range(16))


def test_few_tasks_are_spread_evenly_across_nodes():
    cluster = of_items(6)
    cluster.join(A, B, C, slots=4)
    assert [len(starts_on(cluster, at)) for at in (A, B, C)] == [2, 2, 2]


def test_nodes_queue_an_extra_task_only_if_many_tasks_remain():
    cluster = of_items(50)
    cluster.join(A, B, slots=2)
    assert [len(starts_on(cluster, at)) for at in (A, B)] == [3, 3]
    few = of_items(5)
    few.join(A, B, slots=2)
    assert len(few.all_starts) == 4


def test_nodes_with_more_slots_get_more_tasks():
    cluster = of_items(20)
    cluster.feed(NodesKnown((NodeSlots(A, 1), NodeSlots(B, 6))))
    assert [len(starts_on(cluster, at)) for at in (A, B)] == [2, 7]


def test_node_gets_tasks_only_once_it_has_slots():
    cluster = of_items(2)
    cluster.feed(NodesKnown((NodeSlots(A, 0),)))
    assert not cluster.all_starts
    cluster.feed(NodesKnown((NodeSlots(A, 1),)))
    assert len(cluster.all_starts) == 1


def answer_checks(cluster):
    """Complete the pending checks of whether nodes can read the input files."""
    while checks := [s for s in cluster.starts if getattr(s.work, "checks_files", False)]:
        cluster.feed(cluster.take(checks[0]))
        cluster.feed(cluster.end(checks[0].node, checks[0].attempt))


def test_file_splits_are_assigned_only_to_nodes_that_have_the_file():
    of_files = (lines(0), lines(1), small_files("a.txt", "b.txt"))
    cluster = cluster_of(*of_files, items(3), readers=(B.address,), attempts_max=1, losses_max=0)
    cluster.join(A, B, slots=1)
    answer_checks(cluster)
    assert [start.work.split for start in cluster.starts if start.node == A] == [items(3)]
    cluster.settle()
    by_split = {s.work.split: s.node for s in cluster.all_starts if isinstance(s.work, MapWork)}
    assert {by_split[split] for split in of_files} == {B}
    assert not cluster.ending.progress.attempts_failed
    cluster.check_result()


def test_new_node_with_access_to_files_can_replace_lost_readers():
    cluster = cluster_of(*map(lines, range(4)), readers=(B.address,))
    cluster.unlisted_readers.add(A)
    cluster.join(B, slots=1)
    cluster.join(A, slots=1)
    assert {(s.node, s.work.checks_files) for s in cluster.starts} == {(A, True), (B, False)}
    cluster.crash(B)
    cluster.settle()
    cluster.check_result()


TEN = [member(port) for port in range(1, 11)]


def in_blocks(names):
    return [items(index).in_block(BlockRef(name, 100, b"")) for index, name in enumerate(names)]


def is_on_holder(start):
    place = identifier_of(start.work.split.ref.name)
    return start.node in sorted(TEN, key=lambda at: (at.identifier < place, at.identifier))[:5]


def test_most_map_tasks_run_on_nodes_holding_their_input_block():
    cluster = cluster_of(*in_blocks(f"job/input/{n}" for n in range(80)), replicas=5)
    cluster.join(*TEN, slots=1)
    cluster.settle("reduce")
    maps = [start for start in cluster.all_starts if isinstance(start.work, MapWork)]
    assert len(maps) == 80
    # Random placement would make about 40 tasks local.
    assert sum(map(is_on_holder, maps)) >= 68


@pytest.mark.parametrize("tasks", [5, 10])
def test_block_holders_are_preferred_but_other_slots_are_also_used(tasks):
    cluster = cluster_of(*in_blocks(["job/input/0"] * tasks), replicas=5)
    cluster.join(*TEN, slots=1)
    assert len({start.node for start in cluster.starts}) == tasks
    assert sum(map(is_on_holder, cluster.starts)) == 5


def test_any_node_reads_files_if_no_readers_are_specified():
    cluster = cluster_of(lines(0), lines(1))
    cluster.join(A, B, slots=1)
    assert {start.node for start in cluster.all_starts} == {A, B}


def test_task_rejected_by_busy_node_is_retried_after_delay():
    cluster = of_items(2)
    cluster.join(A, B, slots=1)
    first, second = cluster.starts
    cluster.feed(cluster.take(second))
    cluster.starts.remove(first)
    assert cluster.feed(AttemptRefused(first.attempt, first.node, True)) == ()
    cluster.tick(1.0)
    (again,) = cluster.starts
    assert (again.node, again.attempt.task) == (first.node, first.attempt.task)
    assert again.attempt.number == 1
    assert not again.careful


def test_busy_node_gets_new_tasks_after_finishing_attempt():
    cluster = of_items(3)
    cluster.join(A, slots=2)
    first, second = cluster.starts
    cluster.feed(cluster.take(first))
    cluster.starts.clear()
    cluster.feed(AttemptRefused(second.attempt, A, True))
    cluster.feed(cluster.end(A, first.attempt))
    assert len(cluster.starts) == 2


def test_busy_node_is_retried_with_backoff_until_it_reports_capacity():
    cluster = of_items(1)
    cluster.join(A, slots=1)
    asked = []
    for step in range(120):
        if cluster.starts:
            asked.append(step)
            start = cluster.starts.pop()
            cluster.feed(AttemptRefused(start.attempt, A, True))
        cluster.tick(0.25)
    assert len(asked) < 12, "the job waits for half a minute and does not fail"
    assert not cluster.starts
    cluster.feed(CapacityAvailable("job", A))
    assert [start.node for start in cluster.starts] == [A]


def test_rejected_task_moves_to_free_node_immediately():
    cluster = of_items(2)
    cluster.join(A, B, slots=2)
    start = cluster.starts[0]
    other = {A: B, B: A}[start.node]
    effects = cluster.feed(AttemptRefused(start.attempt, start.node, False, "no"))
    assert [type(effect) for effect in effects] == [Stop, Start]
    assert effects[1].node == other


def test_largest_reduce_task_starts_first():
    cluster = of_items(2)
    cluster.join(A, slots=2)
    cluster.take_all()
    partitions = cluster.scheduler.ledger.partitions
    skewed = tuple(
        MIB * (20 if partition == partitions - 1 else 1) for partition in range(partitions)
    )
    for at, attempt in cluster.running():
        cluster.feed(cluster.end(at, attempt, MapOutput(str(attempt), skewed, Counts())))
    first = next(s.work for s in cluster.all_starts if isinstance(s.work, ReduceWork))
    assert first.last_partition == partitions


def test_reduce_tasks_with_many_sources_are_dispatched_incrementally():
    cluster = of_items(4, sources_per_event_max=8)
    cluster.join(A, slots=4)
    cluster.settle("reduce")
    assert len(cluster.starts) == 2
    cluster.feed(cluster.take(cluster.starts[0]))
    assert len(cluster.starts) == 3
    cluster.settle()
    cluster.check_result()


def test_duplicate_completion_report_is_ignored():
    cluster = of_items(3)
    cluster.join(A)
    cluster.take_all()
    at, attempt = cluster.running()[0]
    ended = cluster.end(at, attempt)
    assert cluster.feed(ended) != ()
    assert cluster.feed(ended) == ()
    assert cluster.scheduler.progress(0).map_tasks_done == 1


def test_first_successful_attempt_is_committed_and_duplicate_is_stopped():
    cluster = of_items(2)
    cluster.join(A, B, slots=2)
    cluster.take_all()
    scheduler = cluster.scheduler
    first = scheduler.ledger.maps[0].attempts[0]
    other = next(node for node in scheduler.nodes if node is not first.node)
    # Force a duplicate attempt, which the scheduler would not start at this point.
    scheduler._start(scheduler.ledger.maps[0], other)
    cluster.feed(Tick())
    cluster.take_all()
    second = scheduler.ledger.maps[0].attempts[1]
    cluster.feed(cluster.end(other.member, second.id))
    assert cluster.stops == [Stop(first.node.member, first.id)]
    assert scheduler.ledger.maps[0].winner == second.id
    cluster.settle()
    cluster.check_result()


def test_task_continues_if_one_of_two_attempts_is_lost():
    cluster = of_items(2)
    cluster.join(A, B, slots=2)
    cluster.take_all()
    scheduler = cluster.scheduler
    other = next(n for n in scheduler.nodes if n is not scheduler.ledger.maps[0].attempts[0].node)
    scheduler._start(scheduler.ledger.maps[0], other)
    cluster.feed(Tick())
    cluster.take_all()
    cluster.crash(other.member)
    assert len(scheduler.ledger.maps[0].attempts) == 1
    cluster.settle()
    cluster.check_result()


def test_report_from_unassigned_node_is_ignored():
    cluster = of_items(2)
    cluster.join(A, B, slots=1)
    cluster.take_all()
    (on_a,) = (attempt for at, attempt in cluster.running() if at == A)
    output = MapOutput("x", sizes_of(0, cluster.scheduler.ledger.partitions), Counts())
    assert cluster.feed(AttemptEnded(on_a, on_a.epoch, B, output)) == ()
    assert cluster.scheduler.ledger.maps_missing == 2


@pytest.mark.parametrize("sizes", [(1, 2, 3), (-1,) * 32])
def test_malformed_map_output_fails_with_protocol_error(sizes):
    cluster = of_items(2, attempts_max=1)
    cluster.join(A, B)
    cluster.take_all()
    assert cluster.scheduler.ledger.partitions == 32
    cluster.end_one("map", 0, MapOutput("x", sizes, Counts()))
    assert failure_of(cluster).kind == "ProtocolError"


def test_late_acknowledgement_of_abandoned_attempt_triggers_stop_order():
    cluster = of_items(3)
    cluster.join(A, B, slots=1)
    start = cluster.starts[0]
    cluster.feed(AttemptRefused(start.attempt, start.node, False, "no reply"))
    assert cluster.feed(AttemptTaken(start.attempt, start.node)) == (
        Stop(start.node, start.attempt),
    )
    other = cluster.starts[1]
    cluster.take(other)
    cluster.feed(cluster.end(other.node, other.attempt))
    assert cluster.feed(AttemptTaken(other.attempt, other.node)) == ()


def test_user_code_error_fails_job_and_stops_other_attempts():
    cluster = of_items(4)
    cluster.join(A, B)
    cluster.take_all()
    others = {(at, id_) for at, id_ in cluster.running() if id_.task != 2}
    cluster.end_one("map", 2, raised("map raised ValueError at line 7"))
    failure = failure_of(cluster)
    assert failure == Failure("MapError", "map raised ValueError at line 7", b"exception")
    assert {(stop.node, stop.attempt) for stop in cluster.stops} == others
    assert cluster.scheduler.progress(cluster.now_s).phase == "failed"


def test_crashed_task_is_retried_on_another_node_with_tracing():
    cluster = of_items(2)
    cluster.join(A, B, slots=1)
    cluster.take_all()
    (node,) = (at for at, attempt in cluster.running() if attempt.task == 0)
    cluster.end_one("map", 0, died())
    assert not cluster.starts, "the other node is full; better wait for it"
    cluster.end_one("map", 1)
    (again,) = cluster.starts
    assert again.attempt.task == 0
    assert again.node != node
    assert again.careful
    assert not any(start.careful for start in cluster.all_starts[:2])


def test_crashed_task_is_retried_on_same_node_in_single_node_cluster():
    cluster = of_items(2)
    cluster.join(A, slots=1)
    cluster.take_all()
    cluster.end_one("map", 0, died())
    assert cluster.starts[0].attempt.task == 0


def test_repeatedly_crashing_task_fails_job_and_error_lists_nodes():
    cluster = of_items(2, attempts_max=3)
    cluster.join(A, B, C, slots=1)
    cluster.take_all()
    cluster.end_one("map", 0)
    for _ in range(3):
        cluster.take_all()
        cluster.end_one("map", 1, died("record 5 kills its process"))
    failure = failure_of(cluster)
    assert failure.kind == "WorkerDiedError"
    assert failure.message.startswith("record 5 kills its process")
    assert "3 failed attempts at map task 1" in failure.message
    for number, at in enumerate(cluster_nodes_of(cluster, "map", 1), 1):
        assert f"attempt {number} on {at} (WorkerDiedError)" in failure.message


def cluster_nodes_of(cluster, phase, task):
    return [
        start.node
        for start in cluster.all_starts
        if (start.attempt.phase, start.attempt.task) == (phase, task)
    ]


def test_error_message_is_unchanged_if_only_one_attempt_is_allowed():
    cluster = of_items(1, attempts_max=1)
    cluster.join(A)
    cluster.take_all()
    cluster.end_one("map", 0, died("boom"))
    assert failure_of(cluster).message == "boom"


def test_cancelling_stops_all_attempts():
    cluster = of_items(3)
    cluster.join(A, B)
    cluster.take_all()
    cluster.feed(Cancel("cancelled by Ctrl-C"))
    assert failure_of(cluster) == Failure("JobCancelledError", "cancelled by Ctrl-C")
    assert cluster.scheduler.phase.value == "cancelled"
    assert len(cluster.stops) == 3


def test_finished_job_only_stops_leftover_attempts():
    cluster = of_items(2)
    cluster.join(A)
    start = cluster.starts[0]
    cluster.feed(Cancel("enough"))
    assert cluster.feed(Cancel("enough")) == ()
    assert cluster.feed(Tick()) == ()
    cluster.announce_nodes()
    stop = Stop(start.node, start.attempt)
    assert cluster.feed(AttemptTaken(start.attempt, start.node)) == (stop,)
    running = (Running(start.attempt, 1, 1),)
    assert cluster.feed(AttemptsRunning("job", start.node, running)) == (stop,)


def test_attempts_of_lost_node_are_rescheduled_without_counting_as_failures():
    cluster = of_items(4, attempts_max=1)
    cluster.join(A, B)
    cluster.take_all()
    cluster.crash(B)
    cluster.settle()
    cluster.check_result()
    assert not any(start.careful for start in cluster.all_starts)


def test_map_outputs_lost_in_map_phase_are_recomputed():
    cluster = of_items(4)
    cluster.join(A, B, slots=1)
    cluster.take_all()
    first, _ = cluster.running()
    cluster.feed(cluster.end(*first))
    assert cluster.scheduler.ledger.maps_missing == 3
    cluster.crash(first[0])
    assert cluster.scheduler.ledger.maps_missing == 4
    cluster.settle()
    cluster.check_result()


def test_map_outputs_lost_in_reduce_phase_are_recomputed():
    cluster = of_items(6)
    cluster.join(A, B)
    cluster.settle("reduce")
    before = cluster.scheduler.progress(cluster.now_s)
    on_node = [index for index, task in enumerate(cluster.scheduler.ledger.maps) if task.winner]
    on_b = [t for t in on_node if cluster.scheduler.ledger.maps[t].output.node == B]
    count = len(cluster.all_starts)
    cluster.crash(B)
    again = [start.attempt for start in cluster.all_starts[count:]]
    shown = cluster.scheduler.progress(cluster.now_s)
    assert (shown.phase, shown.map_tasks_done) == ("reduce", before.map_tasks_done)
    cluster.settle()
    cluster.check_result()
    assert {id_.task for id_ in again if id_.phase == "map"} <= set(on_b)
    assert cluster.scheduler.progress(cluster.now_s).records == 60, "each record counts once"
    assert sorted(t for t in on_b) == sorted(
        start.attempt.task
        for start in cluster.all_starts
        if start.attempt.phase == "map" and start.attempt.number > 0
    )


def test_lost_map_outputs_are_not_recomputed_if_no_longer_needed():
    """B's output covers only the first half of the partitions, which are already reduced."""
    cluster = of_items(2)
    cluster.join(A, B, slots=1)
    cluster.take_all()
    half = cluster.scheduler.ledger.partitions // 2
    low = (MIB,) * half + (0,) * half
    for at, attempt in cluster.running():
        sizes = low if at == B else low[::-1]
        cluster.feed(cluster.end(at, attempt, MapOutput(f"on {at}", sizes, Counts())))
    reduces = cluster.scheduler.ledger.finals
    while not all(task.winner for task in reduces if task.first < half):
        cluster.take_all()
        at, attempt = min(cluster.running(), key=lambda running: running[1].task)
        part = OutputPart(attempt.task, b"", None)
        cluster.feed(cluster.end(at, attempt, ReduceOutput(part, Counts())))
    assert not all(task.winner for task in reduces)
    cluster.crash(B)
    assert cluster.scheduler.ledger.maps_missing == 0
    cluster.crash(A)
    assert cluster.scheduler.ledger.maps_missing == 1


def test_unfetchable_map_output_is_recomputed_before_reduce_resumes():
    cluster = of_items(4)
    cluster.join(A, B)
    cluster.settle("reduce")
    cluster.take_all()
    (name,) = list(cluster.nodes[A].outputs)[:1]
    split = cluster.nodes[A].outputs.pop(name)
    at, attempt = next(
        (at, id_)
        for at, id_ in cluster.running()
        if any(s.name == name for s in cluster.nodes[at].running[id_].sources)
    )
    count = len(cluster.all_starts)
    cluster.feed(cluster.end(at, attempt))
    cluster.settle()
    cluster.check_result()
    after = [start.attempt for start in cluster.all_starts[count:]]
    assert [id_.task for id_ in after if id_.phase == "map"] == [split]
    assert after[0].phase == "map"


def test_repeatedly_unfetchable_outputs_are_recomputed_on_another_node():
    cluster = of_items(12)
    cluster.join(A, B)
    cluster.settle("reduce")
    lost = dict(cluster.nodes[A].outputs)
    cluster.nodes[A].outputs.clear()
    cluster.settle()
    cluster.check_result()
    again = [s for s in cluster.all_starts if s.attempt.phase == "map" and s.attempt.number > 0]
    assert sorted(s.attempt.task for s in again) == sorted(lost.values())
    assert {s.node for s in again} == {B}, "made again where they can be fetched"


def lost_source(cluster, at, attempt):
    """Fail a reduce attempt because it could not fetch its first source."""
    source = cluster.nodes[at].running[attempt].sources[0]
    failure = Failure("Unreachable", f"cannot fetch {source.name}")
    cluster.feed(cluster.end(at, attempt, Failed(failure, True, (source,))))


def test_third_fetch_failure_marks_all_outputs_of_node_as_lost():
    cluster = of_items(12)
    cluster.join(A, slots=4)
    cluster.settle("reduce")
    cluster.take_all()
    reduces = cluster.running()[:3]
    sources = [
        cluster.nodes[at].running[attempt].sources[i] for i, (at, attempt) in enumerate(reduces)
    ]
    for missing, (at, attempt), source in zip((1, 2, 12), reduces, sources, strict=True):
        failed = Failed(Failure("Unreachable", f"cannot fetch {source.name}"), True, (source,))
        cluster.feed(cluster.end(at, attempt, failed))
        assert cluster.scheduler.ledger.maps_missing == missing
    cluster.settle()
    cluster.check_result()


def test_reduce_task_avoids_node_after_two_fetch_failures():
    cluster = of_items(2)
    cluster.join(A, slots=1)
    cluster.settle("reduce")
    for _ in range(2):
        while not any(attempt.phase == "reduce" for _, attempt in cluster.running()):
            cluster.take_all()
            for at, attempt in cluster.running():
                if attempt.phase == "map":
                    cluster.feed(cluster.end(at, attempt))
        ((at, attempt),) = cluster.running()
        assert not cluster.scheduler.ledger.finals[attempt.task].avoid
        lost_source(cluster, at, attempt)
    assert cluster.scheduler.ledger.finals[attempt.task].avoid == {A}
    cluster.join(B, slots=1)
    cluster.settle()
    cluster.check_result()


def test_task_lost_too_often_fails_job_with_reason():
    cluster = of_items(2, losses_max=4)
    for incarnation in range(1, 20):
        if cluster.ending is None:
            cluster.join(member(1, incarnation))
            cluster.take_all()
            cluster.crash(member(1, incarnation))
    failure = failure_of(cluster)
    assert "lost 5 times" in failure.message
    assert "10.0.0.1:1 is gone" in failure.message


def test_restarted_node_is_treated_as_new_node():
    cluster = of_items(2)
    cluster.join(A, slots=1)
    cluster.take_all()
    del cluster.nodes[A]
    cluster.join(member(1, incarnation=2), slots=1)
    assert cluster.starts[0].node == member(1, incarnation=2)


def slow_keys_of(cluster):
    """Make the only running attempt report slow keys, and return its node and id."""
    [(at, attempt)] = cluster.running()
    cluster.feed(cluster.report_slow_keys(at, attempt))
    return at, attempt


def test_single_task_with_slow_keys_is_replaced_by_parallel_reduce():
    cluster = of_items(1)
    cluster.join(A, B, slots=2)
    cluster.take_all()
    at, attempt = slow_keys_of(cluster)
    assert [(stop.node, stop.attempt) for stop in cluster.stops] == [(at, attempt)]
    cluster.settle("reduce")
    assert {start.node for start in cluster.starts} == {A, B}
    assert len(cluster.starts) > 2
    cluster.settle()
    cluster.check_result()


def with_slow_keys():
    """Return a cluster whose reduce phase restarted due to slow keys, and its old attempts."""
    cluster = of_items(3)
    cluster.join(A, slots=1)
    cluster.settle("reduce")
    cluster.join(B, slots=4)
    cluster.take_all()
    old = cluster.running()
    cluster.feed(cluster.report_slow_keys(*old[0]))
    return cluster, old


def test_slow_keys_restart_reduce_with_more_tasks():
    cluster, old = with_slow_keys()
    assert [(stop.node, stop.attempt) for stop in cluster.stops] == old
    assert len(cluster.starts) > len(old)
    shown = cluster.scheduler.progress(cluster.now_s)
    assert shown.reduce_tasks_done == 0
    assert shown.reduce_tasks_total == len(cluster.scheduler.ledger.finals) - len(old)
    cluster.settle()
    cluster.check_result()


def test_partly_finished_reduce_is_not_restarted_for_slow_keys():
    cluster = of_items(3)
    cluster.join(A, slots=1)
    cluster.settle("reduce")
    cluster.join(B, slots=4)
    cluster.take_all()
    (_, ended), slow, *_ = cluster.running()
    cluster.end_one("reduce", ended.task)
    cluster.stops.clear()
    cluster.feed(cluster.report_slow_keys(*slow))
    assert not cluster.stops
    cluster.settle()
    cluster.check_result()


def test_new_master_keeps_at_most_two_attempts_per_task():
    cluster = of_items(3)
    cluster.join(A, B, C, slots=2)
    cluster.take_all()
    [(first, attempt)] = [(at, id_) for at, id_ in cluster.running() if id_.task == 0]
    for number, at in enumerate({A, B, C} - {first}, 1):
        again = msgspec.structs.replace(attempt, number=number)
        cluster.nodes[at].running[again] = cluster.nodes[first].running[attempt]
    cluster.take_over()
    assert [stop.attempt.task for stop in cluster.stops] == [0]
    cluster.settle()
    cluster.check_result()


def test_new_master_stops_obsolete_reduce_attempt():
    cluster, old = with_slow_keys()
    at, attempt = old[0]
    # Simulate a lost stop order.
    cluster.nodes[at].running[attempt] = cluster.all_starts[-1].work
    cluster.stops.clear()
    cluster.take_over()
    assert attempt in [stop.attempt for stop in cluster.stops]
    cluster.settle()
    cluster.check_result()


def test_slow_reduce_is_not_restarted_if_slots_are_full_or_backups_are_off():
    for slots, options in ((1, {}), (2, {"backups": False})):
        cluster = of_items(1, **options)
        cluster.join(A, slots=slots)
        cluster.take_all()
        if options:
            assert isinstance(cluster.nodes[A].running[cluster.running()[0][1]], MapWork)
        slow_keys_of(cluster)
        assert not cluster.stops
        cluster.settle()
        cluster.check_result()


def test_attempts_of_unresponsive_node_are_abandoned():
    cluster = of_items(2)
    cluster.join(A, B, slots=1)
    cluster.take_all()
    for _ in range(int(SILENCE_S_MAX) + 2):
        cluster.now_s += 1
        cluster.feed(cluster.heartbeat_of(A))
        cluster.feed(Tick())
    assert [stop.node for stop in cluster.stops] == [B]
    assert len(starts_on(cluster, B)) == 1, "it gets no other task for a while"
    cluster.end_one("map", next(id_.task for at, id_ in cluster.running() if at == A))
    assert cluster.starts[-1].node == A


def test_heartbeat_timeout_is_extended_for_slow_node():
    cluster = of_items(2)
    cluster.join(A, B, slots=1)

    def count_stops_while_silent(seconds, others=()):
        cluster.take_all()
        before = len(cluster.stops)
        for _ in range(int(seconds)):
            cluster.now_s += 1
            for node in others:
                cluster.feed(cluster.heartbeat_of(node))
            cluster.feed(Tick())
        return len(cluster.stops) - before

    assert count_stops_while_silent(SILENCE_S_MAX + 2, [B]) == 1
    cluster.feed(cluster.heartbeat_of(A))
    cluster.wait(SILENCE_S_MAX, heartbeats=True)
    cluster.crash(B)
    assert count_stops_while_silent(2 * SILENCE_S_MAX) == 0
    assert count_stops_while_silent(2 * SILENCE_S_MAX) > 0


def test_previously_idle_node_is_not_timed_out_when_it_gets_a_task():
    cluster = of_items(1)
    cluster.join(A, B)
    cluster.take_all()
    for _ in range(int(3 * SILENCE_S_MAX)):
        cluster.now_s += 1
        cluster.feed(cluster.heartbeat_of(A))
        cluster.feed(Tick())
    cluster.crash(A)
    assert cluster.starts[0].node == B
    cluster.tick(1.0, heartbeats=False)
    assert not cluster.stops


def test_scheduler_pause_does_not_time_out_nodes():
    cluster = of_items(2)
    cluster.join(A, B, slots=1)
    cluster.take_all()
    cluster.tick(1000.0, heartbeats=False)
    assert not cluster.stops
    assert cluster.ending is None


def test_attempt_missing_from_heartbeats_is_abandoned():
    cluster = of_items(2)
    cluster.join(A, slots=2)
    cluster.take_all()
    forgotten = cluster.running()[0][1]
    del cluster.nodes[A].running[forgotten]
    cluster.wait(50, heartbeats=True)
    assert [stop.attempt for stop in cluster.stops] == [forgotten]
    cluster.settle()
    cluster.check_result()


@pytest.mark.parametrize("nodes", [(), (NodeSlots(A, 0),)])
def test_job_without_slots_fails_after_timeout(nodes):
    cluster = of_items(2)
    for _ in range(int(NO_NODE_S_MAX) - 1):
        cluster.wait(1)
        cluster.feed(NodesKnown(nodes))
    assert cluster.ending is None
    cluster.wait(3)
    assert failure_of(cluster).kind == "NoNodeError"


def test_losing_all_nodes_raises_no_node_error():
    cluster = cluster_of(lines(0), lines(1), readers=(A.address,))
    cluster.join(A)
    cluster.crash(A)
    cluster.wait(NO_NODE_S_MAX + 3)
    assert failure_of(cluster).kind == "NoNodeError"


def test_job_succeeds_if_node_joins_just_before_timeout():
    cluster = of_items(2)
    cluster.wait(NO_NODE_S_MAX - 1)
    cluster.join(A)
    cluster.wait(3)
    assert cluster.ending is None
    cluster.settle()
    cluster.check_result()


def test_node_churn_does_not_reset_missing_input_timeout():
    cluster = cluster_of(lines(0), lines(1), readers=(B.address,))
    for incarnation in range(1, 40):
        if cluster.ending is None:
            cluster.join(member(3, incarnation))
            answer_checks(cluster)
            cluster.wait(1)
            cluster.crash(member(3, incarnation))
    assert failure_of(cluster).kind == "InputMissingError"


def test_job_fails_with_reason_if_all_nodes_reject_tasks():
    cluster = of_items(2)
    cluster.join(A, B)
    for _ in range(int(NO_NODE_S_MAX) + 3):
        for start in list(cluster.starts):
            cluster.starts.remove(start)
            cluster.feed(AttemptRefused(start.attempt, start.node, False, "the disk is full"))
        cluster.wait(1)
    failure = failure_of(cluster)
    assert failure.kind == "Refused"
    assert "the disk is full" in failure.message
    assert len(cluster.all_starts) < 40, "they are left alone for longer each time"


def test_accepting_task_resets_rejection_count_of_node():
    cluster = of_items(1)
    cluster.join(A)
    for _ in range(3):
        start = cluster.starts.pop()
        cluster.feed(AttemptRefused(start.attempt, A, False, "no reply"))
        assert not cluster.starts
        cluster.wait(3)
    assert cluster.scheduler.nodes.get(A).refusals == 3
    cluster.take_all()
    assert cluster.scheduler.nodes.get(A).refusals == 0


def test_job_does_not_time_out_while_nodes_are_busy():
    cluster = of_items(2)
    cluster.join(A)
    for _ in range(int(3 * NO_NODE_S_MAX)):
        for start in list(cluster.starts):
            cluster.starts.remove(start)
            cluster.feed(AttemptRefused(start.attempt, start.node, True))
        cluster.tick()
    assert cluster.ending is None
    cluster.settle()
    cluster.check_result()


def test_long_task_keeps_running_while_listed_in_heartbeats():
    cluster = of_items(1)
    cluster.join(A)
    cluster.take_all()
    cluster.wait(500, heartbeats=True)
    assert cluster.ending is None
    assert not cluster.stops


@pytest.mark.parametrize("splits", [1, 3])
def test_missing_input_error_names_file_and_reader_nodes(splits):
    cluster = cluster_of(*map(lines, range(splits)), readers=(B.address, C.address))
    cluster.join(A)
    answer_checks(cluster)
    cluster.wait(NO_NODE_S_MAX + 3)
    failure = failure_of(cluster)
    assert failure.kind == "InputMissingError"
    for text in ("/data/big.txt", str(B), str(C)):
        assert text in failure.message


def test_missing_input_error_truncates_long_reader_list():
    cluster = cluster_of(lines(0), readers=tuple(member(port).address for port in range(10, 30)))
    cluster.join(A)
    answer_checks(cluster)
    cluster.wait(NO_NODE_S_MAX + 3)
    assert "and 12 more nodes" in failure_of(cluster).message


def test_job_succeeds_if_reader_returns_before_timeout():
    cluster = cluster_of(lines(0), lines(1), readers=(B.address,))
    cluster.join(A)
    cluster.wait(NO_NODE_S_MAX - 5)
    cluster.join(B)
    cluster.settle()
    cluster.check_result()


def test_losing_reader_after_input_is_read_does_not_fail_job():
    cluster = cluster_of(lines(0), items(1), items(2), items(3), readers=(B.address,))
    cluster.join(B, slots=1)
    cluster.join(A, slots=1)
    cluster.take_all()
    cluster.end_one("map", 0, MapOutput("x", (0,) * cluster.scheduler.ledger.partitions, Counts()))
    cluster.crash(B)
    cluster.wait(NO_NODE_S_MAX * 2, heartbeats=True)
    cluster.settle()
    assert cluster.ending.failure is None


def test_progress_includes_running_attempts_and_never_decreases():
    cluster = of_items(2, input_bytes=200)
    cluster.join(A, B, slots=1)
    cluster.take_all()
    (at, attempt), _ = cluster.running()
    cluster.feed(AttemptsRunning("job", at, (Running(attempt, 8, 80),)))
    shown = cluster.scheduler.progress(2.5)
    assert (shown.phase, shown.records, shown.input_bytes_done) == ("map", 7, 70)
    assert (shown.map_tasks_total, shown.reduce_tasks_total, shown.elapsed_s) == (2, 0, 2.5)
    cluster.feed(cluster.end(at, attempt, died()))
    shown = cluster.scheduler.progress(3.0)
    assert (shown.records, shown.input_bytes_done, shown.attempts_failed) == (7, 70, 1)
    cluster.settle()
    shown = cluster.scheduler.progress(cluster.now_s)
    assert (shown.records, shown.input_bytes_done, shown.input_bytes_total) == (20, 200, 200)
    assert shown.reduce_tasks_done == shown.reduce_tasks_total > 0
    assert cluster.scheduler.progress(1e6).elapsed_s == shown.elapsed_s


def test_reduce_failure_without_lost_source_counts_toward_attempt_limit():
    cluster = of_items(2, attempts_max=2)
    cluster.join(A)
    cluster.settle("reduce")
    for _ in range(2):
        cluster.take_all()
        missing = Failed(Failure("BlockMissingError", "no copy left"), retry=True)
        cluster.end_one("reduce", 0, missing)
    assert failure_of(cluster).kind == "BlockMissingError"


@pytest.mark.parametrize("total", [150, 1000])
def test_byte_progress_ends_at_total_input_size(total):
    """For compressed input, the bytes read can differ from the size that was submitted."""
    cluster = of_items(2, input_bytes=total)
    cluster.join(A, slots=1)
    for task in (0, 1):
        cluster.take_all()
        assert cluster.scheduler.progress(cluster.now_s).input_bytes_done == 100 * task
        cluster.end_one("map", task)
    assert cluster.scheduler.progress(cluster.now_s).input_bytes_done == total


def test_counters_include_only_committed_attempts():
    cluster = of_items(3)
    cluster.join(A, B, slots=2)
    cluster.take_all()
    cluster.end_one("map", 0, died())
    cluster.settle("reduce")
    lost = cluster.scheduler.ledger.maps[1].output.node
    cluster.nodes[lost].outputs.clear()
    cluster.crash(lost)
    counters = dict(cluster.scheduler.ledger.tally.shown().counters)
    # The lost output's counters have been subtracted.
    assert counters["map"] < 3
    cluster.join(C)
    cluster.settle()
    cluster.check_result()


def test_too_many_counters_fail_the_job():
    cluster = of_items(2)
    cluster.join(A, slots=2)
    cluster.take_all()
    partitions = cluster.scheduler.ledger.partitions
    for task in (0, 1):
        names = tuple((f"{task}.{number:03}", 1) for number in range(60))
        output = MapOutput(f"{task}", sizes_of(task, partitions), Counts(), Tally(names))
        cluster.end_one("map", task, output)
    failure = failure_of(cluster)
    assert failure.kind == "CounterError"
    assert "more than 100 counters" in failure.message
