"""Helpers that run tasks and whole jobs directly in the execution layer, without a node."""

from __future__ import annotations

import io
import os
import pickle
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import map_reduce
from map_reduce.execution.attempt import run_attempt
from map_reduce.execution.shuffle.memory import SpillGauge
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.messages import (
    AttemptId,
    Failed,
    Functions,
    InlineItems,
    MapOutput,
    MapWork,
    Outcome,
    ReduceOutput,
    ReduceWork,
    Skipping,
    Source,
    Split,
    StartAttempt,
    TaskRules,
    WholeWork,
    Work,
)
from map_reduce.messages.identifiers import Address
from map_reduce.messages.local_files import LocalInput, LocalSource
from map_reduce.pickling import dumps
from map_reduce.shipping.functions import recognise_sum

NODE = Address("127.0.0.1", 9000)
PHASES = {MapWork: "map", ReduceWork: "reduce", WholeWork: "whole"}


def patch_everywhere(patch, **values: Any) -> None:
    """Set each name in all modules of the execution package that define or import it."""
    for name, value in values.items():
        modules = [
            module
            for path, module in list(sys.modules.items())
            if path.startswith("map_reduce.execution.") and name in vars(module)
        ]
        assert modules, f"no module has {name}"
        for module in modules:
            patch.setattr(module, name, value)


def order_for(
    work: Work,
    careful: bool = False,
    task: int = 3,
    skipping: Skipping | None = None,
) -> StartAttempt:
    attempt = AttemptId("job", PHASES.get(type(work), "check"), task, 0)
    functions = Functions(b"", None, b"")
    return StartAttempt(
        attempt, 1, NODE, functions, work, TaskRules(timeout_s=60.0), careful, skipping
    )


def items_split(items: list[Any], first_index: int = 0, keyed: bool = False) -> InlineItems:
    return InlineItems(dumps(items), len(items), first_index, keyed)


def attempt(
    work: Work,
    functions: LoadedFunctions,
    output: Path,
    local: LocalInput | None = None,
    tracker: ProgressTracker | None = None,
    careful: bool = False,
    skipping: Skipping | None = None,
    gauge: SpillGauge | None = None,
) -> tuple[Outcome, Path | None]:
    """Run an attempt, after detecting functions that only sum, as the client does."""
    reduce, combine = recognise_sum(functions.reduce), recognise_sum(functions.combine)
    functions = functions._replace(reduce=reduce, combine=combine)
    return run_attempt(
        order_for(work, careful, skipping=skipping),
        local or LocalInput(),
        output,
        tracker or ProgressTracker(),
        functions,
        str(NODE),
        gauge,
    )


@contextmanager
def folder() -> Iterator[Path]:
    """Yield a temporary directory. Unlike ``tmp_path``, it is new for each Hypothesis example."""
    with tempfile.TemporaryDirectory() as name:
        yield Path(name)


def results_of(outcome: Outcome, path: Path | None) -> list[tuple[Any, Any]]:
    assert isinstance(outcome, ReduceOutput), outcome
    data = outcome.part.inline if outcome.part.ref is None else Path(str(path)).read_bytes()
    results = []
    file = io.BytesIO(data)
    while file.tell() < len(data):
        keys, values = pickle.load(file)
        results += zip(keys, values, strict=True)
    assert len(results) == outcome.part.records
    return results


