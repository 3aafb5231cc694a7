"""Test a ring of real processes: its blocks, and its records.

Nodes are killed, paused, restarted with and without their blocks, added and stopped, as the
cluster's seed decides, while a client stores blocks. The faults stay within the limits of
docs/design/blocks.md: before a third node loses its blocks, the missing copies are made again.
Afterwards, when all nodes run again:

- the ring is ideal (R1 to R5 of ``ring/invariants.py``, all lists and predecessors);
- every acknowledged block can be read, and has all its copies;
- a lookup through any node finds the owner.

**Records.** Clients read, write, compare and add, on a few records, while nodes are killed, paused
and restarted, some without their stored records. Afterwards, for each record:

- the history of all operations is linearizable, by the checker that the simulator also uses;
- all its members are running nodes;
- a client that knows only the record's birth certificate reads the same value as the others.

The faults stay within the limits that records promise to survive. A second node loses its stored
records only after all records have been moved away from the first one. Pauses, and deaths of nodes
that keep their records, hit up to three nodes at a time.
"""

from __future__ import annotations

import itertools
import logging
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from map_reduce.client.cluster.ring_formatting import report_text
from map_reduce.client.cluster.ring_report import RingReport
from map_reduce.errors import ClusterError, NoNodeError, Undecided, Unreachable
from map_reduce.messages import BlockRef, GetPlace, Place
from map_reduce.messages.identifiers import distance, identifier_of
from map_reduce.records.paxos import Birth, Record, Settled
from map_reduce.ring.lookup import lookup
from map_reduce.session.cluster import Access
from map_reduce.testing.cluster import ChaosCluster
from map_reduce.testing.linearizability import NEVER, Operation, explain
from map_reduce.transport.peers import perform

log = logging.getLogger(__name__)

LOSSES_MAX = 2
"""The most nodes that lose their blocks before copies are made again."""

AWAY_MAX = 3
"""Nodes that are down or paused at the same time."""

PAUSE_S_MAX = 8.0
REST_S_MAX = 1.0
BLOCK_BYTES_MAX = 100_000
LOOKUPS_PER_NODE = 25


@dataclass
class ChaosResult:
    """The faults and the outcome.

    Attributes:
        faults: how often each kind of fault happened.
        acknowledged, refused: number of blocks that were stored, and that could not be stored.
        report: the state of the ring at the end.
    """

    seed: int
    seconds: float
    faults: Counter[str] = field(default_factory=Counter)
    acknowledged: int = 0
    refused: int = 0
    lookups: int = 0
    report: RingReport | None = None

    def __str__(self) -> str:
        faults = ", ".join(f"{count} {kind}" for kind, count in sorted(self.faults.items()))
        return (
            f"seed {self.seed}: {self.seconds:.0f} s of faults ({faults}); {self.acknowledged} "
            f"blocks acknowledged, {self.refused} refused; afterwards the ring is ideal, all "
            f"acknowledged blocks are there, {self.lookups} lookups were right"
        )


class _Writer:
    """A client that stores blocks one after another, despite all faults."""

    def __init__(self, access: Access, draw: random.Random) -> None:
        self._access = access
        self._draw = draw
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="map-reduce-chaos-writer")
        self.acknowledged: dict[BlockRef, bytes] = {}
        self.refused = 0
        self._thread.start()

    def _run(self) -> None:
        number = 0
        while not self._stop.wait(self._draw.uniform(0.02, 0.2)):
            number += 1
            data = self._draw.randbytes(self._draw.randrange(BLOCK_BYTES_MAX))
            with suppress(ClusterError):
                self._access.members()  # learn new nodes, to connect through any of them
            try:
                ref = self._access.blocks.put(f"chaos/input/{number}", data)
            except ClusterError as error:
                self.refused += 1
                log.info("block %d was not acknowledged: %s", number, error)
            else:
                self.acknowledged[ref] = data

    def end(self) -> None:
        """Stop storing blocks; returns when the last one is answered."""
        self._stop.set()
        self._thread.join()


def ring_under_chaos(cluster: ChaosCluster, seconds: float) -> ChaosResult:
    """Inject faults for ``seconds``, let the ring heal, and check it.

    Raises:
        ClusterError: a check failed; the message has the problem, the seed, and the faults.
    """
    result = ChaosResult(cluster.seed, seconds)
    access = cluster.access()
    writer = _Writer(access, random.Random(cluster.seed))
    try:
        try:
            _hurt(cluster, time.monotonic() + seconds, result)
        finally:
            writer.end()
        cluster.heal()
        result.acknowledged, result.refused = len(writer.acknowledged), writer.refused
        result.report = cluster.await_copies()
        for ref, data in writer.acknowledged.items():
            if access.blocks.get(ref) != data:
                raise ClusterError(f"block {ref.name} has other bytes than were stored")
        result.lookups = check_lookups(cluster, access)
    except ClusterError as error:
        raise ClusterError(f"{error}{cluster.told()}") from error
    finally:
        access.close()
    return result


