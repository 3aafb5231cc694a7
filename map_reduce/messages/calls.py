"""Types for stages with call limits: a concurrency, a rate or retries.

The master divides a stage's limits among its running attempts. Each attempt has a quota
(:class:`Allowance`), and reports a :class:`CallStatus`. See ``docs/internals/calls.md``.
"""

import math

import msgspec

from map_reduce.messages.base import Count, ObjectTokens
from map_reduce.messages.tally import Failures, Handover

OUTAGE_RECORDS = 100
"""Number of consecutive failures that abort a job if they look like a service outage."""

LASTING_RECORDS, LASTING_S = 10, 60.0
"""Number and duration of consecutive failures that abort a job, whatever their cause."""

INITIAL_ERRORS_MAX = 8
"""Without retries, the number of records that a disconnected node can fail per worker.

A few dead addresses must not be enough to make a node suspect.
"""

RESERVED_PROBES = 2
"""The part of ``INITIAL_ERRORS_MAX`` that a worker calls only if the scheduler asks for a probe."""


class FileRules(msgspec.Struct, frozen=True, array_like=True):
    """How a step's cached call results depend on files (``execution/calls/changed_files.py``).

    Attributes:
        is_paid: whether the step has call limits, so that its calls can cost money.
        has_version: whether only the files that an item names count.
        is_local: whether the script and all workers see the same files.
        codes: the run's ``Cache.take_over``.
    """

    is_paid: bool = False
    has_version: bool = False
    is_local: bool = True
    codes: tuple[str, ...] = ()


class CallLimits(msgspec.Struct, frozen=True, array_like=True):
    """The limits on a stage's calls, as stored in the job's specification.

    Attributes:
        concurrency: the maximum number of calls in flight, or 0 for one at a time per worker.
        rate_per_s: the maximum number of calls started per second, or 0 for no limit.
        cache_key: the key under which call results are cached, or "" if they are not cached.
        calls_max: the maximum number of calls started in the whole run, or None for no limit.
        calls_spent: the part of ``calls_max`` that earlier jobs of the run have used.
        step: the step's display name.
        items_stage: if this stage only receives the distinct items, the number of the stage that
            has all the step's items. Otherwise 0.
        has_batches: whether each record of the stage is a batch of items.
        files: applies if the stage has a ``cache_key``.
    """

    concurrency: Count = 0
    rate_per_s: float = 0.0
    cache_key: str = ""
    calls_max: Count | None = None
    calls_spent: Count = 0
    step: str = "map"
    items_stage: Count = 0
    has_batches: bool = False
    files: FileRules = FileRules()


class HoldVerdict(msgspec.Struct, frozen=True, array_like=True):
    """The scheduler's view of an attempt's node, and its decision on the held records, if any.

    ``scheduling/jobs/connectivity.py`` explains the terms.

    Attributes:
        numbers: the held records. By default, they continue where they are.
        moves: whether they move to another node instead.
        probes: whether only the first of them continues.
        round: the scheduler's current round.
        is_distrusted: whether every record must be held before its last call.
        has_dead_addresses: whether the records that left the node have mostly failed elsewhere too.
        delays_calls: whether new records should wait, because their errors would prove nothing yet.
    """

    numbers: tuple[int, ...] = ()
    moves: bool = False
    probes: bool = False
    round: Count = 0
    is_distrusted: bool = False
    has_dead_addresses: bool = False
    delays_calls: bool = False


NO_VERDICT = HoldVerdict()


class Allowance(msgspec.Struct, frozen=True, array_like=True):
    """An attempt's quota: its part of the stage's call limits.

    A quota with a higher ``version`` replaces this one, and a quota with the same version renews
    its lease.

    Attributes:
        calls: the maximum number of records in flight, including those that are waiting for a
            retry.
        rate_per_s: the maximum call rate, or infinity if there is no limit.
        lease_s: the time after the quota's receipt during which calls may start.
        delay_s: the delay before a worker's first call, which staggers the workers.
        total: the maximum number of calls in the attempt's lifetime, or None for no limit.
        pace_per_s: the call rate per admitted record. It is only finite while the service is
            overloaded.
        verdict: None until a node has had connection errors.
    """

    version: int = 0
    calls: Count = 1
    rate_per_s: float = math.inf
    lease_s: float = math.inf
    delay_s: float = 0.0
    total: Count | None = None
    pace_per_s: float = math.inf
    verdict: HoldVerdict | None = None


