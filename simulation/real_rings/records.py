"""Checks the DHT records of a ring of real processes under random faults.

Clients run read, write, compare-and-set and add operations on a few records, while nodes are
killed, paused and restarted, sometimes without their stored records. Afterwards, we check for each
record that:

- its history of operations is linearizable, using the same checker as the simulator;
- all its members are running nodes;
- a new client, which knows only the record's birth certificate, reads the same value as the others.

The faults stay within the limits that records are guaranteed to survive. A second node loses its
data only after all records have been moved off the first one. Pauses, and crashes that preserve a
node's data, affect up to three nodes at a time.
"""

from __future__ import annotations

import itertools
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from map_reduce.dht.records.paxos import ChangeOutcome
from map_reduce.dht.records.record import Birth, Record
from map_reduce.errors import ClusterError, NoNodeError, Undecided, Unreachable
from map_reduce.messages.identifiers import identifier_of
from map_reduce.session.cluster import Session
from map_reduce.testing.cluster import ChaosCluster
from simulation.linearizability import NEVER, Operation, find_violation
from simulation.real_rings.blocks import UNAVAILABLE_NODES_MAX

SETTINGS = {
    "MR_DHT_REPLICATION_SIZE": "3",
    "MR_DEAD_AFTER": "1",
    "MR_STABILIZE_INTERVAL": "0.1",
    "MR_REQUEST_TIMEOUT": "0.3",
    "MR_RECORD_MOVE_AFTER": "1",
}
"""Node settings for the record test, with short intervals to keep it fast.

Each record has three members, so a ring of five nodes has two spares.
"""

RECORDS = 4
RECORDS_PAUSE_S_MAX = 4.0
RECORDS_FAULT_INTERVAL_S_MAX = 0.8
THINK_S_MAX = 0.1
OPERATION_TIMEOUT_S = 3.0
REPAIR_S_MAX = 90.0

STEP = 1_000_000
"""Spacing between written values, which keeps them distinct even after increments."""


@dataclass
class RecordChaosResult:
    """Statistics of a record test: the faults by kind, and the operations by outcome."""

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


def run_record_chaos_test(
    cluster: ChaosCluster, seconds: float, clients: int = 4
) -> RecordChaosResult:
    """Operate on records while injecting faults for ``seconds``, then check their histories.

    The cluster must have been started with ``SETTINGS``.

    Raises:
        ClusterError: a check failed. The message includes the seed and the injected faults.
    """
    result = RecordChaosResult(cluster.seed, seconds)
    watcher = cluster.access()
    try:
        watcher.members()
        records = [_create_record(watcher, number) for number in range(RECORDS)]
        users = [_RecordClient(cluster, records, number) for number in range(clients)]
        try:
            _inject_faults(cluster, watcher, records, time.monotonic() + seconds, result)
        finally:
            for user in users:
                user.end()
        cluster.heal()
        _await_repair(cluster, watcher, records)
        for record in records:
            _check_history(
                cluster, record, watcher, [entry for user in users for entry in user.history]
            )
            result.epochs += watcher.records.read(record).epoch
        for user in users:
            result.operations += user.outcomes
    except ClusterError as error:
        raise ClusterError(f"{error}{cluster.told()}") from error
    finally:
        watcher.close()
    return result


def _create_record(session: Session, number: int) -> Record:
    """Create a record whose members are chosen from the ring."""
    nonce = time.time_ns().to_bytes(16, "big")
    members = session.records.choose_members(identifier_of(f"record {number}"))
    return Birth(b"%d" % number, nonce, members).record()


class _RecordClient:
    """A client that runs random record operations, with its own thread and connection."""

    def __init__(self, cluster: ChaosCluster, records: Sequence[Record], number: int) -> None:
        self._session = cluster.access()
        # Fetch the member list, so that the session can connect through any node.
        self._session.members()
        self._records = records
        self._draw = random.Random(f"{cluster.seed}/{number}")
        # Each client writes its own disjoint sequence of values.
        self._new_values = itertools.count(number + 1, 1000)
        self._seen: dict[str, int] = {}
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name=f"map-reduce-chaos-{number}")
        self.history: list[tuple[Record, Operation]] = []
        self.outcomes: Counter[str] = Counter()
        self._thread.start()

    def end(self) -> None:
        self._stop.set()
        self._thread.join()
        self._session.close()

    def _run(self) -> None:
        while not self._stop.wait(self._draw.uniform(0, THINK_S_MAX)):
            record = self._draw.choice(self._records)
            kind = self._draw.choice(("read", "read", "write", "cas", "cas", "add", "add"))
            new = next(self._new_values) * STEP
            old = self._seen.get(record.name, 0)
            if kind == "read":
                self._read(record)
            elif kind == "write":
                self._change(record, kind, (new,), _make_unconditional_write(new))
            elif kind == "add":
                self._change(record, kind, (1,), lambda value: value + 1)
            else:
                self._change(record, kind, (old, new), _make_compare_and_set(old, new))

    def _read(self, record: Record) -> None:
        called = time.monotonic_ns()
        try:
            state = self._session.records.read(record, within_s=OPERATION_TIMEOUT_S)
        except Unreachable:
            self.outcomes["not done"] += 1
            return
        value = self._seen[record.name] = _decode_int(state.value)
        position = 2 * state.version + 1
        self._record_operation(
            record, Operation("read", (), called, time.monotonic_ns(), value, position)
        )

    def _change(
        self,
        record: Record,
        kind: str,
        arguments: tuple[int, ...],
        change: Callable[[int], int | None],
    ) -> None:
        def of_bytes(value: bytes | None) -> bytes | None:
            new = change(_decode_int(value))
            return None if new is None else b"%d" % new

        called = time.monotonic_ns()
        try:
            outcome = self._session.records.change(record, of_bytes, within_s=OPERATION_TIMEOUT_S)
        except Undecided:
            self.outcomes["undecided"] += 1
            self.history.append((record, Operation(kind, arguments, called, place=NEVER)))
            return
        except Unreachable:
            self.outcomes["not done"] += 1
            return
        self._seen[record.name] = _decode_int(outcome.state.value)
        self._record_operation(record, _completed_operation(kind, arguments, called, outcome))

    def _record_operation(self, record: Record, operation: Operation) -> None:
        self.outcomes["done"] += 1
        self.history.append((record, operation))


