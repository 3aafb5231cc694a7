"""How a pool and its slots supervise fake workers, in virtual time."""

from types import SimpleNamespace

import pytest
from simulated_workers import FAILED, World, make_assignment, make_order

from map_reduce.errors import Refused
from map_reduce.messages import CheckWork, TaskRules
from map_reduce.messages.call_streams import FeedCallStream
from map_reduce.messages.calls import Allowance, CallStatus
from map_reduce.messages.local_files import OPEN_JOURNAL_FILE
from map_reduce.messages.work import Cause, Rest, SampleWork, WorkerChoice
from map_reduce.workers import frames
from map_reduce.workers.call_channel import CallLink, CallStreamLink
from map_reduce.workers.frames import Ended, Recall, Recalled, Report, Run
from map_reduce.workers.interface import entry_path, output_path, trace_file_path
from map_reduce.workers.pool import kills, pool, slot
from map_reduce.workers.trace_file import TraceEntry, TraceWriter


class Node:
    """A pool whose slots run only when the test steps them."""

    def __init__(self, world, slots=1, attempts_max=100):
        self.world = world
        self.pool = pool.ProcessWorkerPool(
            slots, world, tasks_per_worker_max=attempts_max, warm=0, extra_slots=False
        )
        self.folder = world.launch.scratch / "worker"
        self.folder.mkdir(exist_ok=True)
        self.scripts = {}
        self.results = {}
        self.runs = []
        self.ends_s = {}
        self.recall_s = 0.0
        world.on_message = self._receive

    def submit(self, *script, job="job", **changes):
        """Submit a task whose worker follows (seconds since its start, event) pairs.

        An event is a message, or a function that takes the worker.
        """
        task = make_assignment(job, len(self.scripts), **changes)
        task.ended = lambda *result: self.results.update({task.number: result})
        self.scripts[len(self.scripts)] = script
        self.pool.submit(task)
        return task

    def submit_short(self, *seconds, recycle="", **changes):
        for run_s in seconds:
            self.submit((run_s, Ended(len(self.scripts), FAILED, False, recycle)), **changes)

    def _receive(self, worker, message):
        world = self.world
        if isinstance(message, Run):
            self.runs.append((message.number, worker.pid, len(self.results)))
            wait_s = max(0.0, self.ends_s.get(worker, 0.0) - world.now_s)
            for at_s, event in self.scripts[message.number]:
                world.after(wait_s + at_s, self._deliver, worker, event)
                self.ends_s[worker] = world.now_s + wait_s + at_s
        elif isinstance(message, Recall):
            worker.recalling = True
            world.events[:] = sorted(world.events)[:-1]
            self.ends_s[worker] = 0.0
            world.after(self.recall_s, self._deliver, worker, Recalled(message.number, True))

    @staticmethod
    def _deliver(worker, event):
        if callable(event):
            event(worker)
        else:
            worker.inbox.append(event)

    def run(self):
        """Run all tasks, and return the elapsed time."""
        start_s = self.world.now_s
        while busy := [one for one in self.pool._tasks.slots if one.task is not None]:
            busy[0]._step()
        assert self.pool.busy() == 0
        return pytest.approx(self.world.now_s - start_s, abs=0.005)

    def trace(self, entry):
        writer = TraceWriter(trace_file_path(self.folder, 0))
        writer.write(entry.text())
        writer.close()

    @property
    def pids(self):
        return [pid for _, pid, _ in self.runs]

    @property
    def sent_ahead(self):
        return [number for number, _, finished in self.runs if finished < number]


@pytest.fixture
def world(monkeypatch, tmp_path):
    return World(monkeypatch, tmp_path)