def _hurt(cluster: ChaosCluster, until_s: float, result: ChaosResult) -> None:
    draw = cluster.draw
    losses = 0
    while time.monotonic() < until_s:
        time.sleep(draw.uniform(0.1, REST_S_MAX))
        kind = draw.choice(("kill", "kill", "pause", "pause", "restart", "restart", "stop", "add"))
        if kind in ("restart", "add"):
            if not cluster.down:
                continue
        elif len(cluster.down) + len(cluster.paused) >= AWAY_MAX:
            continue
        if kind == "kill" and losses == LOSSES_MAX:
            cluster.resume()
            cluster.await_copies()  # the same number of nodes can fail again
            losses = 0
        result.faults[kind] += 1
        if kind == "kill":
            cluster.kill_random()
            losses += 1
        elif kind == "pause":
            cluster.pause_random(draw.uniform(0.2, PAUSE_S_MAX))
        elif kind == "stop":
            cluster.stop(draw.choice(cluster.running))
        elif kind == "add":
            _replace(cluster)
        elif kind == "restart":
            cluster.restart_random(keep_data=draw.random() < 0.5)


def _replace(cluster: ChaosCluster) -> None:
    """Replace a node that is down, for good, by a new one."""
    gone = cluster.draw.choice(cluster.down)
    cluster.nodes.remove(gone)
    cluster.add()


def check_lookups(cluster: ChaosCluster, access: Access) -> int:
    """Look up places through each node; return the number of lookups.

    Raises:
        ClusterError: a lookup found another node than the owner.
    """
    addresses = [node.address for node in cluster.running]
    count = 0
    for entry in addresses:
        for number in range(LOOKUPS_PER_NODE):
            place = identifier_of(f"place {number} by way of {entry}")
            found = perform(lookup(place, [entry]), access.peers.ask)[0].address
            owner = min(addresses, key=lambda a: distance(place, a.identifier))
            if found != owner:
                raise ClusterError(f"by way of {entry}, {place:040x} is {found}'s, not {owner}'s")
            count += 1
    return count


# ----------------------------------------------------------------------
# Start many nodes at the same time, and kill the one that all of them join.
#
# There are two correct outcomes. Usually, all nodes that started form one ideal ring. If only a few
# had joined, they cannot distinguish a death from a broken network: then they are cut off, serve
# nothing and say so. In both cases, nodes that could not join end with a message. There are never
# two rings.


POLL_S = 0.002
START_S_MAX = 60.0


class Bootstrap(NamedTuple):
    """The outcome; ``refusals`` are the last lines that refused nodes wrote."""

    joined: int
    refusals: tuple[str, ...]
    ideal: bool

    def __str__(self) -> str:
        if not self.joined:
            return f"{len(self.refusals)} were refused"
        state = "one ideal ring" if self.ideal else "cut off, serving nothing"
        return f"{self.joined} joined: {state}; {len(self.refusals)} were refused"


def start_while_the_seed_dies(
    cluster: ChaosCluster, nodes: int, known: int, timeout_s: float = 60.0
) -> Bootstrap:
    """Start ``nodes`` nodes that join a cluster of one; kill that one when it knows ``known`` of
    them.

    Raises:
        ClusterError: the outcome is wrong; the message says how.
    """
    (seed,) = cluster.running
    access = cluster.access()

    def kill_in_the_middle() -> None:
        deadline_s = time.monotonic() + START_S_MAX
        while time.monotonic() < deadline_s:
            place = access.peers.request(seed.address, GetPlace(), Place)
            if len({*place.successors, place.predecessor} - {place.member, None}) >= known:
                break
            time.sleep(POLL_S)
        cluster.kill(seed)

    try:
        added, refused = cluster.try_to_add(nodes, kill_in_the_middle)
    finally:
        access.close()
    refusals = tuple(str(error).splitlines()[-1] for error in refused)
    if any("map-reduce: " not in line for line in refusals):
        raise ClusterError("a node ended without saying why:\n" + "\n".join(refusals))
    if not added:
        return Bootstrap(0, refusals, False)
    report = cluster.await_report(
        lambda report: cluster.is_whole(report) or _all_are_cut_off(report),
        "one ideal ring, or nobody who serves",
        timeout_s,
    )
    for node in cluster.running:  # also nodes that the first one does not know
        if not any(place.member.address == node.address for place in report.census.places):
            raise ClusterError(f"{node.address} is in another ring:\n{report_text(report)}")
    return Bootstrap(len(added), refusals, cluster.is_whole(report))


