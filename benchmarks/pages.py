"""Measure what fifty open pages of the dashboard cost a ring and a running job.

    python benchmarks/pages.py large [--nodes 1000] [--tasks 100000] [--pages 50] [--seconds 30]
    python benchmarks/pages.py beside [--pages 50] [--megabytes 200] [--rounds 5]

``large``: the page of a job of 100,000 tasks on a ring of 1,000 nodes. The page, its server and the
job's scheduler are real; the nodes are simulated (``large_ring.py``). Prints the number of requests
to each node and the size of the answers. The exit status is 1 if they exceed the limits below. With
``--look`` it prints a link instead, and runs until Ctrl-C.

``beside``: the same word count on a real ring of three nodes, alternately with and without open
pages. The processor time of the job is that of its nodes, their workers and the script. The time of
the page's server and of the simulated browsers is printed apart: they use the same machine here.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import psutil

import measure
import words
from large_ring import LargeJob, LargeRing
from map_reduce import Files, ServerInterface
from map_reduce.client.dashboard.server import PageServer
from map_reduce.client.dashboard.sources import ClusterShown
from map_reduce.session.cluster import connect
from map_reduce.session.local_cluster import LocalCluster
from map_reduce.session.node_process import this_program
from page_readers import Read, Visitor
from scaling import JOB_ID

QUESTIONS_S_MAX = 200.0
"""Requests in a second, to all nodes together: it does not grow with the ring."""

PAGE_BYTES_MAX = 200_000
MASTER_SHARE_MAX = 0.02
"""The share of a processor that the job's master spends on answers."""

STEP_S = 0.2
DONE_SHARE = 0.1
"""The share of the large job that is done before the pages open."""


def views(job_id: str, pages: int) -> list[str]:
    """Of ten pages, seven show the job; the others show the ring, the list of jobs, and prints."""
    ten = ["/ring", "", f"/prints/{job_id}", *[f"/job/{job_id}"] * 7]
    return [ten[number % 10] for number in range(pages)]


@contextlib.contextmanager
def readers(links: list[str]) -> Iterator[list[Read]]:
    """Keep the pages open until the ``with`` block ends; then the list has the measurements."""
    command = [sys.executable, str(measure.HERE / "page_readers.py")]
    found: list[Read] = []
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        print(len(links), *links, sep="\n", file=process.stdin, flush=True)
        try:
            yield found
        finally:
            process.stdin.close()
        found.append(Read(**json.loads(process.stdout.read())))


# ---------------------------------------------------------------------- a large ring


def large(asked: argparse.Namespace) -> int:
    print(f"A job of {asked.tasks:,} tasks on {asked.nodes:,} nodes: its first tenth runs …")
    job = LargeJob(asked.tasks, asked.nodes)
    job.run_until_done(DONE_SHARE)
    ring = LargeRing(job)
    access = connect([job.members[0].address], ring)
    page = PageServer(ClusterShown(access, f"{asked.nodes:,} nodes that are made up"))
    over = threading.Event()
    clock = threading.Thread(target=_go_on, args=[job, over], daemon=True)
    clock.start()
    try:
        if asked.look:
            print(f"{page.link()}/job/{JOB_ID}", flush=True)
            over.wait()
        links = [page.link() + view for view in views(JOB_ID, asked.pages)]
        with readers(links) as found:
            over.wait(asked.seconds)
        return _judge_large(asked, ring, found[0])
    except KeyboardInterrupt:
        return 0
    finally:
        over.set()
        clock.join()
        page.close()
        access.close()


def _go_on(job: LargeJob, over: threading.Event) -> None:
    """Run the job in real time, or more slowly if the machine is too busy."""
    while not over.wait(STEP_S):
        job.run_until(job.now_s + STEP_S)


def _judge_large(asked: argparse.Namespace, ring: LargeRing, read: Read) -> int:
    rows = [
        (name, f"{one.questions / asked.seconds:.1f}", f"{one.answer_bytes_max / 1e3:.1f} kB",
         f"{one.answering_s / one.questions * 1e3:.2f} ms")
        for name, one in sorted(ring.asked.items())
    ]  # fmt: skip
    measure.print_table(("question to a node", "a second", "largest", "answering"), rows)
    print(
        f"{asked.pages} pages: {read.answers} answers in {asked.seconds:g} s, "
        f"{read.median_s * 1e3:.1f} ms each, the slowest {read.slowest_s:.2f} s, "
        f"the largest {read.bytes_max / 1e3:.0f} kB"
    )
    of_master = [
        ring.asked[name].answering_s for name in ("GetJob", "GetTasks") if name in ring.asked
    ]
    share = sum(of_master) / asked.seconds
    rate = sum(one.questions for one in ring.asked.values()) / asked.seconds
    every_s = asked.nodes / rate
    print(f"a node is asked every {every_s:.0f} s; the master is busy {share:.2%} of the time")
    too_much = [
        *(read.problems),
        *([f"{rate:.0f} questions a second"] if rate > QUESTIONS_S_MAX else []),
        *(["too large answers"] if read.bytes_max > PAGE_BYTES_MAX else []),
        *(["too much asked of the master"] if share > MASTER_SHARE_MAX else []),
    ]
    print("\n".join(f"Failed: {what}" for what in too_much))
    return bool(too_much)