@pytest.fixture(autouse=True)
def simulated_slots(world, monkeypatch):
    wakeup = SimpleNamespace(wake=lambda: None, fileno=lambda: 0)
    poller = SimpleNamespace(register=lambda *_: None, poll=world.poll)
    monkeypatch.setattr(slot, "Wakeup", lambda: wakeup)
    monkeypatch.setattr(slot, "new_poller", lambda: poller)
    monkeypatch.setattr(slot, "awake_s", world.time.monotonic)
    monkeypatch.setattr(slot, "threading", world.threading)
    monkeypatch.setattr(slot, "read_process_tree_memory", lambda pid: 5)
    monkeypatch.setattr(kills, "read_process_tree_memory", lambda pid: 1 << 30)
    monkeypatch.setattr(kills, "memory_bytes", lambda: 2 << 30)
    monkeypatch.setattr(pool, "read_process_memory", lambda pid: 7)
    monkeypatch.setattr(pool, "threading", world.threading)
    monkeypatch.setattr(pool, "time", world.time)
    monkeypatch.setattr(pool, "processes", SimpleNamespace(at_fork=lambda **_: None))


@pytest.fixture
def node(world):
    return Node(world)


def sets(**values):
    return lambda worker: vars(worker).update(values)


def received(worker, kind):
    return [message for message in worker.received if isinstance(message, kind)]


def test_only_progress_restarts_timeout(world):
    restarted_s = 14 + frames.REPORT_INTERVAL_S
    for event, has_calls, expected_s in [
        (Report(0, 0, 9, ""), False, 10),
        (Report(1, 1, 0, ""), False, 10),
        (Report(0, 1, 0, ""), False, restarted_s),
        (Report(0, 0, 0, "", is_alive=True), False, restarted_s),
        (Report(0, 0, 0, "", calls=CallStatus(Allowance())), True, 10 + slot.CALLS_START_S),
        (Report(0, 0, 0, "", calls=CallStatus(Allowance(), beats=1)), True, restarted_s),
        (Report(0, 1, 0, "", calls=CallStatus(Allowance())), True, restarted_s),
        (lambda worker: sets(set_up_ended_s=world.now_s)(worker), False, 14),
    ]:
        node = Node(world)
        task = node.submit((4, event))
        task.calls = CallLink(Allowance(), world.time.monotonic) if has_calls else None
        assert node.run() == expected_s, event
        assert node.results[0][0].failure.kind == "TaskTimeoutError"
        assert not world.live


def test_earliest_set_up_deadline_replaces_record_timeout(node, world):
    set_ups = {n: (world.now_s + n, frames.SetUpStarted(n, f"model{n}", n)) for n in (50, 30)}
    node.submit((1, sets(set_ups=set_ups)))
    assert node.run() == 30
    assert "model30 took more" in node.results[0][0].failure.message


def test_failed_set_up_lets_worker_clean_up(node, world):
    node.submit((1, sets(needs_clean_up=True)), (2, frames.SetUpFailed("no model", True)))
    assert node.run() == 2
    assert node.results[0][0].is_local
    world.run_background()
    assert world.workers[0].is_cleaning
    assert not world.workers[0].was_signalled


def test_crash_reports_last_position_and_output(node, world):
    last_words = sets(closed=True, printed=["x" * 3000, "bye"])
    node.submit((1, Report(0, 3, 0, "line 3")), (2, last_words))
    node.submit_short(1)
    assert node.run() == 3
    failure = node.results[0][0].failure
    assert "died: exit status 3\n  near line 3" in failure.message
    assert failure.output == "x" * (slot.LAST_CHARACTERS_MAX - 4) + "\nbye"
    assert node.pids == [1, 2]


def test_outcome_sent_before_exit_is_delivered(node):
    def finish(worker):
        worker.inbox += [Report(0, 1, 0, ""), Ended(0, FAILED, False, "", b"")]
        worker.closed = True

    node.submit((1, finish))
    node.run()
    assert node.results == {0: (FAILED, b"")}


def test_outcome_of_wrong_attempt_terminates_worker(node, world):
    node.submit((1, Ended(5, FAILED, False, "")))
    node.run()
    assert "attempt 5 instead of 0" in node.results[0][0].failure.message
    assert not world.live


