"""Kill processes at each stage of a job, and compare its result with that of a sequential run.

    python benchmarks/run.py faults/kill_matrix [--times 20] [--rings 2] [--rows kill_matrix.csv]
                                     [--victims …] [--moments …] [--table]

Each cell of the table has ``--times`` jobs on a ring of five real node processes. The job runs up
to the moment, where its functions wait (``pausing_job.py``); the victim gets SIGKILL; the job
continues, and its results are compared with those of one loop. Then the dead nodes restart, and the
next job begins when the ring is ideal and each block has all its copies.

Victims:   worker      a worker process that is running a task
           node        a node that is not the job's master, with a task if possible
           master      the job's master
           output      a node that holds a map output, which has only one copy
           input       a node that owns an input block, and is not the master
           client      the process that submitted the job; another one attaches to it
           two         two random nodes at the same time
           all but one four of the five one after another; before each death a new node joins, and
                       the ring makes its copies and moves the job's records
           majority    three nodes at the same time, which have data folders and restart when the
                       job says that it waits for them (or has ended)
Moments:   submit      the client has stored half of the input
           relay       nodes begin to fetch the input from each other; "input" is one that sends it
           shared      as "map", but the input was sent for another job, which was then cancelled
           map         some map tasks are done, and all slots run one
           between     just after the last map task has ended
           reduce      all slots run a reduce task, and the same number of tasks wait
           commit      just after reduce tasks have begun to write their results
           fetch       the client has fetched the first of ten parts of the results

``-`` means that there is no such victim then. Each cell shows how many jobs gave the right answer,
and the median time from the death to the result, in seconds.

Each outcome is appended to the file of rows, and finished jobs are not repeated; so you can stop
the program and start it again at any time. It fills all cells equally, with two jobs each in every
round. If a job failed, a folder beside the rows has the state of the ring, the nodes' log, and the
stacks of their threads.
"""

from __future__ import annotations

import argparse
import datetime
import multiprocessing
import os
import sys
from concurrent.futures import ProcessPoolExecutor, as_completed
from pathlib import Path

from faults import kill_matrix_table, pausing_job
from faults.kill_matrix_runner import MOMENTS, NONE, VICTIMS, KillRunner, MomentMissed
from faults.kill_matrix_table import Row
from faults.pausing_job import PausePoints
from lib import measure
from map_reduce.testing import sequential

JOBS_A_ROUND = 2
TRIES_MAX = 3
"""Limit for a job that did not reach its moment; such tries do not count."""


def fill(victim: str, moments: list[str], upto: int, seed: int, rows: Path) -> None:
    """Run jobs on a new ring until each cell of the victim has ``upto`` jobs."""
    counts = kill_matrix_table.done(kill_matrix_table.read(rows))
    if all(counts[victim, moment] >= upto for moment in moments):
        return
    expected = pausing_job.texts(
        sequential(pausing_job.items(), *pausing_job.functions(PausePoints(Path(), "none", 0)))
    )
    matrix = KillRunner(seed, expected, victim)
    try:
        for moment in moments:
            for _ in range(counts[victim, moment], upto):
                run_one_job(matrix, victim, moment, rows)
    finally:
        matrix.close()


def run_one_job(matrix: KillRunner, victim: str, moment: str, rows: Path) -> None:
    """Run a job, write its row, and wait until the ring is whole again."""
    for _ in range(TRIES_MAX):
        at = datetime.datetime.now(datetime.timezone.utc).strftime("%H%M%S")
        evidence = rows.with_suffix("") / f"{victim}-{moment}-{at}".replace(" ", "-")
        took_s, problem = 0.0, ""
        try:
            took_s, problem = matrix.run(victim, moment, evidence)
        except MomentMissed as error:
            print(f"    not counted: {error}", file=sys.stderr, flush=True)
            matrix.renew()  # tasks of that job can still occupy the slots
            continue
        if problem:
            matrix.renew()
        else:
            problem = matrix.heal(evidence)
        kept = evidence.name if problem else ""
        row = Row(at, victim, moment, round(took_s, 2), os.getloadavg()[0], problem, kept)
        kill_matrix_table.append(rows, row)
        print(f"{victim} / {moment}: {problem or took_s}", file=sys.stderr, flush=True)
        return


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--times", type=int, default=20)
    parser.add_argument("--rings", type=int, default=1, help="so many at a time")
    parser.add_argument("--rows", type=Path, default=Path("kill_matrix.csv"))
    parser.add_argument("--victims", nargs="+", choices=VICTIMS, default=list(VICTIMS))
    parser.add_argument("--moments", nargs="+", choices=MOMENTS, default=list(MOMENTS))
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--table", action="store_true", help="show what was done; do nothing")
    options = parser.parse_args()
    print(measure.describe_machine(), flush=True)
    if not options.table:
        rounds = range(JOBS_A_ROUND, options.times + JOBS_A_ROUND, JOBS_A_ROUND)
        spawned = multiprocessing.get_context("spawn")  # no ring's pipes are inherited
        with ProcessPoolExecutor(options.rings, mp_context=spawned) as pool:
            pending = []
            for upto in rounds:
                for victim in options.victims:
                    moments = [
                        moment_name
                        for moment_name in options.moments
                        if (victim, moment_name) not in NONE
                    ]
                    times, seed = min(upto, options.times), options.seed * 1000 + upto
                    rows = options.rows.absolute()
                    pending.append(pool.submit(fill, victim, moments, times, seed, rows))
            for unit in as_completed(pending):
                if (error := unit.exception()) is not None:
                    print(f"a ring was given up: {error}", file=sys.stderr, flush=True)
    rows = kill_matrix_table.read(options.rows)
    print(kill_matrix_table.table(rows, options.victims, options.moments))
    return 1 if any(row.problem for row in rows) else 0


if __name__ == "__main__":
    sys.exit(main())
