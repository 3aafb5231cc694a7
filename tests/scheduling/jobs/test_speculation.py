"""Speculative execution: when and where backup attempts start, and that only one result counts."""

import math
import random
import statistics

import msgspec
import pytest
from scheduling_fakes import FakeCluster, died, items, job, lines, member, raised, scheduler_of

from map_reduce.messages import AttemptId, AttemptsRunning, Running, TaskRules
from map_reduce.scheduling.jobs import speculation, stragglers
from map_reduce.scheduling.jobs.effects import Stop, Withdraw
from map_reduce.scheduling.jobs.events import AttemptTaken, AttemptWithdrawn
from map_reduce.scheduling.jobs.speculation import backups_max
from map_reduce.scheduling.jobs.tasks import SLOW_LAG, Attempt, MapTask, NodeState, ReduceTask

A, B, C = member(1), member(2), member(3)
TASK_S = 2.0


def cluster_of(spec, **settings):
    settings = {"node_silence_s_max": 1000.0, "unlisted_s_max": 10_000.0, **settings}
    return FakeCluster(scheduler_of(spec, **settings))


def tail_of(count=6, kind=lines, nodes=(A, B, C), last=A, **settings):
    """Run a job until only one map attempt remains, and return the cluster and that attempt.

    The straggler runs on the node ``last``. All other map tasks take two seconds each.
    """
    cluster = cluster_of(job(*map(kind, range(count))), **settings)
    cluster.join(*nodes, slots=2)
    while True:
        cluster.take_all()
        running = [(at, id_) for at, id_ in cluster.running() if id_.phase == "map"]
        assert running
        slow = next((id_ for at, id_ in running if at == last), None)
        if len(running) == 1 and slow and not cluster.scheduler.map_queue:
            return cluster, slow
        pass_time(cluster, TASK_S)
        for at, id_ in running:
            if id_ != slow:
                cluster.feed(cluster.end(at, id_))


def pass_time(cluster, seconds, bytes_in=None):
    """Advance the clock while nodes send heartbeats. ``bytes_in`` maps attempts to progress."""
    for _ in range(round(seconds * 4)):
        cluster.now_s += 0.25
        for at, node in list(cluster.nodes.items()):
            running = [Running(id_, 0, (bytes_in or {}).get(id_, 0)) for id_ in node.running]
            cluster.feed(AttemptsRunning("job", at, tuple(running)))
        cluster.tick(0.0, heartbeats=False)


def backups_of(cluster):
    """Return (node, attempt) for each backup attempt."""
    by_task, result = {}, []
    for start in cluster.all_starts:
        if (start.attempt.phase, start.attempt.task) in by_task:
            result.append((start.node, start.attempt))
        by_task[start.attempt.phase, start.attempt.task] = start
    return result


def test_straggler_gets_backup_on_another_node_and_counts_once():
    cluster, slow = tail_of()
    assert not backups_of(cluster)
    pass_time(cluster, 5 * TASK_S)
    [(at, backup)] = backups_of(cluster)
    assert at != A
    assert (backup.task, backup.number) == (slow.task, 1)
    assert not cluster.all_starts[-1].careful
    cluster.take_all()
    cluster.feed(cluster.end(at, backup))
    assert [(stop.node, stop.attempt) for stop in cluster.stops] == [(A, slow)]
    cluster.settle()
    # This also checks the counters.
    cluster.check_result()


def test_backup_is_stopped_if_original_attempt_finishes_first():
    cluster, slow = tail_of()
    pass_time(cluster, 5 * TASK_S)
    [(at, backup)] = backups_of(cluster)
    cluster.take_all()
    # The backup finishes before it receives the stop order.
    late = cluster.end(at, backup)
    cluster.feed(cluster.end(A, slow))
    assert [(stop.node, stop.attempt) for stop in cluster.stops] == [(at, backup)]
    assert cluster.scheduler.ledger.maps[slow.task].winner == slow
    assert not any(isinstance(effect, Stop) for effect in cluster.feed(late))
    assert cluster.scheduler.ledger.maps[slow.task].winner == slow
    cluster.settle()
    cluster.check_result()


def test_task_with_typical_duration_gets_no_backup():
    cluster, slow = tail_of()
    begun = cluster.now_s - cluster.scheduler.attempts[slow].since_s
    assert begun < TASK_S * 2
    pass_time(cluster, TASK_S)
    assert not backups_of(cluster)


