"""Compares the blocks of neighbouring nodes by digests of their arcs."""

from __future__ import annotations

import functools
import itertools
import operator
from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from map_reduce.errors import (
    ClusterError,
    ProtocolError,
    Refused,
)
from map_reduce.messages import (
    ArcBlocks,
    ArcEqual,
    ArcParts,
    BlockRef,
    CompareArc,
    EndedJob,
    Message,
    No,
    identifier_bytes,
    names,
)
from map_reduce.messages.identifiers import (
    DIGEST_BYTES,
    RING_BITS,
    RING_SIZE,
    Identifier,
    Member,
    blake2b,
    distance,
    identifier_of,
    in_arc,
)
from map_reduce.ring.placement import replica_group
from map_reduce.transport import Ask, Procedure

# ------------------------------------------------------------------ an arc's copies


KEPT_S = 24 * 3600.0

JOBS_MAX = 100_000
"""Jobs remembered, the latest ones: about 20 MB."""


class Deletions:
    """The deletions that one node was told.

    Args:
        now_s: monotonic seconds.
        jobs_max: how many jobs are remembered.
    """

    def __init__(self, now_s: Callable[[], float], jobs_max: int = JOBS_MAX) -> None:
        self._now_s = now_s
        self._jobs_max = jobs_max
        self._jobs: dict[str, tuple[float, bool]] = {}  # in order of their first note

    def note(self, ended: EndedJob, age_s: float = 0.0) -> bool:
        """Remember a deletion that was told ``age_s`` seconds ago; return whether it is news."""
        _, all_of_it = self._jobs.get(ended.job_id, (0.0, None))
        self._jobs[ended.job_id] = (self._now_s() - age_s, ended.blocks or bool(all_of_it))
        self._forget_old()
        return all_of_it is None or (ended.blocks and not all_of_it)

    def of(self, name: str) -> EndedJob | None:
        """The deletion that covers a block of this name, if any."""
        noted_s, all_of_it = self._jobs.get(names.job_of(name), (0.0, None))
        if all_of_it is None or self._now_s() - noted_s > KEPT_S:
            return None
        if not (all_of_it or names.is_only_for_running(name)):
            return None
        return EndedJob(names.job_of(name), all_of_it)

    def is_over(self, job_id: str) -> bool:
        """Whether this node was told that the job has ended."""
        return self.of(names.functions(job_id)) is not None

    def is_forgotten(self, job_id: str) -> bool:
        """Whether this node was told that no client needs the job any more."""
        return self.of(names.specification(job_id)) is not None

    def refusal(self, ref: BlockRef, held: BlockRef | None, me: Member) -> No | None:
        """The reason why ``me`` must not store a block, or None. ``held``: the block that it has
        under this name."""
        if self.of(ref.name) is not None:
            return No(f"the job of block {ref.name} has ended, and its blocks were deleted")
        if held not in (None, ref):
            return No(f"{me} has different data under the name {ref.name}")
        return None

    def among(self, refs: Iterable[BlockRef]) -> tuple[EndedJob, ...]:
        """The deletions that cover any of the blocks, each once."""
        found = (self.of(ref.name) for ref in refs)
        return tuple(dict.fromkeys(ended for ended in found if ended is not None))

    def _forget_old(self) -> None:
        while self._jobs:
            job_id, (noted_s, _) = next(iter(self._jobs.items()))
            if len(self._jobs) <= self._jobs_max and self._now_s() - noted_s <= KEPT_S:
                return
            del self._jobs[job_id]


class Fetch(NamedTuple):
    """A block to get from the first of ``sources`` that has it."""

    ref: BlockRef
    sources: tuple[Member, ...]


class Send(NamedTuple):
    """A block to offer to a member."""

    ref: BlockRef
    peer: Member


class ArcPlan(NamedTuple):
    """The steps to take, in this order.

    Attributes:
        tell: members that hold blocks of jobs that were deleted here.
        fetches: the blocks that the owner lacks.
        sends: the blocks that others lack and the owner has or will fetch.
        problems: why members could not be asked; empty means that the plan is complete.
    """

    tell: tuple[tuple[Member, EndedJob], ...]
    fetches: tuple[Fetch, ...]
    sends: tuple[Send, ...]
    problems: tuple[str, ...]


def plan_arc(
    me: Member,
    predecessor: Member,
    successors: Sequence[Member],
    inventory: Inventory,
    deletions: Deletions,
    *,
    replicas: int,
) -> Procedure[ArcPlan]:
    """The plan for the arc (predecessor, me]. Members that do not answer are left out."""
    arc = Arc(predecessor.identifier, me.identifier)
    differences: dict[Member, Difference] = {}
    problems = []
    for peer in replica_group((me, *successors), replicas):
        if peer == me:
            continue
        try:
            differences[peer] = yield from difference(peer, arc, inventory)
        except ClusterError as error:
            problems.append(str(error))
    return _plan(differences, deletions, tuple(problems))


