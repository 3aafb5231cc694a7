"""Finds the outcomes that earlier attempts and earlier runs have had for a record."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from map_reduce.counters import Origin
from map_reduce.execution.calls.batch_calls import BatchCall
from map_reduce.execution.calls.function import ManagedFunction
from map_reduce.execution.calls.journal import JournalIndex
from map_reduce.execution.calls.other_forms import list_other_forms
from map_reduce.execution.calls.outcomes import RecordCall
from map_reduce.fingerprints.fingerprint import fingerprint_items


class EarlierCalls:
    """The journals that one attempt can use.

    A record is known by its content, the code of its classes, and the seed of its call, which
    depends on its place. Under a version, only its content and the seed of the job count.

    Args:
        of_attempts: those of earlier attempts at its split.
        of_runs: those in the cache.
        has_cache: whether the job has one, so that its records need digests.
    """

    def __init__(
        self,
        managed: ManagedFunction,
        of_attempts: JournalIndex | None,
        of_runs: JournalIndex | None,
        *,
        has_cache: bool,
    ) -> None:
        self._has_version = managed.has_version
        self._job_seed = None if managed.seeder is None else managed.seeder.seed
        self._of_attempts = of_attempts
        self._of_runs = of_runs
        self._has_cache = has_cache
        self._origin: Origin | None = None
        self._occurrences: Counter[bytes] = Counter()  # of equal records from that origin

    def restore(self, call: RecordCall) -> bool:
        """Give a record its earlier outcome, if it has one. Call this for each record in turn."""
        seed = self._job_seed if self._has_version else call.seed
        known_by = [call.item, seed] if call.seed else [call.item]
        if self._has_cache:
            call.digest = self._digest(known_by)
        if self._origin != call.origin:
            self._origin = call.origin
            self._occurrences.clear()
        row = self._of_attempts and self._of_attempts.find_by_number(call.number)
        if self._has_cache and isinstance(call, BatchCall) and not (row and row.has_failed):
            return self._restore_items(call, known_by)
        occurrence = self._count(call)
        if row and call.restore(row, is_cached=False):
            return True
        return self._restore_from_runs(call, known_by, occurrence)

    def _restore_items(self, call: BatchCall, known_by: list[object]) -> bool:
        """Give each item of a batch its earlier result. Returns whether all have one."""
        missing = []
        for part in call.parts:
            part_known_by = ["item of a batch", part.item, self._job_seed]
            part.digest = self._digest(part_known_by)
            occurrence = self._count(part)
            if not (
                self._restore_from(self._of_attempts, part, part.digest, occurrence)
                or self._restore_from_runs(part, part_known_by, occurrence)
            ):
                missing.append(part)
            call.printed += part.printed
        whole = RecordCall(call.number, call.origin, call.item, call.digest)
        if missing and self._restore_from_runs(whole, known_by, self._count(whole)):
            return call.split_result(whole) or call.ask_for(missing)
        return call.ask_for(missing)

    def _digest(self, known_by: list[object]) -> bytes:
        return fingerprint_items(known_by, with_code=not self._has_version).digest

    def _count(self, call: RecordCall) -> int:
        """Return how many equal records from its origin have come before this one."""
        self._occurrences[call.digest] += 1
        return self._occurrences[call.digest] - 1

    def _list_keys(self, call: RecordCall, known_by: list[object]) -> Iterator[bytes]:
        """Yield the digests under which the cache can have a record's answer, its own first."""
        yield call.digest
        yield from map(self._digest, list_other_forms(known_by))

    def _restore_from_runs(self, call: RecordCall, known_by: list[object], occurrence: int) -> bool:
        return self._of_runs is not None and any(
            self._restore_from(self._of_runs, call, digest, occurrence)
            for digest in self._list_keys(call, known_by)
        )

    def _restore_from(
        self, index: JournalIndex | None, call: RecordCall, digest: bytes, occurrence: int
    ) -> bool:
        row = index and index.find_by_content(digest, call.origin_digest, occurrence)
        return bool(row and call.restore(row, is_cached=index is self._of_runs))
