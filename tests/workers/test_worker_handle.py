"""The node's connection to a worker, whose process is a mock."""

import os
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from simulated_workers import make_assignment

from map_reduce.system import processes
from map_reduce.workers import frames
from map_reduce.workers.exit_status import EXIT_CONNECTION_CLOSED
from map_reduce.workers.frames import Recall, Recalled, Report, SetUpEnded, SetUpStarted
from map_reduce.workers.interface import JobKey
from map_reduce.workers.launch import LaunchSettings
from map_reduce.workers.pool import handle


class FakeSocket:
    def __init__(self):
        self.incoming = []
        self.sent = b""
        self.capacity = 1000
        self.close = self.setblocking = lambda *_: None

    def recv(self, size):
        if not self.incoming:
            raise BlockingIOError
        return self.incoming.pop(0)

    def send(self, data):
        if len(self.sent) >= self.capacity:
            raise BlockingIOError
        self.sent += data[:1]
        return 1


@pytest.fixture
def spawner(tmp_path, monkeypatch):
    fakes = {
        "socket_pair": lambda: (FakeSocket(), FakeSocket()),
        "Lifeline": Mock(),
        "awake_s": lambda: 100.0,
        "was_killed": lambda status: status == -9,
    }
    monkeypatch.setattr(handle, "processes", SimpleNamespace(**vars(processes) | fakes))
    monkeypatch.setattr(handle, "count_oom_kills", lambda: 5)
    spawner = Mock(launch=LaunchSettings("node", 0, tmp_path))
    spawner.start.return_value = Mock(pid=0, oom_kill=(), **{"reap.return_value": 0})
    return spawner


@pytest.fixture
def worker(spawner):
    yield (made := handle.WorkerHandle(spawner))
    made.end()


def deliver(worker, *messages):
    worker.socket.incoming.append(b"".join(map(frames.encode_frame, messages)))
    assert worker.pump()


def test_state_messages_are_handled_and_others_queued(worker, spawner):
    worker.job = JobKey("job", b"")
    assert not worker.pump()
    report, imported = Report(0, 1, 2, ""), frames.Imported((), {})
    deliver(worker, frames.Ready(), imported, report, frames.RestartTimeout(7))
    assert (worker.ready, [*worker.inbox], worker.set_up_ended_s) == (True, [report], 107)
    spawner.record_slow_imports.assert_called_once_with(worker.job, imported)
    assert (worker.belongs_to("job"), worker.belongs_to("other")) == (True, False)


def test_set_ups_have_deadlines_and_clean_up_is_needed_until_exit(worker):
    started = [SetUpStarted(number, "model", 30) for number in range(3)]
    deliver(worker, *started)
    assert (worker.holds_values, worker.needs_clean_up) == (True, False)
    deliver(worker, SetUpEnded(0), SetUpEnded(2))
    assert worker.set_ups == {1: (130 + handle.SET_UP_GRACE_S, started[1])}
    assert (worker.set_up_ended_s, worker.needs_clean_up) == (100, True)
    worker.socket.incoming += [frames.encode_frame(frames.Ready()), b""]
    assert (worker.is_alive(), worker.needs_clean_up) == (False, False)


def test_blocked_messages_are_sent_later_and_recall_lasts_until_reply(worker):
    messages = [Recall(1), frames.SlotsIdle(2)]
    worker.socket.capacity = 3
    for message in messages:
        worker.send(message)
    assert worker.is_sending
    worker.socket.capacity = 1000
    deliver(worker, Report(0, 0, 0, ""))
    assert worker.socket.sent == b"".join(map(frames.encode_frame, messages))
    assert (worker.is_sending, worker.is_alive(), worker.recalling) == (False, True, True)
    deliver(worker, Recalled(1, True))
    assert (worker.is_alive(), worker.recalling, [*worker.inbox]) == (True, False, [])


def test_each_new_oom_kill_is_claimed_once(worker, monkeypatch):
    worker.folder_for(make_assignment())
    assert not worker.claim_oom_kill()
    monkeypatch.setattr(handle, "count_oom_kills", lambda: 7)
    assert [worker.claim_oom_kill() for _ in range(3)] == [True, True, False]


def test_end_explains_exit_and_removes_folder(spawner):
    process = spawner.start.return_value
    for data, has_exited, status, oom_kill, text, killed in [
        ([], True, -9, (), "stopped by its node", False),
        ([b""], False, -9, (), "closed its connection", False),
        ([b"\xff" * 4], False, -9, (), "invalid message", False),
        ([b""], True, None, (), "is unknown", False),
        ([b""], True, 0, (), "0", False),
        ([b""], True, EXIT_CONNECTION_CLOSED, (), "closed file descriptors", False),
        ([b""], True, -9, (30, 40), "it used 30 MiB, more than the others, when the 40", True),
    ]:
        worker = handle.WorkerHandle(spawner)
        folder = worker.folder_for(make_assignment())
        process.has_ended.return_value = has_exited
        process.reap.return_value = status
        process.oom_kill = oom_kill
        worker.socket.incoming = data
        worker.pump()
        assert text in worker.end()
        assert (worker.killed, worker.killed_bytes) == (killed, 30 << 20 if killed else 0)
        assert not folder.exists()
    assert process.kill.call_count == spawner.release_process.call_count == 7


def test_startup_output_is_tail_of_error_file(spawner):
    def start(connection, lifeline, errors, *_, **__):
        os.write(errors, b"x" * 5000 + b"error\n")
        return spawner.start.return_value

    spawner.start.side_effect = start
    worker = handle.WorkerHandle(spawner)
    output = worker.startup_output()
    worker.end()
    assert output == "x" * (handle.ERROR_BYTES_MAX - 6) + "error"
