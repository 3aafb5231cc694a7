"""A script gets a hint if repeated imports take a large fraction of several actions' time."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest
from installed_scripts import run_with_packages

from map_reduce.messages import RepeatedImports
from map_reduce.workers.pool.import_costs import ImportCosts

SLOW = {"a.b": 0.4, "c": 0.2, "d": 0.01}


def find_repeated(jobs: Sequence[tuple[float, Mapping[str, float]]]) -> RepeatedImports:
    """Record jobs with these durations and import times, each with two workers."""
    costs = ImportCosts()
    for number, (time_s, seconds) in enumerate(jobs):
        for _ in range(2):
            costs.start_job(str(number), 100.0 * number)
            costs.record(str(number), seconds)
        costs.end_job(str(number), 100.0 * number + time_s)
    return costs.find_repeated(str(len(jobs) - 1), 1000.0)


def test_slowest_modules_of_three_jobs_are_reported() -> None:
    assert find_repeated([(1.0, SLOW)] * 3) == RepeatedImports(("a.b", "c"), pytest.approx(0.61))


@pytest.mark.parametrize(
    "jobs",
    [
        pytest.param([(1.0, SLOW)] * 2, id="two jobs"),
        pytest.param([(2.0, SLOW)] * 3, id="under a third"),
        pytest.param([(60.0, SLOW), (1.0, SLOW), (1.0, SLOW)], id="one long job"),
        pytest.param([(1.0, {name: 0.9}) for name in "abc"], id="different packages"),
        pytest.param([(0.05, {"a": 0.04})] * 3, id="short imports"),
        pytest.param([(1.0, {})] * 3, id="no imports"),
    ],
)
def test_healthy_jobs_are_not_reported(jobs: list[tuple[float, Mapping[str, float]]]) -> None:
    assert find_repeated(jobs) == RepeatedImports()


BUSY = """
import time
start_s = time.process_time()
while time.process_time() < start_s + 0.5:
    pass
"""

SCRIPT = """
import atexit, os, shop
from map_reduce import ServerInterface
from map_reduce.testing import ChaosCluster
if os.environ.get("ON_RING"):
    ring = ChaosCluster(2)
    atexit.register(ring.close)
    server = ServerInterface(str(ring.running[0].address), progress=True)
else:
    server = ServerInterface("embedded", slots=1, progress=True)
with server:
    for _ in range(3):
        list(server.map(shop.scale, [1]))
    # Either node can run a job. At least one of these three jobs is the third or later on its node.
    pipeline = server.read([1]).map(shop.scale)
    explanations = []
    for _ in range(3):
        pipeline.collect()
        explanations.append(pipeline.explain())
    print("EXPLANATION", *explanations, flush=True)
pipeline.explain()
"""


def run_actions(folder: Path, top_level: str, **variables: str) -> list[str]:
    """Return the output of several actions, and that of ``explain``."""
    files = {
        "site/heavy/__init__.py": "",
        "site/heavy/part.py": BUSY,
        "shop.py": f"{top_level}\ndef scale(number): return 3 * number\n",
        "script.py": SCRIPT,
    }
    return run_with_packages(folder, files, **variables).split("EXPLANATION")


@pytest.mark.long
@pytest.mark.linux
@pytest.mark.real_time("the hint compares durations")
@pytest.mark.parametrize(
    ("on_ring", "remedy"),
    [
        ("", "set MAP_REDUCE_PRELOAD=heavy.part"),
        ("1", "add heavy.part to each node's MAP_REDUCE_PRELOAD"),
    ],
    ids=["embedded", "ring"],
)
def test_summary_and_explain_name_the_package_and_the_setting(
    tmp_path: Path, on_ring: str, remedy: str
) -> None:
    summaries, explanation = run_actions(tmp_path, "import heavy.part", ON_RING=on_ring)
    hint = f"importing heavy. To import only once, {remedy},"
    assert summaries.count(hint) == 1
    assert hint in explanation


@pytest.mark.long
@pytest.mark.linux
@pytest.mark.parametrize(
    ("top_level", "names"),
    [
        pytest.param("", "", id="no imports"),
        pytest.param("import heavy.part", "heavy.part", id="with the setting"),
        pytest.param("import heavy" + BUSY, "", id="slow code of the user's module"),
        pytest.param("import numpy", "", id="preloaded package"),
    ],
)
@pytest.mark.parametrize("on_ring", ["", "1"], ids=["embedded", "ring"])
def test_healthy_run_has_no_hint(top_level: str, names: str, on_ring: str, tmp_path: Path) -> None:
    output = run_actions(tmp_path, top_level, MAP_REDUCE_PRELOAD=names, ON_RING=on_ring)
    assert "MAP_REDUCE_PRELOAD" not in "".join(output)
