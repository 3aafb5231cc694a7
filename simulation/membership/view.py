"""Measures how many lookups need only one request under churn.

A member first consults its own state, so looking up a key that another member owns costs at least
one request.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import count

from map_reduce.errors import ClusterError
from map_reduce.messages.identifiers import Identifier, Member
from map_reduce.testing.virtual_cluster.world import SECOND_US, RandomStream
from simulation.figures.counting import Cost, count_cost
from simulation.figures.static_ring import address_of, key_of
from simulation.figures.table import Table
from simulation.figures.traffic import Lookups, Traffic
from simulation.ring.plan import RingRunSettings
from simulation.ring.world import RingWorld

WARM_UP_S = 10
LOOKUPS_PER_S = 20.0


class LookupTraffic(Traffic):
    """Traffic that counts one-hop lookups separately from all other lookups."""

    one_hop = 0
    more_hops = 0

    def look_up(self, target: Identifier) -> None:
        requester = self._random_member()
        if requester.ring.owns(target):
            return
        cost = Cost()

        def on_done(owners: tuple[Member, ...] | None, error: ClusterError | None) -> None:
            if owners is not None and cost.answers == 1 and not cost.timeouts:
                self.one_hop += 1
            else:
                self.more_hops += 1

        ring = requester.ring
        requester.run(count_cost(ring.lookup(target), cost, ring.me.address), on_done)

    def leave(self) -> None:
        self._random_member().leave()


def one_hop(
    members: int,
    changes_per_s: Sequence[float],
    seconds: int,
    seed: int,
    *,
    crashing: float = 0.25,
    view_max: int = 1024,
) -> Table:
    """Tabulate the fraction of one-hop lookups for each rate of membership changes.

    Half of the changes are joins, the fraction ``crashing`` are crashes, and the rest are graceful
    leaves.
    """
    table = Table(("changes each s", "lookups", "in one hop", "share"))
    for rate in changes_per_s:
        newcomers = 100 + int(2 * rate * (WARM_UP_S + seconds))
        world = RingWorld(
            RingRunSettings(seed, members=members, successors_max=16, view_max=view_max),
            [address_of(number) for number in range(members + newcomers)],
        )
        world.settle(members)
        traffic = LookupTraffic(world, RandomStream(seed, "changes"), Lookups())
        end_us = (WARM_UP_S + seconds) * SECOND_US
        traffic.at_rate(rate / 2, traffic.join, end_us)
        traffic.at_rate(rate * crashing, traffic.crash, end_us)
        traffic.at_rate(rate * (0.5 - crashing), traffic.leave, end_us)
        world.run_until(WARM_UP_S * SECOND_US)
        keys = count()
        traffic.at_rate(LOOKUPS_PER_S, lambda: traffic.look_up(key_of(next(keys))), end_us)  # noqa: B023
        world.run_until(end_us + 30 * SECOND_US)
        lookups = traffic.one_hop + traffic.more_hops
        table.add(rate, lookups, traffic.one_hop, traffic.one_hop / max(1, lookups))
    return table
