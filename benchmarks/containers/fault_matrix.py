"""Inject faults into a ring of real containers while it counts words, and check the answer.

    python benchmarks/run.py containers/fault_matrix [CELL …] [--times 3] [--megabytes 100]
        [--notes FILE]
    python benchmarks/run.py containers/fault_matrix kill:master lossy:two

Nodes run in containers, each with one slot. A client sends a file of real text into the ring, and
counts its words; it runs on this machine and in its own container, in turn. At a random moment one
or two containers get a fault, which lasts until the job has ended or for 8 s. A seed decides all of
this. The answer is compared with that of one loop over the lines. Then the fault is undone, and the
ring must become whole, with all copies, before the next job. Each row has its own ring, and begins
with an undisturbed job.

Rows:     kill, pause, disconnect, throttle, memory, disk, slow, lossy: see fault_injection.py
          mixed       two different ones of these, in two containers at once
          partition   a ring of six is cut in two halves for 10 s
Columns:  node        a node that is not the job's master
          master      the job's master, as soon as there is one
          two         two random nodes at once, possibly with the master
          (a partition has only this column)

A cell is ROW:COLUMN. It shows how many jobs gave the right answer, their median time, and its ratio
to the time of the row's undisturbed job. If a fault had no effect, because the job had ended or the
memory was enough, the job is repeated and does not count. A moment is a share of the stored input,
or of the finished tasks, so it does not depend on how busy the machine is.

This needs root, a Docker engine, and the image that scripts/batch_run has built (or the one that
MR_IMAGE names).
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import json
import os
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from containers import fault_injection
from containers.docker_cluster import ROOT, Cluster, Container, docker
from containers.fault_injection import FAULTS
from lib import measure, words
from map_reduce.errors import ClusterError, MapReduceError
from map_reduce.messages import ENDED, GetNode, NodeStatus
from map_reduce.messages.identifiers import Address
from map_reduce.server.configs import ClusterConfig

NODES = 5
NODES_OF_PARTITION = 6
RESULT_S_MAX = 600.0
COPIES_S_MAX = 150.0
LASTS_S = 8.0
PARTITION_S = 10.0
SENDING = 0.3
"""Share of the faults that hit while the input is sent, when there may be no master yet."""
COPIES = ClusterConfig().replicas
TRIES_MAX = 3
POLL_S = 0.02
MIXED = tuple(name for name, fault in FAULTS.items() if not fault.setup)
COLUMNS = ("node", "master", "two")
ROWS = {
    **{name: (fault.what, COLUMNS) for name, fault in FAULTS.items()},
    "mixed": ("two of these at once", ("two",)),
    "partition": (f"cut in two halves for {PARTITION_S:g} s", ("two",)),
}
CELLS = [f"{row}:{column}" for row, (_, columns) in ROWS.items() for column in columns]
COMMAND = "python benchmarks/run.py containers/fault_matrix"


class FaultHadNoEffect(Exception):
    """The fault had no effect on the job, so this run does not count."""


@dataclass
class Cell:
    """The outcomes of a cell's jobs."""

    times_s: list[float] = field(default_factory=list)
    ratios: list[float] = field(default_factory=list)
    healed_s: list[float] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        count = len(self.times_s) + len(self.failures)
        if not self.times_s:
            return f"0/{count}" if count else "-"
        took = f"{statistics.median(self.times_s):.0f} s, {statistics.median(self.ratios):.1f}"
        right = f"{len(self.times_s)}/{count}"
        return f"{right if not self.failures else f'**{right}**'}, {took}"


class Client:
    """A client process, and its output."""

    def __init__(self, cluster: Cluster, text: Path, folder: Path, *, inside: bool) -> None:
        self._out, self._err = folder / "client.out", folder / "client.err"
        with self._out.open("wb") as out, self._err.open("wb") as err:
            self._process = cluster.client(
                "benchmarks/run.py",
                "containers/word_count_client",
                str(text.relative_to(ROOT)),
                inside=inside,
                output=out.fileno(),
                errors=err.fileno(),
            )
        self._start_s = time.monotonic()

    @property
    def ended(self) -> bool:
        return self._process.poll() is not None

    def waited_s(self) -> float:
        return time.monotonic() - self._start_s

    def digest(self) -> tuple[str, float]:
        """Wait for the answer; return it and the time in seconds. Raises AssertionError without an
        answer."""
        try:
            status = self._process.wait(max(1.0, RESULT_S_MAX - self.waited_s()))
            took_s = self.waited_s()
        except subprocess.TimeoutExpired:
            raise AssertionError(f"no answer after {RESULT_S_MAX:g} s") from None
        finally:
            self.end()
        lines = self._out.read_text().splitlines()
        assert status == 0, f"ended with {status}: {self._err.read_text()[-1500:]}"
        report = json.loads(lines[-1])
        return report["digest"], took_s - report["hashing_s"]

    def end(self) -> None:
        if not self.ended:
            os.killpg(self._process.pid, signal.SIGTERM)
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(15.0)
        if not self.ended:
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()


