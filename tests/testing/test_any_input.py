"""The testing tools accept the same inputs as ``startup``, and read the same records."""

from __future__ import annotations

import os
import sys
import types
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from cloudpickle import cloudpickle
from input_samples import SAMPLES

from map_reduce import Csv, Files, ServerInterface, origin, reducers
from map_reduce.errors import InputMissingError
from map_reduce.testing import run_under_chaos, sequential, simulate


def describe(key: Any, value: Any) -> Iterator[tuple[str, Any]]:
    yield "records", (key, str(value), tuple(origin()))


@pytest.fixture(scope="module")
def server() -> Iterator[ServerInterface]:
    with ServerInterface(quiet=True) as started:
        yield started


def check(server: ServerInterface, data: Any) -> None:
    found = sequential(data, describe, reducers.collect)
    assert found["records"]
    assert simulate(data, describe, reducers.collect, seeds=[1, 2]).result == found
    assert server.startup(data, describe, reducers.collect).result(60) == found


@pytest.mark.long
@pytest.mark.parametrize("kind", SAMPLES)
def test_testing_tools_accept_every_file_kind(
    server: ServerInterface, tmp_path: Path, kind: str
) -> None:
    path = tmp_path / "a"
    path.write_bytes(SAMPLES[kind].of(["ann", "bob", "eve"]))
    check(server, SAMPLES[kind].files(path))


@pytest.mark.long
def test_testing_tools_accept_paths_globs_and_collections(
    server: ServerInterface, tmp_path: Path
) -> None:
    import pyarrow as pa

    first, second = tmp_path / "a.txt", tmp_path / "b.txt"
    first.write_text("x,y\n1,2\n")
    second.write_text("three\n")
    paths = [str(first), first, [second, first], f"{tmp_path}/*.txt", first.as_uri()]
    others = [{"a": 1, "b": 2}, range(3), pa.table({"n": [1, 2]}), [Csv(first), ["item"]]]
    for data in (*paths, *others):
        check(server, data)


@pytest.mark.long
def test_testing_tools_accept_jobs_and_datasets(
    server: ServerInterface, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Simulate a module without source, whose class was pickled earlier.
    unrelated = types.ModuleType("unrelated")
    source = (
        "import select\nPOLL = select.poll()\nclass Row: pass\nclass Client:\n def wait(self): POLL"
    )
    unrelated.__file__ = str(tmp_path / "unrelated.py")
    exec(source, vars(unrelated))
    cloudpickle.dumps(unrelated.Row)  # This pickles by value, since the module is not imported yet.
    monkeypatch.setitem(sys.modules, "unrelated", unrelated)
    path = tmp_path / "a.csv"
    path.write_text("x,y\n1,2\n3,4\n")
    job = server.startup(range(3), lambda index, n: [(n, os.urandom(50_000))], reducers.collect)
    with server.dataset(Csv(path)) as rows, server.dataset({"a": 1}) as pairs:
        for data in (rows, pairs, [rows, Files(path)]):
            check(server, data)
    found = sequential(job, describe, reducers.collect)
    assert server.startup(job, describe, reducers.collect).result(60) == found
    assert len(job.result()) == 3


def test_sequential_accepts_pipe() -> None:
    reading, writing = os.pipe()
    with open(reading), open(writing, "w") as pipe:
        pipe.write("x\ny\n")
        pipe.close()
        found = sequential(f"/dev/fd/{reading}", lambda n, line: [(line, n)], reducers.sum)
    assert found == {"x": 0, "y": 1}


def test_plain_string_is_not_iterated_as_characters() -> None:
    with pytest.raises(InputMissingError, match=r"pass a list: \[text\]"):
        sequential("some words", describe, reducers.collect)


@pytest.mark.slow
@pytest.mark.parametrize("with_items", [False, True])
def test_run_under_chaos_accepts_files(tmp_path: Path, with_items: bool) -> None:
    path = tmp_path / "a.txt"
    path.write_text("x\n")
    data = [Files(path), iter("y")] if with_items else str(path)
    run = run_under_chaos(data, describe, reducers.collect, nodes=3, last_s=0, seed=1)
    assert run.result["records"] == [(0, "x", (str(path), 0)), (0, "y", ("", 0))][: 1 + with_items]
