"""Check the guarantees for blocks.

    D1  a reader gets the bytes that were stored, or an error
    D2  when a block is acknowledged, a majority of its group has it (members that have lost it
        or left since then count, too). An undamaged copy then remains on a live node or on a disk
        that returns, unless faults take as many copies as existed at that time, or at the last
        time when the block had all its copies
    D3  a surplus copy is deleted only if as many others exist as a full group has
    D4  no node stores bytes that do not match their digest on arrival
    D5  a node that leaves in order and has handed over everything does not take a last copy
        along (unless all others are damaged and no node has noticed)

and, within a bounded time after the last event:

    every block is on exactly its replica group; a block of an ended job is nowhere, if at least
    one member of its group knows of the end; every acknowledged block can be read

For an intermediate block, the numbers in ``INTERMEDIATE_COPIES`` take the place of the majority and
of the whole group. It can be on more members of its group, but on no others.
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
"""By the size of the group. Three or four nodes must survive one loss, and five nodes two."""


def _all_copies(name: str, members: int) -> int:
    return INTERMEDIATE_COPIES[members] if names.is_intermediate(name) else members


class JudgedHolder(Protocol):
    """The part of a node's process that the judge sees."""

    number: int
    ring: RingMember
    disk: Disk

    def knows_end_of(self, name: str) -> bool: ...


class JudgedDisks(Protocol):
    """The part of a world with blocks that the judge sees."""

    disks: list[Disk]
    replicas: int
    now_us: int

    def now_s(self) -> float: ...

    def node(self, number: int) -> JudgedHolder | None: ...

    def nodes(self) -> Sequence[JudgedHolder]: ...