def _plan(
    differences: Mapping[Member, Difference], deletions: Deletions, problems: tuple[str, ...]
) -> ArcPlan:
    wanted: dict[str, BlockRef] = {}
    sources: dict[BlockRef, list[Member]] = {}
    tell: dict[tuple[Member, EndedJob], None] = {}
    for peer, (_, only_there) in differences.items():
        for ref in only_there:
            ended = deletions.of(ref.name)
            if ended is not None:
                tell[peer, ended] = None
            elif wanted.setdefault(ref.name, ref) == ref:  # of two different puts, the first
                sources.setdefault(ref, []).append(peer)
    sends = []
    for peer, (only_here, only_there) in differences.items():
        there = {ref.name for ref in only_there}
        sends += [Send(ref, peer) for ref in only_here if deletions.of(ref.name) is None]
        sends += [Send(ref, peer) for ref in sources if ref.name not in there]
    fetches = tuple(Fetch(ref, tuple(peers)) for ref, peers in sources.items())
    return ArcPlan(tuple(tell), fetches, tuple(sends), problems)


# ----------------------------------------------------------------------
# The blocks that a member holds, by place on the ring::
#
#     ────●────────●──●──────────●───●●───▶   places: the SHA-1 of the names, in order
#         a        b  c          d   ef       a digest of name, size and digest of each
#              (                   ]          an arc: its digest is b xor c xor d
#
# Arcs can begin and end anywhere, so they can follow the ring. The exclusive or detects accidental
# differences, not lies. That is enough: every block that arrives is checked by its own digest.


