"""Simulates complete nodes under faults: a job runs on a real ring, with records and blocks.

The other simulators run one part of a node and fake the rest. Here, each node is a ring member,
repairs its blocks and records, and runs jobs. A node that has exited can rejoin as a new member,
with or without its disk. A simulated client submits the job in the same way as a real one. The
judges check:

    the ring     It is eventually ideal.
    blocks       D1 to D5 (``blocks/judge.py``). Each block ends up on its replica group.
    the job      J1 (``jobs/run.py``); J2, J3, J5 (``map_reduce/testing/virtual_cluster/run.py``);
                 and J8: after the client releases the job, no node retains any of its data.

See ``python -m simulation.together --help`` for how to run seeds.
"""

from __future__ import annotations

import argparse
import random
import sys
from collections.abc import Sequence
from functools import partial
from typing import Any, cast

import msgspec

from map_reduce.dht.records.lease import Lease
from map_reduce.dht.records.paxos import Acceptor, Persist, Proposer, ReplicaEffect
from map_reduce.dht.records.record import Birth
from map_reduce.dht.records.repair import RecordRepair
from map_reduce.dht.ring.lookup import lookup
from map_reduce.dht.transport import Ask, Procedure, refusal, translate_effects
from map_reduce.dht.transport.effects import AskAll, Sleep
from map_reduce.errors import ClusterError, Unreachable
from map_reduce.messages import (
    BlockRef,
    Done,
    GetChunk,
    Message,
    OutputPart,
    ReleaseJob,
    SubmitJob,
    names,
)
from map_reduce.messages.identifiers import Identifier, Member, identifier_of
from map_reduce.messages.records import GetReplica, Replica, ReplicaInfo
from map_reduce.scheduling.jobs.events import NodeSlots
from map_reduce.scheduling.jobs.stored_state import JobEnd, JobState, decode_parts
from map_reduce.server.handlers import record_handlers
from map_reduce.testing.virtual_cluster.cluster import SimulatedCluster
from map_reduce.testing.virtual_cluster.driver import VirtualDriver
from map_reduce.testing.virtual_cluster.node import SimulatedFetcher, SimulatedJobService
from map_reduce.testing.virtual_cluster.plan import JobPlan, PlanEvent
from map_reduce.testing.virtual_cluster.work import SimulatedWork
from map_reduce.testing.virtual_cluster.world import (
    SECOND_US,
    Host,
    RandomStream,
    VirtualProcess,
    silenced_log,
)
from simulation import command
from simulation.blocks.mutants import UNMUTATED
from simulation.blocks.plan import BlockKind, BlockPlan
from simulation.blocks.process import BlockProcess
from simulation.blocks.run import BlockRun
from simulation.blocks.user import BlockUser, read_from_ring
from simulation.blocks.world import BlockWorld
from simulation.command import Case
from simulation.jobs.checks import CheckedCluster
from simulation.jobs.work import SyntheticWork
from simulation.records.world import RepairedReplica, reject_effect
from simulation.ring.plan import RingActKind
from simulation.verdict import Verdict

COMMAND = "python -m simulation.together"

REPLICAS = 5
SLOTS = 1
GONE_AFTER_S = 10.0
RELEASE_S_MAX = 10
"""Maximum time until all nodes have deleted a released job's data."""

JOB_S_MAX = 120
"""Maximum time from the last fault until the job has finished."""

WEIGHTED_FAULTS: tuple[str, ...] = (
    *[RingActKind.CRASH] * 3,
    *[BlockKind.LOSE] * 3,
    *[RingActKind.LEAVE] * 2,
    *[RingActKind.PAUSE] * 3,
    RingActKind.DEAFEN,
    RingActKind.STORM,
)


