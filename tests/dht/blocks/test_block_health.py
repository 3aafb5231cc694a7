"""The reported number of under-replicated blocks matches a brute-force count."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st
from repair_world import World, block, members

from map_reduce.dht.blocks import health as blocks_health
from map_reduce.dht.blocks.health import count_block_copies, handle_get_arcs
from map_reduce.dht.blocks.inventory import Inventory
from map_reduce.dht.transport.peers import perform
from map_reduce.messages import ArcBounds, CompareArc, GetArcs, Rejected, identifier_bytes
from map_reduce.messages.base import ClientRequest
from map_reduce.messages.identifiers import identifier_of


def world_with(size: int, replicas: int, blocks: int, draw: random.Random) -> World:
    """Return a ring in which random blocks are under-replicated or misplaced."""
    world = World(members(size), replicas)
    for number in range(blocks):
        ref = block(f"job/input/{number}")
        kind = draw.random()
        wanted = set(world.group(ref))
        if kind < 0.3:
            wanted = set(draw.sample(sorted(wanted), draw.randint(0, len(wanted))))
        if kind < 0.1:
            wanted |= {draw.choice(world.ring)}
        for member in wanted:
            world.held[member].add(ref)
    return world


def short_by_brute_force(world: World) -> int:
    return sum(bool(world.group(ref) - world.holders(ref)) for ref in world.everywhere())


@pytest.mark.long
@given(st.integers(1, 9), st.integers(1, 5), st.integers(0, 40), st.randoms(use_true_random=False))
def test_under_replicated_count_matches_brute_force_count(size, replicas, blocks, draw):
    world = world_with(size, replicas, blocks, draw)
    found = world.perform(count_block_copies(world.ring, replicas=replicas))
    assert found.short == short_by_brute_force(world)
    assert not found.problems
    assert all(arc.exact for arc in found.arcs)
    assert sum(arc.blocks for arc in found.arcs) == len(world.everywhere())
    assert sum(arc.size_bytes for arc in found.arcs) == sum(
        ref.size_bytes for ref in world.everywhere()
    )
    for arc in found.arcs:
        owned = [r for r in world.everywhere() if world.owner(identifier_of(r.name)) == arc.owner]
        assert arc.blocks == len(owned)


def test_healthy_ring_needs_one_request_per_member():
    world = world_with(8, 5, 0, random.Random(1))
    for number in range(500):
        ref = block(f"job/input/{number}")
        for member in world.group(ref):
            world.held[member].add(ref)
    found = world.perform(count_block_copies(world.ring, replicas=5))
    assert found.short == 0
    assert world.asked == 8


def test_health_is_estimated_if_there_are_too_many_blocks_to_list(monkeypatch):
    monkeypatch.setattr(blocks_health, "COUNTED_MAX", 10)
    world = world_with(6, 3, 60, random.Random(3))
    found = world.perform(count_block_copies(world.ring, replicas=3))
    assert not all(arc.exact for arc in found.arcs)
    assert 0 < found.short <= short_by_brute_force(world)


@pytest.mark.parametrize(("copies", "short"), [(2, 10), (3, 0)])
def test_estimate_includes_intermediate_blocks(monkeypatch, copies, short):
    """After a ring grows from four nodes to five, each intermediate block needs a third copy."""
    monkeypatch.setattr(blocks_health, "COUNTED_MAX", 0)
    world = World(members(5), 5)
    refs = (block(f"job/result/{number}.inter") for number in range(1000))
    owned = [ref for ref in refs if world.owner(identifier_of(ref.name)) == world.ring[0]]
    for member in world.ring[:copies]:
        for ref in owned[:30]:
            world.held[member].add(ref)
    assert world.perform(count_block_copies(world.ring, replicas=5)).short == short


def test_recount_ignores_blocks_being_written_or_deleted(monkeypatch):
    world = World(members(5), 5)
    lost, written, deleted, new = (block(f"job/input/{number}") for number in range(4))

    def count(ring=world.ring):
        return world.perform(count_block_copies(ring, replicas=5))

    holder = world.held[world.ring[0]]
    for ref in lost, written, deleted:
        holder.add(ref)
    first = count()
    for member in world.ring[1:]:
        world.held[member].add(written)
    holder.remove(deleted)
    holder.add(new)
    assert {
        name
        for arc in count().intersect_with_earlier(first).arcs
        for name in arc.under_replicated_names
    } == {lost.name}
    assert count().intersect_with_earlier(first).short == 1
    assert count(world.ring[:4]).intersect_with_earlier(first).short == 2, (
        "the members have changed"
    )
    monkeypatch.setattr(blocks_health, "COUNTED_MAX", 0)
    assert count().intersect_with_earlier(first).short == 2, "the names are unknown"


def test_unresponsive_member_counts_as_holding_no_blocks():
    world = world_with(6, 3, 0, random.Random(1))
    ref = block("job/input/1")
    for member in world.group(ref):
        world.held[member].add(ref)
    world.dead = {next(iter(world.group(ref)))}
    found = world.perform(count_block_copies(world.ring, replicas=3))
    assert found.short == 1
    assert len(found.problems) == 1


@pytest.mark.parametrize(
    "arcs", [(ArcBounds(b"short", bytes(20)),), (ArcBounds(bytes(20), bytes(20)),) * 257]
)
def test_invalid_arc_summary_request_is_rejected(arcs):
    assert isinstance(handle_get_arcs(Inventory(), GetArcs(arcs)), Rejected)


def test_health_check_uses_only_requests_allowed_for_clients():
    world = world_with(6, 3, 40, random.Random(3))
    asked = set()

    def ask(ask):
        asked.add(type(ask.message))
        return world.ask(ask)

    assert perform(count_block_copies(world.ring, replicas=3), ask).short
    assert CompareArc in asked
    assert all(issubclass(kind, ClientRequest) for kind in asked)


def test_empty_ring_has_no_arcs():
    world = World(members(1), 3)
    assert world.perform(count_block_copies([], replicas=3)).arcs == ()
    assert identifier_bytes(world.ring[0].identifier) != b""
