"""Retains reported outcomes in case the job's next master needs them.

A master can die after it has accepted a report but before it has written it to the ledger. The next
master then asks for the outcomes that are missing from the ledger, and the report is resent. The
ledger is written within about a second, so only recent outcomes are ever needed, and the oldest are
evicted first.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import NamedTuple

import msgspec

from map_reduce.messages import AttemptId, CheckWork, Functions, Outcome, StartAttempt
from map_reduce.messages.base import msgpack_decoder

KEPT_BYTES_MAX = 16 << 20


NO_FUNCTIONS = Functions(b"", None, b"")


class _RetainedOutcome(NamedTuple):
    """A reported outcome that may have to be reported again.

    Attributes:
        order: the attempt's order, without its work and functions.
        end: the exclusive end of the attempt's records, or None for the end of its split.
        outcome: the outcome in encoded form, which takes far less memory than a tuple of thousands
            of sizes.
    """

    order: StartAttempt
    end: int | None
    outcome: bytes


class RetainedOutcomes:
    """A size-limited store of reported outcomes. Not thread-safe: the owner must hold a lock."""

    def __init__(self) -> None:
        self._kept: OrderedDict[AttemptId, _RetainedOutcome] = OrderedDict()
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._kept)

    def __contains__(self, attempt: AttemptId) -> bool:
        return attempt in self._kept

    def keep(self, order: StartAttempt, end: int | None, outcome: Outcome) -> None:
        """Retain a reported outcome, with the part of its order that is needed to resend it."""
        bare = msgspec.structs.replace(order, work=CheckWork(), functions=NO_FUNCTIONS)
        encoded = msgspec.msgpack.encode(outcome)
        self._kept[order.attempt] = _RetainedOutcome(bare, end, encoded)
        self._bytes += len(encoded)
        while self._bytes > KEPT_BYTES_MAX:
            self._drop(next(iter(self._kept)))

    def take(self, job_id: str) -> list[tuple[StartAttempt, int | None, Outcome]]:
        """Remove and return all retained outcomes of a job."""
        taken = []
        for attempt in [attempt for attempt in self._kept if attempt.job_id == job_id]:
            kept = self._drop(attempt)
            outcome: Outcome = msgpack_decoder(Outcome).decode(  # type: ignore[arg-type]  # a union
                kept.outcome
            )
            taken.append((kept.order, kept.end, outcome))
        return taken

    def forget(self, job_id: str) -> None:
        """Discard all retained outcomes of a job."""
        for attempt in [attempt for attempt in self._kept if attempt.job_id == job_id]:
            self._drop(attempt)

    def _drop(self, attempt: AttemptId) -> _RetainedOutcome:
        kept = self._kept.pop(attempt)
        self._bytes -= len(kept.outcome)
        return kept