def test_output_file_is_moved_or_discarded(node, world):
    for number in range(2):
        output_path(node.folder, number).write_text("data")
        trace_file_path(node.folder, number).touch()
        node.submit((1, Ended(number, FAILED, number == 0, "")), careful=True)
    node.run()
    assert node.results[0][1].read_text() == "data"
    assert node.results[1][1] is None
    assert not list(node.folder.iterdir())


@pytest.mark.parametrize("script", [(), [(1, sets(closed=True))]], ids=["timeout", "crash"])
def test_failure_in_batch_starts_at_most_two_searches(node, world, script):
    node.trace(TraceEntry("batch", 4, 0.0, "batch", ""))
    node.submit(*script, careful=True)
    node.run()
    searches = [worker.received[0].order.search for worker in world.workers]
    assert [search and search.first for search in searches] == [None, 4, 0]
    assert list(node.results) == [0]


def test_oom_kill_beside_idle_sibling_retires_it_and_skips_search(world):
    node = Node(world)
    sibling = node.pool._idle.start(make_assignment().job)
    node.pool._idle.release(sibling)
    node.trace(TraceEntry("batch", 4, 0.0, "batch", "", 100 << 20, 200 << 20))
    node.submit((1, sets(closed=True, killed=True, killed_bytes=1 << 30)), worker=WorkerChoice.NEW)
    assert node.run() == 1
    failed = node.results[0][0]
    assert (failed.cause, failed.leaked_bytes) == (Cause.MEMORY_PRESSURE, 100 << 20)
    world.run_background()
    assert sibling.is_reaped


def test_worker_is_replaced_only_if_worn_out_or_requested(world):
    def count_runs(attempts_max, on_start=lambda worker: None, **changes):
        world.on_start = on_start
        node = Node(world, attempts_max=attempts_max)
        node.submit_short(*[0.001] * 6, **changes)
        node.run()
        assert list(node.results) == list(range(6))
        return [node.pids.count(pid) for pid in sorted(set(node.pids))]

    assert count_runs(4) == [4, 2]
    assert count_runs(4, sets(holds_values=True)) == [6]
    assert count_runs(9, recycle="leak") == [1] * 6
    assert count_runs(9, worker=WorkerChoice.NEW) == [1] * 6
    assert count_runs(9, lambda worker: sets(is_long=True)(worker.output)) == [1] * 6


def test_jobs_never_share_a_worker(node):
    for job in "abab":
        node.submit_short(0.001, job=job)
    node.run()
    assert {(number % 2, pid) for number, pid, _ in node.runs} == {(0, 1), (1, 2)}


def test_attempt_is_sent_ahead_only_after_fast_attempt(node):
    node.submit_short(0.01, 0.01, 0.03, 0.01, 0.01, 0.01)
    assert node.run() == 0.08
    assert node.sent_ahead == [2, 3, 5]
    assert len(node.runs) == 6


@pytest.mark.parametrize("recall_s", [0.0, 1.5], ids=["early", "late"])
def test_attempt_behind_slow_one_is_recalled_once_and_resent(node, world, recall_s):
    node.recall_s = recall_s
    node.submit_short(0.01, 1, 1)
    assert node.run() == 1.01 + max(1, recall_s + slot.SLOW_ATTEMPT_S)
    assert received(world.workers[0], Recall) == [Recall(2)]
    assert [number for number, _, _ in node.runs] == [0, 1, 2, 2]
    assert list(node.results) == [0, 1, 2]
    assert not world.workers[0].recalling


def test_attempt_sent_to_crashed_worker_moves_to_next_worker(node):
    node.submit_short(0.01)
    node.submit((0.01, sets(closed=True)))
    node.submit_short(0.01)
    node.run()
    assert [run[:2] for run in node.runs] == [(0, 1), (1, 1), (2, 1), (2, 2)]
    assert node.results[2] == (FAILED, None)


