"""Runs cases of the cost matrix on one cluster, with the instrumented package on ``sys.path``.

Reads the cases from stdin as JSON, and prints one JSON line with each case's outcome.
"""

from __future__ import annotations

import csv
import json
import os
import shutil
import signal
import subprocess
import sys
import warnings
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pandas as pd
import pyarrow.parquet as pq
from matrix_cases import Case
from matrix_operations import ITEM_TYPES, RUNS
from pydantic import BaseModel
from run_programs import PROGRAM_S_MAX

from map_reduce import Options, ServerInterface
from map_reduce.util.native import compiled
from matrix.items import SaleData, SaleObject
from matrix.keys import KEYS
from matrix.workload import Workload

RING_NODES = 3


def describe(value: Any) -> str:
    """Return a value's contents and types, including those that ``repr`` omits or rounds."""
    if isinstance(value, np.ndarray):
        contents = f"{value.dtype}, {value.flags.writeable}, {value.tolist()}"
    elif isinstance(value, dict):
        contents = ", ".join(f"{key!r}: {describe(one)}" for key, one in value.items())
    elif isinstance(value, list | tuple):
        contents = ", ".join(map(describe, value))
    elif isinstance(value, SaleData | SaleObject | BaseModel):
        contents = describe(vars(value))
    elif isinstance(value, set | frozenset):
        contents = ", ".join(sorted(map(describe, value)))
    else:
        contents = repr(value)
    return f"{type(value).__name__}({contents})"


def describe_file(path: Path) -> Iterator[str]:
    """Yield a line for each row of a saved file. Its bytes and boundaries are unspecified."""
    if path.suffix == ".parquet":
        table = pq.read_table(path)
        types = ", ".join(map(str, table.schema.types))
        yield from (f"{describe(row)} as {types}" for row in table.to_pylist())
        return
    with open(path, encoding="utf-8", newline="") as file:
        rows = csv.DictReader(file) if path.suffix == ".csv" else file
        yield from (f"{describe(row)} in {path.suffix}" for row in rows)


def describe_result(result: Any) -> Iterator[str]:
    """Yield the type of an operation's result, and a line for each item or row."""
    yield type(result).__name__
    if isinstance(result, pd.DataFrame):
        yield repr(result.dtypes.to_dict())
        result = list(result.itertuples(name=None))
    for item in result if isinstance(result, list) else [result]:
        yield from describe_file(item) if isinstance(item, Path) else [describe(item)]


def create_workload(case: Case, log: str) -> Workload:
    item = ITEM_TYPES[case.item]
    make_item = item.make
    has_cache = case.has_cache
    has_bad_records = case.has_bad_records

    def make(number: int, key: Any, amount: float, label: str) -> Any:
        if has_bad_records and number % 100 == 7:
            raise ValueError(number)
        if has_cache and number % 100 == 0:
            with open(log, "a") as file:
                file.write("x")
        # The benchmark's amounts have exact sums, which would hide the order of the additions.
        return make_item(number, key, amount / 3.7, label)

    return Workload(replace(item, make=make), KEYS[case.key], case.size, case.number)


def run_case(server: ServerInterface, case: Case) -> dict[str, Any]:
    folder = Path(os.environ["PROBE_FOLDER"])
    (folder / "paths").mkdir(parents=True)
    log = folder / "calls.log"
    log.touch()
    if case.operation.startswith("shuffled"):
        (folder / "shuffle").touch()
    on_bad_record = "skip" if case.has_bad_records else "fail"
    options = Options(cache=case.has_cache, on_bad_record=on_bad_record, backups=False)
    reader = SimpleNamespace(read=partial(server.read, options=options))
    outcome: dict[str, Any] = {"lines": [], "error": None}
    try:
        result = RUNS[case.operation](reader, create_workload(case, str(log)), folder / "saved")
        other_files = (path for path in folder.glob("saved/*") if path not in result)
        outcome["lines"] = [*describe_result(result), *sorted(path.name for path in other_files)]
    except Exception as error:  # noqa: BLE001
        outcome["error"] = f"{type(error).__name__}: {error}"
    outcome["calls"] = log.stat().st_size
    outcome["paths"] = os.listdir(folder / "paths")
    shutil.rmtree(folder)
    return outcome


def start_ring(stack: ExitStack) -> str:
    """Start nodes that run until the stack closes, and return the address of one."""
    program = sys.executable, "-m", "map_reduce"
    joining: list[str] = []
    for number in range(RING_NODES):
        command = *program, "node", "--slots", "1", "--data-folder", f"node-{number}", *joining
        node = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        stack.callback(node.terminate)
        address = node.stdout.readline().split()[1]
        joining = ["--join", address]
    command = *program, "ring", "--address", address, "--nodes", str(RING_NODES), "--wait", "120"
    subprocess.run(command, stdout=sys.stderr, check=True)
    return address


def main() -> None:
    warnings.simplefilter("ignore")
    cases = [Case(*fields) for fields in json.load(sys.stdin)]
    if cases[0].is_compiled and compiled is None:
        sys.exit("The C extension is missing or out of date. Install the package again.")
    with ExitStack() as stack:
        if cases[0].cluster == "ring":
            server = ServerInterface(start_ring(stack), quiet=True)
        else:
            slots = int(cases[0].cluster.removesuffix(" slots"))
            server = ServerInterface("embedded", slots=slots, quiet=True)
        stack.enter_context(server)
        for case in cases:
            signal.alarm(PROGRAM_S_MAX)
            print(json.dumps(run_case(server, case)), flush=True)


if __name__ == "__main__":
    # A case that hangs is interrupted as by Ctrl-C, so that the nodes are stopped too.
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    main()