# ---------------------------------------------------------------------- a job beside it


class Spent(NamedTuple):
    """Times of one run of the job. The last two are processor times of other programs."""

    seconds: float
    cpu_s: float
    page_s: float
    readers_s: float


class Beside:
    """A ring, a script with a job, and ``map-reduce dashboard``."""

    def __init__(self, cluster: LocalCluster, server: ServerInterface, path: Path) -> None:
        self._server = server
        self._path = path
        self._nodes = [psutil.Process(node.process.pid) for node in cluster.nodes]
        address = str(cluster.nodes[0].address)
        command = ["dashboard", "--no-browser", "--address", address]
        self._page = subprocess.Popen(
            [*this_program(), *command], stdout=subprocess.PIPE, text=True
        )
        assert self._page.stdout is not None
        link = next(line.strip() for line in self._page.stdout if "#" in line)
        self._visitor = Visitor(link)

    def run(self, pages: int) -> Spent:
        links = [self._visitor.another_link() for _ in range(pages)]
        before = self._cpu_s()
        begun_s = time.perf_counter()
        job = self._server.startup(Files(self._path), words.map, words.reduce)
        looking = [link + view for link, view in zip(links, views(job.id, pages), strict=True)]
        with contextlib.ExitStack() as reading:
            found = reading.enter_context(readers(looking)) if pages else []
            job.result()
            seconds = time.perf_counter() - begun_s
        after = self._cpu_s()
        for problem in found[0].problems if found else ():
            raise RuntimeError(f"a page had no answer: {problem}")
        cpu_s, page_s = (now - then for now, then in zip(after, before, strict=True))
        return Spent(seconds, cpu_s, page_s, found[0].cpu_s if found else 0.0)

    def _cpu_s(self) -> tuple[float, float]:
        """Return the processor time so far: of the job's processes, and of the page's server."""
        while True:
            tree = [part for node in self._nodes for part in (node, *node.children(recursive=True))]
            try:
                job = time.process_time() + sum(sum(part.cpu_times()[:4]) for part in tree)
            except psutil.NoSuchProcess:  # one has just ended, and counts for its parent now
                continue
            return job, sum(psutil.Process(self._page.pid).cpu_times()[:2])

    def close(self) -> None:
        self._page.terminate()
        self._page.wait()


def beside(asked: argparse.Namespace) -> int:
    print(measure.describe_machine())
    with measure.surroundings() as env:
        os.environ.update(env)
        path = Path(env["TMPDIR"], "text")
        line = " ".join(f"word{number * number % 9973}" for number in range(12)) + "\n"
        path.write_text(line * (asked.megabytes * 1_000_000 // len(line)))
        spent: dict[int, list[Spent]] = {0: [], asked.pages: []}
        with (
            LocalCluster(3) as cluster,
            ServerInterface(str(cluster.nodes[0].address), quiet=True, progress=False) as server,
            contextlib.closing(Beside(cluster, server, path)) as job,
        ):
            job.run(0)  # warm up: starts the workers
            for number in range(asked.rounds):
                print(f"round {number + 1}/{asked.rounds}", file=sys.stderr, flush=True)
                for pages in sorted(spent, reverse=bool(number % 2)):
                    spent[pages].append(job.run(pages))
    rows = []
    for pages, runs in spent.items():
        medians = [statistics.median(column) for column in zip(*runs, strict=True)]
        rows.append((f"{pages} pages", *(f"{seconds:.2f} s" for seconds in medians)))
    measure.print_table(("word count beside", "time", "its processors", "page", "readers"), rows)
    for name, column in (("time", 0), ("processor time", 1)):
        ratios = sorted(
            looked_at[column] / alone[column]
            for alone, looked_at in zip(*spent.values(), strict=True)
        )
        middle = statistics.median(ratios)
        print(
            f"{name} with pages: {middle:.3f} of that without ({ratios[0]:.3f} … {ratios[-1]:.3f})"
        )
    return 0


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    kinds = parser.add_subparsers(required=True)
    of_large = kinds.add_parser("large", help="on a large ring that is made up")
    of_large.add_argument("--nodes", type=int, default=1_000)
    of_large.add_argument("--tasks", type=int, default=100_000)
    of_large.add_argument("--pages", type=int, default=50)
    of_large.add_argument("--seconds", type=float, default=30.0)
    of_large.add_argument("--look", action="store_true", help="only print a link, until Ctrl-C")
    of_large.set_defaults(run=large)
    of_beside = kinds.add_parser("beside", help="beside a job on a real ring")
    of_beside.add_argument("--pages", type=int, default=50)
    of_beside.add_argument("--megabytes", type=int, default=200)
    of_beside.add_argument("--rounds", type=int, default=5)
    of_beside.set_defaults(run=beside)
    asked = parser.parse_args()
    status: int = asked.run(asked)
    return status


if __name__ == "__main__":
    sys.exit(main())
