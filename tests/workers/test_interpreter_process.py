"""The life cycle of a worker that has its own interpreter, with a fake child process."""

from pathlib import Path
from unittest import mock

import pytest

from map_reduce.workers.launch import LaunchSettings
from map_reduce.workers.pool import interpreter_process
from map_reduce.workers.pool.interpreter_process import InterpreterProcess
from map_reduce.workers.user import WorkerUser

LAUNCH = LaunchSettings("node", 7, Path("scratch"), user=WorkerUser("worker", 1, 2, "/home"))


@pytest.fixture
def system(monkeypatch):
    fake = mock.Mock(now_s=100.0)
    for name in ("ChildProcess", "inherited_state", "read_package_folder_mtimes", "time"):
        monkeypatch.setattr(interpreter_process, name, getattr(fake, name))
    fake.time.monotonic = lambda: fake.now_s
    fake.time.sleep = lambda seconds: setattr(fake, "now_s", fake.now_s + seconds)
    fake.child = fake.ChildProcess.return_value
    return fake


def start(*packages):
    return InterpreterProcess(LAUNCH, "connection", "lifeline", 9, packages)


def test_only_preloading_worker_inherits_secrets(system, monkeypatch):
    monkeypatch.setenv("SHOP_TOKEN", "secret")
    monkeypatch.setenv("PYTHONHASHSEED", "1")
    for packages in [(), ("a", "b")]:
        assert start(*packages).pid == system.child.pid
        arguments, *files, environment, user = system.ChildProcess.call_args.args
        assert arguments[arguments.index("-c") + 2 :] == [" ".join(packages), *LAUNCH.arguments()]
        assert files == ["connection", "lifeline", 9]
        assert user == {"user": 1, "group": 2, "extra_groups": []}
        assert ("SHOP_TOKEN" in environment, environment["PYTHONHASHSEED"]) == (bool(packages), "7")


def test_preloading_has_failed_only_if_worker_exits_before_it_is_ready(system):
    plain, worker = start(), start("a", "b")
    assert [*map(worker.has_any, [b"", b"ab c", b"c b"])] == [False, False, True]
    system.child.has_ended.return_value = False
    assert not worker.has_failed
    system.child.has_ended.return_value = True
    assert (plain.has_failed, worker.has_failed) == (False, True)
    worker.record_ready()
    assert not worker.has_failed


def test_installation_makes_only_preloading_worker_stale_and_new_state_makes_all_stale(system):
    for changed, expected in [
        (system.read_package_folder_mtimes, [True, False]),
        (system.inherited_state, [False, False]),
    ]:
        workers = start(), start("a")
        assert all(worker.is_fresh() for worker in workers)
        changed.return_value = "changed"
        assert [worker.is_fresh() for worker in workers] == expected


def test_worker_is_reaped_only_if_it_exits_before_timeout(system):
    worker = start()
    system.child.has_ended = lambda: system.now_s >= 100.3
    assert worker.reap(0.2) is None
    assert system.now_s == pytest.approx(100.2, abs=0.011)
    system.child.reap.assert_not_called()
    assert worker.reap(0.2) is system.child.reap.return_value
    assert system.now_s == pytest.approx(100.3, abs=0.011)


def test_signals_are_forwarded_and_only_memory_kill_is_recorded(system):
    worker = start()
    worker.signal(19)
    worker.kill()
    assert worker.oom_kill == ()
    worker.kill_for_memory(300, 512)
    assert worker.oom_kill == (300, 512)
    assert system.child.method_calls == [mock.call.signal(19), mock.call.kill(), mock.call.kill()]
