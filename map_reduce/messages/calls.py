"""Describes the stages with a concurrency, a rate or retries (``docs/internals/calls.md``).

The master divides a stage's limits among its running attempts. Each has an :class:`Allowance`, and
reports a :class:`CallStatus`.
"""

import math

import msgspec

from map_reduce.messages.base import Count, ObjectTokens
from map_reduce.messages.tally import Failures

OUTAGE_RECORDS = 100
"""This many consecutive failures end the job if they look like an outage."""

LASTING_RECORDS, LASTING_S = 10, 60.0
"""This many consecutive failures end the job if they last this long, whatever their cause."""


class CallLimits(msgspec.Struct, frozen=True, array_like=True):
    """The limits of a stage's calls. They are stored in its job's specification.

    Attributes:
        concurrency: the most calls in flight; 0: one at a time in each worker.
        rate_per_s: the most calls that begin in a second; 0: no limit.
        cache_key: the key under which the cache keeps the results of calls; "" if it does not.
        calls_max: the most calls that begin in the run; None: no limit.
        calls_spent: how many of these earlier jobs of the run have used.
        step: the name of the step, for people.
        items_stage: has all items of the step, if the stage gets only the different ones; else 0.
        has_batches: whether each record of the stage is a batch of items.
    """

    concurrency: Count = 0
    rate_per_s: float = 0.0
    cache_key: str = ""
    calls_max: Count | None = None
    calls_spent: Count = 0
    step: str = "map"
    items_stage: Count = 0
    has_batches: bool = False


class Allowance(msgspec.Struct, frozen=True, array_like=True):
    """An attempt's share of the limits. A later ``version`` replaces it, and an equal one renews
    its lease.

    Attributes:
        calls: how many records can be in flight, including those that wait for a retry.
        rate_per_s: infinite if there is no limit.
        lease_s: no call begins later than this after the allowance has arrived.
        delay_s: the first call of a worker waits this long, so that workers take turns.
        total: the most calls that the attempt begins in its whole life; None: no limit.
        pace_per_s: the calls a second for each admitted record; finite while the service is busy.
    """

    version: int = 0
    calls: Count = 1
    rate_per_s: float = math.inf
    lease_s: float = math.inf
    delay_s: float = 0.0
    total: Count | None = None
    pace_per_s: float = math.inf


class FailureStreak(msgspec.Struct, frozen=True, array_like=True):
    """The records that have failed for good since the latest success.

    Attributes:
        successes: all records that have succeeded, which tells one streak from the next.
        outages: those of the failures that look like an outage.
        error: the text of the latest failure.
        place: its record and its frames.
    """

    successes: Count = 0
    failures: Count = 0
    outages: Count = 0
    error: str = ""
    place: str = ""

    def is_too_long(self, concurrency: int, lasted_s: float) -> bool:
        """Whether it ends the job. A short outage fails all calls that are in flight."""
        is_lasting = self.failures >= LASTING_RECORDS and lasted_s >= LASTING_S
        return is_lasting or self.outages >= max(OUTAGE_RECORDS, 2 * concurrency)

    def describe(self) -> str:
        """Return the error with which it ends the job."""
        return (
            f"the calls for {self.failures} records in a row failed, so the job was stopped. "
            f"The last error: {self.error}. If the service was down, run the job again; with "
            f"Options(cache=True), successful calls are not repeated\n  {self.place}"
        )


class CallStatus(msgspec.Struct, frozen=True, array_like=True):
    """The calls of a running attempt.

    Attributes:
        allowance: the one that it obeys.
        admitted: the records that count against ``allowance.calls``. After that was lowered, they
            can be more until enough have ended.
        in_flight, waiting: those of them whose call runs, and that wait for the rate.
        wanted: how many it could admit, including those that it has.
        started, retried: all its calls so far, and those that were not the first for their record.
        finished, failures: its items that have an outcome, even if earlier ones have none.
        beats: grows while the attempt waits for calls, whose time limits it watches itself.
        refused, refused_retries: those of ``started`` and of ``retried`` that got the status 429.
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


class CallWork(msgspec.Struct, frozen=True, array_like=True):
    """What a map attempt of such a stage needs.

    Attributes:
        is_repeat: whether earlier attempts can have made calls for some of its records.
        tokens, label: as in :class:`~map_reduce.messages.cache.CacheWork`, if there is a cache.
        pieces_max: how many pieces of its output it can hand over while it runs.
    """

    limits: CallLimits
    allowance: Allowance
    is_repeat: bool = False
    tokens: ObjectTokens = ()
    label: str = ""
    pieces_max: Count = 0


class CallProgress(msgspec.Struct, frozen=True, array_like=True):
    """The calls of the stage that runs.

    Attributes:
        per_s: how many have begun in a second, lately.
        in_flight: those that run.
        waiting: those that wait for the rate.
        started, retried: all so far, and those that were not the first for their record.
    """

    per_s: float = 0.0
    in_flight: Count = 0
    waiting: Count = 0
    started: Count = 0
    retried: Count = 0