def test_no_backup_starts_while_tasks_are_queued():
    cluster = cluster_of(job(*map(lines, range(40))))
    cluster.join(A, B, slots=1)
    cluster.take_all()
    # B keeps finishing tasks, while A is stuck.
    for _ in range(12):
        pass_time(cluster, TASK_S)
        for at, id_ in cluster.running():
            if at == B:
                cluster.feed(cluster.end(at, id_))
        cluster.take_all()
    assert cluster.scheduler.map_queue
    assert not backups_of(cluster)


def test_task_queued_for_another_node_does_not_prevent_backup():
    cluster = cluster_of(job(*map(items, range(3))))
    cluster.join(A, B, slots=1)
    cluster.take_all()
    [(a, slow)] = [(at, id_) for at, id_ in cluster.running() if at == A]
    [(b, other)] = [(at, id_) for at, id_ in cluster.running() if at == B]
    pass_time(cluster, TASK_S)
    cluster.feed(cluster.end(b, other))
    cluster.take_all()
    # Task 2 fails on B, so its retry waits for A, which is busy.
    cluster.end_one("map", 2, died())
    assert [task.index for task in cluster.scheduler.map_queue] == [2]
    pass_time(cluster, 5 * TASK_S)
    [(at, backup)] = backups_of(cluster)
    assert (at, backup.task) == (B, slow.task)
    cluster.take_all()
    # The backup wins, which frees A's slot.
    cluster.feed(cluster.end(B, backup))
    assert cluster.all_starts[-1].node == a
    cluster.settle()
    cluster.check_result()


def test_slow_progress_triggers_early_backup():
    cluster, slow = tail_of()
    already_s = cluster.now_s - cluster.scheduler.attempts[slow].since_s
    # The attempt has read only 10 of its 100 bytes.
    pass_time(cluster, 0.5, {slow: 10})
    assert already_s + 0.5 < 2 * TASK_S
    assert len(backups_of(cluster)) == 1


