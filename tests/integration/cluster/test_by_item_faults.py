"""Results that are cached by item survive kills, and never serve two items of a run."""

import os
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
from waiting import eventually, take_time

from map_reduce import Cache, Options, ServerInterface
from map_reduce.messages.entry_names import OutputName, ResultFileName
from map_reduce.testing import ChaosCluster

pytestmark = [pytest.mark.long, pytest.mark.posix]

BY_ITEM = Options(cache=Cache(per_item=True))
ITEMS = [number if number % 2 else "same" for number in range(300)]
CHANGED = ["new", *ITEMS[:150], "gate", *ITEMS[150:], *["same"] * 10]
NEW_ITEMS = len(CHANGED) - len(ITEMS)


def sample(folder, item):
    """Return a random result. The item "gate" publishes its worker's pid, and waits."""
    take_time(0.003)
    if item == "gate":
        Path(folder, "pid.new").write_text(str(os.getpid()))
        Path(folder, "pid.new").replace(Path(folder, "pid"))
        eventually(Path(folder, "open").exists)
    with open(Path(folder, "calls"), "a") as file:
        file.write("x")
    return item, os.urandom(8)


def start(server, folder, items):
    (folder / "calls").write_text("")
    return server.read(items, options=BY_ITEM).map(partial(sample, str(folder))).start()


def finish(job, folder, items):
    """Check a job's results, and return its number of calls."""
    results = [*job.result()]
    assert [item for item, _ in results] == items
    assert len({value for _, value in results}) == len(items)
    return len((folder / "calls").read_text())


def check_later_run(server, folder):
    items = ["newer", *CHANGED]
    assert finish(start(server, folder, items), folder, items) <= NEW_ITEMS + 1


def test_retry_after_a_killed_worker_reuses_the_same_results(tmp_path):
    with ServerInterface(slots=2, quiet=True) as server:
        finish(start(server, tmp_path, ITEMS), tmp_path, ITEMS)
        job = start(server, tmp_path, CHANGED)
        eventually((tmp_path / "pid").exists)
        os.kill(int((tmp_path / "pid").read_text()), signal.SIGKILL)
        (tmp_path / "open").touch()
        assert finish(job, tmp_path, CHANGED) <= 2 * NEW_ITEMS
        check_later_run(server, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("victim", ["nobody", "registry", "other"])
@pytest.mark.parametrize("is_shared", [False, True], ids=["blocks", "shared folder"])
def test_second_run_on_a_ring_survives_a_killed_node(tmp_path, is_shared, victim):
    (tmp_path / "cache").mkdir(mode=0o700)
    settings = {"MR_SHARED_CACHE_FOLDER": str(tmp_path / "cache")} if is_shared else {}
    with ChaosCluster(3, settings=settings) as ring, ring.server() as server:
        assert finish(start(server, tmp_path, ITEMS), tmp_path, ITEMS) == len(ITEMS)
        job = start(server, tmp_path, CHANGED)
        eventually((tmp_path / "pid").exists)
        # The job's first master is also its registry.
        registry = ring.master_of(job.id)
        other = next(node for node in ring.nodes if node is not registry)
        if victim != "nobody":
            ring.kill(registry if victim == "registry" else other)
        (tmp_path / "open").touch()
        calls = finish(job, tmp_path, CHANGED)
        # The results that a killed node could have granted are computed again.
        assert calls == NEW_ITEMS or victim != "nobody"
        check_later_run(server, tmp_path)


def count_results(folder):
    """Return the number of results by item in the cache of ``shared_ring``."""
    names = (ResultFileName.parse(path.name) for path in (folder / "cache").rglob("*"))
    return sum(name.rows for name in names if name)


@pytest.fixture
def shared_ring(tmp_path):
    (tmp_path / "cache").mkdir(mode=0o700)
    with ChaosCluster(2, settings={"MR_SHARED_CACHE_FOLDER": str(tmp_path / "cache")}) as ring:
        yield ring


@pytest.mark.slow
def test_ring_has_stored_all_results_when_a_run_ends(shared_ring, tmp_path):
    function = partial(sample, str(tmp_path))
    with shared_ring.server() as server:
        server.read([*range(40)], options=BY_ITEM).map(function).start().wait()
        assert count_results(tmp_path) == 40
        assert len([*server.map(function, range(40, 60), options=BY_ITEM)]) == 20
        assert count_results(tmp_path) == 60
        with pytest.raises(ZeroDivisionError):
            server.read([60], options=BY_ITEM).map(function).map(lambda result: 1 / 0).collect()
        # Each attempt of the failed task has stored a result.
        assert count_results(tmp_path) > 60


@pytest.mark.slow
@pytest.mark.parametrize("is_stopped", [False, True], ids=["after a second", "at shutdown"])
def test_ring_stores_the_results_of_an_unfinished_job(shared_ring, tmp_path, is_stopped):
    def count_outputs():
        return sum(bool(OutputName.parse(path.name)) for path in (tmp_path / "cache").rglob("*"))

    with shared_ring.server() as server:
        start(server, tmp_path, [*range(60), "gate"])
        # An attempt passes its results to the node before its output.
        outputs = eventually(count_outputs)
        if is_stopped:
            for node in shared_ring.nodes:
                node.process.terminate()
        eventually(lambda: count_results(tmp_path) >= outputs)
        (tmp_path / "open").touch()


SCRIPT = """
import os, sys, time
from map_reduce import Cache, Options, ServerInterface

def sample(item):
    time.sleep(0.05)
    with open("calls", "a") as file:
        file.write("x")
    return os.urandom(8)

slots = {} if sys.argv[1] == "inline" else {"slots": 1}
with ServerInterface(sys.argv[1], quiet=True, **slots) as server:
    items = server.read(["same"] * 70, options=Options(cache=Cache(per_item=True)))
    print(len({*items.map(sample).collect()}))
"""


@pytest.mark.slow
@pytest.mark.real_time("the node stores results in the background")
@pytest.mark.parametrize("mode", ["embedded", "inline"])
def test_rerun_of_a_killed_script_repeats_only_its_last_second(tmp_path, mode):
    (tmp_path / "script.py").write_text(SCRIPT)
    calls = tmp_path / "calls"
    calls.touch()
    command = [sys.executable, "script.py", mode]
    # A killed script cannot delete its temporary files.
    environment = {**os.environ, "TMPDIR": str(tmp_path), "MR_CACHE_FOLDER": str(tmp_path / "c")}
    with subprocess.Popen(command, cwd=tmp_path, env=environment) as script:
        try:
            eventually(lambda: calls.stat().st_size >= 55)
        finally:
            script.kill()
    output = subprocess.check_output(command, cwd=tmp_path, env=environment, timeout=60)
    assert int(output) == 70
    assert calls.stat().st_size <= 70 + 25
