"""Finds the outcomes that earlier attempts and earlier runs have had for a record."""

from __future__ import annotations

from collections import Counter
from functools import partial

from map_reduce.counters import Origin
from map_reduce.execution.calls.batch_calls import BatchCall
from map_reduce.execution.calls.journal import JournalIndex
from map_reduce.execution.calls.outcomes import RecordCall
from map_reduce.fingerprints.fingerprint import fingerprint_items


class EarlierCalls:
    """The journals that one attempt can use.

    Args:
        of_attempts: those of earlier attempts at its split.
        of_runs: those in the cache.
        has_cache: whether the job has one, so that its records need digests.
        has_version: whether the step has one, which also stands for the classes in its items.
    """

    def __init__(
        self,
        of_attempts: JournalIndex | None,
        of_runs: JournalIndex | None,
        *,
        has_cache: bool,
        has_version: bool,
    ) -> None:
        self._of_attempts = of_attempts
        self._of_runs = of_runs
        self._has_cache = has_cache
        self._fingerprint = partial(fingerprint_items, with_code=not has_version)
        self._origin: Origin | None = None
        self._occurrences: Counter[bytes] = Counter()  # of equal records from that origin

    def restore(self, call: RecordCall) -> bool:
        """Give a record its earlier outcome, if it has one. Call this for each record in turn."""
        if self._has_cache:
            known_by = [call.item, call.seed] if call.seed else [call.item]
            call.digest = self._fingerprint(known_by).digest
        if self._origin != call.origin:
            self._origin = call.origin
            self._occurrences.clear()
        row = self._of_attempts and self._of_attempts.find_by_number(call.number)
        if self._has_cache and isinstance(call, BatchCall) and not (row and row.has_failed):
            return self._restore_items(call)
        occurrence = self._count(call)
        if row and call.restore(row, is_cached=False):
            return True
        return self._restore_from(self._of_runs, call, occurrence)

    def _restore_items(self, call: BatchCall) -> bool:
        """Give each item of a batch its earlier result. Returns whether all have one."""
        missing = []
        for part in call.parts:
            part.digest = self._fingerprint(["item of a batch", part.item, call.job_seed]).digest
            indexes, occurrence = (self._of_attempts, self._of_runs), self._count(part)
            if not any(self._restore_from(index, part, occurrence) for index in indexes):
                missing.append(part)
            call.printed += part.printed
        whole = RecordCall(call.number, call.origin, call.item, call.digest)
        if missing and self._restore_from(self._of_runs, whole, self._count(whole)):
            return call.split_result(whole) or call.ask_for(missing)
        return call.ask_for(missing)

    def _count(self, call: RecordCall) -> int:
        """Return how many equal records from its origin have come before this one."""
        self._occurrences[call.digest] += 1
        return self._occurrences[call.digest] - 1

    def _restore_from(self, index: JournalIndex | None, call: RecordCall, occurrence: int) -> bool:
        row = index and index.find_by_content(call.digest, call.origin_digest, occurrence)
        return bool(row and call.restore(row, is_cached=index is self._of_runs))
