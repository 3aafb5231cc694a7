"""Checks the results and tables of the ``matrix/compare`` benchmark on tiny inputs."""

import subprocess
import sys
from dataclasses import replace
from importlib import import_module
from pathlib import Path

import pytest
from shared_servers import inline_server  # noqa: F401

from map_reduce.scheduling.jobs import stages

RUN = Path(__file__).parents[2] / "benchmarks/run.py"

pytestmark = [pytest.mark.linux, pytest.mark.long]


@pytest.fixture
def compare(monkeypatch):
    for package in "pandas", "pyarrow", "pydantic":
        pytest.importorskip(package)
    module = import_module("matrix.compare")
    # The real timer would freeze the garbage collector's objects in the test process.
    monkeypatch.setattr(module, "time_call", lambda function: (1.0, function()))
    return module


def test_all_default_cells_match_their_baselines(compare):
    command = [sys.executable, RUN, "matrix/compare", "--scale=0.003"]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    for name in (*compare.ITEMS, *compare.OPERATIONS):
        assert f"| {name} |" in done.stdout
    for name in compare.KEYS:
        assert f"| {name}/" in done.stdout


def test_wrong_array_element_fails_the_run(compare, monkeypatch):
    collect = compare.OPERATIONS["collect"]

    def corrupt(*arguments):
        rows = collect.run(*arguments)
        rows[-1]["vec"][-1] += 1
        return rows

    monkeypatch.setitem(compare.OPERATIONS, "collect", replace(collect, run=corrupt))
    flags = ["--items=numpy", "--operations=collect", "--scale=0.003"]
    monkeypatch.setattr(sys, "argv", ["compare", *flags])
    with pytest.raises(SystemExit, match="The results differ: collect, numpy"):
        compare.main()


@pytest.mark.parametrize("strategy", ["broadcast", "shuffled"])
@pytest.mark.parametrize("how", ["inner", "left", "right", "semi", "anti"])
def test_join_uses_the_named_strategy(strategy, how, compare, inline_server, monkeypatch):  # noqa: F811
    decide = stages._fits_every_worker
    decisions = []

    def record(*arguments):
        decisions.append(decide(*arguments))
        return decisions[-1]

    monkeypatch.setattr(stages, "_fits_every_worker", record)
    work = replace(compare.ITEM_WORKLOADS["dict"], count=100)
    assert compare.OPERATIONS[f"{strategy}_{how}"].run(inline_server, work, None)
    assert set(decisions) == {strategy == "broadcast"}


def test_means_are_geometric_and_skip_undefined_cells(compare):
    ratios = {("sort", "a"): 1.0, ("sort", "b"): 4.0, ("save", "b"): 16.0}
    assert list(compare.format_table("Items", ratios))[2:] == [
        "| sort | 1.00 | 4.00 | **2.00** |",
        "| save | – | 16.00 | **16.00** |",
        "| mean | **1.00** | **8.00** | **4.00** |",
    ]
    assert compare.summarize(ratios.values()) == "geometric mean 4.00, 2 of 3 cells above 3"
