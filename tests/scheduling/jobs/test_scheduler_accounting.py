"""The scheduler's clock, its timeouts, and what it records about attempts, nodes and outcomes."""

from msgspec.structs import replace
from scheduling_fakes import (
    SILENCE_S_MAX,
    FakeCluster,
    died,
    items,
    job,
    lines,
    member,
    raised,
    scheduler_of,
)

from map_reduce.messages import (
    AttemptId,
    AttemptsBegun,
    AttemptsRunning,
    Failed,
    Failure,
    RecordsReturned,
    Rest,
    RestoredWork,
    Running,
)
from map_reduce.messages.timeouts import TASKS_SILENT_TIMES_MAX
from map_reduce.messages.work import Cause
from map_reduce.scheduling.jobs.effects import Stop
from map_reduce.scheduling.jobs.events import AttemptRefused, AttemptTaken, Tick, WorkRestored

A, B = member(1), member(2)


def start(splits=2, split=items, nodes=(A, B), **settings):
    cluster = FakeCluster(scheduler_of(job(*map(split, range(splits))), backups=False, **settings))
    cluster.join(*nodes, slots=1)
    return cluster


def test_own_clock_discounts_pauses_and_never_runs_backwards():
    scheduler = scheduler_of(job(items(0)), now_s=10.0, node_silence_s_max=8.0)
    for now_s, awake_s in [(11, 11), (100, 13), (50, 13), (100.5, 13.5)]:
        scheduler.handle(Tick(), now_s)
        assert scheduler.awake_time_s(now_s) == awake_s
    assert scheduler.awake_time_s(102.5) == 15.5


def test_node_timeout_grows_to_twice_the_observed_silence_up_to_limit():
    longest_s = TASKS_SILENT_TIMES_MAX * SILENCE_S_MAX
    for silence_s, timeout_s in [(5, 10), (longest_s, longest_s)]:
        cluster = start(1, near=A, unlisted_s_max=10**6)
        for _ in range(int(silence_s)):
            cluster.take_all()
            cluster.tick(heartbeats=False)
            cluster.feed(cluster.heartbeat_of(B))
        cluster.feed(cluster.heartbeat_of(A))
        [attempt] = cluster.scheduler.attempts
        cluster.wait(timeout_s)
        assert attempt in cluster.scheduler.attempts
        cluster.wait(1)
        assert attempt not in cluster.scheduler.attempts


def test_rejected_attempt_is_stopped_and_counted_unless_node_was_busy():
    for is_busy in (False, True):
        cluster = start(1, nodes=(A,))
        order = cluster.starts.pop()
        effects = cluster.feed(AttemptRefused(order.attempt, A, is_busy))
        assert effects == (() if is_busy else (Stop(A, order.attempt),))
        assert cluster.scheduler.figures().attempts == (0 if is_busy else 1)
        assert cluster.scheduler.progress(0).attempts_failed == 0


def test_crashed_and_lost_attempts_count_as_failed():
    cluster = start()
    cluster.take_all()
    cluster.feed(cluster.end(*cluster.running()[0], died()))
    cluster.take_all()
    assert cluster.scheduler.progress(0).attempts_failed == 1
    lost = len(cluster.scheduler.nodes.get(B).attempts)
    cluster.crash(B)
    assert cluster.scheduler.progress(0).attempts_failed == 1 + lost > 1


def test_attempt_on_node_without_input_files_does_not_count():
    cluster = start(1, lines)
    cluster.take_all()
    [(node, attempt)] = cluster.running()
    cluster.feed(
        cluster.end(node, attempt, Failed(Failure("", ""), True, cause=Cause.MISSING_FILES))
    )
    [retry] = cluster.starts
    assert (retry.node != node, retry.careful) == (True, False)
    assert (
        cluster.scheduler.figures().attempts,
        cluster.scheduler.progress(0).attempts_failed,
    ) == (1, 0)


def test_only_unknown_attempts_of_own_job_are_stopped():
    cluster = start()
    cluster.take_all()
    node, winner = cluster.running()[0]
    cluster.feed(cluster.end(node, winner))
    unknown = replace(winner, number=7)
    for attempt in (winner, unknown, AttemptId("other job", "map", 0, 7)):
        cluster.feed(AttemptTaken(attempt, node))
    assert cluster.stops == [Stop(node, unknown)]


def test_heartbeat_replaces_memory_usage_of_node():
    cluster = start(nodes=(A,))
    cluster.take_all()
    [(_, attempt), *_] = cluster.running()
    for memory_bytes in (700, 300):
        cluster.feed(
            AttemptsRunning("job", A, (Running(attempt, 0, 0, memory_bytes=memory_bytes),))
        )
        assert cluster.scheduler.nodes.get(A).memory_bytes == memory_bytes


def test_restored_attempt_counts_apply_only_to_their_stage():
    cluster = start(epoch=2)
    work = RestoredWork(begun=(AttemptsBegun("map", 0, 0, 1, 5),))
    for stage, attempts in [(1, 2), (0, 7)]:
        cluster.feed(WorkRestored(A, stage, work))
        assert cluster.scheduler.figures().attempts == attempts


def test_task_is_divided_only_strictly_inside_its_range():
    for at, is_stopped, tasks in [(3, True, 0), (4, False, 1), (10, False, 0)]:
        cluster = start()
        cluster.take_all()
        cluster.feed(cluster.give_back(*cluster.running()[0], 3, 10))
        while not (later := [pair for pair in cluster.running() if pair[1].first == 3]):
            cluster.feed(cluster.end(*cluster.running()[0]))
            cluster.take_all()
        [(node, attempt)] = later
        task = cluster.scheduler.attempts[attempt].task
        end = task.end
        cluster.feed(RecordsReturned(attempt, 1, node, Rest(at, 10, 10, 0.05, 0.0)))
        assert (Stop(node, attempt) in cluster.stops) == is_stopped
        assert task.end == (at if tasks else end)


def test_outcome_identifies_job_and_includes_time_under_earlier_masters():
    spec = replace(job(items(0)), owner="me", title="Words", submitted_at_s=5.0)
    cluster = FakeCluster(scheduler_of(spec, elapsed_s=30.0))
    cluster.join(A)
    cluster.take_all()
    cluster.wait(2, heartbeats=True)
    cluster.end_one("map", 0, raised())
    ending = cluster.ending
    assert (ending.name, ending.owner, ending.title, ending.submitted_at_s) == (
        "a job",
        "me",
        "Words",
        5.0,
    )
    assert ending.progress.elapsed_s == cluster.scheduler.progress(99.0).elapsed_s == 32.0


def test_reduce_task_that_leaks_memory_is_divided_without_counting_as_failure():
    cluster = start(nodes=(A,))
    cluster.settle("reduce")
    cluster.tick()
    cluster.take_all()
    node, attempt = cluster.running()[0]
    task = cluster.scheduler.attempts[attempt].task
    last = task.last
    cluster.feed(cluster.end(node, attempt, replace(died(), leaked_bytes=1 << 30)))
    assert (task.last < last, task.endings) == (True, ())
    cluster.settle()
    cluster.check_result()