def run_job(
    functions: LoadedFunctions,
    splits: list[Split],
    partitions: int,
    per_task: int = 1,
    bounds: bytes = b"",
    again: bool = False,
) -> list[list[tuple[Any, Any]]]:
    """Run a job, and return the results of each reduce task.

    Each reduce task reads ``per_task`` adjacent partitions. The job restarts once if a reduce task
    rejects a map output.
    """
    with folder() as here:
        mapped = []
        for number, split in enumerate(splits):
            work = MapWork(split, partitions, bounds, again=again)
            outcome, path = attempt(work, functions, here / f"map{number}")
            assert isinstance(outcome, MapOutput), outcome
            assert path is not None
            assert path.stat().st_size == sum(outcome.sizes)
            assert len(outcome.sizes) == partitions
            mapped.append((path, outcome.sizes))
        parts = []
        for first in range(0, partitions, per_task):
            last = min(first + per_task, partitions)
            reducing, local = reduce_work(mapped, first, last)
            outcome, path = attempt(reducing, functions, here / "reduced", local)
            if isinstance(outcome, Failed) and outcome.lost_sources and not again:
                return run_job(functions, splits, partitions, per_task, bounds, again=True)
            parts.append(results_of(outcome, path))
        return parts


def reduce_work(
    mapped: list[tuple[Path, tuple[int, ...]]], first: int, last: int
) -> tuple[ReduceWork, LocalInput]:
    sources, files = [], []
    for number, (path, sizes) in enumerate(mapped):
        offset, length = sum(sizes[:first]), sum(sizes[first:last])
        sources.append(Source(NODE, f"map-{number}", offset, length))
        files.append(LocalSource(path, offset, length))
    partitions = len(mapped[0][1]) if mapped else last
    work = ReduceWork.of(first, last, partitions, sources)
    return work, LocalInput(sources=tuple(files))


def failure_of_map(
    map: Callable[[Any, Any], Any],
    items: list[Any] | None = None,
    combine: Callable[[Any, list[Any]], Any] | None = None,
) -> Failed:
    """Run a map task that is expected to fail, and return its failure."""
    functions = LoadedFunctions(map, lambda key, values: values, combine)
    split = items_split(["a", "b", "c"] if items is None else items)
    with folder() as here:
        outcome, path = attempt(MapWork(split, 2), functions, here / "out")
        assert path is None
        assert not list(here.iterdir())
    assert isinstance(outcome, Failed), outcome
    return outcome


def failure_of_reduce(reduce: Callable[[Any, list[Any]], Any], items: list[Any]) -> Failed:
    """Run a job whose reduce function fails, and return the failure. Items are lists of pairs."""
    functions = LoadedFunctions(lambda index, pairs: pairs, reduce, None)
    with folder() as here:
        outcome, path = attempt(WholeWork(items_split(items)), functions, here / "out")
        assert path is None
        assert not list(here.iterdir())
    assert isinstance(outcome, Failed), outcome
    return outcome


_CHILD = """
import pickle, sys
from pathlib import Path
from map_reduce.execution.attempt import run_attempt
from map_reduce.execution.user_code.functions import load_functions
from map_reduce.execution.tracking.progress import ProgressTracker as Tracker
pickled, order, local, output = pickle.load(sys.stdin.buffer)
outcome, path = run_attempt(order, local, output, Tracker(), load_functions(pickled), "n:1")
sys.stdout.buffer.write(pickle.dumps((outcome, path)))
"""


def in_child(code: str, given: bytes = b"", hash_seed: int = 0) -> bytes:
    """Run code in a subprocess with a fixed hash seed, and return its stdout."""
    root = Path(map_reduce.__file__).parent.parent
    environment = {**os.environ, "PYTHONHASHSEED": str(hash_seed), "PYTHONPATH": str(root)}
    return subprocess.run(
        [sys.executable, "-c", code],
        input=given,
        env=environment,
        stdout=subprocess.PIPE,
        check=True,
        timeout=60,
    ).stdout


def attempt_in_child(
    pickled_functions: bytes,
    work: Work,
    output: Path,
    local: LocalInput | None = None,
    hash_seed: int = 0,
) -> tuple[Outcome, Path | None]:
    order = order_for(work)
    given = pickle.dumps((pickled_functions, order, local or LocalInput(), output))
    ended: tuple[Outcome, Path | None] = pickle.loads(in_child(_CHILD, given, hash_seed))
    return ended
