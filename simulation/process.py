"""Simulate one node: do the runtime's work in virtual time."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from map_reduce.errors import ClusterError
from map_reduce.messages import Account, Message
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.timeouts import pause_s_max
from map_reduce.ring.detector import Detector
from map_reduce.testing.simulator.world import SECOND_US, Draws, Host, Sleep, VirtualProcess

if TYPE_CHECKING:
    from simulation.world import RingWorld

JOIN_RETRY_US = 300_000


class Certain(Detector):
    """A failure detector that is never wrong, and ignores evidence from others."""

    def __init__(self) -> None:
        """Remember nothing."""

    def tick(self) -> Collection[Member]:
        return ()

    def heard(self, member: Member) -> None: ...

    def failed(self, member: Member, *, refused: bool = False) -> None: ...

    def left(self, member: Member) -> None: ...

    def told(self, by: Member, account: Account) -> None: ...

    def refuted(self, member: Member) -> None: ...

    def abstains(self, by: Member) -> None: ...

    def missed(self) -> None: ...

    def account(self, member: Member) -> Account:
        return Account(member, None, failing=False, refused=False, ended=self.ended(member))

    def heard_s(self, member: Member) -> float | None:
        return None

    def silent_since_s(self, member: Member) -> float | None:
        return None

    def isolated(self) -> bool:
        return False

    def doubted(self) -> tuple[Member, ...]:
        return ()

    def ended(self, member: Member) -> bool:
        """Whether the member is down."""
        raise NotImplementedError

    def suspects(self, member: Member) -> bool:
        return self.ended(member)

    def dead(self, member: Member) -> bool:
        return self.ended(member)

    def living(self, members: Iterable[Member]) -> list[Member]:
        return [member for member in members if not self.dead(member)]


class Oracle(Certain):
    """Knows deaths at once: every member that is not up is dead."""

    def __init__(self, is_up: Callable[[Member], bool]) -> None:
        self._is_up = is_up

    def ended(self, member: Member) -> bool:
        return not self._is_up(member)

    suspects = dead = ended


class MemberProcess(Host):
    """One incarnation of a node."""

    world: RingWorld

    def __init__(self, world: RingWorld, number: int, incarnation: int) -> None:
        settings = world.settings
        me = Member(world.addresses[number], incarnation)
        super().__init__(world, number, me)
        self._draws = Draws(settings.seed, f"node {number}.{incarnation}")
        longest_s = pause_s_max(settings.interval_us / SECOND_US, settings.timeout_us / SECOND_US)
        detector: Detector | None = Oracle(world.is_up) if settings.accurate else None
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
        self._pause_us_noticed = int(1.05 * longest_s * SECOND_US)  # even by a slow clock
        self.rounds_at_pause = -100  # at the end of the last pause that it must notice
        self.ring.on_death = lambda member: world.judge.judged_dead(self, member)
        self.rounds = 0
        self.believed: dict[Address, tuple[int, int, bool]] = {}  # for the judge
        self.told = ""  # its place in the last trace line
        self.seeds: tuple[Address, ...] = ()

    def handle(
        self, message: Message, sender: Member | None
    ) -> Message | VirtualProcess[Any] | None:
        if sender is not None:
            self.ring.heard_from(sender)
        return self.ring.handle(message, sender)

    def _clock(self, number: int) -> Callable[[], float]:
        """Seconds on the node's own clock, which has its own start and rate."""
        settings = self.world.settings
        draws = Draws(settings.seed, f"clock {number}")
        began_us = draws.below(1000 * SECOND_US)
        drift_ppm = draws.within(-settings.drift_ppm_max, settings.drift_ppm_max)
        rate = (1 + drift_ppm / 1_000_000) / SECOND_US
        world = self.world
        return lambda: (began_us + world.now_us) * rate

    def create(self) -> None:
        self.ring.create()
        self.stepped(None)
        self.world.resume(self, self._maintain())

    def go_on(self) -> None:
        """Begin the rounds of a settled member, at a random time."""
        self.stepped(None)
        delay_us = self._draws.below(self.world.settings.interval_us)
        self.world.at(delay_us, self, self.world.resume, self, self._maintain())

    def join(self, seeds: Sequence[Address]) -> None:
        """Join; retry until it works."""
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
            self.world.at(duration_us, None, self._went_on)

    def _went_on(self) -> None:
        self.rounds_at_pause = self.rounds

    def leave(self) -> None:
        self.run(self.ring.leave(), lambda _, __: self.left())

    def left(self) -> None:
        """The process has told its neighbours, and ends."""
        self.up = False

    def stepped(self, message: object) -> None:
        if self.world.trace.lines is not None:
            self.world.tell_state(self)
        self.world.judge.stepped(self, message)

    def _maintain(self) -> VirtualProcess[None]:
        """Run round after round while the node is in the ring. A failed round changes nothing."""
        while self.ring.joined:
            self.rounds += 1
            self.world.judge.view_is(self)
            with suppress(ClusterError):
                yield from self.ring.maintain()
            yield self._pause(int(self.ring.pause_s(self.world.settings.interval_us)))

    def _pause(self, interval_us: int) -> Sleep:
        """Sleep for about this time."""
        return Sleep(self._draws.within(interval_us * 4 // 5, interval_us * 6 // 5) / SECOND_US)
