"""Without a fork server, spare workers start early and preload the script's packages."""

from __future__ import annotations

import sys

import pytest
from waiting import eventually
from worker_orders import forever, order, process_pool, run, spare_pids, start, telling

from map_reduce.workers.pool import spawner

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def no_fork_server(monkeypatch):
    monkeypatch.setattr(spawner, "HAS_FORK_SERVER", False)


@pytest.fixture
def install(tmp_path, monkeypatch):
    """A factory for a preloadable module ``large``, which the script appears to have imported."""

    def write(code):
        (tmp_path / "large.py").write_text(code)
        monkeypatch.syspath_prepend(tmp_path)
        monkeypatch.setitem(sys.modules, "large", sys)
        monkeypatch.setattr(spawner, "PRELOADABLE_MODULES", {"large"})

    return write


def has_it(index, item):
    return [("has it", "large" in sys.modules)]


def prepare(pool):
    pool._spawner.preload(["large"])
    pool.expect()
    eventually(lambda: pool._idle._spares)


def test_spare_workers_start_while_all_slots_are_busy(scratch, gate):
    with process_pool(scratch, slots=2, warm=2) as pool:
        for task in range(2):
            start(pool, order(telling(gate, forever), [0], task=task))
            gate.wait()
        assert len(spare_pids(pool)) == 2


def test_spare_worker_preloads_packages_of_script(scratch, install):
    install("")
    with process_pool(scratch, warm=0, in_script=True) as pool:
        prepare(pool)
        spare_pids(pool)
        assert run(pool, has_it, [0]) == {"has it": [True]}


def test_spare_worker_does_not_preload_unlisted_package(scratch, install, monkeypatch):
    install("")
    monkeypatch.setattr(spawner, "PRELOADABLE_MODULES", {"numpy"})
    with process_pool(scratch, warm=0, in_script=True) as pool:
        prepare(pool)
        spare_pids(pool)
        assert run(pool, has_it, [0]) == {"has it": [False]}


@pytest.mark.parametrize(
    "code", ["import time; time.sleep(1000)", "import os; os._exit(7)", "1 / 0"]
)
def test_hanging_or_crashing_preload_does_not_block_unrelated_job(scratch, install, code):
    install(code)
    with process_pool(scratch, warm=0, in_script=True) as pool:
        prepare(pool)
        assert run(pool, has_it, [0]) == {"has it": [False]}
