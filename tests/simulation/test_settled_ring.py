"""The simulator's prebuilt ring equals a ring that was built by joins and then stabilized."""

from __future__ import annotations

import functools

import pytest

from map_reduce.dht.ring.fingers import FingerTable
from map_reduce.dht.ring.invariants import compare_with_ideal
from map_reduce.dht.ring.view import MEMBERS_MAX
from map_reduce.messages.identifiers import Address, Identifier
from map_reduce.testing.virtual_cluster.world import SECOND_US
from simulation.ring.plan import RingRunSettings, draw_plan
from simulation.ring.run import run_plan
from simulation.ring.world import RingWorld

pytestmark = pytest.mark.long

QUIET_S = 120


def world_of(members: int, successors_max: int, view_max: int) -> RingWorld:
    settings = RingRunSettings(3, members=members, successors_max=successors_max, view_max=view_max)
    return RingWorld(settings, [Address(f"n{number}", 1) for number in range(members)])


@functools.cache
def known_after_joining(
    members: int, successors_max: int, view_max: int
) -> dict[str, tuple[object, ...]]:
    world = world_of(members, successors_max, view_max)
    world.start(0).create()
    for number in range(1, members):
        world.at(number * SECOND_US // 4, None, lambda n=number: world.start(n).join(SEEDS))  # type: ignore[misc]
    world.run_until((members // 4 + QUIET_S) * SECOND_US)
    return known(world)


SEEDS = [Address("n0", 1)]


def settled(members: int, successors_max: int, view_max: int = MEMBERS_MAX) -> RingWorld:
    world = world_of(members, successors_max, view_max)
    world.settle(members)
    return world


def known(world: RingWorld) -> dict[str, tuple[object, ...]]:
    """Return each member's routing state, ignoring incarnation numbers."""
    return {
        str(ring.me): (
            str(ring.predecessor),
            [str(member) for member in ring.successors],
            sorted(str(member) for member in ring.fingers.members()),
            [str(member) for member in ring._whole_ring],
            [str(member) for member in ring.acquaintances.view()],
            ring.standing,
            ring.settled,
        )
        for ring in (process.ring for process in world.processes())
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    ("members", "successors_max", "view_max"),
    [(1, 4, 9), (2, 4, 9), (4, 4, 9), (5, 4, 9), (40, 3, 60), (40, 3, 8)],
)
def test_prebuilt_ring_equals_ring_built_by_joins(
    members: int, successors_max: int, view_max: int
) -> None:
    there = settled(members, successors_max, view_max)
    assert compare_with_ideal(there.judge.ring(), successors_max) == []
    assert known(there) == known_after_joining(members, successors_max, view_max)


def test_prebuilt_ring_is_stable() -> None:
    world = settled(60, 4)
    before = known(world)
    world.run_until(20 * SECOND_US)
    assert known(world) == before


def test_comparison_detects_missing_fingers(monkeypatch: pytest.MonkeyPatch) -> None:
    grown = known_after_joining(40, 3, 8)
    monkeypatch.setattr(FingerTable, "record_owner", lambda self, start, owner: self.skip(start))
    assert known(settled(40, 3, 8)) != grown


@pytest.mark.parametrize("accurate", [True, False])
def test_simulation_can_start_from_prebuilt_ring(accurate: bool) -> None:
    settings = RingRunSettings(5, members=40, placed=36, seconds=20, faults=10, accurate=accurate)
    assert run_plan(settings, draw_plan(settings)).violation is None


def test_owner_is_first_member_at_or_after_identifier() -> None:
    circle = settled(9, 4).judge.circle()
    for i, member in enumerate(circle.members):
        assert circle.owner(member.identifier) == member
        behind = circle.owner(Identifier(member.identifier + 1))
        assert behind == circle.members[(i + 1) % 9]
    assert circle.clockwise_from(7, 4) == (*circle.members[7:], *circle.members[:2])
    assert circle.clockwise_from(3, 99) == (*circle.members[3:], *circle.members[:3])
