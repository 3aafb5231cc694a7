"""Generates lookups, joins and crashes at given rates in a running simulation."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from math import log

from map_reduce.errors import ClusterError
from map_reduce.messages.identifiers import Identifier, Member
from map_reduce.testing.virtual_cluster.world import SECOND_US, RandomStream
from simulation.figures.counting import Cost, count_cost
from simulation.ring.process import MemberProcess
from simulation.ring.world import RingWorld

SEEDS = 3
"""Number of seed addresses that a joining node knows."""


@dataclass
class Lookups:
    """Counters for the outcomes of lookups, and for their total cost."""

    begun: int = 0
    right: int = 0
    stale: int = 0  # lookups that returned a member other than the current owner
    failed: int = 0  # lookups that returned no member
    clean: int = 0  # correct lookups without a timeout
    at_once: int = 0  # correct lookups that queried only the owner
    answers: int = 0
    timeouts: int = 0

    @property
    def ended(self) -> int:
        return self.right + self.stale + self.failed


class Traffic:
    """A generator of lookups, joins and crashes at random times, using one random stream."""

    def __init__(self, world: RingWorld, draws: RandomStream, lookups: Lookups) -> None:
        self._world = world
        self._draws = draws
        self._lookups = lookups
        self._next_node = len(list(world.processes()))  # index of the first unused address

    def at_rate(self, per_s: float, action: Callable[[], None], until_us: int) -> None:
        """Schedule ``action`` as a Poisson process with a mean rate of ``per_s`` per second."""
        if per_s <= 0:
            return

        def again() -> None:
            if self._world.now_us < until_us:
                action()
                self._world.at(self._pause_us(per_s), None, again)

        self._world.at(self._pause_us(per_s), None, again)

    def _pause_us(self, per_s: float) -> int:
        return int(-log(1 - self._draws.below(SECOND_US) / SECOND_US) / per_s * SECOND_US)

    def look_up(self, target: Identifier) -> None:
        """Start a lookup on a random member, and add its outcome to the statistics."""
        lookups = self._lookups
        requester = self._random_member()
        cost = Cost()
        lookups.begun += 1

        def on_done(owners: tuple[Member, ...] | None, error: ClusterError | None) -> None:
            lookups.answers += cost.answers
            lookups.timeouts += cost.timeouts
            if owners is None:
                lookups.failed += 1
            elif owners[0] == self._world.judge.circle().owner(target):
                lookups.right += 1
                lookups.clean += not cost.timeouts
                lookups.at_once += not cost.timeouts and cost.path == 0
            else:
                lookups.stale += 1

        requester.run(count_cost(requester.ring.lookup(target), cost), on_done)

    def join(self) -> None:
        """Start a new node, which joins with up to three random members as its seeds."""
        seeds = [self._random_member().ring.me.address for _ in range(SEEDS)]
        self._world.start(self._next_node).join(list(dict.fromkeys(seeds)))
        self._next_node += 1

    def crash(self) -> None:
        self._random_member().up = False

    def _random_member(self) -> MemberProcess:
        joined = [process for process in self._world.processes() if process.ring.joined]
        return self._draws.one_of(joined)
