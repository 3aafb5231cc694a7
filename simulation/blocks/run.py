"""Runs a plan of the block simulator, and checks the outcome."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

from map_reduce.dht.blocks.effects import BlockProcedure
from map_reduce.dht.blocks.transfer import StoreResult, request
from map_reduce.dht.ring.lookup import lookup
from map_reduce.dht.ring.survey import survey
from map_reduce.dht.transport import Ask, Procedure, translate_effects
from map_reduce.errors import ClusterError
from map_reduce.messages import AttemptId, BlockRef, Done, EndJob, names
from map_reduce.messages.identifiers import Address, Member, digest_of, identifier_of
from map_reduce.testing.virtual_cluster.plan import PlanEvent
from map_reduce.testing.virtual_cluster.world import (
    ACTED,
    SECOND_US,
    Host,
    RandomStream,
    silenced_log,
)
from simulation.blocks.disk import StoredBlock
from simulation.blocks.mutants import UNMUTATED, BlockMutant
from simulation.blocks.plan import BLOCK_BYTES_MAX, FIRST_UPLOAD, JOBS, BlockKind, BlockPlan
from simulation.blocks.process import BlockProcess
from simulation.blocks.script import UploadingScript
from simulation.blocks.user import BlockUser, read_from_ring, store_on_ring
from simulation.blocks.world import BlockWorld
from simulation.ring.plan import RingActKind
from simulation.ring.run import perform_act
from simulation.ring.trace import describe_state
from simulation.verdict import Verdict, Violation

QUIET_S_MAX = 300
"""Time after the last event within which the ring must be ideal and all blocks in place."""

RESTART_RING_AFTER_S = 40
"""Time after which the simulated operator restarts the ring if no node is serving.

Until then, the remaining members keep trying to find each other.
"""


RING_KINDS = (
    *(RingActKind.CREATE, RingActKind.SETTLE, RingActKind.JOIN),
    *(RingActKind.PAUSE, RingActKind.DEAFEN, RingActKind.SPLIT, RingActKind.STORM),
)
"""Kinds of plan events that do not affect disks."""


def run_plan(
    plan: BlockPlan, *, mutant: BlockMutant = UNMUTATED, readable: bool = False
) -> Verdict:
    """Run the plan, and return the judge's verdict."""
    with silenced_log():
        return BlockRun(plan, BlockWorld(plan, mutant, readable=readable)).carry_out()