def draw_plan(seed: int) -> BlockPlan:
    """Generate a plan with up to three faults in a stable ring, and time to recover from each."""
    draws = RandomStream(seed, "together")
    nodes = draws.within(5, 7)
    persistent = frozenset(node for node in range(nodes) if draws.chance(0.5))
    acts: list[PlanEvent] = []
    at_us = draws.within(SECOND_US, 4 * SECOND_US)
    for _ in range(draws.within(0, 3)):
        kind = draws.one_of(WEIGHTED_FAULTS)
        node = draws.below(nodes)
        duration_us = draws.heavy_tailed_int(SECOND_US // 5, 12 * SECOND_US)
        parties = {RingActKind.DEAFEN: (node, (node + 1) % nodes), RingActKind.STORM: ()}
        node_ends = kind in (RingActKind.CRASH, RingActKind.LEAVE, BlockKind.LOSE)
        acts.append(
            PlanEvent(at_us, kind, parties.get(kind, (node,)), 0 if node_ends else duration_us)
        )
        if node_ends and draws.chance(0.7):
            others = tuple(other for other in range(nodes) if other != node)
            acts.append(
                PlanEvent(at_us + duration_us + SECOND_US, RingActKind.JOIN, (node, *others))
            )
        at_us += draws.within(25 * SECOND_US, 35 * SECOND_US)
    return BlockPlan(
        seed, nodes, REPLICAS, persistent, heedless=False, acts=tuple(acts), quiet_from_us=at_us
    )


class WholeNode(BlockProcess):
    """One incarnation of a simulated node with all components: ring, blocks, records and jobs."""

    world: WholeWorld

    def __init__(self, world: WholeWorld, number: int, incarnation: int) -> None:
        super().__init__(world, number, incarnation)
        me = self.ring.me
        draws = RandomStream(world.settings.seed, f"whole {number}.{incarnation}")
        self.disk.identity = self.disk.identity or incarnation
        self.replica = Replica(me.address, self.disk.identity)
        self._acceptor = Acceptor(self.replica, self.disk.records.values())
        self.driver = VirtualDriver(self, Proposer(me), self, draws)
        self._record_handlers = record_handlers(self._handle_record_request, self.repair.deletions)
        self._record_repair = RecordRepair(
            carry_out=reject_effect,
            own=RepairedReplica(self._acceptor),
            ring=lambda: self.ring.members() or (),
            clock=world,
            members_max=REPLICAS,
            gone_after_s=GONE_AFTER_S,
            rng=random.Random(draws.below(1 << 30)),
        )
        self.jobs = SimulatedJobService(
            world.cluster,
            self,
            self.driver,
            draws,
            SLOTS,
            self.nodes,
            self.store,
            None,
            world.fetcher,
        )
        world.start_process(self, self._repair_records())
        world.start_process(self, self._follow_ring())

    def handle(
        self, message: Message, sender: Member | None
    ) -> Message | VirtualProcess[Any] | None:
        if isinstance(message, GetChunk) and self.jobs.has_output(message.name):
            return self.jobs.handle(message)
        if (reply := super().handle(message, sender) or self.jobs.handle(message)) is not None:
            return reply
        handler = self._record_handlers.get(type(message))
        return None if handler is None else handler(message)

    def _handle_record_request(self, message: Message) -> Message | VirtualProcess[Message] | None:
        if isinstance(message, GetReplica):
            return ReplicaInfo(self.replica)
        effects = self._acceptor.handle(message)
        return None if effects is None else self._persist_and_reply(effects)

    def remains_of_job(self, job_id: str) -> list[str]:
        """Describe the job's blocks, records and other state that this node still has."""
        remains = [name for name in self.disk.files if names.get_job_id(name) == job_id]
        records = self._acceptor.all_entries()
        remains += [
            record.name for record in records if record.state is not None and not record.buried_s
        ]
        lines = (*self.jobs.masters.lines(), *self.jobs.masters.watcher.lines())
        return remains + [f"the job in phase {line.progress.phase}" for line in lines]

    def _persist_and_reply(self, effects: tuple[ReplicaEffect, ...]) -> VirtualProcess[Message]:
        *written, reply = effects
        yield from self.on_disk(partial(self._write, written))
        return cast("Any", reply).message  # type: ignore[no-any-return]

    def _write(self, written: Sequence[ReplicaEffect]) -> None:
        for effect in written:
            assert isinstance(effect, Persist)
            self.disk.records[effect.held.name] = effect.held

    def _repair_records(self) -> VirtualProcess[None]:
        while not self.leaving:
            yield Sleep(self._record_repair.interval_s)
            yield from self.driver.carry_out(self._record_repair.steps())

    def nodes(self) -> tuple[NodeSlots, ...]:
        return tuple(NodeSlots(member, SLOTS) for member in self.ring.members() or ())

    def _follow_ring(self) -> VirtualProcess[None]:
        seen = self.nodes()
        while True:
            yield Sleep(1.0)
            if (now := self.nodes()) != seen:
                seen = now
                self.jobs.masters.nodes_changed(now)

    def owners(self, place: Identifier) -> VirtualProcess[tuple[Member, ...]]:
        return self.ring.lookup(place)

    def fetch_block(self, ref: BlockRef) -> VirtualProcess[bytes]:
        user = BlockUser(b"", self)
        line = self.ring.lookup(identifier_of(ref.name))
        yield from translate_effects(
            read_from_ring(self.world, line, ref, self.ring.me), user.grant
        )
        return user.data

    def store_block(self, name: str, data: bytes) -> VirtualProcess[BlockRef]:
        return self.world.store_block(name, data, self.ring.lookup)

    def block_changed(self, name: str) -> None:
        # Blocks that are reported before the job service exists were already on the disk.
        if hasattr(self, "jobs"):
            self.jobs.masters.watcher.changed(name)

    def _submit(self, job_id: str, spec: BlockRef) -> None:
        self.jobs.masters.submit(job_id, spec)

    def _delete_job(self, job_id: str, blocks: bool) -> None:
        self.world.blocks.job_ends(job_id, blocks)
        super()._delete_job(job_id, blocks)
        self.jobs.end(job_id, blocks)
        if blocks:
            self._write(self._acceptor.bury_job(job_id, int(self.world.now_s())))


class WholeWorld(BlockWorld):
    """The complete state of one simulation whose nodes are :class:`WholeNode` instances."""

    def __init__(self, plan: BlockPlan, cluster: SimulatedCluster, *, readable: bool) -> None:
        super().__init__(plan, UNMUTATED, readable=readable)
        self.pace = msgspec.structs.replace(self.pace, bytes_per_s_max=1e6)
        self.piece_bytes = 1 << 20
        self.cluster = cluster
        self.fetcher = SimulatedFetcher()
        cluster.world = self

    def new_process(self, number: int, incarnation: int) -> WholeNode:
        return WholeNode(self, number, incarnation)

    def whole_nodes(self) -> list[WholeNode]:
        """Return the nodes that are up and in the ring."""
        return [cast("WholeNode", node) for node in self.nodes() if node.ring.joined]


class WholeRun(BlockRun):
    """One execution of a plan that runs a job on complete nodes."""

    def __init__(self, plan: BlockPlan, readable: bool, work: SimulatedWork | None = None) -> None:
        draws = RandomStream(plan.seed, "one job")
        splits = draws.within(1, 20)
        heavy = draws.chance(0.5)
        mixed = draws.chance(0.25)
        self._job = JobPlan(
            plan.seed,
            calm=False,
            nodes=plan.nodes,
            slots=SLOTS,
            splits=splits,
            submitted=True,
            loss=0.0,
            doubling=0.0,
            acts=(),
            mixed=mixed,
            heavy=heavy,
        )
        self._work = work or SyntheticWork()
        self._cluster = CheckedCluster(cast("Any", None), self._work, heavy=heavy, backups=True)
        super().__init__(plan, WholeWorld(plan, self._cluster, readable=readable))
        self.world: WholeWorld

    def carry_out(self) -> Verdict:
        self.world.settle(self._plan.nodes)
        self.world.at(SECOND_US, None, self.world.resume, Host(self.world), self._submit())
        outcome = super().carry_out()
        outcome.work["attempts"] = len(self._cluster.runs)
        outcome.work["takeovers"] = self._cluster.takeovers
        return outcome

    def _submit(self) -> VirtualProcess[None]:
        """Choose the members of the job's record, store the specification, and submit the job."""
        members = yield from self._retry(self._choose_members)
        birth = Birth(b"about", self._plan.seed.to_bytes(16, "big"), members)
        spec = self._work.spec(birth, self._job)
        self._cluster.birth = birth
        self._cluster.spec = spec
        ref = yield from self.world.store_block(
            birth.name, msgspec.msgpack.encode(spec), self._look_up
        )
        yield from self._retry(partial(self._submit_to_master, birth.name, ref))

    def _retry(self, attempt: Any) -> VirtualProcess[Any]:
        while True:
            try:
                return (yield from attempt())
            except ClusterError:
                yield Sleep(1.0)

    def _look_up(self, place: Identifier) -> Procedure[tuple[Member, ...]]:
        return lookup(place, self.world.addresses)

    def _choose_members(self) -> VirtualProcess[tuple[Replica, ...]]:
        members = yield from self._look_up(identifier_of(f"job {self._plan.seed}"))
        replies = yield AskAll({member: GetReplica() for member in members[:REPLICAS]})
        found = [replies[member].replica for member in members if member in replies]
        if not found:
            raise Unreachable("nobody keeps records")
        # Round the number of members down to an odd number.
        return tuple(found[: len(found) - 1 + len(found) % 2])

    def _submit_to_master(self, job_id: str, ref: BlockRef) -> VirtualProcess[None]:
        owner, *_ = yield from self._look_up(identifier_of(job_id))
        ask = Ask(owner, SubmitJob(job_id, ref))
        if not isinstance(reply := (yield ask), Done):
            raise refusal(ask, reply)

    def _after_quiet(self) -> None:
        world = self.world
        self._start_all()
        world.run(world.now_us + JOB_S_MAX * SECOND_US, self._is_over)
        self._require(not self._cluster.problems, f"J1: {self._cluster.problems[:1]}")
        self._require(self._is_over(), "J5: a node does not know that the job has ended")
        super()._after_quiet()
        endings: list[JobEnd | ClusterError | None] = []
        node = world.whole_nodes()[0]
        node.run(self._read_job_end(node), lambda end, error: endings.append(error or end))
        world.run(world.now_us + 30 * SECOND_US, lambda: bool(endings))
        ending = endings[0] if endings else None
        if not isinstance(ending, JobEnd):
            self._require(condition=False, text=f"J3: the job has not ended: {ending}")
        elif ending.failure is not None:
            self._require(condition=False, text=f"J2: the job has failed: {ending.failure.message}")
        else:
            wrong = self._work.wrong(ending)
            self._require(wrong is None, f"J2: {wrong}")
            self._release(node)

    def _release(self, node: WholeNode) -> None:
        """Release the job as its client would, and check that no node retains any of its data."""
        world = self.world
        job_id = self._cluster.spec.job_id
        node.handle(ReleaseJob(job_id), None)
        world.run_until(world.now_us + RELEASE_S_MAX * SECOND_US)
        for each in world.whole_nodes():
            remains = each.remains_of_job(job_id)
            self._require(not remains, f"J8: {each.ring.me} still has {remains[:3]}")

    def _require(self, condition: bool, text: str) -> None:
        self.world.blocks.require(condition, text)

    def _is_over(self) -> bool:
        """Return whether a check has failed, or all nodes with the job know it has finished."""
        spec = self._cluster.spec
        nodes = self.world.whole_nodes()
        return bool(self._cluster.problems) or (
            spec is not None
            and any(node.jobs.over for node in nodes)
            and all(node.jobs.over or not node.store.ref_of(spec.job_id) for node in nodes)
        )

    def _read_job_end(self, node: WholeNode) -> VirtualProcess[JobEnd | None]:
        """Read the job's outcome from its record, and inline all blocks that it refers to."""
        assert self._cluster.birth is not None
        record = self._cluster.birth.record()
        state = yield from node.driver.settle(node.driver.proposer.read(record), 20.0)
        ending = JobState.decode(Lease.decode(state.value).payload).ending
        if ending is None:
            return None
        parts = ending.parts
        if ending.parts_ref is not None:
            parts = decode_parts((yield from node.fetch_block(ending.parts_ref)))
        whole: list[OutputPart] = []
        for part in parts:
            if part.ref is not None:
                data = yield from node.fetch_block(part.ref)
                part = msgspec.structs.replace(part, inline=data, ref=None)
            whole.append(part)
        return msgspec.structs.replace(ending, parts=tuple(whole), parts_ref=None)


def run_plan(plan: BlockPlan, *, readable: bool = False) -> Verdict:
    """Run the plan and return the judges' verdict."""
    with silenced_log():
        return WholeRun(plan, readable).carry_out()


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command, and return exit status 1 if any seed failed."""
    description = (
        "Run jobs on whole nodes in virtual time under faults. One seed decides everything."
    )
    flags = command.parser(COMMAND, description).parse_args(arguments)
    return command.run_command(flags, _case)


def _case(seed: int, flags: argparse.Namespace) -> Case[BlockPlan]:
    run = partial(run_plan, readable=flags.trace)
    return Case(f"{COMMAND} --seed {seed}", draw_plan(seed), run)


if __name__ == "__main__":
    sys.exit(main())
