"""Runs a plan of the record simulator, and checks the outcome."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from functools import partial
from typing import Any

from map_reduce.dht.records.health import round_down_to_odd
from map_reduce.dht.records.lease import Lease, make_fenced_update, take_over_lease
from map_reduce.dht.records.paxos import ChangeOutcome, RecordProcedure
from map_reduce.dht.records.record import Record
from map_reduce.errors import ClusterError, Refused, Undecided
from map_reduce.messages.records import RecordState
from map_reduce.testing.virtual_cluster.world import ACTED, SECOND_US, VirtualProcess, silenced_log
from simulation.linearizability import NEVER, Operation, find_violation
from simulation.network import inject_fault
from simulation.records.mutants import UNMUTATED, RecordMutant
from simulation.records.plan import SPAN_US, RecordAct, RecordPlan
from simulation.records.world import RecordWorld, ReplicaProcess
from simulation.verdict import Verdict, Violation

DRIFT_LAG_US_MAX = SECOND_US // 2
REPAIR_INTERVAL_US = 40_000
REPAIR_UNTIL_US = 2 * SPAN_US
"""Interval between a node's repair rounds, and the time at which the periodic rounds stop."""

QUIET_US_MAX = 1000 * SECOND_US
"""Time allowed for repair after the last fault.

It is long because a node backs off for minutes after repeatedly failing to move a record.
"""

STEP = 1000
"""Spacing between written values, which keeps them distinct even after increments."""


def run_plan(
    plan: RecordPlan,
    *,
    mutant: RecordMutant = UNMUTATED,
    strict: bool = True,
    readable: bool = False,
) -> Verdict:
    """Run the plan, and return the judge's verdict.

    Args:
        strict: whether to check all of the protocol's invariants, rather than only the behaviour
            that users can observe.
    """
    with silenced_log():
        return RecordRun(plan, mutant, strict, readable).carry_out()


