"""Run ordinary programs with 2, 16 and 64 slots, and model their time on as many processors.

    python benchmarks/run.py speed/cores [--slots 2 16 64] [--scale 1] [--programs csv ...]

The programs are the shapes of ``contenders/shapes.py``, those of ``speed/loops`` and
``speed/corpus``, and four queries of TPC-H. Each is compared with a tuned ``Pool`` of as many
processes. The first six sleep for 0.5 ms for each of 100,000 rows, so their "clock" is a check of
the model.

"best" is the modelled time (``lib/best_time.py``), and "ratio" compares it with that of the pool.
"used" counts busy workers. "script" and "workers" are processor seconds. The exit status is 1 if
answers differ. Needs Linux, pandas and pyarrow, Pillow for "embed", and tpchgen-cli for TPC-H.
"""

from __future__ import annotations

import argparse
import hashlib
import math
import os
import statistics
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

import pandas as pd

from lib import measure
from lib.best_time import Observation, observe
from speed import corpus, loops
from speed.pipelines import removing_output
from tpch import contender, with_pool
from tpch.data import make_tables

ROWS = 100_000
SLEEPING = ("csv", "gzip", "row_group", "row_frames", "after_sort", "after_aggregate")
QUERIES = {f"tpch_{number}": number for number in with_pool.QUERIES}
PROGRAMS = (*SLEEPING, "to_pandas", "iterations", "calls", *loops.EVERYDAY, *corpus.JOBS, *QUERIES)
HEAD = ("used", "script", "workers", "MB", "clock", "best", "pool's clock", "pool's best", "ratio")


def write_rows(folder: Path, count: int) -> None:
    names = [hashlib.sha1(b"%d" % number).hexdigest() for number in range(count)]
    rows = pd.DataFrame({"id": range(count), "name": names})
    folder.mkdir()
    rows.to_csv(folder / "rows.csv", index=False)
    rows.to_csv(folder / "rows.csv.gz", index=False)
    rows.to_parquet(folder / "rows.parquet")


def prepare(name: str, folder: Path, scale: float, env: Mapping[str, str]) -> list[Sequence[str]]:
    """Write a program's input, and return its commands with map-reduce and with the pool."""
    if name in loops.EVERYDAY:
        inputs = loops.ensure_arguments(name, folder, scale)
        return [loops.command(name, way, scale, *inputs) for way in ("server.map", "fork-tuned")]
    if name in corpus.JOBS:
        kind, _ = corpus.JOBS[name]
        size = str(corpus.SIZES[kind] * scale)
        measure.run([sys.executable, "-m", "lib.make_corpus", kind, str(folder), size], env)
        script = str(measure.CONTENDERS / "corpus" / f"{name}.py")
        return [(sys.executable, script, way, str(folder)) for way in ("pipeline", "by hand")]
    if name in QUERIES:
        tables = folder.with_name("tpch")
        if not tables.exists():
            make_tables(tables, scale)
        query = str(QUERIES[name]), str(tables), os.devnull
        return [(sys.executable, contender.__file__, way, *query) for way in ("unnamed", "pool")]
    count = math.ceil(ROWS * scale)
    if name in SLEEPING:
        write_rows(folder, count)
    script = str(measure.CONTENDERS / "shapes.py")
    arguments = name, str(folder), str(count)
    return [(sys.executable, script, way, *arguments) for way in ("map-reduce", "pool")]


def describe(ours: Observation, pool: Observation) -> list[str]:
    script_s, *workers_s = ours.processor_s.values()
    times = ours.clock_s, ours.best_s, pool.clock_s, pool.best_s, ours.best_s / pool.best_s
    return [
        str(ours.count_workers()),
        f"{script_s:.1f}",
        f"{sum(workers_s):.1f}",
        f"{ours.memory_bytes / 1e6:.0f}",
        *(f"{value:.2f}" for value in times),
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--slots", nargs="+", type=int, default=[2, 16, 64])
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the sizes")
    parser.add_argument("--programs", nargs="+", choices=PROGRAMS, default=PROGRAMS)
    flags = parser.parse_args()
    print(measure.describe_machine())
    runs: dict[int, dict[str, list[Observation]]] = {slots: {} for slots in flags.slots}
    with measure.isolated_environment() as env:
        env["OPENBLAS_NUM_THREADS"] = "1"
        for name in flags.programs:
            folder = Path(env["TMPDIR"], name)
            for command in prepare(name, folder, flags.scale, env):
                for slots in flags.slots:
                    print(f"{name}, {slots} slots", file=sys.stderr, flush=True)
                    with removing_output(folder, env):
                        seen = observe(command, {**env, "MR_SLOTS": str(slots)})
                    runs[slots].setdefault(name, []).append(seen)
            if len({seen.digest for table in runs.values() for seen in table[name]}) > 1:
                sys.exit(f"The answers of {name} differ.")
    for slots, table in runs.items():
        rows = [(name, *describe(*pair)) for name, pair in table.items()]
        print()
        measure.print_table((f"{slots} slots", *HEAD), rows)
        mean = statistics.geometric_mean(ours.best_s / pool.best_s for ours, pool in table.values())
        print(f"Geometric mean of the ratios: {mean:.2f}")


if __name__ == "__main__":
    main()
