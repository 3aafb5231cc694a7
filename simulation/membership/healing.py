"""Measures how long a ring takes to become ideal after faults, including during its startup."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from statistics import median

from map_reduce.testing.virtual_cluster.plan import PlanEvent
from map_reduce.testing.virtual_cluster.world import SECOND_US, RandomStream
from simulation.figures.static_ring import address_of
from simulation.figures.table import Table
from simulation.ring.plan import RingActKind, RingRunSettings
from simulation.ring.run import perform_act
from simulation.ring.world import RingWorld
from simulation.verdict import Violation

WARM_UP_S = 5
STEP_US = SECOND_US // 10
WAIT_S_MAX = 600


def wrongly_suspected(members: int, share: float, stopped_s: int, runs: int, seed: int) -> Table:
    """Measure recovery after several members pause long enough to be dropped, and then resume.

    The table reports the median number of maintenance rounds per member. A correction to the
    successor lists advances by one member per round, so lists of length 16 take up to 16 rounds.
    """
    table = Table(
        (
            "stopped",
            "called dead",
            "neighbours right after s",
            "rounds",
            "ideal after s",
            "all rounds",
        )
    )
    for run in range(seed, seed + runs):
        world = _settled(members, run)
        stopped = _sample_members(members, share, run)
        world.run_until(WARM_UP_S * SECOND_US)
        for number in stopped:
            perform_act(
                world, PlanEvent(world.now_us, RingActKind.PAUSE, (number,), stopped_s * SECOND_US)
            )
        world.run_until((WARM_UP_S + stopped_s) * SECOND_US)
        before = {process.ring.me: process.rounds for process in world.processes()}
        declared_dead = len({verdict.member for verdict in world.judge.false_deaths})
        took_s = []
        rounds = []
        for holds in (world.judge.has_right_neighbours, world.judge.is_ideal):
            _until(world, holds)
            took_s.append(world.now_us / SECOND_US - WARM_UP_S - stopped_s)
            rounds.append(median(p.rounds - before[p.ring.me] for p in world.processes()))
        table.add(len(stopped), declared_dead, took_s[0], rounds[0], took_s[1], rounds[1])
    return table


def closing(members: Sequence[int], runs: int, seed: int) -> Table:
    """Measure how long the ring takes to bypass a failed member.

    In one case the member is killed. In the other its host vanishes, so connections time out
    instead of being refused.
    """
    table = Table(("members", "killed: closed after s", "at most", "vanished: after s", "at most"))
    for size in members:
        row: list[float] = []
        for kind in (RingActKind.CRASH, RingActKind.PAUSE):
            took_s = []
            for run in range(seed, seed + runs):
                world = _settled(size, run)
                world.run_until(WARM_UP_S * SECOND_US + run * STEP_US)
                gone = world.process(_sample_members(size, 1.0, run)[0])
                assert gone is not None
                perform_act(world, PlanEvent(world.now_us, kind, (gone.number,), 3600 * SECOND_US))
                took_s.append(_until(world, partial(world.judge.has_bypassed, gone.ring.me)))
            row += [median(took_s), max(took_s)]
        table.add(size, *row)
    return table


def partition(members: int, minutes: float, runs: int, seed: int) -> Table:
    """Measure recovery from a partition into two random halves that lasts for ``minutes``."""
    table = Table(("members", "minutes", "rings meanwhile", "one ring after s", "ideal after s"))
    for run in range(seed, seed + runs):
        world = _settled(members, run)
        lasting_us = int(minutes * 60 * SECOND_US)
        half = tuple(sorted(_sample_members(members, 0.5, run)))
        world.run_until(WARM_UP_S * SECOND_US)
        perform_act(world, PlanEvent(world.now_us, RingActKind.SPLIT, half, lasting_us))
        world.run_until(WARM_UP_S * SECOND_US + lasting_us - 1)
        rings = world.judge.number_of_rings()
        world.run_until(WARM_UP_S * SECOND_US + lasting_us)
        one_s = _until(world, lambda world=world: world.judge.number_of_rings() == 1)  # type: ignore[misc]
        table.add(members, minutes, rings, one_s, one_s + _until_ideal(world))
    return table


def bootstrap(members: int, killed_at_ms: Sequence[int], seed: int) -> Table:
    """Measure a startup in which all nodes join through the first member, and that member dies.

    Members that have already joined and know other members form a ring. Members that know only the
    first member are cut off. The remaining nodes cannot join, because their seed does not respond.
    If the first member dies before any node has queried it twice, separate rings can form. They
    merge when a node starts at the first member's address again, because all of them remember that
    address.
    """
    table = Table(
        ("members", "killed after ms", "joined by then", "serve", "cut off", "refused", "outcome")
    )
    for killed_ms in killed_at_ms:
        world = RingWorld(
            RingRunSettings(seed, members=members, successors_max=16),
            [address_of(number) for number in range(members)],
        )
        world.start(0).create()
        for number in range(1, members):
            world.start(number).join([world.addresses[0]])
        world.run_until(killed_ms * 1000)
        joined = sum(process.ring.joined for process in world.processes()) - 1
        perform_act(world, PlanEvent(world.now_us, RingActKind.CRASH, (0,)))
        world.run_until(world.now_us + 120 * SECOND_US)
        inside = [process for process in world.processes() if process.ring.joined]
        serving = [process for process in inside if process.ring.is_serving]
        rings = world.judge.number_of_rings()
        outcome = "ideal" if world.judge.ideal_among_serving() else f"{rings} rings"
        if not serving:
            outcome = "nobody serves"
        refused = sum(not process.ring.joined for process in world.processes())
        cut_off = len(inside) - len(serving)
        table.add(members, killed_ms, joined, len(serving), cut_off, refused, outcome)
    return table


def _settled(members: int, seed: int) -> RingWorld:
    world = RingWorld(
        RingRunSettings(seed, members=members, successors_max=16),
        [address_of(number) for number in range(members)],
    )
    world.settle(members)
    return world


def _sample_members(members: int, share: float, seed: int) -> list[int]:
    """Return a random sample of member numbers, whose size is the fraction ``share``."""
    draws = RandomStream(seed, "some")
    remaining = list(range(members))
    return [remaining.pop(draws.below(len(remaining))) for _ in range(int(members * share))]


def _until_ideal(world: RingWorld) -> float:
    return _until(world, world.judge.is_ideal)


def _until(world: RingWorld, holds: Callable[[], bool]) -> float:
    """Run the simulation until the condition holds, and return the elapsed virtual seconds.

    Raises:
        Violation: the condition does not hold within ``WAIT_S_MAX``.
    """
    start_us = world.now_us
    while not holds():
        if world.now_us - start_us > WAIT_S_MAX * SECOND_US:
            raise Violation(f"not within {WAIT_S_MAX} s; seed {world.settings.seed}")
        world.run_until(world.now_us + STEP_US)
    return (world.now_us - start_us) / SECOND_US
