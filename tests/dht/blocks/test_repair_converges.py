"""From any initial placement, repair leaves every block on exactly its replica group."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from repair_world import World, block, members

from map_reduce.messages import EndedJob

pytestmark = pytest.mark.long

few = settings(max_examples=40)
"""Run few Hypothesis examples, because each one repairs a ring many times."""

sizes = st.integers(1, 12)
replicas = st.sampled_from([1, 2, 3, 5])
names = st.integers(0, 400).map(lambda number: f"job{number % 3}/input/{number}")
blocks = st.lists(names, max_size=40, unique=True)


@st.composite
def worlds(draw):
    """Generate a ring in which each block is on one or more arbitrary members."""
    world = World(members(draw(sizes)), draw(replicas))
    for name in draw(blocks):
        holders = st.lists(st.sampled_from(world.ring), min_size=1, unique=True)
        for member in draw(holders):
            world.held[member].add(block(name))
    return world


def is_right(world):
    return all(world.holders(ref) == world.group(ref) for ref in world.everywhere())


@few
@given(world=worlds(), data=st.data())
def test_repair_moves_arbitrarily_placed_blocks_to_their_replica_groups(world, data):
    before = world.everywhere()
    missing = world.missing()
    order = data.draw(st.permutations(world.ring))
    world.repair(order)
    assert world.everywhere() == before
    assert is_right(world)
    assert len(world.moved) == missing, "as much moves as is missing"
    assert all(count == world.replicas for count in world.shortest), "surplus goes last"


@few
@given(world=worlds(), data=st.data())
def test_no_block_is_lost_when_members_die_one_at_a_time(world, data):
    world.repair()
    before = world.everywhere()
    while len(world.ring) > 1 and world.replicas > 1:
        world.remove(data.draw(st.sampled_from(world.ring)))
        missing = world.missing()
        world.moved.clear()
        world.repair()
        assert world.everywhere() == before
        assert is_right(world)
        assert len(world.moved) == missing


@few
@given(world=worlds(), data=st.data())
def test_five_replicas_survive_two_simultaneous_deaths(world, data):
    world.replicas = 5
    world.repair()
    before = world.everywhere()
    for _ in range(min(2, len(world.ring) - 1)):
        world.remove(data.draw(st.sampled_from(world.ring)))
    world.repair()
    assert world.everywhere() == before
    assert is_right(world)


@few
@given(world=worlds(), data=st.data(), joining=st.integers(1, 6))
def test_simultaneously_joining_members_receive_their_blocks(world, data, joining):
    world.repair()
    before = world.everywhere()
    for member in members(20)[-joining:]:
        world.add(member)
    missing = world.missing()
    world.moved.clear()
    world.repair(data.draw(st.permutations(world.ring)))
    assert world.everywhere() == before
    assert is_right(world)
    assert len(world.moved) == missing


@few
@given(world=worlds(), data=st.data())
def test_graceful_leave_needs_no_further_repair(world, data):
    world.repair()
    before = world.everywhere()
    while len(world.ring) > 1:
        world.leave(data.draw(st.sampled_from(world.ring)))
        assert world.everywhere() == before
        assert world.missing() == 0
        world.moved.clear()
        world.repair()
        assert world.moved == []


@few
@given(world=worlds(), data=st.data())
def test_repair_does_not_restore_blocks_of_deleted_job(world, data):
    world.repair()
    ended = EndedJob("job1", True)
    heard = data.draw(st.lists(st.sampled_from(world.ring), min_size=1, unique=True))
    for member in heard:
        world.end_job(member, ended)
    others = {ref for ref in world.everywhere() if not ref.name.startswith("job1/")}
    world.repair(data.draw(st.permutations(world.ring)))
    assert is_right(world)
    assert others <= world.everywhere()
    for ref in world.everywhere() - others:
        assert not world.group(ref) & set(heard), f"{ref.name} is back"


@few
@given(world=worlds(), data=st.data())
def test_finished_job_keeps_results_and_specification_but_not_input(world, data):
    results = [block("job1/result/0.0"), block("job1/spec")]
    world.held[world.ring[0]].update(results)
    world.repair()
    for member in world.ring:
        world.end_job(member, EndedJob("job1", False))
    late = block("job1/input/999")
    world.held[data.draw(st.sampled_from(world.ring))].add(late)
    world.repair()
    assert not world.holders(late)
    assert all(world.holders(ref) == world.group(ref) for ref in results)


@few
@given(world=worlds(), data=st.data())
def test_unresponsive_member_delays_repair_without_data_loss(world, data):
    silent = data.draw(st.sampled_from(world.ring))
    before = world.everywhere()
    world.dead = {silent}
    for _ in range(3):
        for member in world.ring:
            if member != silent:
                world.mend_arc(member)
                world.settle_strays(member)
    assert world.everywhere() == before
    assert all(count == world.replicas for count in world.shortest)
    world.dead = set()
    world.repair()
    assert is_right(world)
    assert world.everywhere() == before
