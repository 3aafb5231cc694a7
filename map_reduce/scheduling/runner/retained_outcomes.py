"""Keeps reported outcomes for the job's next master.

A master can die after it accepted a report and before the ledger contains it. Then the next
master asks for what is not in the ledger, and the report is sent again. A ledger is written
within about a second, so only recent outcomes are ever needed. So the oldest are dropped first.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import NamedTuple

import msgspec

from map_reduce.messages import AttemptId, CheckWork, Functions, Outcome, StartAttempt
from map_reduce.messages.base import msgpack_decoder

KEPT_BYTES_MAX = 16 << 20


NO_FUNCTIONS = Functions(b"", None, b"")


class _Kept(NamedTuple):
    order: StartAttempt  # without its work and functions
    end: int | None  # the input record before which it ends; None: the end of its split
    outcome: bytes  # encoded, since a tuple of thousands of sizes is much smaller so


class KeptOutcomes:
    """Keeps reported outcomes. Not thread-safe: its owner holds a lock."""

    def __init__(self) -> None:
        self._kept: OrderedDict[AttemptId, _Kept] = OrderedDict()
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._kept)

    def __contains__(self, attempt: AttemptId) -> bool:
        return attempt in self._kept

    def keep(self, order: StartAttempt, end: int | None, outcome: Outcome) -> None:
        """Keep a reported outcome, and the part of its order that is needed to report it again."""
        bare = msgspec.structs.replace(order, work=CheckWork(), functions=NO_FUNCTIONS)
        encoded = msgspec.msgpack.encode(outcome)
        self._kept[order.attempt] = _Kept(bare, end, encoded)
        self._bytes += len(encoded)
        while self._bytes > KEPT_BYTES_MAX:
            self._drop(next(iter(self._kept)))

    def take(self, job_id: str) -> list[tuple[StartAttempt, int | None, Outcome]]:
        """Remove and return all kept outcomes of a job."""
        taken = []
        for attempt in [attempt for attempt in self._kept if attempt.job_id == job_id]:
            kept = self._drop(attempt)
            outcome: Outcome = msgpack_decoder(Outcome).decode(  # type: ignore[arg-type]  # a union
                kept.outcome
            )
            taken.append((kept.order, kept.end, outcome))
        return taken

    def forget(self, job_id: str) -> None:
        """Drop all kept outcomes of a job."""
        for attempt in [attempt for attempt in self._kept if attempt.job_id == job_id]:
            self._drop(attempt)

    def _drop(self, attempt: AttemptId) -> _Kept:
        kept = self._kept.pop(attempt)
        self._bytes -= len(kept.outcome)
        return kept