class Arc(NamedTuple):
    """The places after ``after`` up to and including ``upto``; all places if they are equal."""

    after: Identifier
    upto: Identifier

    @classmethod
    def read(cls, after: bytes, upto: bytes) -> Arc | None:
        """Read the ends of an arc from a message; None if they are no identifiers."""
        if len(after) != len(upto) or len(upto) != RING_BITS // 8:
            return None
        return cls(*(Identifier(int.from_bytes(end, "big")) for end in (after, upto)))

    def __contains__(self, place: object) -> bool:
        return isinstance(place, int) and in_arc(self.after, Identifier(place), self.upto)

    @property
    def size(self) -> int:
        return distance(self.after, self.upto) or RING_SIZE

    def parts(self, count: int) -> tuple[Arc, ...]:
        """Cut the arc into ``count`` neighbours of about one size; fewer if it has fewer places."""
        count = min(count, self.size)
        cuts = [
            Identifier((self.after + self.size * number // count) % RING_SIZE)
            for number in range(count + 1)
        ]
        return tuple(itertools.starmap(Arc, itertools.pairwise(cuts)))


class Inventory:
    """A member's complete blocks, without map outputs, which have no copies.

    Not thread-safe: the owner holds one lock around each use and each step of a procedure that
    reads it. It can change between two steps.
    """

    def __init__(self, refs: Iterable[BlockRef] = ()) -> None:
        self._refs: dict[Identifier, BlockRef] = {}
        for ref in refs:
            if names.is_replicated(ref.name):
                self._refs[identifier_of(ref.name)] = ref
        self._digests = {place: _digest(ref) for place, ref in self._refs.items()}
        self._places = sorted(self._refs)

    def __len__(self) -> int:
        return len(self._places)

    def set(self, name: str, ref: BlockRef | None) -> None:
        """Note the block that is held under a name; None if there is none."""
        if not names.is_replicated(name):
            return
        place = identifier_of(name)
        if ref is None:
            if place in self._refs:
                del self._refs[place], self._digests[place]
                del self._places[bisect_left(self._places, place)]
            return
        if place not in self._refs:
            insort(self._places, place)
        self._refs[place] = ref
        self._digests[place] = _digest(ref)

    def named(self, name: str) -> BlockRef | None:
        return self._refs.get(identifier_of(name))

    def count(self, arc: Arc) -> int:
        return sum(end - start for start, end in self._spans(arc))

    def digest(self, arc: Arc) -> bytes:
        """The digest of all blocks in the arc; zeros if there are none."""
        digests = map(self._digests.__getitem__, self._in(arc))
        return functools.reduce(operator.xor, digests, 0).to_bytes(DIGEST_BYTES, "big")

    def refs(self, arc: Arc) -> tuple[BlockRef, ...]:
        """The blocks in the arc, clockwise."""
        return tuple(map(self._refs.__getitem__, self._in(arc)))

    def clockwise(self, start: Identifier) -> list[tuple[Identifier, BlockRef]]:
        """All blocks with their places, beginning after ``start``."""
        return [(place, self._refs[place]) for place in self._in(Arc(start, start))]

    def _in(self, arc: Arc) -> Iterator[Identifier]:
        """The places of the blocks in the arc, clockwise."""
        spans = self._spans(arc)
        return itertools.chain.from_iterable(self._places[start:end] for start, end in spans)

    def _spans(self, arc: Arc) -> tuple[tuple[int, int], ...]:
        """The one or two ranges of indices that the arc covers."""
        start, end = (bisect_right(self._places, place) for place in arc)
        if arc.after < arc.upto:
            return ((start, end),)
        return ((start, len(self._places)), (0, end))


def _digest(ref: BlockRef) -> int:
    text = f"{ref.name}\0{ref.size_bytes}\0".encode() + ref.digest
    return int.from_bytes(blake2b(text, digest_size=DIGEST_BYTES).digest(), "big")


# ----------------------------------------------------------------------
# Finding the differences between two members in an arc, by digests.
#
# The asker sends an arc and its digest there. The other member answers that its own is equal; or
# lists its blocks, if they are few; or cuts the arc into parts and returns the digest of each, and
# the asker continues with the parts that differ. If one of n blocks differs, that takes about
# log(n) / log(256) requests; if one side has nothing, about one for each hundred blocks.


LISTED_MAX = 256
"""Blocks listed in one answer: about 30 kB."""

PARTS_MAX = 256

ASKS_MAX = 100_000
"""Requests of one comparison: enough for about 10 million blocks."""


class Difference(NamedTuple):
    """Blocks that only one of two members holds.

    A name under which both hold different bytes is in neither list. The copies come from different
    puts, and repair cannot choose; readers know by the digest which one they want.
    """

    only_here: tuple[BlockRef, ...]
    only_there: tuple[BlockRef, ...]


def answer_comparison(inventory: Inventory, message: CompareArc) -> Message:
    """A member's immediate answer to CompareArc."""
    arc = Arc.read(message.after, message.upto)
    if arc is None:
        return No("an identifier has 20 bytes")
    if inventory.digest(arc) == message.digest:
        return ArcEqual()
    count = inventory.count(arc)
    parts = arc.parts(min(PARTS_MAX, 1 + 2 * count // LISTED_MAX))
    if count <= LISTED_MAX or len(parts) == 1:
        return ArcBlocks(inventory.refs(arc))
    return ArcParts(tuple(map(inventory.digest, parts)))


def difference(peer: Member, arc: Arc, inventory: Inventory) -> Procedure[Difference]:
    """The differences between the peer's blocks in the arc and this inventory.

    Raises:
        Unreachable: the peer does not answer.
        Refused: the peer refuses; for example, because it is leaving.
        ProtocolError: the peer's answers make no sense.
    """
    here: list[BlockRef] = []
    there: list[BlockRef] = []
    todo = [arc]
    for _ in range(ASKS_MAX):
        if not todo:
            break
        part = todo.pop()
        mine = inventory.digest(part)
        ends = (identifier_bytes(part.after), identifier_bytes(part.upto))
        reply = yield Ask(peer, CompareArc(*ends, mine))
        if isinstance(reply, ArcBlocks):
            here += inventory.refs(part)
            there += [ref for ref in reply.refs if _is_block_of(part, ref)]
        elif isinstance(reply, ArcParts):
            todo += _differing(peer, part, reply, inventory)
        elif not isinstance(reply, ArcEqual):
            raise Refused(f"{peer} did not compare its blocks: {reply}")
    if todo:
        raise ProtocolError(f"{peer}: comparing blocks found no end in {ASKS_MAX} requests")
    named_there = {ref.name for ref in there}
    return Difference(
        tuple(ref for ref in here if ref.name not in named_there),
        tuple(ref for ref in there if inventory.named(ref.name) is None),
    )


def _differing(peer: Member, arc: Arc, reply: ArcParts, inventory: Inventory) -> list[Arc]:
    parts = arc.parts(len(reply.digests)) if 1 < len(reply.digests) <= PARTS_MAX else ()
    if len(parts) != len(reply.digests) or not parts:
        raise ProtocolError(f"{peer} cut an arc of the ring into {len(reply.digests)} parts")
    return [
        part
        for part, digest in zip(parts, reply.digests, strict=True)
        if inventory.digest(part) != digest
    ]


def _is_block_of(arc: Arc, ref: BlockRef) -> bool:
    return (
        ref.size_bytes >= 0
        and len(ref.digest) == DIGEST_BYTES
        and names.is_replicated(ref.name)
        and identifier_of(ref.name) in arc
    )
