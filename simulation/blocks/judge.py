"""Checks the guarantees of the block store during a simulated run.

These invariants must hold at all times:

    D1  A reader gets either the bytes that were stored, or an error.
    D2  When a block is acknowledged, a majority of its replica group has it (including members
        that have since lost it or left). An undamaged copy then remains on a live node, or on
        the disk of a node that restarts. This holds unless faults destroy as many copies as
        existed at the acknowledgement, or when the block was last fully replicated.
    D3  A surplus copy is deleted only if there are enough other copies for a full replica group.
    D4  No node stores received bytes that do not match their digest.
    D5  A node that leaves gracefully and completes its handover does not take a block's last
        copy with it (unless all other copies are damaged and no node has noticed).

These conditions must hold within a bounded time after the last event:

- Every block is stored on exactly the members of its replica group.
- No node has a finished job's block, provided that at least one member of the block's group knows
  that the job has finished.
- Every acknowledged block can be read.

For an intermediate block, the number in ``INTERMEDIATE_COPIES`` replaces both the majority and the
full group. Further members of its group may also store the block, but no other node may.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Protocol

from map_reduce.dht.blocks.transfer import StoreResult
from map_reduce.dht.ring.member import RingMember
from map_reduce.dht.ring.placement import majority
from map_reduce.messages import BlockRef, names
from map_reduce.messages.identifiers import Member, distance, identifier_of
from simulation.blocks.disk import Disk
from simulation.verdict import Violation

INTERMEDIATE_COPIES = {0: 0, 1: 1, 2: 2, 3: 2, 4: 2, 5: 3}
"""Required number of copies of an intermediate block, by the size of its replica group.

