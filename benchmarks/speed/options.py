"""Time a filter, a join and a sum over wide Parquet files, with each option and without.

    python benchmarks/run.py speed/options [--scale 0.3] [--rounds 3] [--options cache ...]
    python benchmarks/run.py speed/options --side list      join with a list, sum and sort

The files are tables of TPC-H. Each run is a whole process, and begins with an empty cache. The exit
status is 1 if a run fails, or if the answers differ.
"""

from __future__ import annotations

import argparse
import contextlib
import shutil
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

from lib import measure
from tpch import data

OPTIONS = ("on_bad_record", "cache", "seed")
PROGRAM = str(measure.CONTENDERS / "with_options.py")


@contextlib.contextmanager
def empty_cache(env: Mapping[str, str]) -> Iterator[None]:
    shutil.rmtree(env["MR_CACHE_FOLDER"], ignore_errors=True)
    yield


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--scale", type=float, default=0.3)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--options", nargs="+", choices=OPTIONS, default=OPTIONS)
    parser.add_argument("--side", choices=("file", "list"), default="file")
    parser.add_argument("--tables", type=Path, help="a folder that keeps the tables for later runs")
    parser.add_argument("--processor", action="store_true", help="compare processor times")
    flags = parser.parse_args()
    print(f"TPC-H at scale {flags.scale:g}, {flags.rounds} rounds; {measure.describe_machine()}")
    with measure.isolated_environment() as env:
        env["MR_CACHE_FOLDER"] = str(Path(env["TMPDIR"], "cache"))
        tables = Path(flags.tables or env["TMPDIR"], f"{flags.scale:g}")
        if not tables.exists():
            data.make_tables(tables, flags.scale)
        arguments = str(tables), flags.side
        contenders = [
            measure.Contender(option, (sys.executable, PROGRAM, option, *arguments), empty_cache)
            for option in ("none", *flags.options)
        ]
        records = measure.compete(contenders, flags.rounds, env)
    if failures := [f"{name}: {run.failure}" for name, run in records.items() if run.failure]:
        sys.exit("\n".join(failures))
    if len({run.digest for run in records.values()}) > 1:
        sys.exit("The answers differ.")
    seconds = {n: r.cost.processor_s if flags.processor else r.median_s for n, r in records.items()}
    rows = [(name, f"{own:.2f}", f"{own / seconds['none']:.2f}") for name, own in seconds.items()]
    measure.print_table(("option", "seconds", "ratio"), rows)


if __name__ == "__main__":
    main()
