"""Start a job beside a long one on a ring of three: when it begins, and which share it gets.

    python benchmarks/run.py cluster/fair_shares

Each node has two slots and two pretended GPUs. The records of both jobs take a tenth of a second,
and note when they ran. The share is the new job's part of all records from the second to the sixth
second after its submission.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import NamedTuple

from lib import measure
from map_reduce import Options, reducers
from map_reduce.testing import ChaosCluster

RECORDS, RECORD_S = range(50_000), 0.1
HEAD_START_S, SETTLED_S, END_S = 4.0, 2.0, 6.0


class Case(NamedTuple):
    name: str
    priority: float = 1.0
    gpus: int = 0
    extra_slots: int = 1


CASES = [
    Case("the same priority"),
    Case("priority 100", priority=100),
    Case("no extra slots", extra_slots=0),
    Case("both need the GPUs", gpus=1),
]


def note_time(log: Path, number: int, item: int) -> list[tuple[int, int]]:
    with log.open("a") as file:
        file.write(f"{time.monotonic()}\n")
    time.sleep(RECORD_S)
    return [(0, 1)]


def run(case: Case, folder: Path) -> tuple[str, ...]:
    """Measure on a new ring, and return a row of the table."""
    logs = folder / f"{case.name}.long", folder / f"{case.name}.new"
    settings = {"MR_GPUS": "0,1", "MR_EXTRA_SLOTS": str(case.extra_slots)}
    with ChaosCluster(3, slots=2, settings=settings) as cluster, cluster.server() as server:
        start = partial(server.startup, RECORDS, reduce=reducers.sum)
        long_job = start(partial(note_time, logs[0]), options=Options(gpus_per_worker=case.gpus))
        time.sleep(HEAD_START_S)
        submitted_s = time.monotonic()
        options = Options(gpus_per_worker=case.gpus, priority=case.priority)
        new_job = start(partial(note_time, logs[1]), options=options)
        time.sleep(END_S)
        long_job.cancel()
        new_job.cancel()
    long_s, new_s = ([float(at) - submitted_s for at in log.read_text().split()] for log in logs)
    long, new = (sum(SETTLED_S <= at < END_S for at in times) for times in (long_s, new_s))
    return case.name, f"{min(new_s):.2f}", f"{new / (long + new):.0%}"


def main() -> None:
    argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0]).parse_args()
    print(measure.describe_machine(), flush=True)
    with tempfile.TemporaryDirectory() as folder:
        rows = [run(case, Path(folder)) for case in CASES]
    measure.print_table(("new job", "first record s", "share"), rows)


if __name__ == "__main__":
    main()
