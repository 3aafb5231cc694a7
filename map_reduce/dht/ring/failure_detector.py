"""The failure detector, which decides whether a member is suspected or dead.

Chord's proof treats a timeout as a death. In practice, a timeout can mean a lost packet, a broken
link, a long garbage collection, a suspended process or a crash, and these cases look the same. The
detector therefore has two verdicts:

- **suspect**: the last request failed. Lookups avoid a suspect immediately, which costs nothing.
- **dead**: only dead members are removed from successor lists. All of the following must hold:

  1. ``failures_min`` consecutive requests have failed;
  2. there was no sign of life, *by any path*, for the timeout that
     :meth:`FailureDetector.patience_s` returns;
  3. two other members cannot reach the suspect either (one in a ring of three, none in a ring of
     two);
  4. this process has not been paused recently.

Any reply or request from the member, even "busy" or "no", is a sign of life and clears both
verdicts. Two events are final for an incarnation: a *later* incarnation responds at its address, or
the member announces that it is leaving.

**Indirect probes** (SWIM, Das et al. 2002, section 3.1). In SWIM, a helper pings the suspect and
relays the response. Our handlers never make remote calls, so the observer instead asks a few
*witnesses* when they last heard from the suspect (:meth:`get_witness_report`). A witness replies
immediately from memory and pings the suspect in its next round, so it has fresh evidence one round
later. Witnesses report only messages that they received themselves, so rumours cannot circulate. A
report of life restarts the timeout, and a report of failure is a **confirmation**.

**Timeouts** (Lifeguard, Dadgar et al. 2018). If the observer and all confirming witnesses get
"connection refused", no process is listening, and ``dead_after_s`` is enough. A member that is
merely silent might be suspended, so it gets max(``silence_s``, 10 log10 N) seconds. If too few
witnesses can confirm, the observer itself might be cut off, so it waits up to six times as long. An
observer that hears from nobody for twice ``dead_after_s`` is *isolated* and stops serving. All
these timeouts are multiplied by 1 + *ill health*. The ill-health score rises when this process runs
late, when witnesses do not respond, and when this member learns that it has been declared dead. The
score falls in each round without such an event.

**Local pauses.** To a process that was suspended for ten seconds, every member appears to have been
silent for ten seconds. The detector therefore records every sign that its own process is running
(:meth:`FailureDetector.tick`, and the outcome of each request). A gap longer than ``pause_s_max``
clears all suspicions, and blocks verdicts until ``CLEAN_ROUNDS`` ticks have passed without a gap.

When the simulator needs exact verdicts, it replaces the detector with an oracle.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable
from itertools import islice
from typing import Any

import msgspec

from map_reduce.messages import WitnessReport
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.timeouts import (
    CLEAN_ROUNDS,
    CONFIRMATIONS,
    FAILURES_MIN,
    HEALTH_MULTIPLIER_MAX,
    ISOLATED_FACTOR,
    PAUSE_S_MIN,
    SILENCE_S_PER_LOG10,
    SILENT_AFTER_S,
    UNCONFIRMED_FACTOR,
)

ADDRESSES_MAX = 4096
"""Maximum number of members that the failure detector tracks."""

CLOCK_ERROR = 0.05
"""Maximum relative drift between two nodes' clocks, which bounds the error of reported ages."""


class _Suspicion(msgspec.Struct):
    """The evidence against one suspected member."""

    since_s: float
    failures: int = 0
    # Number of consecutive recent requests that failed with "connection refused".
    refusals: int = 0
    # Maps each confirming witness to whether it got "connection refused".
    confirmed: dict[Address, bool] = msgspec.field(default_factory=dict)
    dead: bool = False


