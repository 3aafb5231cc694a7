"""How a worker loads and runs the bundles of a ``Pool``."""

import functools
import pickle
from types import ModuleType, SimpleNamespace

import pytest

from map_reduce.errors import FunctionError
from map_reduce.pickling import PROCESS
from map_reduce.pickling.process_state import ProcessState
from map_reduce.util.job_local import JobLocal
from map_reduce.util.running_task import RunningTask, running
from map_reduce.workers import pool_calls, preparation, values
from map_reduce.workers.child.reuse_check import ReuseCheck
from map_reduce.workers.pool_calls import PoolCalls, append_trailer
from map_reduce.workers.preparation import Preparation


@pytest.fixture
def call(monkeypatch, tmp_path):
    """Return a function that runs a call. Bundles and calls are source code for ``__main__``."""

    def load(data, *_):
        main = vars(PROCESS.main)
        source = pickle.loads(data)
        if not source:
            raise FunctionError("cannot load")
        exec(source, main)
        return SimpleNamespace(map=lambda code: eval(code, main))

    def run(calls, source, code, later=()):
        path = tmp_path / source.encode().hex().rjust(1, "0")
        if not path.exists():
            path.write_bytes(append_trailer(pickle.dumps(source), [*later], {}, b"", ()))
        task = RunningTask()
        task.shared_files = {path.name: path}
        with running(task):
            return calls(code)

    imports = SimpleNamespace(add_pending=lambda modules: None, import_deferred=lambda: None)
    monkeypatch.setattr(PROCESS, "__dict__", vars(ProcessState()))
    PROCESS.main = ModuleType("__main__")
    monkeypatch.setattr(ReuseCheck, "demanded", "")
    monkeypatch.setattr(values, "_stores", JobLocal(values._Store))
    monkeypatch.setattr("map_reduce.execution.user_code.functions.load_functions", load)
    monkeypatch.setattr(pool_calls, "receive_secrets", lambda secrets: None)
    monkeypatch.setattr(pool_calls, "script_imports", imports)
    monkeypatch.setattr(preparation, "script_imports", imports)
    pool_calls._load_bundle.cache_clear()
    yield run
    pool_calls._load_bundle.cache_clear()


def test_later_globals_are_visible_only_in_calls_of_their_bundle(call):
    run = functools.partial(call, PoolCalls(Preparation(), ["module"]))
    assert run("x = 'shared'", "x") == "shared"
    assert run("x = 1; y = 5", "x, y", later=["x", "y", "z"]) == (1, 5)
    assert run("x = 2", "x, 'y' in globals()", later=["x"]) == (2, False)
    assert run("x = 1; y = 5", "(x := x + 10), (z := 3)") == (11, 3)
    with pytest.raises(ZeroDivisionError):
        run("x = 1; y = 5", "1 / 0")
    assert run("x = 1; y = 5", "x") == 11
    assert run("x = 'shared'", "x, z") == ("shared", 3)
    assert (PROCESS.adds_bundles, PROCESS.earlier_modules) == (True, ["module"])


def test_unloadable_bundle_fails_only_its_call(call):
    calls = PoolCalls(Preparation(), [])
    error, text = call(calls, "", "1")
    assert isinstance(pickle.loads(error), FunctionError)
    assert "cannot load" in text
    assert call(calls, "x = 1", "x") == 1


def test_initializer_runs_once_after_load_and_call_limit_recycles_worker(call):
    seen = []
    calls = PoolCalls(Preparation(lambda: seen.append(PROCESS.main.x), calls_max=3), [])
    results = [(call(calls, "x = 1", "x"), bool(ReuseCheck.demanded)) for _ in range(3)]
    assert results == [(1, False), (1, False), (1, True)]
    assert seen == [1]


def test_failed_initializer_fails_every_call(call):
    calls = PoolCalls(Preparation(lambda: 1 / 0), [])
    for _ in range(2):
        assert "ZeroDivisionError" in str(call(calls, "x = 1", "x"))