@dataclass
class BlockHistory:
    """The history of one block.

    Attributes:
        sound: nodes whose disks have an undamaged copy.
        floor: this many losses can destroy the block.
        losses: undamaged copies taken by faults since the block last had all copies.
        taken: all copies taken by faults, or by nodes that left.
        gone: (time, node) of each copy that was removed, except surplus ones.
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
    """Observes every added and removed copy."""

    def __init__(self, world: JudgedDisks) -> None:
        self._world = world
        self.histories: dict[str, BlockHistory] = {}
        self._ended_jobs: dict[str, bool] = {}
        self._ended_us: dict[int, int] = {}  # when a node's last process ended
        self._discarding: tuple[int, str] | None = None
        self.checks = 0
        self.lost = 0
        self.came_back = 0

    def require(self, condition: bool, text: str) -> None:
        """Raise Violation with the text and the time if the condition is false."""
        self.checks += 1
        if not condition:
            raise Violation(f"at {self._world.now_s():.6f} s: {text}")

    def history(self, ref: BlockRef, content: bytes) -> BlockHistory:
        return self.histories.setdefault(ref.name, BlockHistory(ref, content))

    def acknowledged(self, name: str, stored: StoreResult) -> None:
        """A user was told that the block is stored."""
        history = self.histories[name]
        history.acknowledged = True
        history.floor = history.losses + len(history.sound)
        copies = len(history.sound) + history.taken
        members = len(stored.group)
        self.require(
            self.over(name) or copies >= min(majority(members), _all_copies(name, members)),
            f"D2: {name} was acknowledged, and {copies} of {members} have it",
        )
        self._check_left(history)

    def read(self, name: str, data: bytes) -> None:
        """A user received these bytes for the block."""
        content = self.histories[name].content
        self.require(data == content, f"D1: reading {name} gave {data!r}, not {content!r}")

    def job_ends(self, job_id: str, blocks: bool) -> None:
        self._ended_jobs[job_id] = blocks or self._ended_jobs.get(job_id, False)

    def over(self, name: str) -> bool:
        """Whether the end of a job has deleted the block."""
        blocks = self._ended_jobs.get(names.job_of(name))
        return blocks is not None and (blocks or names.is_temporary(name))

    def changed(self, number: int, name: str) -> None:
        """A copy was added to a node's disk, or removed."""
        history = self.histories[name]
        file = self._world.disks[number].files.get(name)
        if file is None:
            history.sound.discard(number)
            if self._discarding == (number, name):
                history.floor = min(history.floor, history.losses + len(history.sound))
            else:
                history.gone.append((self._world.now_us, number))
            self._discarding = None
            self._check_left(history)
            return
        self.require(file.sound, f"D4: n{number} keeps other bytes than those of {name}")
        history.sound.add(number)
        full = _all_copies(name, min(self._world.replicas, len(self._world.nodes())))
        if len(history.sound) >= full:
            history.losses = 0
            history.floor = len(history.sound)

    def damaged(self, number: int, name: str) -> None:
        """A fault has damaged a copy."""
        history = self.histories[name]
        if number in history.sound:
            history.sound.discard(number)
            history.losses += 1
            history.taken += 1
            self._check_left(history)

    def loses(self, number: int, *, in_order: bool) -> None:
        """A fault takes all data of a node, or the node leaves with it."""
        for name in self._world.disks[number].files:
            history = self.histories[name]
            if number not in history.sound:
                continue
            left = len(history.sound) - 1
            history.taken += 1
            if not in_order:
                history.losses += 1
            elif left:  # fewer nodes, fewer copies
                history.floor = min(history.floor, history.losses + left)
            else:
                others = [other for other in self._world.disks if name in other.files]
                self.require(
                    len(others) > 1 or not self._must_survive(history),
                    f"D5: n{number} left in order and took the last copy of {name}",
                )
                history.losses = history.floor

    def may_lose(self, number: int, name: str | None = None) -> bool:
        """Whether the guarantees allow a node to lose a block, or all that it has."""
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
        """A node's process has ended."""
        self._ended_us[number] = self._world.now_us

    def discards(self, number: int, name: str, since_us: int) -> None:
        """A node deletes a surplus copy, after asking others since ``since_us``."""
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
            len(others) >= _all_copies(name, world.replicas),
            f"D3: n{number} deletes {name}, and only {len(others)} others have it",
        )

    def _must_survive(self, history: BlockHistory) -> bool:
        return (
            history.acknowledged
            and not self.over(history.ref.name)
            and history.losses < history.floor
        )

    def _check_left(self, history: BlockHistory) -> None:
        if not history.sound and self._must_survive(history):
            self.require(
                False,
                f"D2: nobody has {history.ref.name} any more, after {history.losses} losses "
                f"of {history.floor} that may take it",
            )

    def flaws(self) -> list[str]:
        """List the blocks that are not where they should be."""
        nodes = [process for process in self._world.nodes() if process.ring.joined]
        wrong: list[str] = []
        self.came_back = 0
        self.lost = 0
        for name, history in self.histories.items():
            place = identifier_of(name)
            by_distance = sorted(nodes, key=lambda p: distance(place, p.ring.me.identifier))
            group = by_distance[: self._world.replicas]
            holders = [p for p in nodes if name in p.disk.files]
            if self.over(name):
                if any(process.knows_end_of(name) for process in group):
                    wrong += [f"{p.ring.me} has {name} of an ended job" for p in holders]
                else:
                    self.came_back += bool(holders)
            elif holders and not _is_in_place(name, holders, group):
                have = _host_names(holders)
                should = _host_names(group)
                wrong.append(f"{name} is on {have}, not on {should}")
            elif any(not p.disk.files[name].sound for p in holders):
                wrong.append(f"a copy of {name} is damaged")
            elif not holders:
                self.lost += history.acknowledged
        return wrong

    def readable(self) -> list[BlockHistory]:
        """The acknowledged blocks that must exist after quiet."""
        return [
            history
            for name, history in self.histories.items()
            if history.acknowledged and history.sound and not self.over(name)
        ]


def _is_in_place(name: str, holders: Sequence[JudgedHolder], group: Sequence[JudgedHolder]) -> bool:
    have, members = ({process.number for process in each} for each in (holders, group))
    return have <= members and len(have) >= _all_copies(name, len(members))


def _host_names(processes: Sequence[JudgedHolder]) -> str:
    members: list[Member] = [process.ring.me for process in processes]
    return " ".join(sorted(member.address.host for member in members))
