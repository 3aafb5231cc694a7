"""A worker's main loop and watcher, which take turns in the test's thread."""

import atexit
import contextlib
from collections import deque
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
from msgspec.structs import replace
from simulated_workers import FAILED, Parked, make_order

from map_reduce.messages import TaskRules
from map_reduce.messages.calls import Allowance
from map_reduce.messages.local_files import LocalInput
from map_reduce.messages.work import Cause, Sampled
from map_reduce.pickling import PROCESS
from map_reduce.pickling.process_state import ProcessState
from map_reduce.workers import frames
from map_reduce.workers.child import worker
from map_reduce.workers.confinement import Limits
from map_reduce.workers.frames import Ended, Preempt, Recall, Recalled, Report, encode_frame
from map_reduce.workers.interface import trace_file_path
from map_reduce.workers.launch import LaunchSettings
from map_reduce.workers.trace_file import TraceEntry, read_trace

# Everything that would change or signal the test's process.
MOCKED = """_thread signal signals processes OutputMarker MemoryBound ReuseCheck HEALTH start_job
open_functions set_worker_resources start_process_warning_log when_imported compiled stream_pipes"""


class Inbox(deque):
    put = deque.append

    def get(self):
        if not self:
            raise Parked
        return self.popleft()


class Harness:
    """The node's end of the connection. ``attempt`` stands for the user code."""

    def __init__(self, patch, folder):
        self.folder = folder
        self.now_s = 100.0
        self.sent = []
        self.orders = []
        self.attempt = lambda tracker: (FAILED, None)
        self.socket = self
        self.send = self.sent.append
        self.check = lambda: None
        for name in MOCKED.split():
            patch.setattr(worker, name, MagicMock())
        clock = SimpleNamespace(monotonic=lambda: self.now_s, process_time=lambda: 0.0)
        patch.setattr(worker, "time", clock)
        patch.setattr(worker, "SimpleQueue", Inbox)
        patch.setattr(worker, "run_order", self._run_order)
        patch.setattr(PROCESS, "__dict__", vars(ProcessState()))
        worker.HEALTH.needs_replacement = False
        worker.ReuseCheck().reason_to_recycle.return_value = ""
        worker.OutputMarker().stdout_bytes = 0
        worker.OutputMarker().position.return_value = 77
        worker.MemoryBound().pause_s = lambda wait_s: wait_s
        worker.processes.new_poller().poll = self._poll
        worker.processes.awake_s = clock.monotonic

    def _run_order(self, order, local, output, tracker, *_):
        self.orders.append(order)
        return self.attempt(tracker)

    def _poll(self, timeout_ms):
        if self._script and isinstance(self._script[0], float):
            self.now_s += self._script.popleft()
            if not self._script or isinstance(self._script[0], float):
                return []
        return [1]

    def recvmsg(self, size, _):
        return self.recv(size), [], 0, None

    def recv(self, size):
        return encode_frame(self._script.popleft()) if self._script else b""

    def watch(self, *script):
        """Run the watcher through messages and pauses, which are given in seconds."""
        self._script = deque(script)
        self.worker._listen()

    def serve(self, *script, memory_mb_max=0):
        """Run a new worker until it is idle, and return its ``Ended`` messages."""
        self.sent.clear()
        self.worker = worker.WorkerProcess(self, "node", Limits(memory_mb_max=memory_mb_max), 0)
        self.watch(*script)
        with contextlib.suppress(Parked):
            self.worker.serve()
        return self.list_sent(Ended)

    def list_sent(self, kind):
        return [message for message in self.sent if isinstance(message, kind)]

    def run(self, number, **changes):
        return frames.Run(number, make_order(task=number, **changes), LocalInput(), self.folder)


@pytest.fixture
def node(monkeypatch, tmp_path):
    # A worker replaces these functions for the rest of its process.
    for name in ("register", "unregister"):
        monkeypatch.setattr(atexit, name, getattr(atexit, name))
    return Harness(monkeypatch, tmp_path)


def test_recalled_attempt_runs_only_when_sent_again(node):
    run = node.run
    ended = node.serve(run(0), run(1), run(2), Recall(0), Recall(1), Recall(1), run(0))
    assert [message.number for message in ended] == [2, 0]
    node.watch(Recall(2))
    replies = [(reply.number, reply.returned) for reply in node.list_sent(Recalled)]
    assert replies == [(0, True), (1, True), (1, False), (2, False)]
    assert worker.start_job.call_count == worker.set_worker_resources.call_count == 1


def test_outcome_says_where_its_data_is(node):
    outputs = iter([None, b"", node.folder])
    node.attempt = lambda tracker: (FAILED, next(outputs))
    ended = node.serve(*map(node.run, range(3)))
    assert [(one.output, one.small, one.written) for one in ended] == [
        (False, None, 77),
        (False, b"", 77),
        (True, None, 77),
    ]


