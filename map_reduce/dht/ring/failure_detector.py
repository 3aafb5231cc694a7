"""The failure detector: decides which members are suspected and which are dead.

Chord's proof equates a timeout with a death. A real timeout can be a lost packet, a broken
link, a long garbage collection, a stopped process, or a death, and nothing tells which. So
there are two verdicts:

- **suspect**: the last request failed. Lookups avoid a suspect at once, which costs nothing.
- **dead**: only dead members leave successor lists. All of this must be true:

  1. ``failures_min`` requests in a row failed;
  2. no sign of life arrived, *by any path*, for as long as :meth:`FailureDetector.patience_s` says;
  3. two other members cannot reach it either (one in a ring of three, none in a ring of two);
  4. this process itself was not stopped recently.

Any reply or request of the member, even "busy" or "no", is a sign of life and ends both
verdicts. Two facts are final for one incarnation: a *later* incarnation answered at its
address, or the member said that it leaves.

**Asking others** (SWIM, Das et al. 2002, section 3.1, indirect probes). In SWIM, the member
that is asked pings the suspect and passes the answer on. Our handlers never make a remote call.
So the observer asks a few others when *they* last heard from the suspect (:meth:`account`).
They answer at once from memory, and ping the suspect in their next round, so a round later they
have fresh evidence. A member reports only messages that it received itself, so rumours cannot
circulate. A report of life restarts the silence; a report of failure is a **confirmation**.

**Patience** (Lifeguard, Dadgar et al. 2018). If the connections of the observer and of all
confirming members are refused, no process listens there: ``dead_after_s`` is enough. Silence
alone can be a stopped process: it must last max(``silence_s``, 10 log10 N) seconds. If too few
members can confirm, the observer is perhaps cut off and waits up to six times as long. An
observer that hears from no member for 2 ``dead_after_s`` is *isolated* and stops serving. All
these times are multiplied by 1 + *ill health*. Ill health rises when this process runs late,
when the members that it asks do not answer, and when it hears that it is called dead itself. It
falls with each round without these.

**The observer's own pause.** To a process that was stopped for ten seconds, all members seem silent
for ten seconds. So the detector notes every sign that its own process runs
(:meth:`FailureDetector.tick`, and each result of a request). A gap longer than ``pause_s_max``
clears all suspicions and blocks verdicts until ``CLEAN_ROUNDS`` ticks have come without such a gap.

For exact verdicts, the simulator replaces the detector with an oracle.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable
from itertools import islice
from typing import Any

import msgspec

from map_reduce.messages import Account
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.timeouts import (
    CLEAN_ROUNDS,
    CONFIRMATIONS,
    FAILURES_MIN,
    ILL_HEALTH_MAX,
    ISOLATED_FACTOR,
    PAUSE_S_MIN,
    SILENCE_S_PER_LOG10,
    SILENT_AFTER_S,
    UNCONFIRMED_FACTOR,
)

ADDRESSES_MAX = 4096
"""Members that the detector remembers, at most."""

CLOCK_ERROR = 0.05
"""Largest relative difference between the rates of two clocks, thus the error of reported ages."""


class _Suspicion(msgspec.Struct):
    """The evidence against one suspected member."""

    since_s: float
    failures: int = 0
    refusals: int = 0  # how many of the last requests, in a row, were refused connections
    confirmed: dict[Address, bool] = msgspec.field(default_factory=dict)  # whether each was refused
    dead: bool = False


class FailureDetector:
    """Detects failed members from the outcomes of ordinary requests and the reports of others.

    Args:
        now_s: monotonic seconds.
        dead_after_s: how long a member's connections must have been refused, at least.
        silence_s: how long a member must have been silent, at least.
        failures_min: how many requests in a row must have failed, at least.
        confirmations: number of other members that must confirm a death.
        pause_s_max: a longer gap between two signs that this process runs is a pause. It must
            exceed the longest quiet time in normal running: the interval of ticks plus one timeout.
        others: returns the other members of the ring that are known and not believed dead.
    """

    def __init__(
        self,
        now_s: Callable[[], float],
        *,
        dead_after_s: float,
        silence_s: float = SILENT_AFTER_S,
        failures_min: int = FAILURES_MIN,
        confirmations: int = CONFIRMATIONS,
        pause_s_max: float = PAUSE_S_MIN,
        others: Callable[[], Collection[Member]] = tuple,
    ) -> None:
        self._now_s = now_s
        self._dead_after_s = dead_after_s
        self._silence_s = max(silence_s, dead_after_s)
        self._failures_min = failures_min
        self._confirmations = confirmations
        self._pause_s_max = pause_s_max
        self._others = others
        self._ticks_until_verdicts = 0
        self._ran_at_s = now_s()
        self._ill_health = 0
        self._health_was_lowered = False
        self._suspicions: dict[Member, _Suspicion] = {}
        self._abstaining: dict[Member, None] = {}
        self._last_contact_s: dict[Member, float] = {}  # the time of the last sign of life
        self._alone_since_s: float | None = None  # the first failure after the last sign of life
        self._ended: dict[Address, int] = {}  # the last incarnation that has certainly ended

    def tick(self) -> Collection[Member]:
        """Begin a round: note that this process runs, and return the newly dead members."""
        self._note_own_activity()
        self._ticks_until_verdicts = max(0, self._ticks_until_verdicts - 1)
        if not self._health_was_lowered:
            self._ill_health = max(0, self._ill_health - 1)
        self._health_was_lowered = False
        dead = [
            member
            for member, suspicion in self._suspicions.items()
            if self._should_declare_dead(member, suspicion)
        ]
        for member in dead:
            self._suspicions[member].dead = True
        return dead

    def _should_declare_dead(self, member: Member, suspicion: _Suspicion) -> bool:
        """Whether to declare the member dead."""
        silent_s = self._now_s() - suspicion.since_s
        return (
            not suspicion.dead
            and suspicion.failures >= self._failures_min
            and silent_s >= self._dead_after_s
            and self.may_judge()
            and silent_s >= self.patience_s(member)
        )

    def note_alive(self, member: Member) -> None:
        """Note a reply or a request of this incarnation."""
        now_s = self._note_own_activity()
        if self._suspicions:
            self._suspicions.pop(member, None)
        if member not in self._last_contact_s:
            self._mark_ended(member.address, member.incarnation - 1)
            _evict_oldest(self._last_contact_s)
        self._last_contact_s[member] = now_s
        self._alone_since_s = None

    def failed(self, member: Member, *, refused: bool = False) -> None:
        """Note a failed request; ``refused``: no process listens at the member's address."""
        now_s = self._note_own_activity()
        if (suspicion := self._suspicions.get(member)) is None:
            _evict_oldest(self._suspicions)
            suspicion = self._suspicions[member] = _Suspicion(now_s)
        if self._alone_since_s is None:
            self._alone_since_s = now_s
        suspicion.failures += 1
        suspicion.refusals = suspicion.refusals + 1 if refused else 0

    def left(self, member: Member) -> None:
        """Note that the member said that it leaves, or that it is in no ring. Final."""
        self._mark_ended(member.address, member.incarnation)

    def note_account(self, witness: Member, account: Account) -> None:
        """Note what another member reports about a member."""
        self._abstaining.pop(witness, None)
        member = account.member
        if account.ended:
            self._mark_ended(member.address, member.incarnation)
        if (suspicion := self._suspicions.get(member)) is None:
            return
        ago_s = math.inf if account.ago_s is None else account.ago_s * (1 + CLOCK_ERROR)
        alive_s = self._now_s() - ago_s
        if alive_s > suspicion.since_s:  # another member heard from it after it fell silent here
            self._suspicions[member] = _Suspicion(alive_s)
        elif account.failing:
            suspicion.confirmed[witness.address] = account.refused
        else:
            suspicion.confirmed.pop(witness.address, None)

    def note_abstention(self, witness: Member) -> None:
        """A member that was asked about a suspect is in no ring itself, and cannot tell."""
        _evict_oldest(self._abstaining)
        self._abstaining[witness] = None

    def abstains(self, witness: Member) -> bool:
        """Whether the member could not tell, when it was last asked about a suspect."""
        return witness in self._abstaining

    def refuted(self, member: Member) -> None:
        """Others say that the member lives, after it was called dead."""
        if member in self._suspicions:
            self._suspicions[member] = _Suspicion(self._now_s())

    def note_own_fault(self) -> None:
        """A member did not answer about a suspect, or this member was called dead."""
        self._lower_health()

    def account(self, member: Member) -> Account:
        """Return what this member reports to others about a member."""
        heard_s = self._last_contact_s.get(member)
        suspicion = self._suspicions.get(member)
        return Account(
            member=member,
            ago_s=None if heard_s is None else max(0.0, self._now_s() - heard_s),
            failing=suspicion is not None and suspicion.failures > 0,
            refused=suspicion is not None and suspicion.refusals > 0,
            ended=self.ended(member),
        )

    def heard_s(self, member: Member) -> float | None:
        """When the last sign of life of this incarnation came, by this process's clock."""
        return self._last_contact_s.get(member)

    def silent_since_s(self, member: Member) -> float | None:
        """When the member was first found silent; None if it is not suspected."""
        suspicion = self._suspicions.get(member)
        return None if suspicion is None else suspicion.since_s

    def list_suspects(self) -> tuple[Member, ...]:
        """The members that are suspected but not dead, the longest suspected first."""
        return tuple(member for member, suspicion in self._suspicions.items() if not suspicion.dead)

    def isolated(self) -> bool:
        """Whether the silence of all members shows that this member is cut off."""
        since_s = self._alone_since_s
        patience_s = ISOLATED_FACTOR * self._dead_after_s * (1 + self._ill_health)
        return since_s is not None and self._now_s() - since_s >= patience_s

    def ended(self, member: Member) -> bool:
        """Whether this incarnation has certainly ended: it left, or a later one answered."""
        return self._ended.get(member.address, -1) >= member.incarnation

    def suspects(self, member: Member) -> bool:
        """Whether to prefer other members; true of dead members too."""
        if member in self._suspicions:
            return True
        return self._ended.get(member.address, -1) >= member.incarnation  # hottest path: no call

    def dead(self, member: Member) -> bool:
        """Whether the ring may drop the member."""
        if self._ended.get(member.address, -1) >= member.incarnation:
            return True
        if not self._suspicions:
            return False
        suspicion = self._suspicions.get(member)
        return suspicion is not None and suspicion.dead and self.may_judge()

    def living(self, members: Iterable[Member]) -> list[Member]:
        if self._suspicions:
            return [member for member in members if not self.dead(member)]
        ended = self._ended
        return [m for m in members if ended.get(m.address, -1) < m.incarnation]

    def may_judge(self) -> bool:
        """Whether this process has run without a pause for long enough."""
        ran_s = self._now_s() - self._ran_at_s
        return self._ticks_until_verdicts == 0 and ran_s <= self._pause_s_max

    def patience_s(self, suspect: Member) -> float:
        """Seconds of silence after which the suspect is dead, by what is known at this moment.

        Infinite while other members that answer could confirm the death and have not.
        """
        suspicion = self._suspicions[suspect]
        view = self._others()
        others = len(view) - (suspect in view)
        wanted = min(self._confirmations, others)
        confirmed = len(suspicion.confirmed)
        if confirmed < wanted and confirmed < self._count_witnesses(view, suspect, wanted):
            return math.inf
        health = 1 + self._ill_health
        if suspicion.refusals >= self._failures_min and all(suspicion.confirmed.values()):
            return self._dead_after_s * health
        silence_s = max(self._silence_s, SILENCE_S_PER_LOG10 * math.log10(others + 2))
        if confirmed < wanted:
            share = math.log(confirmed + 1) / math.log(wanted + 1)
            silence_s *= UNCONFIRMED_FACTOR - (UNCONFIRMED_FACTOR - 1) * share
        return silence_s * health

    def _count_witnesses(self, view: Collection[Member], suspect: Member, upto: int) -> int:
        """Count the other members of the view that could confirm the death, up to ``upto``."""
        known = (member for member in view if member != suspect)
        able = (m for m in known if m not in self._suspicions and m not in self._abstaining)
        return sum(1 for _ in islice(able, upto))

    def _note_own_activity(self) -> float:
        """Note that this process runs, and return the time."""
        now_s = self._now_s()
        gap_s = now_s - self._ran_at_s
        if gap_s > self._pause_s_max / 2:
            self._lower_health()
            if gap_s > self._pause_s_max:
                self._suspicions.clear()
                self._alone_since_s = None
                self._ticks_until_verdicts = CLEAN_ROUNDS + 1  # this tick is not clean
        self._ran_at_s = now_s
        return now_s

    def _lower_health(self) -> None:
        self._ill_health = min(ILL_HEALTH_MAX, self._ill_health + 1)
        self._health_was_lowered = True

    def _mark_ended(self, address: Address, incarnation: int) -> None:
        if incarnation > self._ended.get(address, -1):
            _evict_oldest(self._ended)
            self._ended[address] = incarnation


def _evict_oldest(known: dict[Any, Any]) -> None:
    """Make room for one more entry: delete the oldest."""
    if len(known) >= ADDRESSES_MAX:
        del known[next(iter(known))]