def test_nearly_finished_task_that_makes_progress_gets_no_backup():
    cluster, slow = tail_of()
    pass_time(cluster, 6 * TASK_S, {slow: 1})
    assert len(backups_of(cluster)) == 1
    cluster, slow = tail_of()
    # The attempt is overdue, but it is nearly finished and still making progress.
    for moved in range(30):
        pass_time(cluster, 0.25, {slow: 80 + moved // 2})
    assert not backups_of(cluster)


def test_task_stalled_near_completion_gets_backup():
    cluster, slow = tail_of()
    pass_time(cluster, 10 * TASK_S, {slow: 99})
    assert len(backups_of(cluster)) == 1


def test_backup_threshold_scales_with_task_size():
    """A task with ten times as much input is expected to take ten times as long."""
    cluster, slow = tail_of()
    attempt = cluster.scheduler.attempts[slow]
    attempt.size_bytes *= 10
    pass_time(cluster, 8 * TASK_S)
    assert not backups_of(cluster)


def test_single_task_job_gets_backup_only_after_half_of_timeout():
    cluster = cluster_of(job(lines(0)), timeout_s=100.0)
    cluster.join(A, B)
    cluster.take_all()
    pass_time(cluster, 49)
    assert not backups_of(cluster)
    pass_time(cluster, 2)
    [(at, backup)] = backups_of(cluster)
    cluster.take_all()
    cluster.feed(cluster.end(at, backup))
    assert len(cluster.stops) == 1
    cluster.check_result()


def test_job_timeout_overrides_default_for_backup_threshold():
    rules = TaskRules(timeout_s=10.0)
    cluster = cluster_of(msgspec.structs.replace(job(lines(0)), rules=rules), timeout_s=100.0)
    cluster.join(A, B)
    cluster.take_all()
    pass_time(cluster, 6)
    assert len(backups_of(cluster)) == 1


@pytest.mark.parametrize(
    ("setting", "rule", "expected"),
    [(False, None, 0), (True, False, 0), (False, True, 1), (True, None, 1)],
)
def test_backups_can_be_disabled_and_enabled(setting, rule, expected):
    spec = msgspec.structs.replace(job(lines(0)), rules=TaskRules(backups=rule))
    cluster = cluster_of(spec, backups=setting, timeout_s=4.0)
    cluster.join(A, B)
    cluster.take_all()
    pass_time(cluster, 10)
    assert len(backups_of(cluster)) == expected


def test_backup_never_runs_on_same_node():
    cluster, _ = tail_of(nodes=(A,))
    pass_time(cluster, 20 * TASK_S)
    assert not backups_of(cluster)


@pytest.mark.long
def test_backup_avoids_nodes_without_input_or_with_earlier_failure():
    spec = job(*map(lines, range(3)), readers=(A.address,))
    cluster = cluster_of(spec)
    cluster.join(A, B, slots=2)
    cluster.take_all()
    pass_time(cluster, 20 * TASK_S)
    assert not backups_of(cluster)
    cluster, slow = tail_of(nodes=(A, B))
    cluster.feed(cluster.end(A, slow, died()))
    cluster.take_all()
    pass_time(cluster, 20 * TASK_S)
    starts = [start.node for start in cluster.all_starts if start.attempt.task == slow.task]
    assert starts == [A, B]


def test_slow_node_runs_no_backups():
    cluster, _ = tail_of(nodes=(A, B))
    cluster.scheduler.nodes.get(B).lag = 3.0
    pass_time(cluster, 20 * TASK_S)
    assert not backups_of(cluster)


def test_slow_node_is_detected_from_task_duration():
    cluster, slow = tail_of()
    pass_time(cluster, 10 * TASK_S)
    cluster.feed(cluster.end(A, slow))
    lags = {node.member: node.lag for node in cluster.scheduler.nodes}
    assert lags[A] > 2.0
    assert lags[B] == lags[C] == 1.0


def test_slow_node_gets_no_queued_tasks():
    cluster = cluster_of(job(*map(lines, range(30))))
    cluster.join(A, B, C, slots=1)
    cluster.scheduler.nodes.get(A).lag = 99.0
    for _ in range(2):
        cluster.take_all()
        cluster.now_s += 1
        for at, id_ in cluster.running():
            cluster.feed(cluster.end(at, id_))
    assert len(cluster.scheduler.map_queue) > 3
    on_nodes = {node.member: len(node.attempts) for node in cluster.scheduler.nodes}
    assert on_nodes == {A: 1, B: 2, C: 2}


def test_two_tasks_are_queued_per_slot_only_while_tasks_are_short():
    cluster = cluster_of(job(*map(lines, range(40))))
    cluster.join(A, slots=2)
    node = cluster.scheduler.nodes.get(A)
    assert len(node.attempts) == 2 + 1
    cluster.take_all()
    cluster.feed(cluster.end(*cluster.running()[0]))
    assert len(node.attempts) == 2 + 4
    cluster.take_all()
    cluster.now_s += 10
    for left in (5, 4, 3, 3):
        cluster.feed(cluster.end(*cluster.running()[0]))
        assert len(node.attempts) == left
        cluster.now_s += 10
    cluster.settle()
    cluster.check_result()


def test_short_tasks_are_not_queued_on_nodes_if_few_remain():
    cluster = cluster_of(job(*map(lines, range(8))))
    cluster.join(A, B, slots=1)
    for _ in range(3):
        cluster.take_all()
        cluster.feed(cluster.end(*cluster.running()[0]))
    assert cluster.scheduler.nodes.has_short_tasks
    # The master keeps the last tasks for whichever node becomes free first.
    assert len(cluster.scheduler.map_queue) == 2


def queue_beside_an_idle_node(backups):
    """Return a cluster, and an attempt that has been queued on A for too long while C is idle."""
    cluster = cluster_of(job(*map(lines, range(3))), backups=backups)
    # With a single slot, the second task is queued behind the first.
    cluster.join(A, slots=1)
    cluster.take_all()
    waiting = cluster.all_starts[1].attempt
    assert [start.node for start in cluster.all_starts] == [A, A]
    cluster.join(B, C, slots=1)
    cluster.take_all()
    # The queued task does not move immediately.
    assert len(cluster.all_starts) == 3
    pass_time(cluster, 1.5)
    return cluster, waiting


@pytest.mark.parametrize("has_started", [False, True])
def test_queued_task_moves_only_after_withdrawal_if_backups_are_disabled(has_started):
    cluster, waiting = queue_beside_an_idle_node(backups=False)
    assert set(cluster.withdrawals) == {Withdraw(A, waiting)}
    assert len(cluster.all_starts) == 3
    if not has_started:
        del cluster.nodes[A].running[waiting]
        [moved] = cluster.feed(AttemptWithdrawn(waiting, A))
        assert (moved.node, moved.attempt.task) == (C, waiting.task)
        assert cluster.feed(AttemptWithdrawn(waiting, A)) == ()
    cluster.settle()
    cluster.check_result()
    assert not cluster.stops
    assert cluster.ending.figures.repeated == 0


def test_withdrawn_reduce_task_waits_for_lost_map_output():
    cluster = cluster_of(job(*map(items, range(4))), backups=False)
    cluster.join(A, B, slots=1)
    cluster.settle(phase="reduce")
    cluster.take_all()
    waiting = next(attempt for at, attempt in cluster.running() if at == A)
    cluster.crash(B)
    cluster.join(C, slots=8)
    assert cluster.scheduler.ledger.maps_missing
    del cluster.nodes[A].running[waiting]
    effects = cluster.feed(AttemptWithdrawn(waiting, A))
    assert not [effect for effect in effects if effect.attempt.phase == "reduce"]
    cluster.settle()
    cluster.check_result()


def test_queued_task_moves_to_idle_node():
    cluster, waiting = queue_beside_an_idle_node(backups=True)
    assert [(stop.node, stop.attempt) for stop in cluster.stops] == [(A, waiting)]
    [moved] = [start for start in cluster.all_starts if start.node == C]
    assert (moved.attempt.task, moved.attempt.number, moved.careful) == (waiting.task, 1, False)
    pass_time(cluster, 60.0)
    cluster.settle()
    cluster.check_result()


@pytest.mark.long
def test_number_of_concurrent_backups_is_bounded():
    nodes = [member(port) for port in range(1, 9)]
    cluster = cluster_of(job(*map(items, range(9))))
    cluster.join(*nodes, slots=2)
    cluster.take_all()
    at, first = cluster.running()[0]
    pass_time(cluster, 1.0)
    cluster.feed(cluster.end(at, first))
    pass_time(cluster, 60.0)
    assert len(backups_of(cluster)) == backups_max(16) == 4
    assert {at for at, _ in backups_of(cluster)}.isdisjoint({None})


def test_task_continues_if_original_or_backup_crashes():
    for which in (0, 1):
        cluster, slow = tail_of()
        pass_time(cluster, 5 * TASK_S)
        cluster.take_all()
        both = [(A, slow), *backups_of(cluster)]
        at, id_ = both[which]
        cluster.feed(cluster.end(at, id_, died()))
        assert both[1 - which][1] in cluster.scheduler.attempts
        assert cluster.scheduler.ledger.maps[slow.task].endings[0].attempt == id_
        cluster.settle()
        cluster.check_result()


def test_backup_restarts_elsewhere_if_its_node_is_lost():
    cluster, slow = tail_of()
    pass_time(cluster, 5 * TASK_S)
    [(first_at, _)] = backups_of(cluster)
    cluster.take_all()
    cluster.crash(first_at)
    pass_time(cluster, 1.0)
    again = [(at, id_) for at, id_ in backups_of(cluster) if id_.task == slow.task][-1]
    assert again[0] not in (A, first_at)
    assert again[1] == AttemptId("job", "map", slow.task, 2)


def test_permanent_failure_in_backup_fails_job():
    cluster, _ = tail_of()
    pass_time(cluster, 5 * TASK_S)
    cluster.take_all()
    [(at, backup)] = backups_of(cluster)
    cluster.feed(cluster.end(at, backup, raised()))
    assert cluster.ending.failure
    assert not cluster.scheduler.attempts


def attempts_at(cluster, attempt):
    """Return how many times the attempt's task has been started."""
    tasks = [(start.attempt.phase, start.attempt.task) for start in cluster.all_starts]
    return tasks.count((attempt.phase, attempt.task))


def lagging_reduce():
    """Run a job until one reduce attempt remains, on A. Return the cluster and that attempt."""
    cluster = cluster_of(job(*map(lines, range(4))))
    cluster.join(A, B, C, slots=2)
    cluster.settle("reduce")
    while True:
        cluster.take_all()
        running = cluster.running()
        slow = next(id_ for at, id_ in running if at == A)
        if len(running) == 1:
            return cluster, slow
        pass_time(cluster, TASK_S)
        for at, id_ in running:
            if id_ != slow:
                cluster.feed(cluster.end(at, id_))


def test_reduce_backup_waits_until_recomputed_map_outputs_are_committed():
    cluster, slow = lagging_reduce()
    cluster.writes_at_once = False
    cluster.crash(C)
    while cluster.scheduler.ledger.maps_missing:
        cluster.take_all()
        for at, id_ in cluster.running():
            if id_.phase == "map":
                cluster.feed(cluster.end(at, id_))
    pass_time(cluster, 20 * TASK_S)
    assert attempts_at(cluster, slow) == 1
    cluster.write()
    pass_time(cluster, TASK_S)
    assert attempts_at(cluster, slow) == 2


@pytest.mark.long
def test_slow_reduce_task_gets_backup():
    cluster, slow = lagging_reduce()
    pass_time(cluster, 20 * TASK_S)
    [(at, backup)] = backups_of(cluster)
    assert (backup.phase, backup.task) == ("reduce", slow.task)
    cluster.take_all()
    cluster.feed(cluster.end(at, backup))
    cluster.check_result()


def queue_behind_others(cluster):
    """Report that the latest attempt is queued on its node behind another job's tasks."""
    start = cluster.starts[-1]
    cluster.take(start)
    cluster.now_s += 0.001
    cluster.feed(AttemptTaken(start.attempt, start.node, behind_others=True))
    return start


def test_task_queued_behind_other_jobs_moves_to_idle_node_immediately():
    cluster = cluster_of(job(items(0)))
    cluster.join(A, B, C, slots=1)
    first, second = queue_behind_others(cluster), queue_behind_others(cluster)
    [third] = cluster.starts
    assert {first.node, second.node, third.node} == {A, B, C}
    assert cluster.stops == [Stop(first.node, first.attempt), Stop(second.node, second.attempt)]
    cluster.take_all()
    [(at, running)] = cluster.running()
    assert at == third.node
    cluster.feed(cluster.end(at, running))
    assert (cluster.ending.figures.attempts, cluster.ending.figures.repeated) == (1, 0)


def test_task_rarely_moves_if_other_jobs_occupy_all_slots():
    cluster = cluster_of(job(items(0)))
    cluster.join(A, B, slots=1)
    queue_behind_others(cluster)
    queue_behind_others(cluster)
    assert not cluster.starts, "both nodes have just said that they are taken"
    moves = 0
    # Simulate 100 seconds.
    for _ in range(400):
        pass_time(cluster, 0.25)
        while cluster.starts:
            queue_behind_others(cluster)
            moves += 1
    assert 5 <= moves <= 15


def test_task_stays_on_busy_node_once_started():
    cluster = cluster_of(job(items(0)))
    cluster.join(A, B, slots=1)
    queue_behind_others(cluster)
    start = queue_behind_others(cluster)
    for _ in range(20):
        # Heartbeats report progress, which shows that the attempt has started.
        cluster.tick()
    assert cluster.running() == [(start.node, start.attempt)]
    assert len(cluster.all_starts) == 2


def test_different_jobs_start_on_different_nodes():
    firsts = set()
    for number in range(20):
        spec = msgspec.structs.replace(job(items(0)), job_id=str(number))
        cluster = cluster_of(spec)
        cluster.join(A, B, C, slots=1)
        firsts.add(cluster.starts[0].node)
    assert firsts == {A, B, C}


def make_node(port, slots=2, busy=0, reader=True, **fields):
    return NodeState(member(port), slots, reader, 0.0, dict.fromkeys(range(busy)), **fields)


def make_attempt(task=None, size_bytes=100, **fields):
    task = task or MapTask(0, size_bytes=size_bytes)
    attempt = Attempt(object(), task, make_node(1), 0.0, size_bytes, **fields)
    task.attempts += (attempt,)
    return attempt


def test_backup_and_move_choose_least_loaded_suitable_node():
    attempt = make_attempt(MapTask(0, size_bytes=1, avoid=frozenset([B]), readers_only=True))
    no_reader = make_node(4, reader=False)
    unsuitable = [
        attempt.node,
        make_node(2),
        make_node(3, busy=2),
        no_reader,
        make_node(5, lag=SLOW_LAG),
    ]
    loaded, best = make_node(6, busy=1), make_node(7, slots=8, busy=2, taken_until_s=5.0)
    assert speculation.choose_backup_node(attempt, unsuitable) is None
    assert speculation.choose_backup_node(make_attempt(), [no_reader]) is no_reader
    nodes = [*unsuitable, loaded, best]
    assert speculation.choose_backup_node(attempt, nodes) is best
    assert speculation.choose_new_node(attempt, nodes, 4.9) is loaded
    assert speculation.choose_new_node(attempt, nodes, 5.0) is best


def test_expected_duration_is_median_of_recent_tasks(monkeypatch):
    monkeypatch.setattr(stragglers, "SIZES_KEPT_MAX", 7)
    rng, times, history = random.Random(0), stragglers.TaskTimes(), []
    for _ in range(60):
        history = [*history[-6:], (rng.uniform(1, 9), rng.randint(1, 100))]
        times.record_duration(make_node(1), *history[-1])
        assert times.expected_s(0) == statistics.median(seconds for seconds, _ in history)
        rate = statistics.median(seconds / size for seconds, size in history)
        assert times.expected_s(10**6) == pytest.approx(rate * 10**6)


def test_node_lag_is_moving_average_of_relative_duration():
    times, node = stragglers.TaskTimes(), make_node(1)
    times.record_duration(node, 2.0, 0)
    assert node.lag == 1
    times.record_duration(node, 10.0, 0)
    assert node.lag == 3


def test_straggler_is_judged_by_estimated_remaining_time():
    # Elapsed time, percentage done, time since the last progress, expected time, and the result.
    for elapsed_s, done, still_s, expected_s, lag_s in [
        (0.9, 5, 0, 2, 0),
        (1, 5, 0, 2, 19),
        (1, 4, 0, 2, 0),
        (49, 0, 0, None, 0),
        (50, 0, 0, None, 50),
        (3, 50, 0, 2, 0),
        (3.25, 50, 0, 2, 3.25),
        (20, 80, 2, 2, 5),
        (20, 80, 2.5, 2, 10),
        (20, 80, 1, 0.1, 5),
    ]:
        attempt = make_attempt(since_s=100 - elapsed_s, bytes_done=done, progressed_s=100 - still_s)
        assert speculation.lag_s(attempt, expected_s, 100, 100) == pytest.approx(lag_s)


def test_delay_before_move_grows_exponentially_after_immediate_moves():
    attempts = [
        make_attempt(MapTask(0, size_bytes=1, moves=n), behind_others_s=5) for n in range(10)
    ]
    delays = [speculation.move_after_s(attempt, 5) for attempt in attempts]
    assert delays == [0, 0, 0, 0, 1, 2, 4, 8, 16, 16]
    assert speculation.move_after_s(attempts[0], 5.1) == math.inf


def test_slowest_stragglers_get_the_remaining_backup_slots():
    stragglers = [make_attempt(since_s=since_s) for since_s in (30, 10, 40, 20)]
    original = make_attempt()
    others = [original, make_attempt(original.task, backup=True)]
    others.append(make_attempt(ReduceTask(0, first=0, last=1)))
    attempts = {attempt.id: attempt for attempt in (*stragglers, *others)}
    policy = speculation.BackupPolicy(10.0, on=True)
    for slots, expected in [(1, [10]), (11, [10]), (12, [10, 20]), (16, [10, 20, 30])]:
        wanted = policy.wanted(attempts, MapTask, speculation.IdleNodes([make_node(2)], slots), 100)
        assert [task.attempts[0].since_s for task, _ in wanted] == expected


def test_only_sole_attempts_that_were_queued_long_enough_move():
    due, backed_up = make_attempt(waits=True, since_s=9), make_attempt(waits=True)
    staying = [make_attempt(), make_attempt(waits=True, since_s=9.1), backed_up]
    staying += [
        make_attempt(backed_up.task),
        make_attempt(ReduceTask(0, first=0, last=1), waits=True),
    ]
    attempts = {attempt.id: attempt for attempt in (*staying, due)}
    idle = speculation.IdleNodes([make_node(2)], 4)
    moves = speculation.BackupPolicy(10.0, on=True).choose_attempts_to_move(
        attempts, MapTask, idle, 10
    )
    assert [*moves] == [(due, idle.nodes[0])]


def test_running_and_new_backups_together_never_exceed_limit():
    idle = speculation.IdleNodes([make_node(2)], 12)
    for running, expected in enumerate([3, 2, 1, 0, 0]):
        attempts = [make_attempt() for _ in range(10)]
        attempts += [make_attempt(each.task, backup=True) for each in attempts[:running]]
        by_id = {attempt.id: attempt for attempt in attempts}
        wanted = speculation.BackupPolicy(10.0, on=True).wanted(by_id, MapTask, idle, 100)
        assert len([*wanted]) == expected
