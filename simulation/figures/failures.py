"""Measures the simultaneous failure of many members (SIGCOMM 2001, 6.4; ToN 2003, VI-D).

- :func:`lookups_after`: what do lookups cost before any member has noticed the failure?
- :func:`lost_keys`: how many keys are lost, depending on the number of replicas?
- :func:`healing`: how long until the ring is ideal again, and how do lookups perform then?
"""

from __future__ import annotations

from collections.abc import Iterable
from math import sqrt

from map_reduce.dht.ring.placement import replica_group
from map_reduce.messages.identifiers import Member
from map_reduce.testing.virtual_cluster.world import SECOND_US, RandomStream
from simulation.figures.static_ring import StaticRing, address_of, key_of
from simulation.figures.table import Table
from simulation.figures.traffic import Lookups, Traffic
from simulation.ring.plan import RingRunSettings
from simulation.ring.settled import Circle
from simulation.ring.world import RingWorld

Z_SCORE_95 = 1.96
"""Half-width of a 95 % confidence interval, in standard deviations."""


LOOKUPS_S_MAX = 5
"""Time allowed for all lookups to finish in a ring that has healed."""


def lookups_after(
    members: int,
    successors_max: int,
    shares: Iterable[float],
    lookups: int,
    seed: int,
    rings: int = 1,
) -> Table:
    """Tabulate hops, timeouts and failed lookups before any member has noticed a mass failure.

    As in table II of the ToN paper, hops are the members that respond, including the owner, and
    timeouts are requests to dead members. A lookup should find the key's first live successor. The
    result varies by about 10 % depending on which members die, so it can be averaged over several
    ``rings``.
    """
    table = Table(("members", "list", "died", "lookups", "hops", "timeouts", "p99", "failed"))
    for fraction in shares:
        draws = RandomStream(seed, f"failures {fraction}")
        hops = 0
        failed = 0
        timeouts = []
        for number in range(rings):
            ring = StaticRing(members, successors_max, number)
            ring.kill(fraction, draws)
            for key in range(lookups // rings):
                cost, right = ring.look_up(draws.one_of(ring.circle.members), key_of(key))
                hops += cost.answers
                failed += not right
                timeouts.append(cost.timeouts)
        timeouts.sort()
        done = len(timeouts)
        table.add(
            *(members, successors_max, fraction, done),
            *(hops / done, sum(timeouts) / done, timeouts[int(0.99 * done)], failed),
        )
    return table


def lost_keys(
    members: int, keys: int, replicas: Iterable[int], shares: Iterable[float], seed: int
) -> Table:
    """Tabulate the fraction of keys that lose all replicas, next to the expected p ** replicas.

    The interval covers 95 % of all rings of this size. Replica groups overlap, so neighbouring keys
    are lost together. :func:`deviation` therefore counts one group per member, not one per key.
    """
    table = Table(("members", "replicas", "died", "lost", "expected", "low", "high"))
    for number in replicas:
        for share in shares:
            draws = RandomStream(seed, f"lost {share}")
            ring = StaticRing(members, max(16, number))
            before = ring.circle
            dead = ring.kill(share, draws)
            lost = 0
            for key in range(keys):
                group = replica_group(_owner_and_successors(before, key, number), number)
                lost += dead.issuperset(group)
            expected = share**number
            spread = Z_SCORE_95 * deviation(members, share, number)
            table.add(
                *(members, number, share, lost / keys),
                *(expected, max(0.0, expected - spread), expected + spread),
            )
    return table


def deviation(members: int, share: float, replicas: int) -> float:
    """Return the standard deviation of the fraction of lost keys, over random rings.

    Let p be ``share``, the probability that a member dies, and let q = p ** replicas. A key in the
    arc before member i is lost if members i … i + replicas - 1 all die. Arc lengths are exponential
    with mean 1/N, so the sum of arc * lost over all arcs has the variance::

        (1/N) * (2 q - q² + 2 Σ (p^(replicas + d) - q²)),  d = 1 … replicas - 1

    From this we subtract q²/N, because the arcs add up to one.
    """
    q = share**replicas
    together = sum(share ** (replicas + shift) - q * q for shift in range(1, replicas))
    return sqrt(max(0.0, 2 * q - 2 * q * q + 2 * together) / members)


def _owner_and_successors(circle: Circle, key: int, number: int) -> tuple[Member, ...]:
    return circle.clockwise_from(circle.place_of(key_of(key)), number)


def healing(
    members: int,
    successors_max: int,
    shares: Iterable[float],
    lookups: int,
    seed: int,
    view_max: int | None = None,
) -> Table:
    """Tabulate the virtual time until the ring is ideal again after a mass failure.

    The table also shows how lookups perform in the healed ring.
    """
    table = Table(
        (
            "members",
            "list",
            "died",
            "ideal after s",
            "cut off",
            "lookups",
            "failed",
            "hops",
            "timeouts",
        )
    )
    for share in shares:
        settings = RingRunSettings(
            seed,
            members=members,
            successors_max=successors_max,
            view_max=view_max or successors_max,
        )
        world = RingWorld(settings, [address_of(number) for number in range(members)])
        world.settle(members)
        world.run_until(3 * SECOND_US)
        draws = RandomStream(seed, f"healing {share}")
        for process in list(world.processes()):
            process.up = not draws.chance(share)
        seconds = 0
        while world.judge.after_quiet() and seconds < settings.quiet_s_max:
            seconds += 1
            world.run_until(world.now_us + SECOND_US)
        tally = Lookups()
        traffic = Traffic(world, draws, tally)
        for key in range(lookups):
            traffic.look_up(key_of(key))
        world.run_until(world.now_us + LOOKUPS_S_MAX * SECOND_US)
        cut_off = sum(process.ring.cut_off for process in world.processes())
        table.add(
            *(members, successors_max, share, seconds, cut_off),
            *(lookups, lookups - tally.right, tally.answers / lookups, tally.timeouts / lookups),
        )
    return table