def _make_unconditional_write(new: int) -> Callable[[int], int]:
    return lambda value: new


def _make_compare_and_set(old: int, new: int) -> Callable[[int], int | None]:
    return lambda value: new if value == old else None


def _completed_operation(
    kind: str, arguments: tuple[int, ...], called: int, outcome: ChangeOutcome
) -> Operation:
    result: int | bool = outcome.changed if kind == "cas" else _decode_int(outcome.state.value)
    position = 2 * outcome.state.version + int(not outcome.changed)
    return Operation(kind, arguments, called, time.monotonic_ns(), result, position)


def _decode_int(value: bytes | None) -> int:
    return int(value) if value else 0


def _inject_faults(
    cluster: ChaosCluster,
    watcher: Session,
    records: Sequence[Record],
    until_s: float,
    result: RecordChaosResult,
) -> None:
    draw = cluster.draw
    keeps_data = cluster.nodes[0].data_folder is not None
    while time.monotonic() < until_s:
        time.sleep(draw.uniform(0.05, RECORDS_FAULT_INTERVAL_S_MAX))
        kind = draw.choice(("kill", "kill", "pause", "pause", "restart", "lose"))
        away = len(cluster.down) + len(cluster.paused)
        if kind == "restart" and cluster.down:
            cluster.restart_random()
        elif kind == "pause" and away < UNAVAILABLE_NODES_MAX:
            cluster.pause_random(draw.uniform(0.1, RECORDS_PAUSE_S_MAX))
        elif (
            kind == "kill"
            and away < UNAVAILABLE_NODES_MAX
            and keeps_data
            and len(cluster.running) > 1
        ):
            cluster.kill_random()
        elif kind == "lose":
            _await_repair(cluster, watcher, records)
            node = draw.choice(cluster.running)
            if draw.random() < 0.5:
                cluster.kill(node)
                time.sleep(draw.uniform(0.1, 3.0))
            cluster.restart(node, keep_data=False)
            _await_repair(cluster, watcher, records)
        else:
            continue
        result.faults[kind] += 1


def _await_repair(cluster: ChaosCluster, watcher: Session, records: Sequence[Record]) -> None:
    """Bring all nodes back up, and wait until every record has replaced its lost members.

    Raises:
        ClusterError: a record was not repaired in time. The message names it and its members.
    """
    cluster.heal()
    until_s = time.monotonic() + REPAIR_S_MAX
    for record in records:
        while True:
            problem = _repair_problem(watcher, record)
            if problem is None:
                break
            if time.monotonic() > until_s:
                raise ClusterError(f"record {record.name} was not repaired: {problem}")
            time.sleep(0.1)


def _repair_problem(watcher: Session, record: Record) -> str | None:
    """Return the reason why the record still needs repair, or None."""
    try:
        watcher.members()
        state = watcher.records.read(record, within_s=OPERATION_TIMEOUT_S)
    except (Unreachable, NoNodeError) as error:
        return str(error)
    responders = watcher.records.probe_replicas(
        [replica for config in state.configs for replica in config]
    )
    lost = [
        str(replica)
        for config in state.configs
        for replica in config
        if responders.get(replica) != replica
    ]
    if lost or len(state.configs) == 2:
        return f"of its members {', '.join(map(str, state.configs[-1]))}, {lost} are gone"
    return None


def _check_history(
    cluster: ChaosCluster,
    record: Record,
    watcher: Session,
    history: Sequence[tuple[Record, Operation]],
) -> None:
    """Raise ClusterError if the record is lost, or if its history is not linearizable."""
    operations = [operation for target, operation in history if target == record]
    with cluster.access() as newcomer:
        for session in (watcher, newcomer):
            called = time.monotonic_ns()
            state = session.records.read(record)
            now = time.monotonic_ns()
            value = _decode_int(state.value)
            operations.append(Operation("read", (), called, now, value, 2 * state.version + 1))
    if (problem := find_violation(operations)) is not None:
        raise ClusterError(f"record {record.name}: {problem}")
