"""A simulated node that joins a ring and runs its maintenance loop in virtual time."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from map_reduce.dht.ring.failure_detector import FailureDetector
from map_reduce.dht.ring.member import RingMember
from map_reduce.dht.transport.effects import Sleep
from map_reduce.errors import ClusterError
from map_reduce.messages import Message
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.timeouts import pause_s_max
from map_reduce.testing.virtual_cluster.world import (
    SECOND_US,
    Host,
    RandomStream,
    VirtualProcess,
    World,
)
from simulation.ring.detectors import OracleDetector
from simulation.ring.judge import RingJudge
from simulation.ring.plan import RingRunSettings

JOIN_RETRY_US = 300_000


class MemberWorld(World, ABC):
    """Interface of the world in which a :class:`MemberProcess` runs. ``world.py`` implements it.

    This is not a Protocol, because a :class:`Host` requires a :class:`World`.
    """

    settings: RingRunSettings
    kind: type[RingMember]
    judge: RingJudge

    @abstractmethod
    def is_up(self, member: Member) -> bool:
        """Return whether this incarnation is up and has not left the ring."""

    @abstractmethod
    def trace_state(self, process: MemberProcess) -> None:
        """Add a line to the trace if the member's neighbours or status have changed."""


class MemberProcess(Host):
    """One incarnation of a simulated node that is a ring member."""

    world: MemberWorld

    def __init__(self, world: MemberWorld, number: int, incarnation: int) -> None:
        settings = world.settings
        me = Member(world.addresses[number], incarnation)
        super().__init__(world, number, me)
        self._draws = RandomStream(settings.seed, f"node {number}.{incarnation}")
        longest_s = pause_s_max(settings.interval_us / SECOND_US, settings.timeout_us / SECOND_US)
        detector: FailureDetector | None = (
            OracleDetector(world.is_up) if settings.accurate else None
        )
        self.ring = world.kind(
            me,
            now_s=self._clock(number),
            successors_max=settings.successors_max,
            view_max=settings.view_max,
            dead_after_s=settings.dead_after_us / SECOND_US,
            silence_s=settings.silence_us / SECOND_US,
            pause_s_max=longest_s,
            detector=detector,
        )
        # The member must notice any pause longer than this. The margin allows for a slow clock.
        self._pause_us_noticed = int(1.05 * longest_s * SECOND_US)
        # The round count at the end of the last pause that the member must have noticed.
        self.rounds_at_pause = -100
        self.ring.on_death = lambda member: world.judge.judged_dead(self, member)
        self.rounds = 0
        # The judge stores the latest sighting of each address here, to check F2.
        self.believed: dict[Address, tuple[int, int, bool]] = {}
        # The member's state as it last appeared in the trace.
        self.traced_state = ""
        self.seeds: tuple[Address, ...] = ()

    def handle(
        self, message: Message, sender: Member | None
    ) -> Message | VirtualProcess[Any] | None:
        if sender is not None:
            self.ring.record_contact(sender)
        return self.ring.handle(message, sender)

    def _clock(self, number: int) -> Callable[[], float]:
        """Return the node's local clock in seconds, which has a random offset and drift."""
        settings = self.world.settings
        draws = RandomStream(settings.seed, f"clock {number}")
        offset_us = draws.below(1000 * SECOND_US)
        drift_ppm = draws.within(-settings.drift_ppm_max, settings.drift_ppm_max)
        rate = (1 + drift_ppm / 1_000_000) / SECOND_US
        world = self.world
        return lambda: (offset_us + world.now_us) * rate

    def create(self) -> None:
        self.ring.create()
        self.stepped(None)
        self.world.resume(self, self._maintain())

    def start_rounds(self) -> None:
        """Start the maintenance loop of a pre-placed member, after a random delay."""
        self.stepped(None)
        delay_us = self._draws.below(self.world.settings.interval_us)
        self.world.at(delay_us, self, self.world.resume, self, self._maintain())

    def join(self, seeds: Sequence[Address]) -> None:
        """Start joining the ring through ``seeds``, and retry until the join succeeds."""
        self.seeds = tuple(seeds)
        self.world.resume(self, self._join())

    def _join(self) -> VirtualProcess[None]:
        while not self.ring.joined:
            try:
                yield from self.ring.join(self.seeds)
            except ClusterError:
                yield self._pause(JOIN_RETRY_US)
        yield from self._maintain()

    def pause(self, duration_us: int) -> None:
        super().pause(duration_us)
        if duration_us > self._pause_us_noticed:
            self.world.at(duration_us, None, self._record_resumed)

    def _record_resumed(self) -> None:
        self.rounds_at_pause = self.rounds

    def leave(self) -> None:
        self.run(self.ring.leave(), lambda _, __: self.left())

    def left(self) -> None:
        """Exit the process, once the member has notified its neighbours of its departure."""
        self.up = False

    def stepped(self, message: object) -> None:
        if self.world.trace.lines is not None:
            self.world.trace_state(self)
        self.world.judge.stepped(self, message)

    def _maintain(self) -> VirtualProcess[None]:
        """Run maintenance rounds while the node is in the ring, ignoring rounds that fail."""
        while self.ring.joined:
            self.rounds += 1
            self.world.judge.check_view(self)
            with suppress(ClusterError):
                yield from self.ring.maintain()
            yield self._pause(int(self.ring.pause_s(self.world.settings.interval_us)))

    def _pause(self, interval_us: int) -> Sleep:
        """Return a sleep effect for ``interval_us``, with ±20 % jitter."""
        return Sleep(self._draws.within(interval_us * 4 // 5, interval_us * 6 // 5) / SECOND_US)
