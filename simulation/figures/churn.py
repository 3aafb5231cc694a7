"""Measure lookups while members come and go (SIGCOMM 2001, section 6.5; ToN 2003, section VI-E).

Members join, and others crash, as Poisson processes of the same rate. Random members make one
lookup a second. In the papers, each member stabilizes about every 30 seconds. In this library, it
does so twice a second, and five times as often while its neighbours change, because its rings are
smaller and its users do not wait. Both are measured.

*Failed without retries*, as SIGCOMM counts: a member on the way did not answer, or the lookup ended
at a wrong owner. *Failed*: it found no owner. *Stale*: it found a wrong one. *At once*: the first
member asked was the owner.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from itertools import count

from map_reduce.testing.virtual_cluster.world import SECOND_US, RandomStream
from simulation.figures.static_ring import address_of, key_of
from simulation.figures.table import Table
from simulation.figures.traffic import Lookups, Traffic
from simulation.ring.plan import RingRunSettings
from simulation.ring.world import RingWorld

COLUMNS = (
    *("members", "list", "interval s", "rate", "lookups", "hops", "timeouts"),
    *("at once", "failed without retries", "failed", "stale"),
)


@dataclass(frozen=True)
class Setup:
    """The conditions of one row."""

    members: int
    successors_max: int
    interval_s: float
    rate: float  # joins per second; the same for crashes
    seconds: int
    lookups_per_s: float = 1.0
    view_max: int | None = None  # lists and fingers only, as in the papers


def churn(setups: Iterable[Setup], seed: int) -> Table:
    """Average hops and timeouts of a lookup, and the shares of failed ones."""
    table = Table(COLUMNS)
    for setup in setups:
        lookups = lookups_during(setup, seed)
        ended = lookups.ended
        table.add(
            setup.members,
            setup.successors_max,
            setup.interval_s,
            setup.rate,
            ended,
            lookups.answers / ended,
            lookups.timeouts / ended,
            lookups.at_once / ended,
            1 - lookups.clean / ended,
            lookups.failed / ended,
            lookups.stale / ended,
        )
    return table


def lookups_during(setup: Setup, seed: int) -> Lookups:
    """The lookups of one run, without those of the first fifth, while the churn begins."""
    newcomers = 100 + int(2 * setup.rate * setup.seconds)
    settings = RingRunSettings(
        seed,
        members=setup.members,
        successors_max=setup.successors_max,
        view_max=setup.view_max or setup.successors_max,
        interval_us=int(setup.interval_s * SECOND_US),
    )
    world = RingWorld(settings, [address_of(n) for n in range(setup.members + newcomers)])
    world.settle(setup.members)
    lookups = Lookups()
    traffic = Traffic(world, RandomStream(seed, "churn"), lookups)
    end_us = setup.seconds * SECOND_US
    keys = count()
    traffic.at_rate(setup.rate, traffic.join, end_us)
    traffic.at_rate(setup.rate, traffic.crash, end_us)
    world.run_until(end_us // 5)
    traffic.at_rate(setup.lookups_per_s, lambda: traffic.look_up(key_of(next(keys))), end_us)
    world.run_until(end_us + 60 * SECOND_US)
    return lookups