Three or four nodes must survive one loss, and five nodes must survive two.
"""


def _full_copy_count(name: str, members: int) -> int:
    """Return how many copies make a block fully replicated in a group of ``members`` nodes."""
    return INTERMEDIATE_COPIES[members] if names.is_intermediate(name) else members


class BlockNodeView(Protocol):
    """Interface through which the block judge inspects a node process."""

    number: int
    ring: RingMember
    disk: Disk

    def knows_job_finished(self, name: str) -> bool: ...


class BlockWorldView(Protocol):
    """Interface through which the block judge inspects the simulated world."""

    disks: list[Disk]
    replicas: int
    now_us: int

    def now_s(self) -> float: ...

    def node(self, number: int) -> BlockNodeView | None: ...

    def nodes(self) -> Sequence[BlockNodeView]: ...


@dataclass
class BlockHistory:
    """The block judge's record of one block's copies and losses.

    Attributes:
        sound: the nodes whose disks have an undamaged copy.
        floor: the minimum number of losses that is allowed to destroy the block.
        losses: the number of undamaged copies lost to faults since the block was last fully
            replicated.
        taken: the total number of copies lost to faults or to departing nodes.
        gone: the time and node of each removed copy, except for surplus copies.
    """

    ref: BlockRef
    content: bytes
    acknowledged: bool = False
    sound: set[int] = field(default_factory=set)
    floor: int = 0
    losses: int = 0
    taken: int = 0
    gone: list[tuple[int, int]] = field(default_factory=list)


class BlockJudge:
    """Checks invariants D1 to D5 whenever a copy of a block is added or removed."""

    def __init__(self, world: BlockWorldView) -> None:
        self._world = world
        self.histories: dict[str, BlockHistory] = {}
        self._ended_jobs: dict[str, bool] = {}
        self._ended_us: dict[int, int] = {}  # node number -> time of its latest process exit
        self._discarding: tuple[int, str] | None = None
        self.checks = 0
        self.lost = 0
        self.came_back = 0

    def require(self, condition: bool, text: str) -> None:
        """Raise Violation with ``text`` and the current time if the condition is false."""
        self.checks += 1
        if not condition:
            raise Violation(f"at {self._world.now_s():.6f} s: {text}")

    def history(self, ref: BlockRef, content: bytes) -> BlockHistory:
        return self.histories.setdefault(ref.name, BlockHistory(ref, content))

    def acknowledged(self, name: str, stored: StoreResult) -> None:
        """Record that a write of the block was acknowledged, and check D2."""
        history = self.histories[name]
        history.acknowledged = True
        history.floor = history.losses + len(history.sound)
        copies = len(history.sound) + history.taken
        members = len(stored.group)
        self.require(
            self.over(name) or copies >= min(majority(members), _full_copy_count(name, members)),
            f"D2: {name} was acknowledged, and {copies} of {members} have it",
        )
        self._check_survival(history)

    def read(self, name: str, data: bytes) -> None:
        """Check that a reader received the block's original content (D1)."""
        content = self.histories[name].content
        self.require(data == content, f"D1: reading {name} gave {data!r}, not {content!r}")

    def job_ends(self, job_id: str, blocks: bool) -> None:
        self._ended_jobs[job_id] = blocks or self._ended_jobs.get(job_id, False)

    def over(self, name: str) -> bool:
        """Return whether the block is due for deletion because its job has finished."""
        blocks = self._ended_jobs.get(names.get_job_id(name))
        return blocks is not None and (blocks or names.is_temporary(name))

    def changed(self, number: int, name: str) -> None:
        """Record that a copy was added to or removed from a node's disk, and check D2 and D4."""
        history = self.histories[name]
        file = self._world.disks[number].files.get(name)
        if file is None:
            history.sound.discard(number)
            if self._discarding == (number, name):
                history.floor = min(history.floor, history.losses + len(history.sound))
            else:
                history.gone.append((self._world.now_us, number))
            self._discarding = None
            self._check_survival(history)
            return
        self.require(file.sound, f"D4: n{number} keeps other bytes than those of {name}")
        history.sound.add(number)
        full = _full_copy_count(name, min(self._world.replicas, len(self._world.nodes())))
        if len(history.sound) >= full:
            history.losses = 0
            history.floor = len(history.sound)

    def damaged(self, number: int, name: str) -> None:
        """Record that a fault has damaged a node's copy of a block."""
        history = self.histories[name]
        if number in history.sound:
            history.sound.discard(number)
            history.losses += 1
            history.taken += 1
            self._check_survival(history)

    def loses(self, number: int, *, in_order: bool) -> None:
        """Record that a node loses all of its data: in a graceful leave if ``in_order``."""
        for name in self._world.disks[number].files:
            history = self.histories[name]
            if number not in history.sound:
                continue
            remaining = len(history.sound) - 1
            history.taken += 1
            if not in_order:
                history.losses += 1
            elif remaining:
                # The ring has shrunk, so the block has fewer copies and tolerates fewer losses.
                history.floor = min(history.floor, history.losses + remaining)
            else:
                others = [other for other in self._world.disks if name in other.files]
                self.require(
                    len(others) > 1 or not self._must_survive(history),
                    f"D5: n{number} left in order and took the last copy of {name}",
                )
                history.losses = history.floor

    def may_lose(self, number: int, name: str | None = None) -> bool:
        """Return whether the guarantees cover the loss of a node's copy of the block ``name``.

        Without a name, consider the loss of all of the node's blocks.
        """
        block_names = self._world.disks[number].files if name is None else [name]
        histories = [self.histories[block_name] for block_name in block_names]
        return all(
            history.losses + 1 < max(history.floor, 1)
            or not history.acknowledged
            or self.over(history.ref.name)
            for history in histories
            if number in history.sound
        )

    def ended(self, number: int) -> None:
        """Record that a node's process has exited."""
        self._ended_us[number] = self._world.now_us

    def discards(self, number: int, name: str, since_us: int) -> None:
        """Check that a node is allowed to delete a surplus copy (D3).

        The node started to query its peers at ``since_us``, so copies that have disappeared since
        then still count.
        """
        self._discarding = (number, name)
        if self.over(name):
            return
        world = self._world
        others = {node for gone_us, node in self.histories[name].gone if gone_us >= since_us}
        for other, disk in enumerate(world.disks):
            if name in disk.files and (
                world.node(other) is not None or self._ended_us.get(other, -1) >= since_us
            ):
                others.add(other)
        others.discard(number)
        self.require(
            len(others) >= _full_copy_count(name, world.replicas),
            f"D3: n{number} deletes {name}, and only {len(others)} others have it",
        )

    def _must_survive(self, history: BlockHistory) -> bool:
        return (
            history.acknowledged
            and not self.over(history.ref.name)
            and history.losses < history.floor
        )

    def _check_survival(self, history: BlockHistory) -> None:
        if not history.sound and self._must_survive(history):
            self.require(
                condition=False,
                text=f"D2: nobody has {history.ref.name} any more, after {history.losses} losses "
                f"of {history.floor} that may take it",
            )

    def flaws(self) -> list[str]:
        """Describe each block that is misplaced or damaged, or that should have been deleted."""
        nodes = [process for process in self._world.nodes() if process.ring.joined]
        wrong: list[str] = []
        self.came_back = 0
        self.lost = 0
        for name, history in self.histories.items():
            position = identifier_of(name)
            by_distance = sorted(nodes, key=lambda p: distance(position, p.ring.me.identifier))
            group = by_distance[: self._world.replicas]
            holders = [p for p in nodes if name in p.disk.files]
            if self.over(name):
                if any(process.knows_job_finished(name) for process in group):
                    wrong += [f"{p.ring.me} has {name} of an ended job" for p in holders]
                else:
                    self.came_back += bool(holders)
            elif holders and not _is_in_place(name, holders, group):
                actual = _host_names(holders)
                expected = _host_names(group)
                wrong.append(f"{name} is on {actual}, not on {expected}")
            elif any(not p.disk.files[name].sound for p in holders):
                wrong.append(f"a copy of {name} is damaged")
            elif not holders:
                self.lost += history.acknowledged
        return wrong

    def readable(self) -> list[BlockHistory]:
        """Return the acknowledged blocks that must be readable once the faults have stopped."""
        return [
            history
            for name, history in self.histories.items()
            if history.acknowledged and history.sound and not self.over(name)
        ]


def _is_in_place(
    name: str, holders: Sequence[BlockNodeView], group: Sequence[BlockNodeView]
) -> bool:
    """Return whether a block has enough copies, and all of them are within its replica group."""
    have, members = ({process.number for process in each} for each in (holders, group))
    return have <= members and len(have) >= _full_copy_count(name, len(members))


def _host_names(processes: Sequence[BlockNodeView]) -> str:
    members: list[Member] = [process.ring.me for process in processes]
    return " ".join(sorted(member.address.host for member in members))
