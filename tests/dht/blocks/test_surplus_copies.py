"""Deleting surplus copies preserves full replication, even with inconsistent views of the ring."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from repair_world import block, members

from map_reduce.dht.blocks.deletions import DeletedJobs
from map_reduce.dht.blocks.handoff import handle_which_missing, plan_misplaced_blocks
from map_reduce.dht.blocks.inventory import Inventory
from map_reduce.messages import FindMissingBlocks, FindSuccessor, Route
from map_reduce.messages.identifiers import Identifier, distance, identifier_of

REF = block("job/input/0")


class Stray:
    """A member that holds the block, but believes that it is outside the replica group."""

    def __init__(self, world, me, group):
        self.world, self.me, self.group = world, me, group
        self.inventory = Inventory([REF])
        self.deletions = DeletedJobs(lambda: 0.0)
        self.surplus = set()
        self.reply = None
        self.plan = plan_misplaced_blocks(
            me, self.inventory, self.deletions, self.surplus, replicas=len(group)
        )

    def step(self):
        """Advance the plan by one request. Return False once the plan has finished."""
        try:
            ask = self.plan.send(self.reply)
        except StopIteration as end:
            for ref in end.value.discards:
                self.inventory.set(ref.name, None)
            self.surplus.clear()
            return False
        peer = self.world[ask.address]
        match ask.message:
            case FindSuccessor():
                owns = peer.me == self.group[0]
                self.reply = Route(owns, self.group if owns else self.group[:1])
            case FindMissingBlocks():
                self.reply = handle_which_missing(
                    peer.inventory, peer.deletions, peer.surplus, ask.message
                )
        return True


@st.composite
def beliefs(draw):
    """Generate holders with conflicting views of the replica group, and an order of steps."""
    everybody = members(draw(st.integers(3, 6)))
    replicas = draw(st.integers(1, 3))
    world = {}
    place = identifier_of(REF.name)
    for me in everybody:
        rest = draw(st.permutations([member for member in everybody if member != me]))[:replicas]
        group = sorted(rest, key=lambda m: distance(Identifier(place), m.identifier))
        world[me.address] = Stray(world, me, tuple(group))
    turns = draw(st.lists(st.sampled_from(everybody), max_size=60))
    return world, replicas, turns


@pytest.mark.long
@given(beliefs())
@settings(max_examples=300)
def test_discarding_surplus_copies_never_drops_below_full_replication(drawn):
    world, replicas, turns = drawn
    full = min(replicas, len(world) - 1)
    at_work = dict.fromkeys(world.values())
    for member in turns:
        stray = world[member.address]
        if stray in at_work and not stray.step():
            del at_work[stray]
        assert sum(len(one.inventory) for one in world.values()) >= full
