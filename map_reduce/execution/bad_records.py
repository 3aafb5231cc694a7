"""Decides which records and keys are skipped, if the job allows bad ones.

An attempt starts like any other, so ``on_bad_record`` costs nothing until a record fails. Then the
attempt starts over with wrappers around the user's functions (``wrappers.py`` in ``map/`` and
``reduce/``), which report each failure to a :class:`BadRecordFilter`.

These are skipped: a record whose map raises or returns something other than pairs, or whose keys
are unusable, or (if that is the problem) do not pickle; a line that is invalid in its encoding; a
file, or the rest of one, that cannot be read; a key whose reduce raises or returns something that
does not pickle; and records and keys that have ended earlier attempts with their processes, which
are not mapped at all (``Skipping.known``). A fault of the node, such as a missing package, skips
nothing (``faults.py``). Errors that can have either cause need confirmation (``doubts.py``).

If a combiner raises for some values, nothing is skipped: reduce gets the values as they are.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from msgspec.structs import replace

from map_reduce.errors import BadRecordsError, InputChangedError, InputError, shortened
from map_reduce.execution.bad_record_file import BadRecordFile, SkipReason, TaskInput
from map_reduce.execution.doubts import DoubtfulRecords
from map_reduce.execution.failures import UserCodeFailure, classify_library_error
from map_reduce.execution.faults import Fault
from map_reduce.messages.tally import (
    BAD_RECORDS_KEPT_MAX,
    BadRecord,
    Skipping,
    Suspect,
    Tally,
    rank_errors,
)

LISTED_RECORDS_MAX = 5


class BadRecordFilter:
    """Decides and notes what one attempt skips.

    Args:
        skipping: the rules in the attempt's order.
        counters: the counters of user code.
        file: gets all that is skipped.
        pickling: whether to check that all results of user code pickle.
        doubts: those of the attempt, which can have several filters, one after another.
        on_unsettled: called for a record that has failed for a reason that can pass.
        on_failure: sees each failure of a record first, and can mark it as final or raise.

    Attributes:
        settled: the tally as it was before the last such record, without counters.
    """

    def __init__(
        self,
        skipping: Skipping,
        counters: dict[str, int],
        file: BadRecordFile,
        *,
        pickling: bool,
        doubts: DoubtfulRecords | None = None,
        on_unsettled: Callable[[], None] = lambda: None,
        on_failure: Callable[[UserCodeFailure], None] | None = None,
    ) -> None:
        self.pickling = pickling
        self.doubts = doubts or DoubtfulRecords(skipping)
        self.settled: Tally | None = None
        self._on_unsettled = on_unsettled
        self._on_failure = on_failure
        self._skips_left = skipping.left
        self._known = {(known.phase, known.position): known for known in skipping.known}
        self._counters = counters
        self._file = file
        self._skipped = {"map": 0, "reduce": 0}
        self._errors: Counter[str] = Counter()
        self._reported: list[BadRecord] = []
        self._lists_positions = skipping.lists_positions
        self._positions: list[int] = []

    def known(self, phase: str, position: int) -> Suspect | None:
        """What earlier attempts have shown about this record or key."""
        known = self._known.get((phase, position))
        if known is not None:
            self._note_unsettled()
        return known

    def _note_unsettled(self) -> None:
        self.settled = self.tally(())
        self._on_unsettled()

    def skip(self, phase: str, bad: BadRecord, given: TaskInput, reason: SkipReason) -> None:
        """Note that a record ("map") or key ("reduce") is not in the result.

        Raises:
            UserCodeFailure: the job does not allow this many.
        """
        self._skipped[phase] += 1
        kind = shortened(self._file.add(phase, bad, given, reason))
        self._errors[kind] += 1
        if self._lists_positions and given.origin is not None:
            self._positions.append(given.origin.number or 0)
        if len(self._reported) < BAD_RECORDS_KEPT_MAX:
            self._reported.append(replace(bad, kind=kind))
        if 0 <= self._skips_left < sum(self._skipped.values()):
            listing = "".join(
                f"\n  {bad.where}{': ' if bad.record else ''}{bad.record}: {bad.error}"
                for bad in self._reported[:LISTED_RECORDS_MAX]
            )
            raise UserCodeFailure(
                BadRecordsError,
                "",
                "too many records and keys failed: there are more than on_bad_record allows. "
                f"Those of this task:{listing}",
            )

    def failed(
        self, phase: str, record: int | str, failure: UserCodeFailure, given: TaskInput
    ) -> None:
        """Skip a record or key that has failed, or raise the error if that would not help."""
        if failure.is_out_of_memory or failure.affects_whole_job:
            raise failure
        if self._on_failure is not None:
            self._on_failure(failure)
        if failure.is_final or failure.fault is not Fault.RECORD:
            self._note_unsettled()
        if failure.is_final or self.doubts.is_bad((phase, record), failure.fault, failure):
            self.skip(phase, failure.bad_record(), given, failure)

    def is_bad_file(self, path: str, error: InputError) -> bool:
        """Whether a file that cannot be read here counts as a bad record."""
        is_stale = isinstance(error, InputChangedError)  # perhaps only this node's copy
        fault = Fault.RESOURCE if is_stale else classify_library_error(error)
        self.doubts.has_bad_file |= fault is not Fault.RECORD
        return self.doubts.is_bad(("file", path), fault, error)

    def snapshot_counters(self) -> dict[str, int]:
        """A copy of the counters, for :meth:`restore_counters`."""
        return dict(self._counters)

    def restore_counters(self, before: dict[str, int]) -> None:
        """Restore the counters to an earlier copy."""
        self._counters.clear()
        self._counters.update(before)

    def tally(self, counters: tuple[tuple[str, int], ...]) -> Tally:
        skipped = self._skipped["map"], self._skipped["reduce"], tuple(self._reported)
        is_uncertain = self.settled is not None or self.doubts.has_bad_file
        return Tally(
            counters,
            *skipped,
            uncertain=int(is_uncertain),
            errors=rank_errors(self._errors),
            left_out=tuple(self._positions),
        )
