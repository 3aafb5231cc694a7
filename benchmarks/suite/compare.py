"""Time everyday jobs by hand, with map-reduce, DuckDB and Polars, and print the tables.

    python benchmarks/run.py suite/compare [--rounds 3] [--scale 1] [--workloads NAME ...]
        [--contenders NAME ...] [--peers-python PATH] [--data FOLDER]

``scripts/benchmark`` installs what this needs, and then runs it. Each contender is a whole process.
The answer of every run is compared with that of the first contender. The exit status is 1 if a
contender fails, or an answer differs.
"""

from __future__ import annotations

import argparse
import contextlib
import gc
import shutil
import sys
import zlib
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from lib import measure
from suite import answers
from suite.table import BY_HAND, DUCKDB, OURS, POLARS, tables
from suite.workloads import WORKLOADS

HERE = Path(__file__).resolve().parent
CONTENDERS = {"by-hand": BY_HAND, "map-reduce": OURS, "duckdb": DUCKDB, "polars": POLARS}
MODULES = {
    BY_HAND: "by_hand",
    OURS: "with_map_reduce",
    DUCKDB: "with_duckdb",
    POLARS: "with_polars",
}
PEERS = (DUCKDB, POLARS)
VERSIONS = {
    OURS: "import map_reduce; from map_reduce.util.native import compiled; "
    "print(map_reduce.__version__, '' if compiled else 'WITHOUT its compiled part')",
    DUCKDB: "import duckdb; print(duckdb.__version__)",
    POLARS: "import polars; print(polars.__version__)",
}
"""Code that prints the version of each library."""


def positive(kind: type[float], text: str) -> float:
    with contextlib.suppress(ValueError):
        if 0 < (number := kind(text)) < float("inf"):
            return number
    raise argparse.ArgumentTypeError(f"{text!r} is not a positive {kind.__name__}")


def parse_flags() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    add = parser.add_argument
    add("--rounds", type=partial(positive, int), default=3)
    add("--scale", type=partial(positive, float), default=1.0, help="multiplies the sizes")
    names = list(WORKLOADS)
    add(
        "--workloads", nargs="+", choices=names, default=names, metavar="NAME", help=" ".join(names)
    )
    add("--contenders", nargs="+", choices=list(CONTENDERS), default=list(CONTENDERS))
    add("--peers-python", default=sys.executable, metavar="PATH", help="has DuckDB and Polars")
    add("--data", type=Path, default=measure.BENCHMARKS / "data", help="keeps the inputs")
    return parser.parse_args()


def describe(pythons: Mapping[str, str], env: Mapping[str, str]) -> Iterator[str]:
    """Yield the versions of the libraries; exit if one is missing."""
    for name in filter(VERSIONS.__contains__, pythons):
        try:
            # Not from the working directory, where a clone would hide the installed package.
            code = f"import os; os.chdir({str(HERE)!r}); {VERSIONS[name]}"
            yield f"{name} {measure.run([pythons[name], '-c', code], env).strip()}"
        except (RuntimeError, OSError) as error:
            sys.exit(
                f"{pythons[name]} cannot import {name} ({error}). Let scripts/benchmark install "
                "it, or leave it out of --contenders."
            )


def make_data(workloads: Sequence[str], data: Path, scale: float, env: Mapping[str, str]) -> Path:
    """Return the folder of the inputs. Its name changes with the program that makes them."""
    program = HERE / "make_data.py"
    folder = Path(data, f"suite-{scale:g}-{zlib.crc32(program.read_bytes()):08x}")
    inputs = {WORKLOADS[name].input for name in workloads}
    try:
        measure.run([sys.executable, str(program), str(folder), str(scale), *inputs], env)
    except RuntimeError as error:
        sys.exit(f"The inputs could not be made: the program {error}")
    return folder.resolve()


def command(
    python: str, contender: str, workload: str, data: Path, folder: Path
) -> tuple[str, ...]:
    """Return the command that runs a workload and saves its result in ``folder``."""
    return python, str(HERE / "contender.py"), MODULES[contender], workload, str(data), str(folder)


def time_workload(
    name: str, pythons: Mapping[str, str], data: Path, rounds: int, env: Mapping[str, str]
) -> dict[str, measure.Timings]:
    """Run the contenders of a workload. One whose answer differs has failed."""
    folder = Path(env["TMPDIR"], "run")
    first: dict[str, Any] = {}

    @contextlib.contextmanager
    def checking(contender: str, env: Mapping[str, str]) -> Iterator[None]:
        folder.mkdir()
        try:
            yield
            answer = answers.load(folder)
        finally:
            shutil.rmtree(folder)
        is_exact = WORKLOADS[name].is_exact and contender not in PEERS
        answers.check(answer, first.setdefault("answer", answer), is_exact=is_exact)

    contenders = [
        measure.Contender(
            contender,
            command(python, contender, name, data, folder),
            partial(checking, contender),
        )
        for contender, python in pythons.items()
    ]
    return measure.compete(contenders, rounds, env)


def main() -> None:
    flags = parse_flags()
    gc.disable()  # Answers have millions of objects, and no cycles.
    pythons = {
        name: flags.peers_python if name in PEERS else sys.executable
        for flag, name in CONTENDERS.items()
        if flag in flags.contenders
    }
    seconds, failures = {}, []
    with measure.isolated_environment() as env:
        env.pop("PYTHONDONTWRITEBYTECODE", None)
        print("; ".join([measure.describe_machine(), *describe(pythons, env)]))
        print(f"Scale {flags.scale:g}, medians of {flags.rounds} rounds", flush=True)
        print(f"Preparing the inputs in {flags.data}", file=sys.stderr, flush=True)
        data = make_data(flags.workloads, flags.data, flags.scale, env)
        for name in flags.workloads:
            records = time_workload(name, pythons, data, flags.rounds, env).items()
            seconds[name] = {who: each.median_s for who, each in records if not each.failure}
            failures += [f"{name}, {who}: {each.failure}" for who, each in records if each.failure]
            times = ", ".join(f"{who} {time_s:.2f} s" for who, time_s in seconds[name].items())
            print(f"{name}: {times}", file=sys.stderr, flush=True)
    print(*tables(seconds, list(pythons)), sep="\n")
    if failures:
        sys.exit("\n".join(f"Failed: {failure}" for failure in failures))


if __name__ == "__main__":
    main()
