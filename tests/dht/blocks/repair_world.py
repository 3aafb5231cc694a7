"""A synchronous model of a stable ring for repair tests, with brute-force block placement."""

from __future__ import annotations

from collections.abc import Iterable

from map_reduce.dht.blocks.anti_entropy import handle_compare_arc, plan_arc
from map_reduce.dht.blocks.deletions import DeletedJobs
from map_reduce.dht.blocks.handoff import (
    handle_which_missing,
    plan_leave,
    plan_misplaced_blocks,
    query_missing,
)
from map_reduce.dht.blocks.health import handle_get_arcs
from map_reduce.dht.blocks.inventory import Inventory
from map_reduce.dht.transport import Ask, Procedure, T
from map_reduce.dht.transport.peers import perform
from map_reduce.errors import Unreachable
from map_reduce.messages import (
    BlockRef,
    CompareArc,
    EndedJob,
    FindMissingBlocks,
    FindSuccessor,
    GetArcs,
    Message,
    Rejected,
    Route,
)
from map_reduce.messages.identifiers import (
    Address,
    Identifier,
    Member,
    digest_of,
    distance,
    identifier_of,
)


def block(name: str, content: bytes | None = None) -> BlockRef:
    content = name.encode() if content is None else content
    return BlockRef(name, len(content), digest_of(content))


def members(count: int) -> list[Member]:
    return [Member(Address("node", port), 1) for port in range(1, count + 1)]