class ContainerRing:
    """A row's ring of containers, and the jobs that run on it one after another."""

    def __init__(self, row: str, text: Path, expected: str, folder: Path) -> None:
        self._row = row
        self._text = text
        self._expected = expected
        self._folder = folder
        settings = {"MR_SLOTS": "1"}
        if row in FAULTS and FAULTS[row].setup:
            settings["MR_RUN_OPTIONS"] = FAULTS[row].setup
        image = os.environ.get("MR_IMAGE", "map-reduce")
        network = os.environ.get("MR_NETWORK", "distributed")
        self.cluster = Cluster(
            f"faults-{os.getpid()}", folder, image=image, network=network, **settings
        )
        nodes = NODES_OF_PARTITION if row == "partition" else NODES
        self.cluster.start(nodes, "--no-remove")
        try:
            self.nodes = [self.cluster.inspect(name) for name in self.cluster.containers()]
            self._session = self.cluster.access(self.addresses)
            self.undisturbed_s = self.job(inside=False)
        except BaseException:
            self.cluster.end()
            raise

    @property
    def addresses(self) -> list[Address]:
        return [node.address for node in self.nodes]

    def end(self) -> None:
        self._session.close()
        self.cluster.end()

    def logs(self) -> str:
        """Return the last lines of each node's log."""
        names = [container.name for container in self.nodes]
        tails = (docker("logs", "--tail", "15", name, check=False) for name in names)
        return "\n".join(f"--- {name}\n{tail}" for name, tail in zip(names, tails, strict=True))

    def job(self, *, inside: bool) -> float:
        """Run a job without faults; return its seconds. Raises AssertionError if its answer is
        wrong."""
        client = Client(self.cluster, self._text, self._folder, inside=inside)
        return self._check(client)

    def inject(self, column: str, draw: random.Random, *, inside: bool, notes: list[str]) -> float:
        """Run a job with a fault; return its seconds.

        Raises:
            FaultHadNoEffect: the fault had no effect.
            AssertionError: the answer is wrong or missing.
        """
        client = Client(self.cluster, self._text, self._folder, inside=inside)
        notes.append(f"the client runs {'in a container' if inside else 'on this machine'}")
        try:
            self._await_moment(column, draw, client, notes)
            with self._injected(column, draw, client, notes) as (evidence, lasts_s):
                if lasts_s is None:
                    took_s = self._check(client)
                else:
                    self._await(client, client.waited_s() + lasts_s)
                effect = evidence()
                notes.append(f"{client.waited_s():6.1f} s  it took hold: {effect}")
            notes.append(f"{client.waited_s():6.1f} s  all is undone")
            if lasts_s is not None:
                took_s = self._check(client)
            if not effect:
                raise FaultHadNoEffect("; ".join(notes))
            return took_s
        finally:
            client.end()

    def heal(self) -> float:
        """Return the seconds until the ring is whole and has all copies. Raises ClusterError."""
        start_s = time.monotonic()
        self.cluster.await_copies(self.addresses, COPIES_S_MAX)
        return time.monotonic() - start_s

    def _check(self, client: Client) -> float:
        digest, took_s = client.digest()
        assert digest == self._expected, "the answer differs"
        return took_s

    def _await(self, client: Client, until_s: float) -> None:
        """Wait until this many seconds after the client's start, or until it has ended."""
        never = threading.Event()
        while client.waited_s() < until_s and not client.ended:
            never.wait(POLL_S)

    @contextlib.contextmanager
    def _injected(
        self, column: str, draw: random.Random, client: Client, notes: list[str]
    ) -> Iterator[tuple[Callable[[], str], float | None]]:
        """Inject the fault; yield a function that returns its effect, and how long the fault
        lasts."""
        if self._row == "partition":
            order = draw.sample(self.nodes, len(self.nodes))
            half = order[: len(order) // 2], order[len(order) // 2 :]
            notes.append(f"{client.waited_s():6.1f} s  {_names(half[0])} | {_names(half[1])}")
            fault_injection.cut(*half)
            try:
                yield lambda: fault_injection.packets_cut(half[0]), PARTITION_S
            finally:
                fault_injection.uncut(*half)
            return
        lasts_s = draw.choice((None, LASTS_S))
        victims = self._victims(column, draw, client)
        names = draw.sample(MIXED, 2) if self._row == "mixed" else [self._row] * len(victims)
        pairs = [(FAULTS[name], container) for name, container in zip(names, victims, strict=True)]
        for name, container in zip(names, victims, strict=True):
            notes.append(
                f"{client.waited_s():6.1f} s  {name} {container.name}, {lasts_s or 'to the end'}"
            )
        done: list[tuple[fault_injection.Fault, Container]] = []
        try:
            for fault, container in pairs:
                fault.inject(container)
                done.append((fault, container))
            yield (
                lambda: _all_of([fault.evidence(container) for fault, container in pairs]),
                lasts_s,
            )
        finally:
            for fault, container in done:
                fault.heal(container)

    def _victims(self, column: str, draw: random.Random, client: Client) -> list[Container]:
        if column == "two":
            return draw.sample(self.nodes, 2)
        master = self._master(client)
        if column == "master":
            return [master]
        return [draw.choice([node for node in self.nodes if node != master])]

    def _await_moment(
        self, column: str, draw: random.Random, client: Client, notes: list[str]
    ) -> None:
        """Wait until a random share of the input is stored, or of the tasks is done."""
        while_sending = draw.random() < SENDING and column not in ("node", "master")
        share = draw.uniform(0.0, 0.8)
        description = "the input is stored" if while_sending else "the tasks are done"
        notes.append(f"at {share:.0%} of what is to be done until {description}")
        never = threading.Event()
        while not client.ended:
            nodes = self._ask_all()
            if while_sending:
                copies = min(len(self.nodes), COPIES)
                expected_bytes = self._text.stat().st_size * copies
                done = sum(node.block_bytes for node in nodes.values()) / expected_bytes
            else:
                done = max((_share_done(node) for node in nodes.values()), default=-1.0)
            if done >= share:
                return
            never.wait(POLL_S)
        raise FaultHadNoEffect("the job was over before its moment was seen")

    def _ask_all(self) -> dict[Container, NodeStatus]:
        """Return the status of each node that answers."""
        statuses = {}
        for container in self.nodes:
            with contextlib.suppress(ClusterError):
                statuses[container] = self._session.peers.request(
                    container.address, GetNode(), NodeStatus
                )
        return statuses

    def _master(self, client: Client) -> Container:
        while not client.ended:
            for container, node in self._ask_all().items():
                if _share_done(node) >= 0.0:
                    return container
        raise FaultHadNoEffect("the job was over before a master was found")


def _share_done(node: NodeStatus) -> float:
    """Return the finished share of the tasks of the node's job; -1 if it is no job's master."""
    for job in node.jobs:
        progress = job.progress
        total = progress.map_tasks_total + progress.reduce_tasks_total
        if progress.phase not in ENDED and total:
            return (progress.map_tasks_done + progress.reduce_tasks_done) / total
    return -1.0


def _names(nodes: Sequence[Container]) -> str:
    return " ".join(node.name.rpartition("-")[2] for node in nodes)


def _all_of(effects: Sequence[str]) -> str:
    """Return all effects as one text, or "" if a fault had none."""
    return " and ".join(effects) if all(effects) else ""


def sequential_digest(text: Path) -> str:
    """Return the digest of the result of a single loop, without the library."""
    counts: collections.Counter[str] = collections.Counter()
    with text.open(encoding="utf-8", newline="\n") as file:
        for number, line in enumerate(file):
            for word, count in words.map(number, line.rstrip("\n")):
                counts[word] += count
    return measure.digest_of(counts)


class FaultTable:
    """The table's cells, which are filled one after another."""

    def __init__(self, options: argparse.Namespace, expected: str, folder: Path) -> None:
        self.cells: dict[str, Cell] = {name: Cell() for name in options.cells}
        self.undisturbed_s: dict[str, list[float]] = collections.defaultdict(list)
        self._options = options
        self._expected = expected
        self._folder = folder
        self._ring: ContainerRing | None = None

    def fill(self) -> None:
        """Fill the table in rounds, so that a busy minute of the machine does not hit only one
        row."""
        try:
            for number in range(self._options.times):
                for row in ROWS:
                    for name in self.cells:
                        if name.startswith(f"{row}:"):
                            self._fill(name, number)
                    self._end_ring()
                self.show()
        finally:
            self._end_ring()

    def _fill(self, name: str, number: int) -> None:
        row, column = name.split(":")
        cell = self.cells[name]
        for attempt in range(TRIES_MAX):
            if self._ring is None:
                self._ring = ContainerRing(row, self._options.text, self._expected, self._folder)
                self.undisturbed_s[row].append(self._ring.undisturbed_s)
                print(f"{row}: undisturbed {self._ring.undisturbed_s:.1f} s", flush=True)
            seed = f"{self._options.seed}/{name}/{number}/{attempt}"
            if self._run(self._ring, name, column, seed, cell, inside=number % 2 == 1):
                break
        else:
            cell.failures.append(f"{name}, {number}: it never took hold")
        print(f"{name}: {cell}", flush=True)

    def _run(
        self, ring: ContainerRing, name: str, column: str, seed: str, cell: Cell, *, inside: bool
    ) -> bool:
        """Run a job; return whether it counts."""
        events: list[str] = []
        try:
            took_s = ring.inject(column, random.Random(seed), inside=inside, notes=events)
            healed_s = ring.heal()
        except FaultHadNoEffect as reason:
            print(f"    not counted: {reason}", flush=True)
            with contextlib.suppress(MapReduceError):
                ring.heal()
                return False
            self._end_ring()
            return False
        except (MapReduceError, AssertionError) as error:
            replay = f"{COMMAND} {name} --seed {self._options.seed}"
            note = "\n".join([f"{seed}: {error}", *events, f"again: {replay}", ring.logs()])
            cell.failures.append(note)
            print(f"FAILED {note}", flush=True)
            if self._options.notes is not None:
                with self._options.notes.open("a") as notes:
                    notes.write(f"\n## {note}\n")
            self._end_ring()
            return True
        cell.times_s.append(took_s)
        cell.ratios.append(took_s / ring.undisturbed_s)
        cell.healed_s.append(healed_s)
        story = "; ".join(line.strip() for line in events)
        print(f"    {took_s:5.1f} s, whole {healed_s:.1f} s later: {story}", flush=True)
        return True

    def _end_ring(self) -> None:
        if self._ring is not None:
            self._ring.end()
            self._ring = None

    def show(self) -> None:
        """Print the table as Markdown."""
        print("\n| what | undisturbed | node | master | two | whole again |")
        print("|---" * 6 + "|")
        for row, (description, _) in ROWS.items():
            cells = {c: self.cells.get(f"{row}:{c}") for c in COLUMNS}
            if not any(cells.values()):
                continue
            healed = [s for cell in cells.values() if cell is not None for s in cell.healed_s]
            undisturbed_s = self.undisturbed_s[row]
            before = f"{statistics.median(undisturbed_s):.0f} s" if undisturbed_s else "-"
            after = f"{statistics.median(healed):.0f} s" if healed else "-"
            texts = [str(cells[column] or "-") for column in COLUMNS]
            print(f"| {description} | {before} | {' | '.join(texts)} | {after} |")


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("cells", nargs="*", metavar="CELL", help=f"of {', '.join(CELLS)}")
    parser.add_argument("--times", type=int, default=3)
    parser.add_argument("--megabytes", type=int, default=100)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--notes", type=Path, help="file to add each failure to")
    options = parser.parse_args()
    options.cells = options.cells or CELLS
    unknown = set(options.cells) - set(CELLS)
    if unknown:
        parser.error(f"no cell {', '.join(sorted(unknown))}; there are {', '.join(CELLS)}")
    if os.geteuid():
        parser.error("this takes root, for what it does to networks")
    options.text = ROOT / "benchmarks" / "data" / f"text-{options.megabytes}.txt"
    make = [
        sys.executable,
        str(measure.BENCHMARKS / "lib/make_text.py"),
        "--output",
        str(options.text),
    ]
    measure.run([*make, "--megabytes", str(options.megabytes)], os.environ)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # stops the containers
    print(measure.describe_machine(), flush=True)
    with tempfile.TemporaryDirectory(prefix="container-faults-") as folder:
        table = FaultTable(options, sequential_digest(options.text), Path(folder))
        table.fill()
    return 1 if any(cell.failures for cell in table.cells.values()) else 0


if __name__ == "__main__":
    sys.exit(main())