def test_cancelled_next_attempt_is_recalled_and_dropped(node, world):
    node.submit_short(0.01)
    stop = (0.001, lambda worker: node.pool.stop("job", "map", 2))
    node.submit(stop, (0.01, Ended(1, FAILED, False, "")))
    node.submit_short(1)
    assert node.run() == 0.02
    assert list(node.results) == [0, 1]
    assert len(world.live) == 1


def test_stop_kills_running_attempt_and_rescues_its_journals(node, world):
    entries = []
    for name in (OPEN_JOURNAL_FILE, "7"):
        entry_path(node.folder, 0, name).write_text(name)
    task = node.submit((2, lambda worker: node.pool.stop("job")))
    task.calls = CallLink(Allowance(), world.time.monotonic)
    task.made_entry = lambda name, path: entries.append((name, path.read_text()))
    node.submit_short(1)
    node.submit_short(1, job="other")
    assert node.run() == 3
    assert list(node.results) == [2]
    assert entries == [(OPEN_JOURNAL_FILE, OPEN_JOURNAL_FILE), ("7", "7")]
    assert world.workers[0].is_reaped


def test_start_is_tried_three_times(world):
    for failures, ready, expected_s, text in [
        (2, True, 1, "failed"),
        (3, True, 0, "in 3 tries: cannot fork"),
        (0, False, 3 * slot.START_WAIT_S, "not ready within 60 s; no interpreter (exit status 3)"),
    ]:
        world.start_failures = failures
        world.on_start = sets(ready=ready)
        node = Node(world)
        node.submit_short(1)
        assert node.run() == expected_s
        assert text in node.results[0][0].failure.message


def test_worker_is_notified_once_of_each_change(node, world):
    task = node.submit(
        (1, lambda worker: setattr(task, "is_preempted", True)),
        (2, lambda worker: setattr(task, "has_idle_slots", lambda: True)),
        (3, lambda worker: setattr(task, "is_preempted", False)),
        (4, lambda worker: setattr(task, "makes_room", True)),
        (5, lambda worker: task.calls.reply([b"a", b"b"])),
        (6, lambda worker: task.calls.update_quota(Allowance(1))),
    )
    start_s = world.now_s
    task.calls = CallLink(Allowance(), world.time.monotonic)
    node.run()
    quota, run, *later = world.workers[0].received
    assert quota == frames.SetQuota(0, Allowance(), start_s)
    assert (run.threads, run.worker_number) == (12, 1)
    assert later == [
        frames.Preempt(0, True),
        frames.SlotsIdle(0),
        frames.Preempt(0, False),
        frames.Preempt(0, True),
        frames.LookupReply(0, b"a"),
        frames.LookupReply(0, b"b"),
        frames.SetQuota(0, Allowance(1), start_s + 6),
    ]


def test_callbacks_get_only_messages_of_their_attempt(node, world):
    rest = Rest(1, 2, 0, 0.0, 0.0)
    seen = []
    task = node.submit(
        (1, sets(printed=["a", "b", "c"])),
        (1, Report(9, 8, 0, "", written=3)),
        (1, frames.ReturnRecords(9, Rest(0, 0, 0, 0.0, 0.0))),
        (1, frames.EarlyResultsReady(9, "stale", 3)),
        (2, Report(0, 2, 30, "", written=1)),
        (2, Report(0, 2, 40, "")),
        (3, frames.ReturnRecords(0, rest)),
        (3, frames.EarlyResultsReady(0, "early", 1)),
        (3, frames.LookUp(0, b"key")),
        (4, lambda worker: seen.extend(node.pool.running())),
        (5, Ended(0, FAILED, False, "", written=1)),
        careful=True,
    )
    task.gave_back = task.progressed = task.look_up = seen.append
    task.wrote = lambda lines: seen.extend(line.text for line in lines)
    node.run()
    running = pool.Running(task.order.attempt, 2, 40, 7)
    assert seen == ["a", rest, "b", "early", b"key", running, "c"]
    assert (task.rest, task.memory_samples) == (rest, [5])