class FailureDetector:
    """Detects failed members from the outcomes of ordinary requests and from witnesses' reports.

    Args:
        now_s: returns the monotonic time in seconds.
        dead_after_s: minimum time for which a dead member must have refused connections.
        silence_s: minimum time for which a dead member must have been silent.
        failures_min: minimum number of consecutive failed requests.
        confirmations: number of other members that must confirm a death.
        pause_s_max: a longer gap in this process's activity counts as a pause. The value must
            exceed the longest gap in normal operation, which is the tick interval plus one timeout.
        others: returns the other known members of the ring that are not believed to be dead.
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
        # The time of each member's last sign of life.
        self._last_contact_s: dict[Member, float] = {}
        # The time since which all requests have failed and no member has been heard from.
        self._alone_since_s: float | None = None
        # For each address, the latest incarnation that has definitely left or been replaced.
        self._ended: dict[Address, int] = {}

    def tick(self) -> Collection[Member]:
        """Start a round, and return the members that are newly declared dead."""
        self._record_own_activity()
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
        silent_s = self._now_s() - suspicion.since_s
        return (
            not suspicion.dead
            and suspicion.failures >= self._failures_min
            and silent_s >= self._dead_after_s
            and self.can_declare_deaths()
            and silent_s >= self.patience_s(member)
        )

    def record_alive(self, member: Member) -> None:
        """Record that a reply or request was received from this incarnation of the member."""
        now_s = self._record_own_activity()
        if self._suspicions:
            self._suspicions.pop(member, None)
        if member not in self._last_contact_s:
            self._mark_terminated(member.address, member.incarnation - 1)
            _evict_oldest(self._last_contact_s)
        self._last_contact_s[member] = now_s
        self._alone_since_s = None

    def failed(self, member: Member, *, refused: bool = False) -> None:
        """Record a failed request. ``refused`` means that the connection was refused."""
        now_s = self._record_own_activity()
        if (suspicion := self._suspicions.get(member)) is None:
            _evict_oldest(self._suspicions)
            suspicion = self._suspicions[member] = _Suspicion(now_s)
        if self._alone_since_s is None:
            self._alone_since_s = now_s
        suspicion.failures += 1
        suspicion.refusals = suspicion.refusals + 1 if refused else 0

    def left(self, member: Member) -> None:
        """Permanently mark a member as gone, because it is leaving or reports being in no ring."""
        self._mark_terminated(member.address, member.incarnation)

    def record_witness_report(self, witness: Member, account: WitnessReport) -> None:
        """Record a witness's report about another member."""
        self._abstaining.pop(witness, None)
        member = account.member
        if account.ended:
            self._mark_terminated(member.address, member.incarnation)
        if (suspicion := self._suspicions.get(member)) is None:
            return
        ago_s = math.inf if account.ago_s is None else account.ago_s * (1 + CLOCK_ERROR)
        alive_s = self._now_s() - ago_s
        # Restart the timeout if the witness heard from the member after our suspicion arose.
        if alive_s > suspicion.since_s:
            self._suspicions[member] = _Suspicion(alive_s)
        elif account.failing:
            suspicion.confirmed[witness.address] = account.refused
        else:
            suspicion.confirmed.pop(witness.address, None)

    def record_abstention(self, witness: Member) -> None:
        """Record that a witness cannot report on suspects, because it is not in a ring itself."""
        _evict_oldest(self._abstaining)
        self._abstaining[witness] = None

    def has_abstained(self, witness: Member) -> bool:
        """Return whether the witness was unable to report when last asked about a suspect."""
        return witness in self._abstaining

    def record_refutation(self, member: Member) -> None:
        """Restart a suspect's timeout, because other members have refuted its death."""
        if member in self._suspicions:
            self._suspicions[member] = _Suspicion(self._now_s())

    def record_local_problem(self) -> None:
        """Record evidence that the problem is with this member rather than with its peers.

        This is called if a witness does not respond, or if this member was declared dead.
        """
        self._lower_health()

    def get_witness_report(self, member: Member) -> WitnessReport:
        """Return this node's first-hand evidence about a member, for reporting to other members."""
        heard_s = self._last_contact_s.get(member)
        suspicion = self._suspicions.get(member)
        return WitnessReport(
            member=member,
            ago_s=None if heard_s is None else max(0.0, self._now_s() - heard_s),
            failing=suspicion is not None and suspicion.failures > 0,
            refused=suspicion is not None and suspicion.refusals > 0,
            ended=self.ended(member),
        )

    def heard_s(self, member: Member) -> float | None:
        """Return the local time of the member's last sign of life, or None if there was none."""
        return self._last_contact_s.get(member)

    def silent_since_s(self, member: Member) -> float | None:
        """Return the time at which the member became a suspect, or None if it is not suspected."""
        suspicion = self._suspicions.get(member)
        return None if suspicion is None else suspicion.since_s

    def list_suspects(self) -> tuple[Member, ...]:
        """Return the members that are suspected but not yet dead, oldest suspicion first."""
        return tuple(member for member, suspicion in self._suspicions.items() if not suspicion.dead)

    def is_isolated(self) -> bool:
        """Return whether all peers have been silent for so long that this member is cut off."""
        since_s = self._alone_since_s
        timeout_s = ISOLATED_FACTOR * self._dead_after_s * (1 + self._ill_health)
        return since_s is not None and self._now_s() - since_s >= timeout_s

    def ended(self, member: Member) -> bool:
        """Return whether the member has definitely left or been restarted."""
        return self._ended.get(member.address, -1) >= member.incarnation

    def is_suspected(self, member: Member) -> bool:
        """Return whether routing should avoid the member, because it is suspected or dead."""
        if member in self._suspicions:
            return True
        # This is the hottest path, so ``self.ended(member)`` is inlined.
        return self._ended.get(member.address, -1) >= member.incarnation

    def dead(self, member: Member) -> bool:
        """Return whether the member is considered dead, and can be dropped from the ring."""
        if self._ended.get(member.address, -1) >= member.incarnation:
            return True
        if not self._suspicions:
            return False
        suspicion = self._suspicions.get(member)
        return suspicion is not None and suspicion.dead and self.can_declare_deaths()

    def filter_live_members(self, members: Iterable[Member]) -> list[Member]:
        if self._suspicions:
            return [member for member in members if not self.dead(member)]
        ended = self._ended
        return [m for m in members if ended.get(m.address, -1) < m.incarnation]

    def can_declare_deaths(self) -> bool:
        """Return whether this process has run without a pause long enough to declare deaths."""
        ran_s = self._now_s() - self._ran_at_s
        return self._ticks_until_verdicts == 0 and ran_s <= self._pause_s_max

    def patience_s(self, suspect: Member) -> float:
        """Return how many seconds a suspect must be silent before it is declared dead.

        The timeout is infinite while responsive witnesses could confirm the death but have not.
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
            fraction = math.log(confirmed + 1) / math.log(wanted + 1)
            silence_s *= UNCONFIRMED_FACTOR - (UNCONFIRMED_FACTOR - 1) * fraction
        return silence_s * health

    def _count_witnesses(self, view: Collection[Member], suspect: Member, upto: int) -> int:
        """Count the members that could confirm the suspect's death. Stop counting at ``upto``."""
        known = (member for member in view if member != suspect)
        able = (m for m in known if m not in self._suspicions and m not in self._abstaining)
        return sum(1 for _ in islice(able, upto))

    def _record_own_activity(self) -> float:
        """Record that this process is running, detect local pauses, and return the current time."""
        now_s = self._now_s()
        gap_s = now_s - self._ran_at_s
        if gap_s > self._pause_s_max / 2:
            self._lower_health()
            if gap_s > self._pause_s_max:
                self._suspicions.clear()
                self._alone_since_s = None
                # Add one, because the first tick after a pause is not counted as an undisturbed
                # round.
                self._ticks_until_verdicts = CLEAN_ROUNDS + 1
        self._ran_at_s = now_s
        return now_s

    def _lower_health(self) -> None:
        self._ill_health = min(HEALTH_MULTIPLIER_MAX, self._ill_health + 1)
        self._health_was_lowered = True

    def _mark_terminated(self, address: Address, incarnation: int) -> None:
        if incarnation > self._ended.get(address, -1):
            _evict_oldest(self._ended)
            self._ended[address] = incarnation


def _evict_oldest(known: dict[Any, Any]) -> None:
    """Delete the oldest entry if the dictionary is full."""
    if len(known) >= ADDRESSES_MAX:
        del known[next(iter(known))]
