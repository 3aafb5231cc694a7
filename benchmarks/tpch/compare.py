"""Time the queries of TPC-H: as pipelines, as a loop in one process, and with DuckDB.

    python benchmarks/run.py tpch/compare [--scale 0.3] [--rounds 3] [--queries 1 6 ...]

    loop      reads only the needed columns with pyarrow, and uses dicts as hash tables
    named     a pipeline whose tables are read with ``columns=``
    unnamed   the same pipeline without ``columns=``
    duckdb    the query in SQL

Each contender is a whole process. The table has the loop's median in seconds, and the others as
ratios to it. The exit status is 1 if a contender fails, or an answer differs from the last one's.
"""

from __future__ import annotations

import argparse
import pickle
import statistics
import sys
from collections.abc import Mapping
from pathlib import Path

from lib import measure
from tpch import data
from tpch.contender import CONTENDERS

PROGRAM = str(Path(__file__).with_name("contender.py"))


def command(python: str, contender: str, number: int, tables: Path, file: Path) -> tuple[str, ...]:
    """Return the command that runs a query and pickles its result to ``file``."""
    return python, PROGRAM, contender, str(number), str(tables), str(file)


def time_query(
    number: int, tables: Path, flags: argparse.Namespace, env: Mapping[str, str]
) -> list[float]:
    """Return the seconds of each contender. Exits if one fails or has another answer."""
    files = {name: Path(env["TMPDIR"], f"{name}.pickle") for name in flags.contenders}
    contenders = [
        measure.Contender(
            f"query {number}, {name}",
            command(sys.executable, name, number, tables, file),
        )
        for name, file in files.items()
    ]
    records = measure.compete(contenders, flags.rounds, env)
    for name, record in records.items():
        if record.failure:
            sys.exit(f"Failed: {name}: {record.failure}")
    *answers, expected = (pickle.loads(file.read_bytes()) for file in files.values())
    for name, answer in zip(records, answers, strict=False):
        if not data.are_equal(answer, expected):
            sys.exit(f"Failed: {name}: its answer differs")
    return [r.cost.processor_s if flags.processor else r.median_s for r in records.values()]


def print_results(names: list[str], seconds: Mapping[int, list[float]]) -> None:
    figures = {
        str(number): [first, *(other / first for other in others)]
        for number, (first, *others) in seconds.items()
    }
    columns = zip(*figures.values(), strict=True)
    figures["geometric mean"] = [*map(statistics.geometric_mean, columns)]
    rows = [(name, *(f"{figure:.2f}" for figure in row)) for name, row in figures.items()]
    measure.print_table(("query", f"{names[0]}, s", *names[1:]), rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--scale", type=float, default=data.SCALE)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--queries", nargs="+", type=int, choices=data.NUMBERS, metavar="NUMBER")
    parser.add_argument("--contenders", nargs="+", choices=CONTENDERS, default=[*CONTENDERS])
    parser.add_argument("--tables", type=Path, help="a folder that keeps the tables for later runs")
    parser.add_argument("--processor", action="store_true", help="compare processor times")
    flags = parser.parse_args()
    print(f"TPC-H at scale {flags.scale:g}, {flags.rounds} rounds; {measure.describe_machine()}")
    with measure.isolated_environment() as env:
        tables = data.ensure_tables(Path(flags.tables or env["TMPDIR"]), flags.scale)
        numbers = flags.queries or data.NUMBERS
        print_results(flags.contenders, {n: time_query(n, tables, flags, env) for n in numbers})


if __name__ == "__main__":
    main()