def test_idle_call_stream_is_closed_only_if_another_job_waits(node, world):
    seen = []
    task = node.submit(
        (1, lambda worker: seen.extend(received(worker, frames.FeedItems))),
        (2, lambda worker: node.submit_short(1, job="other")),
    )
    task.calls = CallStreamLink(Allowance(), world.time.monotonic, print, print)
    task.calls.feed(FeedCallStream(task.order.attempt, (), is_idle=True), ())
    node.run()
    assert seen == []
    assert [one.feed.ends for one in received(world.workers[0], frames.FeedItems)] == [True]


def test_checks_and_worker_limits_do_not_use_task_slots(world):
    node = Node(world, slots=2)
    limited = TaskRules(timeout_s=10, workers_per_node=1)
    tasks = [node.submit(rules=limited), node.submit(rules=limited), node.submit(job="other")]
    node.submit(work=CheckWork())
    assert [running.attempt.task for running in node.pool.running()] == [0, 2]
    assert node.pool.busy() == 4
    assert [node.pool.withdraw(task.order.attempt) for task in tasks] == [False, True, False]
    node.pool.stop("other", "map")
    assert [running.attempt.task for running in node.pool.running()] == [0]
    assert node.pool.busy() == 2


def test_closed_pool_drops_queue_and_rejects_tasks(node, world):
    node.submit_short(1, 1)
    node.pool.close()
    assert world.is_closed
    assert not node.pool.withdraw(make_order(task=1).attempt)
    with pytest.raises(Refused):
        node.submit()


def test_attempt_is_sent_ahead_only_if_each_slot_has_queued_task(world):
    node = Node(world, slots=2)
    node.submit_short(*[0.001] * 6)
    node.run()
    assert [number for number, _, _ in node.runs] == [0, 2, 3, 4, 5, 1]
    assert [finished for _, _, finished in node.runs] == [0, 1, 1, 2, 4, 5]


def test_other_jobs_task_is_not_sent_ahead(node):
    node.submit_short(0.001, 0.001)
    node.submit_short(0.001, job="other")
    node.run()
    assert [*node.results.values()] == [(FAILED, None)] * 3
    assert node.sent_ahead == []


def test_failures_do_not_open_additional_slots(node):
    node.submit_short(1, 1, 1)
    node.run()
    assert node.pids == [1, 1, 1]


def test_worker_is_not_reused_after_sample(node):
    node.submit_short(0.001, 0.001, work=SampleWork((), 1))
    checks = node.pool._checks.slots
    assert [one._step() for one in checks] == [True, True]
    node.world.run_background()
    assert [worker.is_reaped for worker in node.world.workers if worker.job] == [True, True]


def test_search_delivers_only_entries_that_are_new(node):
    def write(name):
        def event(worker):
            entry_path(node.folder, 0, name).touch()
            worker.inbox.append(frames.CacheEntryWritten(0, name))

        return event

    entries = []
    node.trace(TraceEntry("batch", 0, 0.0, "batch", ""))
    task = node.submit(
        (1, write("a")),
        (2, lambda worker: write(f"b{worker.pid}")(worker)),
        (3, sets(closed=True)),
        careful=True,
    )
    task.made_entry = lambda name, path: entries.append(name)
    node.run()
    assert entries == ["a", "b1", "b2"]


def test_spares_are_limited_to_slots_and_renewed_only_for_new_modules(node, world):
    node.pool.expect(5)
    for is_importing, started in [(False, 1), (True, 2)]:
        world.preload_pipelines = lambda is_importing=is_importing: is_importing
        node.pool.expect_pipelines()
        world.run_background()
        assert (len(world.workers), len(world.live)) == (started, 1)


def test_queued_replay_is_not_withdrawn(world):
    node = Node(world, slots=1)
    node.submit()
    replay = node.submit()
    replay.local = replay.local._replace(run_journal=b"journal")
    assert not node.pool.withdraw(replay.order.attempt)