def test_worker_stops_after_failure_that_needs_new_process(node):
    retried = replace(FAILED, retry=True)
    for failed, is_reused in [
        (FAILED, True),
        (retried, False),
        (replace(retried, doubtful=(1,)), False),
        (replace(retried, cause=Cause.DISCONNECTED), True),
    ]:
        node.attempt = lambda tracker, failed=failed: (failed, None)
        ended = node.serve(node.run(0), node.run(1))
        assert [bool(one.recycle) for one in ended] == ([False] * 2 if is_reused else [True])


def test_broken_leaking_or_unloaded_worker_is_replaced(node):
    worker.HEALTH.needs_replacement = True
    assert "broken" in node.serve(node.run(0))[0].recycle
    worker.start_job.side_effect = SystemExit(1)
    (ended,) = node.serve(node.run(0))
    assert "could not be loaded" in ended.recycle
    assert "SystemExit" in ended.outcome.failure.message
    worker.ReuseCheck().reason_to_recycle.return_value = "leak"
    assert node.serve(node.run(0))[0].recycle == "leak"


def test_attempt_gets_lower_of_job_and_node_memory_limits(node):
    runs = [node.run(0, rules=TaskRules(memory_mb_max=size)) for size in (0, 300, 900)]
    for run in runs:
        node.serve(run, memory_mb_max=500)
    assert [order.rules.memory_mb_max for order in node.orders] == [500, 300, 500]


def test_preemption_and_idle_slots_apply_only_to_named_attempt(node):
    seen = []

    def attempt(tracker):
        for message in (Preempt(1, True), frames.SlotsIdle(1), Preempt(1, False)):
            node.watch(message)
            seen.append((tracker.is_preempted, tracker.has_idle_slots))
        node.watch(frames.SlotsIdle(9))
        return FAILED, None

    node.attempt = attempt
    node.serve(node.run(0), node.run(1))
    assert seen == [(False, False)] * 3 + [(True, False), (True, True), (False, True)]


def test_reports_are_periodic_despite_quotas_and_signal_liveness_once(node, monkeypatch):
    monkeypatch.setattr(worker.ProgressTracker, "records", 3)
    monkeypatch.setattr(worker.ProgressTracker, "bytes_in", 40)

    def attempt(tracker):
        tracker.is_alive = True
        node.watch(*[0.125, frames.SetQuota(9, Allowance(), 0.0)] * 5)
        return FAILED, None

    node.attempt = attempt
    node.serve(node.run(4))
    node.watch(1.0, 1.0)
    assert [
        (one.number, one.records, one.bytes_in, one.written, one.is_alive)
        for one in node.list_sent(Report)
    ] == [(4, 3, 40, 77, True), (4, 3, 40, 77, False)]


def test_lease_excludes_transit_time_and_replies_reach_their_attempt(node):
    seen = []

    def attempt(tracker):
        seen.append((tracker.allowance[0].lease_s, tracker.reply_parts.get_nowait()))
        return FAILED, None

    node.attempt = attempt
    quota = frames.SetQuota(1, Allowance(lease_s=10), node.now_s - 3)
    node.serve(quota, node.run(1), frames.LookupReply(0, b"old"), frames.LookupReply(1, b"new"))
    assert seen == [(7, b"new")]


def test_traced_attempt_logs_and_clears_its_record(node):
    seen = []

    def attempt(tracker):
        for phase in ("map", ""):
            tracker.note(phase, 5, "line 5", "'x'")
            seen.append(TraceEntry.parse(read_trace(trace_file_path(node.folder, 0))))
        return FAILED, None

    node.attempt = attempt
    node.serve(node.run(0, careful=True))
    assert seen == [TraceEntry("map", 5, node.now_s, "line 5", "'x'"), None]


def test_launch_options_survive_command_line(tmp_path):
    launch = LaunchSettings("node", 0, tmp_path, 9, Limits(1, 2, 3, 4))
    assert worker.LaunchOptions.read(launch.arguments()) == ("node", 9, (1, 2, 3, 4))


def test_only_interrupted_sample_needs_new_worker(node):
    outcomes = iter([Sampled(b"", 0), Sampled(b"", 0, cut_short=True)])
    node.attempt = lambda tracker: (next(outcomes), None)
    assert [bool(one.recycle) for one in node.serve(*map(node.run, range(3)))] == [False, True]


def test_records_are_returned_but_printing_reduce_is_not_restarted(node):
    def attempt(tracker):
        for window, partitions, printed in [(1, 2, 0), (0, 2, 0), (0, 0, 0), (0, 0, 9)]:
            tracker.window = MagicMock(**{"release.return_value": window or None})
            tracker.partitions = MagicMock(**{"release.return_value": partitions or None})
            tracker.share = lambda now_s: 3
            worker.OutputMarker().stdout_bytes = printed
            node.watch()
        return FAILED, None

    node.attempt = attempt
    node.serve(node.run(0))
    assert [message.rest for message in node.list_sent(frames.ReturnRecords)] == [1, 2, 3]