class RecordRun:
    """One execution of a record plan."""

    def __init__(
        self, plan: RecordPlan, mutant: RecordMutant, strict: bool, readable: bool
    ) -> None:
        self._plan = plan
        self._strict = strict
        self._world = RecordWorld(plan, mutant=mutant, strict=strict, readable=readable)
        self._unfinished: dict[int, Operation] = {}
        self._procedures: dict[int, RecordProcedure[Any]] = {}  # operation number -> procedure
        self._quiet = False
        # The number of the trace event at which a client first saw that the record was deleted.
        self._deleted: float = float("inf")
        self._epoch_seen: dict[int, int] = {}  # node number -> last lease epoch that it saw
        self._history: list[Operation] = []
        self.outcome = Verdict()

    def carry_out(self) -> Verdict:
        world, outcome = self._world, self.outcome
        for act in self._plan.acts:
            world.at(act.at_us, None, self._perform, act)
        if self._plan.care:
            for number in range(self._plan.nodes):
                world.at(REPAIR_INTERVAL_US, None, self._run_repair, number)
        try:
            world.run()
            self._after_quiet()
            problem = find_violation([*self._history, *self._undecided()])
            if problem:
                raise Violation(f"Q1: {problem}")
        except Violation as violation:
            outcome.violation = str(violation)
        for held in world.held():
            world.trace.seal(repr(held))
        world.trace.seal(repr(self._history))
        outcome.close(world)
        outcome.checks = world.judge.checks
        outcome.work["epochs"] = world.judge.latest[1].epoch
        return outcome

    def _perform(self, act: RecordAct) -> None:
        world = self._world
        world.trace.record(world.now_us, ACTED, *(*act.nodes, 0, 0)[:2])
        world.trace.log(world.now_us, f"*** {str(act).split(': ', 1)[1]}")
        if inject_fault(world, act):
            return
        node = act.nodes[0]
        match act.kind:
            case "start":
                world.start(node, self._known_members(node))
            case "crash":
                world.end(node, disk_lost=False)
            case "lose":
                world.end(node, disk_lost=bool(act.number) or self._can_lose_disk(node))
            case _:
                process = world.process(node)
                if process is not None:
                    self._perform_on_process(process, act)

    def _perform_on_process(self, process: ReplicaProcess, act: RecordAct) -> None:
        world = self._world
        if act.kind in ("slow", "fill"):
            process.disk_full |= act.kind == "fill"
            process.slow_until_us = world.now_us + act.duration_us
            return
        if process.paused_until_us > world.now_us:
            self._world.log(f"n{process.number} is paused")
            return
        if act.first:
            process.proposer.forget(world.record)
            process.proposer.hint(world.record, tuple(map(world.replica_of, act.first)))
        if act.kind == "change":
            self._change_members(process, act)
        elif act.kind == "bury":
            self._bury(process)
        elif act.kind == "delete":
            self._call(process, act, (), process.proposer.delete(world.record))
        elif self._plan.leases:
            self._use_lease(process, act)
        else:
            self._use_register(process, act)

    def _known_members(self, node: int) -> tuple[Any, ...]:
        """Return the record's members according to the next live node, as a hint for ``node``."""
        others = sorted(self._world.processes(), key=lambda process: process.number < node)
        return others[0].proposer.known(self._world.record).members if others else ()

    def _can_lose_disk(self, node: int) -> bool:
        """Return whether the record would stay available if this node lost its disk."""
        remaining = self._world.replicas() - {self._world.replica_of(node)}
        return self._world.judge.recoverable(self._world.held(), remaining)

    def _change_members(self, process: ReplicaProcess, act: RecordAct) -> None:
        world = self._world
        numbers = [number for number in act.nodes[1:] if world.process(number) is not None]
        members = tuple(world.replica_of(number) for number in numbers[: act.number])
        if world.mutant.drifts:
            world.drift(members, DRIFT_LAG_US_MAX)
            return

        def on_done(state: RecordState | None, error: ClusterError | None) -> None:
            self._count("changes of members", error)
            self._world.log(f"n{process.number} changed members: {state or error}")

        process.run(
            process.driver.settle(process.proposer.reconfigure(world.record, members)), on_done
        )

    def _run_repair(self, number: int) -> None:
        """Run one round of record repair on a node (see ``dht/records/repair.py``)."""
        world, process = self._world, self._world.process(number)
        if world.now_us < REPAIR_UNTIL_US and not self._quiet:
            world.at(REPAIR_INTERVAL_US, None, self._run_repair, number)
        if (
            process is None
            or process.care is None
            or process.repairing
            or process.paused_until_us > world.now_us
        ):
            return
        process.repairing = True
        process.run(
            process.driver.carry_out(process.care.steps()), partial(self._repair_ended, process)
        )

    def _repair_ended(self, process: ReplicaProcess, _: None, error: ClusterError | None) -> None:
        assert error is None, error
        process.repairing = False

    def _bury(self, process: ReplicaProcess) -> None:
        """Bury the record if it is deleted, as a node does once a tombstone is old enough."""
        world = self._world
        held = process.acceptor.held(world.record.name)
        if held.state is None or not (held.state.deleted or self._plan.care):
            return

        def on_read(state: RecordState | None, error: ClusterError | None) -> None:
            self._count("burials", error)
            if state is not None and state.deleted and process.up:
                world.judge.buries(process.acceptor.me)
                process.persist(process.acceptor.bury(held.name, 1))
                if world.mutant.forgets:
                    process.persist(process.acceptor.forget(held.name))

        if world.mutant.buries_unread:
            on_read(held.state, None)
        else:
            record = Record(held.name, held.state.born)
            process.run(process.driver.settle(process.proposer.read(record)), on_read)

    def _use_register(self, process: ReplicaProcess, act: RecordAct) -> None:
        proposer = process.proposer
        record = self._world.record
        new = STEP * act.number
        if act.kind == "read":
            self._call(process, act, (), proposer.read(record))
        elif act.kind == "write":
            change = proposer.compare_and_set(record, lambda value: _bytes(new))
            self._call(process, act, (new,), change)
        elif act.kind == "add":
            change = proposer.compare_and_set(record, lambda value: _bytes(_number(value) + 1))
            self._call(process, act, (1,), change)
        else:
            old = process.seen
            change = proposer.compare_and_set(
                record, lambda value: _bytes(new) if _number(value) == old else None
            )
            self._call(process, act, (old, new), change)

    def _call(
        self,
        process: ReplicaProcess,
        act: RecordAct,
        arguments: tuple[int, ...],
        procedure: RecordProcedure[RecordState]
        | RecordProcedure[ChangeOutcome]
        | RecordProcedure[None],
    ) -> None:
        """Run an operation, and record its start, end and outcome in the history."""
        called = self._world.trace.events
        key = len(self._procedures)
        self._unfinished[key] = Operation(act.kind, arguments, called)
        self._procedures[key] = procedure

        def on_done(value: RecordState | ChangeOutcome | None, error: ClusterError | None) -> None:
            self._count(act.kind, error)
            self._world.log(f"n{process.number} {act.kind}{arguments}: {value or error}")
            deleted = isinstance(value, RecordState) and value.deleted
            if deleted or isinstance(error, Refused) or (act.kind == "delete" and not error):
                self._deleted = min(self._deleted, self._world.trace.events)
                del self._unfinished[key]
                return
            if value is not None and called > self._deleted:
                raise Violation(f"Q7: {act.kind} of a deleted record: {value}")
            if value is None:
                if not isinstance(error, Undecided):
                    # Any other error means that the operation certainly had no effect.
                    del self._unfinished[key]
                return
            state = value.state if isinstance(value, ChangeOutcome) else value
            process.seen = _number(state.value)
            changed = isinstance(value, ChangeOutcome) and value.changed
            result: int | bool = process.seen
            if act.kind == "cas":
                result = changed
            # In the linearization, the write of a version comes before the reads of that version.
            position = 2 * state.version + int(not changed)
            del self._unfinished[key]
            now = self._world.trace.events
            self._history.append(Operation(act.kind, arguments, called, now, result, position))

        settling: VirtualProcess[object] = process.driver.settle(procedure)
        process.run(settling, on_done)

    def _undecided(self) -> list[Operation]:
        """Return the operations whose outcome is unknown to their callers.

        Those that were committed get their position in the linearization. Deletions are omitted,
        because Q7 covers them.
        """
        world = self._world
        positions = {
            world.wrote[ballot]: 2 * version
            for version, ballot in world.judge.writers.items()
            if ballot in world.wrote
        }
        return [
            replace(operation, place=positions.get(self._procedures[key], NEVER))
            for key, operation in self._unfinished.items()
            if operation.kind != "delete"
        ]

    def _count(self, kind: str, error: ClusterError | None) -> None:
        if error is None:
            status = "done"
        elif isinstance(error, Undecided):
            status = "undecided"
        elif isinstance(error, Refused):
            status = "refused"
        else:
            status = "no answer"
        self.outcome.work[f"{kind} {status}"] += 1

    def _use_lease(self, process: ReplicaProcess, act: RecordAct) -> None:
        """Run a lease operation with the last epoch that the node saw, even if it is stale."""
        proposer = process.proposer
        record = self._world.record
        epoch = self._epoch_seen.get(process.number, 0)
        me = proposer.me

        def on_done(value: RecordState | ChangeOutcome | None, error: ClusterError | None) -> None:
            self._count(act.kind, error)
            self._world.log(f"n{process.number} {act.kind}: {value or error}")
            if value is not None:
                state = value.state if isinstance(value, ChangeOutcome) else value
                if isinstance(value, ChangeOutcome) and value.changed and act.kind == "commit":
                    self._check_fencing(epoch, Lease.decode(state.value))
                self._epoch_seen[process.number] = Lease.decode(state.value).epoch

        settling: VirtualProcess[Any]
        if act.kind == "read":
            settling = process.driver.settle(proposer.read(record))
        elif act.kind == "take over":
            change = take_over_lease(epoch, me, lambda _: 0.0)
            settling = process.driver.settle(proposer.compare_and_set(record, change))
        else:
            payload = _bytes(STEP * act.number)
            change = make_fenced_update(epoch, lambda old: old[-400:] + b" " + payload)
            settling = process.driver.settle(proposer.compare_and_set(record, change))
        process.run(settling, on_done)

    def _check_fencing(self, epoch: int, lease: Lease) -> None:
        if lease.epoch != epoch:
            raise Violation(f"Q5: a master of epoch {epoch} committed in epoch {lease.epoch}")

    def _after_quiet(self) -> None:
        """Check that all nodes can read the record after the faults, if a majority survives."""
        world = self._world
        world.crash_chance = 0.0
        self._quiet = True
        assert world.now_us < 100 * SPAN_US, "every procedure ends"
        available = world.judge.recoverable(world.held(), world.replicas())
        members = world.judge.members(world.held())
        done = Counter(self.outcome.work)
        for number in range(self._plan.nodes):
            world.start(number)
            process = world.process(number)
            assert process is not None
            process.paused_until_us = 0
            process.proposer.forget(world.record)
            process.proposer.hint(world.record, members)
            self._perform_on_process(process, RecordAct(world.now_us, "read", (number,)))
            world.run()
        read = self.outcome.work["read done"] - done["read done"]
        if self._strict and available and read != self._plan.nodes:
            raise Violation(f"a majority is there, and {self._plan.nodes - read} cannot read")
        self.outcome.work["runs left available"] += int(available)
        written = world.judge.latest[1].version > 0
        if self._strict and available and written and self._plan.care and not self._is_over:
            self._check_repaired()

    @property
    def _is_over(self) -> bool:
        return self._deleted < float("inf")

    def _check_repaired(self) -> None:
        """Check that repair restores a full group of surviving replicas (Q8)."""
        world = self._world
        until_us = world.now_us + QUIET_US_MAX
        while not self._is_repaired():
            if world.now_us > until_us:
                raise Violation(f"Q8: nobody looks after {world.judge.latest[1].configs}")
            for number in range(self._plan.nodes):
                world.at(SECOND_US, None, self._run_repair, number)
            world.run()
        self.outcome.work["records cared for"] += 1

    def _is_repaired(self) -> bool:
        *before, last = self._world.judge.latest[1].configs
        group_size = round_down_to_odd(min(self._plan.care, self._plan.nodes))
        return not before and len(last) >= group_size and set(last) <= self._world.replicas()


def _bytes(value: int) -> bytes:
    return b"%d" % value


def _number(value: bytes | None) -> int:
    return int(value) if value else 0
