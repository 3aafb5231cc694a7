"""Faults that can be injected into any simulated world: pauses, network storms and partitions."""

from __future__ import annotations

from map_reduce.testing.virtual_cluster.plan import PlanEvent
from map_reduce.testing.virtual_cluster.world import Network, RandomStream, World

STORM_DELAY_US = (200, 700_000)
STORM_LOSS = 0.25
STORM_DOUBLE = 0.2


class StormyNetwork(Network):
    """A simulated network that supports storms, partitions and one-way link failures.

    During a *storm*, messages are dropped, duplicated and delayed. Clients have the number -1, and
    are never cut off.
    """

    def __init__(self, draws: RandomStream) -> None:
        super().__init__(draws)
        self._splits: list[frozenset[int]] = []
        self._storms = 0

    def deafen(self, sender: int, receiver: int) -> None:
        self._cut_links.append((sender, receiver))

    def undeafen(self, sender: int, receiver: int) -> None:
        self._cut_links.remove((sender, receiver))

    def split(self, part: frozenset[int]) -> None:
        self._splits.append(part)

    def unsplit(self, part: frozenset[int]) -> None:
        self._splits.remove(part)

    def storm(self) -> None:
        self._storms += 1

    def calm(self) -> None:
        self._storms -= 1

    def heal(self) -> None:
        super().heal()
        self._splits.clear()
        self._storms = 0

    def draw_delays(self, sender: int, receiver: int) -> tuple[int, ...]:
        if sender == receiver or not (self._splits or self._storms):
            return super().draw_delays(sender, receiver)
        apart = min(sender, receiver) >= 0 and any(
            (sender in part) != (receiver in part) for part in self._splits
        )
        if apart or (sender, receiver) in self._cut_links:
            return ()
        draws = self._draws
        if not self._storms:
            return super().draw_delays(sender, receiver)
        if draws.chance(STORM_LOSS):
            return ()
        delay_us = draws.heavy_tailed_int(*STORM_DELAY_US)
        if draws.chance(STORM_DOUBLE):
            return delay_us, draws.heavy_tailed_int(*STORM_DELAY_US)
        return (delay_us,)


def inject_fault(world: World, act: PlanEvent) -> bool:
    """Inject a pause or a network fault. Return False if the event is of any other kind."""
    network = world.network
    assert isinstance(network, StormyNetwork)
    match act.kind:
        case "pause":
            # The node in ``act.nodes`` is paused for the duration.
            if (host := world.host(act.nodes[0])) is not None:
                host.pause(act.duration_us)
        case "deafen":
            # ``act.nodes`` is (sender, receiver). Messages in this direction are dropped.
            network.deafen(*act.nodes)
            world.at(act.duration_us, None, network.undeafen, *act.nodes)
        case "split":
            # The network is partitioned between ``act.nodes`` and all other nodes.
            part = frozenset(act.nodes)
            network.split(part)
            world.at(act.duration_us, None, network.unsplit, part)
        case "storm":
            # Messages are randomly dropped, duplicated and delayed.
            network.storm()
            world.at(act.duration_us, None, network.calm)
        case _:
            return False
    return True
