"""The fork server's main loop, with mocks in place of all system calls."""

import sys
from types import SimpleNamespace
from unittest.mock import Mock, call

import pytest

from map_reduce.workers import forkserver_protocol as protocol
from map_reduce.workers.confinement import Limits

if sys.platform != "linux":
    pytest.skip("only Linux has a fork server", allow_module_level=True)

from map_reduce.workers.child import forkserver

MOCKED = """os signal socket select gc signal_group OomGuard CgroupMemory read_process_memory
set_variables set_worker_resources stop_library_threads is_fork_safe import_optional_modules
import_pipeline_modules import_public_classes prepare_workers"""
SIGCHLD_PIPE, REQUESTS, FIRST_HANDLE = 3, 5, 100


class System:
    """Runs the loop through a script. Each step is a request, or a function that returns the
    descriptor that becomes ready."""

    def __init__(self, patch):
        for name in MOCKED.split():
            patch.setattr(forkserver, name, Mock())
        self.now_s = 100.0
        patch.setattr(forkserver, "time", SimpleNamespace(monotonic=lambda: self.now_s))
        patch.setattr(forkserver, "preload_modules", len)
        patch.setattr(sys, "path_importer_cache", {})
        self.handles = []
        self.pending = BlockingIOError
        self.exited = set()
        self.os = os = forkserver.os
        os.WEXITED = os.WNOWAIT = os.WNOHANG = 0
        os.pipe.return_value = SIGCHLD_PIPE, 4
        os.listdir.return_value = ["main"]
        os.fork.side_effect = lambda: 1000 + len(self.handles)
        os.waitid = lambda kind, pid, flags: pid in self.exited or None
        os.waitpid.return_value = 0, 0
        os.waitstatus_to_exitcode.return_value = -9
        self.guard = forkserver.OomGuard()
        self.guard.wait_s, self.guard.is_short = 2.0, False
        self.poller = forkserver.select.poll()
        self.poller.poll.side_effect = self._poll
        forkserver.socket.socket = self._create_handle
        self.requests = Mock(fileno=lambda: REQUESTS)

    def _create_handle(self, fileno):
        self.handles.append(Mock(fileno=lambda: fileno, recv=Mock(side_effect=self.pending)))
        return self.handles[-1]

    def _poll(self, timeout_ms):
        step = next(self._script, b"")
        if callable(step):
            return [(step(), 1)]
        descriptors = [FIRST_HANDLE + len(self.handles), 7, 8, 9]
        forkserver.socket.recv_fds.return_value = step, descriptors, 0, 0
        return [(REQUESTS, 1)]

    def serve(self, *script):
        self._script = iter(script)
        forkserver.ForkServerLoop(self.requests, 6, SimpleNamespace(limits=Limits())).serve()


@pytest.fixture
def system(monkeypatch):
    return System(monkeypatch)


def test_exited_worker_is_reported_and_never_signalled_after_reaping(system):
    def exit_first():
        system.exited.add(1001)
        return SIGCHLD_PIPE

    def hang_up():
        system.handles[0].recv.side_effect = [protocol.KILL, b""]
        return FIRST_HANDLE

    def kill_second():
        return FIRST_HANDLE + 1

    system.serve(protocol.FORK, protocol.FORK, exit_first, exit_first, hang_up, kill_second)
    first, second = system.handles
    assert forkserver.signal_group.mock_calls == [call(1001), call(1002)]
    assert [one.args[0] for one in system.os.kill.mock_calls] == [1001, 1002]
    assert (first.send.mock_calls, second.send.mock_calls) == ([call(protocol.ENDED + b"-9")], [])
    assert (first.close.called, second.close.called) == (True, False)
    system.poller.unregister.assert_called_once_with(first)


def test_cancelled_or_failed_fork_closes_all_descriptors(system):
    system.os.fork.side_effect = OSError(11, "busy")
    for pending, forks in [([protocol.KILL], 0), (ConnectionError, 0), (BlockingIOError, 1)]:
        system.pending = pending
        system.os.close.reset_mock()
        system.serve(protocol.FORK)
        assert system.os.fork.call_count == forks
        assert system.handles[-1].close.called
        assert system.os.close.mock_calls == [call(7), call(8), call(9)]
    system.os.write.assert_called_once_with(9, b"cannot fork: busy")


def test_forks_are_spaced_while_memory_is_short(system):
    def wait():
        system.now_s += 0.6 * forkserver.FORK_PAUSE_S

    def recover():
        system.guard.is_short = False

    system.guard.is_short = True
    system.serve(protocol.FORK, wait, wait, protocol.FORK, recover)
    accepts = [bool(one.args[1]) for one in system.poller.modify.mock_calls]
    assert accepts == [True, False, False, True, False, True]
    assert [one.args[0] for one in system.poller.poll.mock_calls] == [None] + [2000] * 5


def test_library_imports_are_deferred_for_small_scripts(system):
    imports = (
        forkserver.import_optional_modules,
        forkserver.import_pipeline_modules,
        forkserver.import_public_classes,
    )
    for script, counts in [
        ([protocol.FORK_WITH_PIPELINES] * 5, [1, 1, 0]),
        ([protocol.FORK] * 9, [5, 0, 1]),
        ([protocol.IMPORT + b"a", protocol.FORK], [1, 0, 0]),
        ([protocol.IMPORT_PIPELINES], [1, 1, 0]),
    ]:
        for function in imports:
            function.reset_mock()
        system.serve(*script)
        assert [function.call_count for function in imports] == counts


def test_preparations_are_shared_by_forks_until_they_expire(system):
    def wait():
        assert forkserver.prepare_workers.call_count == 1
        system.now_s += forkserver.PREPARATION_AGE_S_MAX

    system.serve(protocol.FORK, protocol.FORK, wait, protocol.FORK)
    assert forkserver.prepare_workers.call_count == 2


def test_each_import_is_confirmed_but_settings_are_applied_once(system):
    system.serve(protocol.IMPORT + b"a", protocol.IMPORT + b"b")
    assert system.requests.send.mock_calls == [call(protocol.SERVING)] * 3
    assert forkserver.set_variables.call_count == 1


def test_server_with_unsafe_threads_exits_before_forking(system):
    forkserver.is_fork_safe.return_value = False
    system.os.listdir.return_value = ["main", "other"]
    system.os._exit.side_effect = SystemExit
    for request in (protocol.FORK, protocol.IMPORT + b"a"):
        with pytest.raises(SystemExit):
            system.serve(request)
    assert not system.os.fork.called


def test_preloading_finds_folders_that_were_missing_earlier(system, monkeypatch):
    def preload(names):
        cached_finders.append({**sys.path_importer_cache})
        return 0

    cached_finders = []
    sys.path_importer_cache["created later"] = None
    monkeypatch.setattr(forkserver, "preload_modules", preload)
    system.serve(protocol.IMPORT + b"module")
    assert cached_finders == [{}]