class BlockRun:
    """One execution of a block plan."""

    def __init__(self, plan: BlockPlan, world: BlockWorld) -> None:
        self._plan = plan
        self.world = world
        self.outcome = Verdict()
        # The references of the blocks whose writes have started, by block number.
        self._refs: dict[int, BlockRef] = {}
        self._script = UploadingScript(world)

    def carry_out(self) -> Verdict:
        world, outcome = self.world, self.outcome
        for act in self._plan.acts:
            world.at(act.at_us, None, lambda act=act: self._perform(act))
        try:
            world.run_until(self._plan.quiet_from_us)
            self._after_quiet()
        except Violation as violation:
            outcome.violation = str(violation)
        for process in world.nodes():
            world.trace.seal(describe_state(process.ring))
        for disk in world.disks:
            world.trace.seal(repr(sorted(disk.files.items())))
        outcome.close(world)
        outcome.checks = world.blocks.checks
        outcome.work["blocks lost"] = world.blocks.lost
        outcome.work["blocks of ended jobs that came back"] = world.blocks.came_back
        outcome.work["uploads that sent nothing"] = self._script.reused
        return outcome

    def _perform(self, act: PlanEvent) -> None:
        world = self.world
        if act.kind in RING_KINDS:
            if act.kind == RingActKind.JOIN and world.now_us < world.blackout_until_us:
                world.at(
                    world.blackout_until_us - world.now_us + 1, None, lambda: self._perform(act)
                )
                return
            perform_act(world, act)
            return
        world.trace.record(world.now_us, ACTED, *(*act.nodes, 0, 0)[:2])
        world.log(f"*** {str(act).split(': ', 1)[1]}")
        node = act.nodes[0]
        match act.kind:
            case RingActKind.CRASH:
                self._crash(node, disk_lost=False)
            case BlockKind.LOSE:
                self._crash(node, disk_lost=True)
            case RingActKind.LEAVE:
                process = world.node(node)
                if process is not None and process.ring.joined:
                    process.leave()
            case BlockKind.BLACKOUT:
                self._black_out(node, act.duration_us)
            case BlockKind.SLOW | BlockKind.FULL:
                self._impair_disk(node, act.kind, act.duration_us)
            case BlockKind.ROT | BlockKind.TEAR:
                self._damage(node, act.kind, act.nodes[1])
            case BlockKind.END:
                self._end_job(node, f"job{act.nodes[1]}", bool(act.nodes[2]))
            case BlockKind.RELAY_DIES:
                world.on_relay = partial(self._kill_relay, act.nodes[0])
            case BlockKind.PUT | BlockKind.UPLOAD | BlockKind.RESULT:
                self._put(node, act.nodes[1], own=act.kind == BlockKind.RESULT)
            case BlockKind.READ | BlockKind.OWN_READ:
                self._read(node, act.nodes[1], own=act.kind == BlockKind.OWN_READ)

    def _crash(self, node: int, *, disk_lost: bool) -> None:
        world = self.world
        loses = disk_lost or node not in world.persistent
        if world.node(node) is None and not disk_lost:
            return
        if loses and not self._plan.heedless and not world.blocks.may_lose(node):
            self._count("faults spared")
            return
        world.end(node, disk_lost=disk_lost)

    def _kill_relay(self, chunks_left: int, node: int) -> None:
        if chunks_left:
            self.world.on_relay = partial(self._kill_relay, chunks_left - 1)
            return
        self.world.on_relay = None
        self._count("deaths while passing a part on")
        self.world.at(1, None, partial(self._crash, node, disk_lost=False))

    def _black_out(self, first: int, duration_us: int) -> None:
        """Simulate a power failure of all nodes, after which they restart as a new ring."""
        world = self.world
        for process in world.nodes():
            world.end(process.number)
        world.blackout_until_us = world.now_us + duration_us
        joiners = [number for number in range(self._plan.nodes) if number != first]
        seeds = tuple(range(self._plan.nodes))
        world.at(duration_us, None, lambda: self._create_ring(first))
        for number in joiners:
            join = PlanEvent(0, RingActKind.JOIN, (number, *seeds))
            world.at(duration_us + 1, None, lambda join=join: self._perform(join))

    def _create_ring(self, first: int) -> None:
        if self.world.node(first) is None:
            perform_act(self.world, PlanEvent(0, RingActKind.CREATE, (first,)))

    def _impair_disk(self, node: int, kind: str, duration_us: int) -> None:
        disk = self.world.disks[node]
        slow = kind == BlockKind.SLOW

        def change(by: int) -> None:
            if slow:
                disk.slow += by
            else:
                disk.full += by

        change(1)
        self.world.at(duration_us, None, lambda: change(-1))

    def _damage(self, node: int, kind: str, choice: int) -> None:
        world, disk = self.world, self.world.disks[node]
        stored_names = sorted(name for name, file in disk.files.items() if file.data)
        if not stored_names:
            return
        name = stored_names[choice % len(stored_names)]
        if not self._plan.heedless and not world.blocks.may_lose(node, name):
            self._count("faults spared")
            return
        ref, data = disk.files[name]
        offset = choice % len(data)
        damaged = data[:offset] if kind == BlockKind.TEAR else _flipped(data, offset)
        disk.files[name] = StoredBlock(ref, damaged)
        world.log(f"    n{node}: {name} is damaged")
        world.blocks.damaged(node, name)

    def _count(self, event: str) -> None:
        self.outcome.work[event] += 1

    def _entry_addresses(self, node: int) -> list[Address]:
        addresses = self.world.addresses
        return [addresses[(node + step) % len(addresses)] for step in range(min(3, len(addresses)))]

    def _requester(self, node: int, own: bool) -> Host | None:
        """Return a new client, or with ``own`` the node itself (None if it is unavailable)."""
        if not own:
            return Host(self.world)
        process = self.world.node(node)
        if process is None or process.paused_until_us > self.world.now_us:
            return None
        return process if process.ring.joined and not process.leaving else None

    def _lookup_owners(
        self, requester: Host, node: int, ref: BlockRef
    ) -> Procedure[tuple[Member, ...]]:
        """Return a lookup of the block's owner and the owner's successors."""
        position = identifier_of(ref.name)
        if isinstance(requester, BlockProcess):
            return requester.ring.lookup(position)
        return lookup(position, self._entry_addresses(node))

    def _put(self, node: int, number: int, *, own: bool) -> None:
        world = self.world
        requester = self._requester(node, own)
        if requester is None:
            return
        ref, content = draw_block(self._plan.seed, number, own)
        world.blocks.history(ref, content)
        self._refs[number] = ref

        def on_stored(result: StoreResult | None, error: ClusterError | None) -> None:
            self._count("puts refused" if result is None else "puts acknowledged")
            world.log(f"put {ref.name}: {error or result}")
            if result is not None:
                world.blocks.acknowledged(ref.name, result)

        line = self._lookup_owners(requester, node, ref)
        if number >= FIRST_UPLOAD:
            requester.run(self._script.store(line, ref, content), on_stored)
            return
        user = BlockUser(content, requester if isinstance(requester, BlockProcess) else None)
        storing = store_on_ring(world, line, ref, requester.sender)
        requester.run(translate_effects(storing, user.grant), on_stored)

    def _read(self, node: int, number: int, *, own: bool, failed: list[str] | None = None) -> None:
        world = self.world
        requester = self._requester(node, own)
        ref = self._refs.get(number)
        if requester is None or ref is None:
            return
        line = self._lookup_owners(requester, node, ref)
        user = BlockUser(b"", requester if isinstance(requester, BlockProcess) else None)

        def on_read(_: None, error: ClusterError | None) -> None:
            self._count("reads failed" if error else "reads done")
            world.log(f"read {ref.name}: {error or user.data!r}")
            if error is None:
                world.blocks.read(ref.name, user.data)
            elif failed is not None:
                failed.append(str(error))

        reading = read_from_ring(world, line, ref, requester.sender)
        requester.run(translate_effects(reading, user.grant), on_read)

    def _end_job(self, node: int, job_id: str, blocks: bool) -> None:
        self.world.blocks.job_ends(job_id, blocks)

        def on_announced(count: int | None, error: ClusterError | None) -> None:
            self.world.log(f"end of {job_id}: {count} told, {error}")

        announcing = _announce_end(self._entry_addresses(node), job_id, blocks)
        Host(self.world).run(translate_effects(announcing, BlockUser().grant), on_announced)

    def _after_quiet(self) -> None:
        """After the last event, restart all persistent nodes and check the final state."""
        world = self.world
        self._start_all()
        wrong: list[str] = []
        for waited_s in range(QUIET_S_MAX):
            wrong = world.judge.after_quiet() or world.blocks.flaws()
            if not wrong:
                self.outcome.work["seconds of quiet until all was in order"] = waited_s
                break
            if waited_s == RESTART_RING_AFTER_S and self._no_node_serves():
                self._count("rings started anew")
                self._black_out(min(world.persistent, default=0), 1)
            self._start_all()
            world.run_until(world.now_us + SECOND_US)
        else:
            raise Violation(f"not in order after {QUIET_S_MAX} s of quiet: " + "; ".join(wrong[:8]))
        self._read_all()

    def _no_node_serves(self) -> bool:
        """Return whether no node is serving, because too few remain to recover on their own."""
        return not any(process.ring.is_serving for process in self.world.nodes())

    def _start_all(self) -> None:
        seeds = tuple(range(self._plan.nodes))
        for process in self.world.nodes():
            process.seeds = tuple(self.world.addresses)
        for number in range(self._plan.nodes):
            if number in self.world.persistent and self.world.node(number) is None:
                self._perform(PlanEvent(0, RingActKind.JOIN, (number, *seeds)))

    def _read_all(self) -> None:
        """Check that every acknowledged block can be read, using the nodes in turn."""
        world = self.world
        numbers = [process.number for process in world.nodes() if process.ring.joined]
        failed: list[str] = []
        readable = {history.ref for history in world.blocks.readable()}
        for index, number in enumerate(n for n, ref in self._refs.items() if ref in readable):
            node = numbers[index % len(numbers)]
            own = index % 2 == 1
            self._read(node, number, own=own, failed=failed)
        world.run_until(world.now_us + 5 * SECOND_US)
        world.blocks.require(not failed, f"after quiet: {'; '.join(failed)}")


def draw_block(seed: int, number: int, own: bool) -> tuple[BlockRef, bytes]:
    """Return the reference and content of the block with this number.

    With ``own``, the block is a final or intermediate result. Otherwise it is an input of its job.
    """
    draws = RandomStream(
        seed, f"block {number}" if number < FIRST_UPLOAD else f"upload {number // 2}"
    )
    content = bytes(draws.below(256) for _ in range(draws.within(0, BLOCK_BYTES_MAX)))
    job_id = f"job{number % JOBS}"
    name = names.input_block(job_id, number)
    if own:
        name = names.result(AttemptId(job_id, "reduce", number, 0), intermediate=number % 3 > 0)
    return BlockRef(name, len(content), digest_of(content)), content


def _flipped(data: bytes, at: int) -> bytes:
    return data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]


def _announce_end(entries: Sequence[Address], job_id: str, blocks: bool) -> BlockProcedure[int]:
    """Notify all members that a job has finished, and return how many of them confirmed."""
    notified = 0
    members: Any = yield from survey(entries)
    for member in members:
        try:
            yield from request(Ask(member, EndJob(job_id, blocks)), Done)
        except ClusterError:
            continue
        notified += 1
    return notified
