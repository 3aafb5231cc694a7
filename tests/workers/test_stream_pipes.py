"""When a worker needs pipes for its output, and how it copies their data."""

import select
from types import SimpleNamespace
from unittest import mock

import pytest

from map_reduce.pickling import STREAM_PATHS
from map_reduce.workers import stream_pipes
from map_reduce.workers.stream_pipes import StreamPipes, needs_stream_pipes

pytestmark = pytest.mark.linux

STDOUT, STDERR = 101, 102


def test_stream_path_is_found_at_any_offset_from_a_chunk_boundary(tmp_path, monkeypatch):
    monkeypatch.setattr(stream_pipes, "CHUNK_BYTES", 5)
    file = tmp_path / "functions"
    assert not needs_stream_pipes(file)
    for path in [*STREAM_PATHS, "/dev/null"]:
        for offset in range(6):
            file.write_bytes(data := bytes(offset) + path.encode())
            assert needs_stream_pipes(file) == needs_stream_pipes(data) == (path != "/dev/null")
    monkeypatch.setattr(stream_pipes, "IS_LINUX", False)
    assert not needs_stream_pipes(b"/dev/stdout")


def test_array_buffers_are_not_searched(tmp_path, monkeypatch):
    monkeypatch.setattr(stream_pipes, "CHUNK_BYTES", 4)
    (file := tmp_path / "functions").write_bytes(b"/dev/stdout and buffers")
    for end, is_found in [(10, False), (11, True)]:
        monkeypatch.setattr(stream_pipes.buffers, "find_buffers_in_file", lambda _, end=end: end)
        assert needs_stream_pipes(file) == is_found


@pytest.fixture
def system(monkeypatch):
    """Fake pipes (10 for stderr, 20 for stdout), and files that accept two bytes per write."""
    fake = mock.Mock(pending={}, files={STDOUT: b"", STDERR: b""})
    fake.pipe.side_effect = [(10, 11), (20, 21)]

    def read(pipe, size):
        if pipe not in fake.pending:
            raise BlockingIOError
        return fake.pending.pop(pipe)

    def write(file, data):
        fake.files[file] += data[:2]
        return len(data[:2])

    fake.read, fake.write = read, write
    monkeypatch.setattr(stream_pipes, "os", fake)
    monkeypatch.setattr(stream_pipes, "_thread", fake.threads)
    fake.threads.RLock = mock.MagicMock
    polling = SimpleNamespace(poll=fake.poller, POLLIN=select.POLLIN, POLLNVAL=select.POLLNVAL)
    monkeypatch.setattr(stream_pipes, "select", polling)
    return fake


def test_each_stream_is_copied_completely_but_not_by_a_forked_child(system):
    pipes = StreamPipes(STDOUT, STDERR)
    assert [call.args for call in system.dup2.mock_calls] == [(11, 2), (21, 1)]
    assert [call.args for call in system.close.mock_calls] == [(11,), (21,)]
    assert [call.args for call in system.set_blocking.mock_calls] == [(10, False), (20, False)]
    for pending in ({20: b"hello"}, {10: b"error", 20: b"!"}):
        system.pending = pending
        pipes.drain()
    system.getpid.return_value = "child"
    system.pending = {20: b"more"}
    pipes.drain()
    assert system.files == {STDOUT: b"hello!", STDERR: b"error"}


@pytest.mark.parametrize("last_event", ["POLLHUP", "POLLNVAL"])
def test_thread_copies_until_all_pipes_are_closed(system, last_event):
    rounds = [{10: b"", 20: b"one"}, {20: b"two"}, {20: b""}]

    def poll():
        system.pending = rounds.pop(0)
        return [(20, select.POLLIN if rounds else getattr(select, last_event))]

    poller = system.poller.return_value
    poller.poll = poll
    StreamPipes(STDOUT, STDERR)
    function, arguments = system.threads.start_new_thread.call_args.args
    function(*arguments)
    assert (rounds, system.files[STDOUT]) == ([], b"onetwo")
    assert system.pending == ({20: b""} if last_event == "POLLNVAL" else {})
    assert poller.register.mock_calls == [mock.call(n, select.POLLIN) for n in (10, 20, 20, 20)]