def _all_are_cut_off(report: RingReport) -> bool:
    return len(report.census.cut_off()) == len(report.census.places)


# ------------------------------------------------------------------ use under faults


SETTINGS = {
    "MR_DHT_REPLICATION_SIZE": "3",
    "MR_DEAD_AFTER": "1",
    "MR_STABILIZE_INTERVAL": "0.1",
    "MR_REQUEST_TIMEOUT": "0.3",
    "MR_RECORD_MOVE_AFTER": "1",
}
"""Each record has three members, so of five nodes two are spare; short intervals make it quick."""

RECORDS = 4
RECORDS_PAUSE_S_MAX = 4.0
RECORDS_REST_S_MAX = 0.8
THINK_S_MAX = 0.1
WITHIN_S = 3.0
CARED_S_MAX = 90.0

STEP = 1_000_000
"""Written values are multiples of this, so that they differ despite additions."""


@dataclass
class RecordChaosResult:
    """The operations by kind and outcome, and the faults by kind."""

    seed: int
    seconds: float
    faults: Counter[str] = field(default_factory=Counter)
    operations: Counter[str] = field(default_factory=Counter)
    epochs: int = 0

    def __str__(self) -> str:
        faults = ", ".join(f"{count} {kind}" for kind, count in sorted(self.faults.items()))
        outcomes = ", ".join(f"{count} {how}" for how, count in sorted(self.operations.items()))
        return (
            f"seed {self.seed}: {self.seconds:.0f} s of faults ({faults}); operations: {outcomes}; "
            f"{self.epochs // 2} changes of members; all histories are linearizable"
        )


def records_under_chaos(
    cluster: ChaosCluster, seconds: float, clients: int = 4
) -> RecordChaosResult:
    """Use records of a ring that was started with ``SETTINGS``, while faults hit it for
    ``seconds``.

    Raises:
        ClusterError: a check failed; the message has the problem, the seed, and the faults.
    """
    result = RecordChaosResult(cluster.seed, seconds)
    watcher = cluster.access()
    try:
        watcher.members()
        records = [_born(watcher, number) for number in range(RECORDS)]
        users = [_User(cluster, records, number) for number in range(clients)]
        try:
            _hurt_records(cluster, watcher, records, time.monotonic() + seconds, result)
        finally:
            for user in users:
                user.end()
        cluster.heal()
        _await_cared(cluster, watcher, records)
        for record in records:
            _judge(cluster, record, watcher, [one for user in users for one in user.history])
            result.epochs += watcher.records.read(record).epoch
        for user in users:
            result.operations += user.outcomes
    except ClusterError as error:
        raise ClusterError(f"{error}{cluster.told()}") from error
    finally:
        watcher.close()
    return result


def _born(access: Access, number: int) -> Record:
    nonce = time.time_ns().to_bytes(16, "big")
    members = access.records.choose_members(identifier_of(f"record {number}"))
    return Birth(b"%d" % number, nonce, members).record()


class _User:
    """A client with its own thread and connection."""

    def __init__(self, cluster: ChaosCluster, records: Sequence[Record], number: int) -> None:
        self._access = cluster.access()
        self._access.members()  # learn all nodes, to connect through any of them
        self._records = records
        self._draw = random.Random(f"{cluster.seed}/{number}")
        self._news = itertools.count(number + 1, 1000)  # no other client writes these values
        self._seen: dict[str, int] = {}
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name=f"map-reduce-chaos-{number}")
        self.history: list[tuple[Record, Operation]] = []
        self.outcomes: Counter[str] = Counter()
        self._thread.start()

    def end(self) -> None:
        self._stop.set()
        self._thread.join()
        self._access.close()

    def _run(self) -> None:
        while not self._stop.wait(self._draw.uniform(0, THINK_S_MAX)):
            record = self._draw.choice(self._records)
            kind = self._draw.choice(("read", "read", "write", "cas", "cas", "add", "add"))
            new, old = next(self._news) * STEP, self._seen.get(record.name, 0)
            if kind == "read":
                self._read(record)
            elif kind == "write":
                self._change(record, kind, (new,), _always(new))
            elif kind == "add":
                self._change(record, kind, (1,), lambda value: value + 1)
            else:
                self._change(record, kind, (old, new), _if_equal(old, new))

    def _read(self, record: Record) -> None:
        called = time.monotonic_ns()
        try:
            state = self._access.records.read(record, within_s=WITHIN_S)
        except Unreachable:
            self.outcomes["not done"] += 1
            return
        value = self._seen[record.name] = _number(state.value)
        place = 2 * state.version + 1
        self._note(record, Operation("read", (), called, time.monotonic_ns(), value, place))

    def _change(
        self,
        record: Record,
        kind: str,
        arguments: tuple[int, ...],
        change: Callable[[int], int | None],
    ) -> None:
        def of_bytes(value: bytes | None) -> bytes | None:
            new = change(_number(value))
            return None if new is None else b"%d" % new

        called = time.monotonic_ns()
        try:
            settled = self._access.records.change(record, of_bytes, within_s=WITHIN_S)
        except Undecided:
            self.outcomes["undecided"] += 1
            self.history.append((record, Operation(kind, arguments, called, place=NEVER)))
            return
        except Unreachable:
            self.outcomes["not done"] += 1
            return
        self._seen[record.name] = _number(settled.state.value)
        self._note(record, _done(kind, arguments, called, settled))

    def _note(self, record: Record, operation: Operation) -> None:
        self.outcomes["done"] += 1
        self.history.append((record, operation))