class World:
    """Holds each member's blocks, and applies repair plans to them.

    Attributes:
        moved: (block, source, destination) for each transfer.
        shortest: for each surplus copy deleted, the number of copies in its replica group.
    """

    def __init__(self, ring: Iterable[Member], replicas: int) -> None:
        self.replicas = replicas
        self.ring: list[Member] = sorted(ring, key=lambda member: member.identifier)
        self.held: dict[Member, set[BlockRef]] = {member: set() for member in self.ring}
        self.deletions = {member: DeletedJobs(lambda: 0.0) for member in self.ring}
        self.surplus: dict[Member, set[str]] = {member: set() for member in self.ring}
        self.dead: set[Member] = set()
        self.short_lists: dict[Member, int] = {}
        self.moved: list[tuple[BlockRef, Member, Member]] = []
        self.shortest: list[int] = []
        self.asked = 0
        self._inventories: dict[Member, tuple[set[BlockRef], Inventory]] = {}

    def behind(self, member: Member) -> tuple[Member, ...]:
        at = self.ring.index(member)
        line = (*self.ring[at + 1 :], *self.ring[:at]) or (member,)
        return line[: self.short_lists.get(member, 16)]

    def predecessor(self, member: Member) -> Member:
        return self.ring[self.ring.index(member) - 1]

    def owner(self, place: Identifier) -> Member:
        return min(self.ring, key=lambda member: distance(place, member.identifier))

    def group(self, ref: BlockRef) -> set[Member]:
        place = identifier_of(ref.name)
        by_distance = sorted(self.ring, key=lambda m: distance(place, m.identifier))
        return set(by_distance[: self.replicas])

    def inventory(self, member: Member) -> Inventory:
        held, made = self._inventories.get(member, (set(), Inventory(())))
        if held != self.held[member]:
            held, made = set(self.held[member]), Inventory(self.held[member])
            self._inventories[member] = held, made
        return made

    def everywhere(self) -> set[BlockRef]:
        return set().union(*self.held.values())

    def missing(self) -> int:
        """Return the number of copies that are missing for full replication."""
        return sum(len(self.group(ref) - self.holders(ref)) for ref in self.everywhere())

    def holders(self, ref: BlockRef) -> set[Member]:
        return {member for member, refs in self.held.items() if ref in refs}

    def ask(self, ask: Ask) -> Message:
        self.asked += 1
        peer = next(m for m in self.held if m.address == ask.address)
        if peer in self.dead or peer not in self.ring:
            raise Unreachable(f"{peer} does not answer")
        match ask.message:
            case CompareArc():
                return handle_compare_arc(self.inventory(peer), ask.message)
            case GetArcs():
                return handle_get_arcs(self.inventory(peer), ask.message)
            case FindMissingBlocks():
                surplus, inventory = self.surplus[peer], self.inventory(peer)
                return handle_which_missing(inventory, self.deletions[peer], surplus, ask.message)
            case FindSuccessor(target):
                owner = self.owner(Identifier(int.from_bytes(target, "big")))
                if owner == peer:
                    return Route(True, (peer, *(m for m in self.behind(peer) if m != peer)))
                return Route(False, (owner,))
        return Rejected("what is that?")

    def perform(self, procedure: Procedure[T]) -> T:
        return perform(procedure, self.ask)

    def copy(self, ref: BlockRef, source: Member, target: Member) -> None:
        assert ref in self.held[source], "sends what it has not"
        assert ref not in self.held[target], "a block travels to who has it"
        self.held[target].add(ref)
        self.moved.append((ref, source, target))

    def end_job(self, member: Member, ended: EndedJob) -> None:
        self.deletions[member].record(ended)
        self.held[member] = {
            ref for ref in self.held[member] if self.deletions[member].of(ref.name) is None
        }

    def mend_arc(self, member: Member) -> bool:
        """Repair the blocks that a member owns. Return whether there was anything to do."""
        plan = self.perform(
            plan_arc(
                member,
                self.predecessor(member),
                self.behind(member),
                self.inventory(member),
                self.deletions[member],
                replicas=self.replicas,
            )
        )
        for peer, ended in plan.tell:
            self.end_job(peer, ended)
        for ref, sources in plan.fetches:
            self.copy(ref, sources[0], member)
        for ref, peer, _ in plan.sends:
            self.offer(ref, member, peer)
        return bool(plan.tell or plan.fetches or plan.sends or plan.problems)

    def offer(self, ref: BlockRef, member: Member, peer: Member) -> None:
        missing = self.perform(query_missing(peer, [ref]))
        for ended in missing.ended:
            self.end_job(member, ended)
        if ref in missing.refs and ref in self.held[member]:
            self.copy(ref, member, peer)

    def settle_strays(self, member: Member) -> bool:
        """Hand off or discard misplaced blocks. Return whether there was anything to do."""
        plan = self.perform(
            plan_misplaced_blocks(
                member,
                self.inventory(member),
                self.deletions[member],
                self.surplus[member],
                replicas=self.replicas,
            )
        )
        for ended in plan.ended:
            self.end_job(member, ended)
        for ref in plan.discards:
            self.shortest.append(len(self.holders(ref) & self.group(ref) - {member}))
            self.held[member].discard(ref)
        self.surplus[member].clear()
        for ref, peer, _ in plan.sends:
            self.offer(ref, member, peer)
        return bool(plan.ended or plan.discards or plan.sends or plan.problems)

    def leave(self, member: Member) -> None:
        """Hand off a member's blocks, and remove the member from the ring."""
        plan = self.perform(plan_leave(member, self.inventory(member), replicas=self.replicas))
        for ended in plan.ended:
            self.end_job(member, ended)
        for ref, peer, _ in plan.sends:
            self.offer(ref, member, peer)
        self.remove(member)

    def remove(self, member: Member) -> None:
        self.ring.remove(member)
        del self.held[member]

    def add(self, member: Member) -> None:
        self.ring = sorted([*self.ring, member], key=lambda m: m.identifier)
        self.held[member] = set()
        self.deletions[member] = DeletedJobs(lambda: 0.0)
        self.surplus[member] = set()

    def repair(self, order: Iterable[Member] | None = None, rounds_max: int = 6) -> int:
        """Run repair on all members until no work remains, and return the number of rounds."""
        turn = list(order) if order is not None else list(self.ring)
        for number in range(rounds_max):
            busy = [
                done
                for member in turn
                for done in (self.mend_arc(member), self.settle_strays(member))
            ]
            if not any(busy):
                return number
        raise AssertionError(f"still something to do after {rounds_max} rounds")
