"""Measures lookups under churn (SIGCOMM 2001, section 6.5; ToN 2003, section VI-E).

Joins and crashes are Poisson processes with the same rate. On average, one random member starts a
lookup each second. In the papers, each member stabilizes about every 30 seconds. In this library, a
member stabilizes twice a second, and five times as often while its neighbours change, because rings
are smaller and users expect a quick recovery. Both intervals are measured.

The table reports the following fractions of lookups:

- *at once*: the first member queried was the owner.
- *failed without retries* (as SIGCOMM counts failures): a member on the path did not respond, or
  the lookup returned the wrong owner.
- *failed*: the lookup found no owner.
- *stale*: the lookup returned the wrong owner.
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
    """Parameters of one churn experiment, which produces one row of the table."""

    members: int
    successors_max: int
    interval_s: float
    # The number of joins per second, which is also the number of crashes per second.
    rate: float
    seconds: int
    lookups_per_s: float = 1.0
    # With None, members use only successor lists and fingers, as in the papers.
    view_max: int | None = None


def churn(setups: Iterable[Setup], seed: int) -> Table:
    """Tabulate the mean hops and timeouts per lookup, and the fractions of failed lookups."""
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
    """Simulate churn and return lookup statistics. The first fifth of the run is a warm-up."""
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