def _always(new: int) -> Callable[[int], int]:
    return lambda value: new


def _if_equal(old: int, new: int) -> Callable[[int], int | None]:
    return lambda value: new if value == old else None


def _done(kind: str, arguments: tuple[int, ...], called: int, settled: Settled) -> Operation:
    result: int | bool = settled.changed if kind == "cas" else _number(settled.state.value)
    place = 2 * settled.state.version + int(not settled.changed)
    return Operation(kind, arguments, called, time.monotonic_ns(), result, place)


def _number(value: bytes | None) -> int:
    return int(value) if value else 0


# ------------------------------------------------------------------ faults


def _hurt_records(
    cluster: ChaosCluster,
    watcher: Access,
    records: Sequence[Record],
    until_s: float,
    result: RecordChaosResult,
) -> None:
    draw = cluster.draw
    keeps = cluster.nodes[0].data_folder is not None
    while time.monotonic() < until_s:
        time.sleep(draw.uniform(0.05, RECORDS_REST_S_MAX))
        kind = draw.choice(("kill", "kill", "pause", "pause", "restart", "lose"))
        away = len(cluster.down) + len(cluster.paused)
        if kind == "restart" and cluster.down:
            cluster.restart_random()
        elif kind == "pause" and away < AWAY_MAX:
            cluster.pause_random(draw.uniform(0.1, RECORDS_PAUSE_S_MAX))
        elif kind == "kill" and away < AWAY_MAX and keeps and len(cluster.running) > 1:
            cluster.kill_random()
        elif kind == "lose":
            _await_cared(cluster, watcher, records)
            node = draw.choice(cluster.running)
            if draw.random() < 0.5:
                cluster.kill(node)
                time.sleep(draw.uniform(0.1, 3.0))
            cluster.restart(node, keep_data=False)
            _await_cared(cluster, watcher, records)
        else:
            continue
        result.faults[kind] += 1


def _await_cared(cluster: ChaosCluster, watcher: Access, records: Sequence[Record]) -> None:
    """Wait until all nodes run, and the records' members are these nodes, with their stored
    records.

    Raises:
        ClusterError: a record was not moved in time; the message has the record and its members.
    """
    cluster.heal()
    until_s = time.monotonic() + CARED_S_MAX
    for record in records:
        while True:
            problem = _problem(watcher, record)
            if problem is None:
                break
            if time.monotonic() > until_s:
                raise ClusterError(f"nobody looks after record {record.name}: {problem}")
            time.sleep(0.1)


def _problem(watcher: Access, record: Record) -> str | None:
    try:
        watcher.members()
        state = watcher.records.read(record, within_s=WITHIN_S)
    except (Unreachable, NoNodeError) as error:
        return str(error)
    sights = watcher.records.sights([one for config in state.configs for one in config])
    lost = [str(one) for config in state.configs for one in config if sights.get(one) != one]
    if lost or len(state.configs) == 2:
        return f"of its members {', '.join(map(str, state.configs[-1]))}, {lost} are gone"
    return None


def _judge(
    cluster: ChaosCluster,
    record: Record,
    watcher: Access,
    history: Sequence[tuple[Record, Operation]],
) -> None:
    """Raises ClusterError if the record's history is not linearizable, or the record is lost."""
    operations = [operation for of, operation in history if of == record]
    with cluster.access() as newcomer:
        for access in (watcher, newcomer):
            called = time.monotonic_ns()
            state = access.records.read(record)
            now, value = time.monotonic_ns(), _number(state.value)
            operations.append(Operation("read", (), called, now, value, 2 * state.version + 1))
    if (problem := explain(operations)) is not None:
        raise ClusterError(f"record {record.name}: {problem}")