class FailureStreak(msgspec.Struct, frozen=True, array_like=True):
    """The records that have failed permanently since the last success.

    Attributes:
        successes: the total number of successful records, which distinguishes one streak from the
            next.
        outages: the number of failures that look like a service outage.
        error: the message of the latest failure.
        place: the record and the traceback of the latest failure.
    """

    successes: Count = 0
    failures: Count = 0
    outages: Count = 0
    error: str = ""
    place: str = ""

    def is_too_long(self, concurrency: int, lasted_s: float) -> bool:
        """Return whether this streak of failures should abort the job.

        The threshold grows with the concurrency, because even a short outage fails all calls in
        flight.
        """
        is_lasting = self.failures >= LASTING_RECORDS and lasted_s >= LASTING_S
        return is_lasting or self.outages >= max(OUTAGE_RECORDS, 2 * concurrency)

    def describe(self) -> str:
        """Return the error message with which this streak aborts the job."""
        return (
            f"the calls for {self.failures} records in a row failed, so the job was stopped. "
            f"The last error: {self.error}. If the service was down, run the job again; with "
            f"Options(cache=True), successful calls are not repeated\n  {self.place}"
        )


class CallStatus(msgspec.Struct, frozen=True, array_like=True):
    """The state of a running attempt's calls.

    Attributes:
        allowance: the quota that the attempt currently obeys.
        admitted: the number of records that count against ``allowance.calls``. After that limit is
            lowered, this can exceed it until enough records have finished.
        in_flight, waiting: the number of admitted records whose call is running, and that are
            waiting for the rate limit.
        wanted: the number of records that the attempt could admit, including those already
            admitted.
        started, retried: the total number of calls, and how many of them were retries.
        finished, failures: the items that have an outcome, even if earlier items do not.
        beats: a liveness counter that increases while the attempt waits for calls. The attempt
            enforces their timeouts itself.
        refused, refused_retries: how many of the ``started`` and of the ``retried`` calls were
            rejected with HTTP status 429.
        last_success, held: see ``execution/calls/held_calls.py``.
        has_retry: whether records are held after failed calls, rather than before their only call.
        success_round, error_round: the latest ``HoldVerdict.round`` in which a call started that
            succeeded, and one that could not connect.
        series_round: the round in which the worker's current series of connection errors began.
    """

    allowance: Allowance
    admitted: Count = 0
    in_flight: Count = 0
    waiting: Count = 0
    wanted: Count = 0
    started: Count = 0
    retried: Count = 0
    beats: Count = 0
    streak: FailureStreak = FailureStreak()
    refused: Count = 0
    refused_retries: Count = 0
    finished: Count = 0
    failures: Failures = Failures()
    last_success: Count = 0
    held: tuple[int, ...] = ()
    has_retry: bool = True
    success_round: Count = 0
    error_round: Count = 0
    series_round: Count = 0


class CallWork(msgspec.Struct, frozen=True, array_like=True):
    """The call-related part of a map attempt's work, in a stage with call limits.

    Attributes:
        is_repeat: whether earlier attempts may have made calls for some of its records.
        tokens, label: as in :class:`~map_reduce.messages.cache.CacheWork`, if there is a cache.
        pieces_max: the maximum number of partial outputs that the attempt can emit while it runs.
        can_move: whether another node could take the records whose calls cannot connect.
        moved: the numbers of the records that have already moved for that reason.
        handovers: the records that have had calls in a worker that was then replaced.
        causes: the number and error class of each record that has failed an earlier attempt.
        has_spare_calls: False if ``calls_max`` allows exactly one call for each record.
    """

    limits: CallLimits
    allowance: Allowance
    is_repeat: bool = False
    tokens: ObjectTokens = ()
    label: str = ""
    pieces_max: Count = 0
    can_move: bool = False
    moved: tuple[int, ...] = ()
    handovers: tuple[Handover, ...] = ()
    causes: tuple[tuple[int, str], ...] = ()
    has_spare_calls: bool = True


class CallProgress(msgspec.Struct, frozen=True, array_like=True):
    """Statistics about the calls of the running stage.

    Attributes:
        per_s: the recent number of calls started per second.
        in_flight: the number of running calls.
        waiting: the number of calls that are waiting for the rate limit.
        started, retried: the total number of calls, and how many of them were retries.
    """

    per_s: float = 0.0
    in_flight: Count = 0
    waiting: Count = 0
    started: Count = 0
    retried: Count = 0
