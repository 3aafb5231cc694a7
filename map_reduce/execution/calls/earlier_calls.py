"""Finds the outcomes that earlier attempts and earlier runs have had for a record."""

from __future__ import annotations

from collections import Counter

from map_reduce.counters import Origin
from map_reduce.execution.calls.journal import JournalIndex
from map_reduce.execution.calls.outcomes import RecordCall
from map_reduce.fingerprints.fingerprint import fingerprint_items


class EarlierCalls:
    """The journals that one attempt can use.

    Args:
        of_attempts: those of earlier attempts at its split.
        of_runs: those in the cache.
        has_cache: whether the job has one, so that its records need digests.
    """

    def __init__(
        self, of_attempts: JournalIndex | None, of_runs: JournalIndex | None, *, has_cache: bool
    ) -> None:
        self._of_attempts = of_attempts
        self._of_runs = of_runs
        self._has_cache = has_cache
        self._origin: Origin | None = None
        self._occurrences: Counter[bytes] = Counter()  # of equal records from that origin

    def restore(self, call: RecordCall) -> bool:
        """Give a record its earlier outcome, if it has one. Call this for each record in turn."""
        if self._has_cache:
            known_by = [call.item, call.seed] if call.seed else [call.item]
            call.digest = fingerprint_items(known_by).digest
        if self._origin != call.origin:
            self._origin = call.origin
            self._occurrences.clear()
        occurrence = self._occurrences[call.digest]
        self._occurrences[call.digest] += 1
        row = self._of_attempts and self._of_attempts.find_by_number(call.number)
        if row and call.restore(row, is_cached=False):
            return True
        origin = call.origin_digest if self._of_runs else b""
        row = self._of_runs and self._of_runs.find_by_content(call.digest, origin, occurrence)
        return bool(row and call.restore(row, is_cached=True))
