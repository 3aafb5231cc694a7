"""Time pipelines: cleaning a file, a join with a sum, and a word count.

    python benchmarks/run.py speed/pipelines [--scale 1] [--rounds 3] [--jobs clean join words]
        [--without "by hand" ...] [--peers-python PATH]

    clean    500 MB of JSON lines are filtered, changed and saved; against by hand and Dask bag
    join     5 M orders with 1 M customers, as CSV, and a sum by country; against one loop
    words    100 MB of text, counted in four ways; against ``startup``
    checks   the lengths of 5 MB of words, with functions that are checked for state or for changed
             items; against plain functions

``--scale`` multiplies these sizes. The programs are in ``contenders/pipeline_jobs.py``; all options
of map-reduce are the defaults. Dask takes part if the interpreter of ``--peers-python`` has it.

Each contender is a whole process; medians are compared with those of the first row. If other
programs use the machine, compare the processor time of all its processes. "worker" and "script" are
peaks of memory. The exit status is 1 if a contender fails, or the answers differ.
"""

from __future__ import annotations

import argparse
import contextlib
import shutil
import sys
import tempfile
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path

from lib import measure
from lib.measure import Contender, Timings
from speed.contenders.pipeline_jobs import JOBS

EVENT_MEGABYTES = 500
ORDERS = 5_000_000
TEXT_MEGABYTES = {"words": 100, "checks": 5}
DASK = "Dask bag"


def write_input(job: str, folder: Path, scale: float, env: Mapping[str, str]) -> None:
    """Let another process write it, because a child starts with its parent's peak of memory."""
    program, *arguments = {
        "clean": ("make_orders", "events", folder, round(EVENT_MEGABYTES * scale)),
        "join": ("make_orders", "orders", folder, round(ORDERS * scale)),
        **{
            name: ("make_text", "--megabytes", megabytes * scale, f"--output={folder}/text.txt")
            for name, megabytes in TEXT_MEGABYTES.items()
        },
    }[job]
    measure.run([sys.executable, "-m", f"lib.{program}", *map(str, arguments)], env)


@contextlib.contextmanager
def removing_output(folder: Path, env: Mapping[str, str]) -> Iterator[None]:
    try:
        yield
    finally:
        shutil.rmtree(folder / "out", ignore_errors=True)


def print_results(job: str, records: Mapping[str, Timings]) -> bool:
    """Print a table; return whether all contenders have given the same answer."""
    finished = {name: record for name, record in records.items() if not record.failure}
    rows = []
    for name, record in finished.items():
        first, cost = next(iter(finished.values())), record.cost
        wall = f"{record.median_s:.2f}", f"{record.median_s / first.median_s:.2f}"
        processor = f"{cost.processor_s:.2f}", f"{cost.processor_s / first.cost.processor_s:.2f}"
        peaks = f"{cost.worker_bytes >> 20} MiB", f"{cost.script_bytes >> 20} MiB"
        rows.append((name, *wall, *processor, *peaks))
    measure.print_table((job, "seconds", "ratio", "processor s", "ratio", "worker", "script"), rows)
    failed = [f"{name}: {record.failure}" for name, record in records.items() if record.failure]
    if len({record.digest for record in finished.values()}) > 1:
        failed.append("their answers differ")
    print(*(f"Failed: {failure}" for failure in failed), sep="\n", flush=True)
    return not failed


def compare(job: str, flags: argparse.Namespace, env: Mapping[str, str]) -> bool:
    """Make the input of a job and time its contenders; return whether their answers are equal."""
    program = str(measure.CONTENDERS / "pipeline_jobs.py")
    with tempfile.TemporaryDirectory(dir=env["TMPDIR"]) as folder:
        write_input(job, Path(folder), flags.scale, env)
        contenders = [
            Contender(
                name,
                (
                    flags.peers_python if name == DASK else sys.executable,
                    program,
                    job,
                    name,
                    folder,
                ),
                partial(removing_output, Path(folder)),
            )
            for name in JOBS[job]
            if name not in flags.without
        ]
        return print_results(job, measure.compete(contenders, flags.rounds, env))


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the sizes")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--jobs", nargs="+", choices=list(JOBS), default=list(JOBS))
    names = sorted({name for contenders in JOBS.values() for name in contenders})
    parser.add_argument("--without", nargs="+", choices=names, default=[], help="these contenders")
    parser.add_argument("--peers-python", default=sys.executable, metavar="PATH")
    flags = parser.parse_args()
    print(f"Pipelines at {flags.scale:g} times the usual sizes, {flags.rounds} rounds")
    print(measure.describe_machine())
    with measure.isolated_environment() as env:
        if DASK not in flags.without and not measure.has(flags.peers_python, "dask", env):
            print(f"{DASK} is left out: {flags.peers_python} does not have Dask")
            flags.without.append(DASK)
        agreements = [compare(job, flags, env) for job in flags.jobs]
    sys.exit(not all(agreements))


if __name__ == "__main__":
    main()
