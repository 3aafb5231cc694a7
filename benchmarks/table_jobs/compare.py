"""Time the questions of the db-benchmark and the One Billion Row Challenge (1BRC). Needs Linux.

    python benchmarks/run.py table_jobs/compare [--questions g1 j5 ...] [--contenders loop ...]

    loop         a tuned plain loop in one process
    map-reduce   pipelines on an embedded node
    dask         dask.bag
    spark        the RDDs of PySpark; needs a Java runtime
    pandas, duckdb

The last four run in the interpreter of --peers-python, and are skipped if they are not installed.

g1 to g10 are the group questions, and j1 to j5 are the joins. At scale 1, their large tables have a
million rows, and 1BRC has ten million lines. In brc_columns, map-reduce reads these lines as a CSV
file, and in brc_parse it calls map(parse). The other contenders have one program for both.

Each contender is a whole process that reads CSV and saves Parquet. Times are medians. The exit
status is 1 if a contender fails, or if its answer differs from the first contender's. The last
table has the geometric means of map-reduce's wall time divided by that of each other contender.
"""

from __future__ import annotations

import argparse
import shutil
import statistics
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from lib import markdown, measure, usage
from lib.usage import Run
from table_jobs import answers, data
from table_jobs.questions import QUESTIONS, SECTIONS

PROGRAM = str(Path(__file__).with_name("contender.py"))
OURS = "map-reduce"

Results = Mapping[str, Mapping[str, Run]]
"""Maps each question to the measurements of the contenders that answered it correctly."""


class Contender(NamedTuple):
    """``package`` is set for the contenders that run in the interpreter of ``--peers-python``."""

    heading: str
    implementation: str
    package: str = ""


CONTENDERS = {
    "loop": Contender("loop", "loops"),
    OURS: Contender(OURS, "map_reduce"),
    "dask": Contender("dask.bag", "dask", "dask"),
    "spark": Contender("PySpark", "spark", "pyspark"),
    "pandas": Contender("pandas", "pandas", "pandas"),
    "duckdb": Contender("DuckDB", "duckdb", "duckdb"),
}


def choose_pythons(flags: argparse.Namespace, env: Mapping[str, str]) -> dict[str, str]:
    """Return the interpreter of each selected contender that is installed."""
    pythons = {}
    for name in flags.contenders:
        package = CONTENDERS[name].package
        python = flags.peers_python if package else sys.executable
        if package and not measure.has(python, package, env):
            print(f"Skipped {name}: {package} is not installed in {python}")
        elif name == "spark" and not (env.get("JAVA_HOME") or shutil.which("java")):
            print(f"Skipped {name}: no Java runtime is installed")
        else:
            pythons[name] = python
    return pythons


def time_question(
    question: str, pythons: Mapping[str, str], flags: argparse.Namespace, env: Mapping[str, str]
) -> tuple[dict[str, Run], list[str]]:
    """Return the measurements of the contenders that succeeded, and the failures of the others."""
    tables = data.ensure_tables(question, Path(flags.data or env["TMPDIR"]).resolve(), flags.scale)
    runs: dict[str, list[Run]] = {name: [] for name in pythons}
    failures = []
    expected = None
    with tempfile.TemporaryDirectory(dir=env["TMPDIR"]) as folder:
        for number in range(1, flags.rounds + 1):
            for name in list(runs):
                output = Path(folder, f"{name}-{number}")
                arguments = CONTENDERS[name].implementation, question, str(tables), str(output)
                try:
                    run = usage.time_contender((pythons[name], PROGRAM, *arguments), env)
                    expected = expected or output
                    if not answers.are_equal(output, expected):
                        raise RuntimeError("the answer differs")
                except RuntimeError as error:
                    failures.append(f"{question}, {name}: {error}")
                    del runs[name]
                    continue
                runs[name].append(run)
                progress = f"round {number}/{flags.rounds}: {question}, {name}: {run.wall_s:.2f} s"
                print(progress, file=sys.stderr, flush=True)
    return {name: usage.summarize(rounds) for name, rounds in runs.items()}, failures


def format_means(names: Sequence[str], results: Results) -> Iterator[str]:
    """Yield a Markdown table with the geometric means of our wall time over that of the others."""
    others = [name for name in names if name != OURS]
    yield markdown.row("our wall time", *(f"of {CONTENDERS[name].heading}" for name in others))
    yield markdown.row(*["---"] * (1 + len(others)))
    for title, questions in SECTIONS.items():
        if measured := [results[question] for question in questions if question in results]:
            is_partial = len(measured) < len(questions)
            label = f"{title} ({len(measured)} of {len(questions)})" if is_partial else title
            yield markdown.row(label, *(format_mean(measured, name) for name in others))


def format_mean(measured: Sequence[Mapping[str, Run]], name: str) -> str:
    # A mean of only some questions could not be compared with the means beside it.
    if not all(OURS in runs and name in runs for runs in measured):
        return "–"
    ratios = (runs[OURS].wall_s / runs[name].wall_s for runs in measured)
    return f"{statistics.geometric_mean(ratios):.2f}"


def print_results(names: Sequence[str], results: Results) -> None:
    for title, field, unit, digits in (
        ("wall time, s", "wall_s", 1, 2),
        ("processor time, s", "processor_s", 1, 2),
        ("largest process, MB", "peak_bytes", 1e6, 0),
    ):
        print("\n" + markdown.row(title, *(CONTENDERS[name].heading for name in names)))
        print(markdown.row(*["---"] * (1 + len(names))))
        for question, runs in results.items():
            cells = {name: f"{getattr(run, field) / unit:.{digits}f}" for name, run in runs.items()}
            print(markdown.row(f"`{question}`", *(cells.get(name, "–") for name in names)))
    if OURS in names and len(names) > 1:
        print("", *format_means(names, results), sep="\n")


def parse_flags() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--questions", nargs="+", choices=QUESTIONS, default=[*QUESTIONS])
    parser.add_argument("--contenders", nargs="+", choices=CONTENDERS, default=[*CONTENDERS])
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the input sizes")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--data", type=Path, help="a folder that keeps the inputs for later runs")
    parser.add_argument("--peers-python", default=sys.executable, help="by default, this one")
    return parser.parse_args()


def main() -> None:
    flags = parse_flags()
    print(f"Scale {flags.scale:g}, {flags.rounds} rounds; {measure.describe_machine()}")
    results = {}
    failures = []
    with measure.isolated_environment() as env:
        pythons = choose_pythons(flags, env)
        if not pythons:
            sys.exit("None of the selected contenders is installed.")
        for question in flags.questions:
            results[question], failed = time_question(question, pythons, flags, env)
            failures += failed
    print_results([*pythons], results)
    if failures:
        sys.exit("\n".join(f"Failed: {failure}" for failure in failures))


if __name__ == "__main__":
    main()
