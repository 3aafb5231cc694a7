"""Decides which records and keys are skipped, if the job allows bad records.

The user's functions run inside wrappers (``single_pass.py``, ``reduce_wrappers.py``), which catch
the exception of a record or key, report it to a :class:`BadRecordFilter`, and continue. Some errors
appear only after the record's results have been mixed with other results. The attempt then restarts
with more :class:`CheckLevel`.

The following are skipped:

- a record whose map call raises, returns something other than pairs, or returns unusable keys;
- a record whose pairs cannot be pickled, once pickling has made the attempt fail;
- a line that is invalid in its encoding;
- a file, or the remainder of a file, that cannot be read;
- a key whose reduce call raises, or returns something that cannot be pickled;
- a record, key or item that took down the process of an earlier attempt (``Skipping.known``). It is
  not processed again.

A problem with the node, such as a missing package, skips nothing
(``execution/diagnostics/error_causes.py``). Errors that the record or the node can have caused need
confirmation (``unconfirmed_failures.py``). A failure in a broken worker skips nothing either
(``execution/diagnostics/worker_health.py``).

After a ``flat_map``, a join or a batch, a single item fails independently of its record or key
(``operations/record_steps.py``). Each such item counts as one bad record. So does a
bad value of a fold or an aggregate (``bad_values.py``), and each value of their skipped keys.

If a combiner raises for some values, nothing is skipped, and reduce receives the values uncombined,
as they were before the call.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import IntEnum
from typing import Any

from msgspec.structs import replace

from map_reduce import errors
from map_reduce.errors import BadRecordsError, InputChangedError, InputError, MapError, shortened
from map_reduce.execution.batches import TaskInput, UnreadableInput
from map_reduce.execution.diagnostics.error_causes import Fault
from map_reduce.execution.diagnostics.error_frames import release_call_frames
from map_reduce.execution.diagnostics.worker_health import HEALTH, Verdict
from map_reduce.execution.failures import UserCodeFailure, classify_library_error
from map_reduce.execution.skipping.record_file import BadRecordFile, SkipReason
from map_reduce.execution.skipping.unconfirmed_failures import UnconfirmedFailureTracker
from map_reduce.execution.step_failures import KnownCrash
from map_reduce.execution.tracking.work_stealing import RecordWindow
from map_reduce.messages.tally import (
    BAD_RECORDS_KEPT_MAX,
    VALUES_PHASE,
    BadRecord,
    LevelCount,
    Skipping,
    Suspect,
    Tally,
    format_bad_records,
    rank_errors,
)


class CheckLevel(IntEnum):
    """How thoroughly an attempt checks a record before it emits the record's results."""

    NONE = 0
    """Check only for exceptions, and only while the record's items fit in the buffer."""

    LARGE_RECORDS = 1
    """If a record's items overflow the buffer, check it in a trial run and then map it again."""

    ALL = 2
    """Also check each pair and key, and map each record individually, without batches."""


class BadRecordFilter:
    """Decides which records and keys an attempt skips, and keeps track of them.

    Args:
        skipping: the rules from the attempt's order.
        counters: the counters of user code.
        file: receives all skipped records and keys.
        unbatched_from: the number of the first record in the split that is mapped without batching.
        can_repeat: whether a record can be mapped a second time.
        pickling: whether to check that all results of user code can be pickled.
        gives_defaults: whether every bad record gets a default, as in a call stage that has one.
        doubts: the attempt's unconfirmed failures, which its successive filters share.
        find_call: returns the ``Suspect.call`` of a failure that has just occurred.
        on_transient_failure: called when a record fails for a reason that can be transient.
        on_failure: receives each failure of a record first, and can mark it as final or raise.
        on_known: receives each skipped record that has ended an earlier attempt, and can raise.
        on_skip: receives the number of skipped records and keys, and the latest of them.

    Attributes:
        settled: the tally from before the last possibly transient failure, without counters.
        is_storable: False if such a failure was found after later records had been mapped.
        is_looking_back: whether the bad items of a batch, which belong to earlier records, are
            being reported.
        with_known_items: the positions of the records with an item that has ended an attempt.
        released_from: the first record that was released because the worker is broken.
    """

    def __init__(
        self,
        skipping: Skipping,
        counters: dict[str, int],
        file: BadRecordFile,
        *,
        caution: CheckLevel,
        can_repeat: bool,
        pickling: bool,
        gives_defaults: bool = False,
        unbatched_from: float = math.inf,
        doubts: UnconfirmedFailureTracker | None = None,
        find_call: Callable[[UserCodeFailure], str] = lambda failure: "",
        on_transient_failure: Callable[[], None] = lambda: None,
        on_failure: Callable[[UserCodeFailure], None] | None = None,
        on_known: Callable[[Any, BadRecord], None] | None = None,
        on_skip: Callable[[int, BadRecord], None] = lambda count, bad: None,
    ) -> None:
        self.caution = caution
        self.unbatched_from = unbatched_from
        self.can_repeat = can_repeat
        self.pickling = pickling
        self.counters = counters
        self.has_known = bool(skipping.known)
        self.with_known_items = {one.position for one in skipping.known if one.call}
        self.is_looking_back = False
        self.doubts = doubts or UnconfirmedFailureTracker(skipping)
        self._on_transient_failure = on_transient_failure
        self._find_call = find_call
        self._on_failure = on_failure
        self._on_known = on_known
        self._on_skip = on_skip
        self._skips_left = skipping.left
        self._known = {(one.phase, one.position): one for one in skipping.known if not one.call}
        self._file = file
        self._lists_positions = skipping.lists_positions
        self._gives_defaults = gives_defaults
        self._needs_default = skipping.needs_default and not gives_defaults
        self.forget()

    def forget(self) -> None:
        """Reset the statistics and the list of skipped records, before the records are remapped."""
        self.settled: Tally | None = None
        self.is_storable = True
        self.released_from = math.inf
        self._skipped = {"map": 0, "reduce": 0}
        # Skipped records whose failures are unconfirmed do not count against the limit yet.
        self._unconfirmed = 0
        self._further_items = 0
        self._defaults = 0
        self._items_of_keys = 0
        self._bad_items: Counter[tuple[str, int]] = Counter()
        self._unread_files = 0
        self._unread_bytes = 0
        self._errors: Counter[str] = Counter()
        self._reported: list[BadRecord] = []
        self._positions: list[int] = []
        self._file.restart_partial_output()

    @contextmanager
    def looking_back(self) -> Iterator[None]:
        """Set ``is_looking_back`` during the ``with`` block."""
        before = self.is_looking_back
        self.is_looking_back = True
        try:
            yield
        finally:
            self.is_looking_back = before

    def known(self, phase: str, position: int) -> Suspect | None:
        """Return the evidence from earlier attempts that this record or key is bad, or None."""
        known = self._known.get((phase, position))
        if known is not None:
            self._record_transient_failure()
        return known

    def _record_transient_failure(self) -> None:
        self.settled = self.tally(())
        self.is_storable &= not self.is_looking_back
        self._on_transient_failure()

    def skip(self, phase: str, bad: BadRecord, given: TaskInput, reason: SkipReason) -> None:
        """Record that a record (phase "map") or key (phase "reduce") is omitted from the result.

        Raises:
            UserCodeFailure: the job's limit for bad records is exceeded.
        """
        has_default = self._gives_defaults or _has_default(reason)
        if self._needs_default and not has_default:
            raise _forbid(bad, reason)
        self._defaults += has_default
        # Take the snapshot again, because the reports of earlier records may have been deferred
        # until the end of their batch.
        if isinstance(reason, Suspect):
            self.settled = self.tally(())
            if self._on_known is not None:
                self._on_known(given.value, bad)
        is_item = isinstance(reason, UserCodeFailure) and (
            reason.level > 0 or reason.is_additional_item
        )
        self._skipped["map" if is_item else phase] += 1
        self._further_items += is_item
        if isinstance(reason, UserCodeFailure) and reason.level:
            self._bad_items[VALUES_PHASE if reason.is_value else phase, reason.level] += 1
        if type(given.value) is UnreadableInput and not given.value.is_one_record:
            self._unread_files += 1
            self._unread_bytes += given.value.size_bytes
        kind = shortened(self._file.add(phase, bad, given, reason))
        self._errors[kind] += 1
        if self._lists_positions and given.origin is not None:
            self._positions.append(given.origin.number or 0)
        if not self._reported and isinstance(reason, UserCodeFailure):
            bad = replace(bad, frames=reason.frames)
        if len(self._reported) < BAD_RECORDS_KEPT_MAX:
            self._reported.append(replace(bad, kind=kind))
        skipped = sum(self._skipped.values())
        self._on_skip(skipped, bad)
        counted = skipped - self._unconfirmed
        if 0 <= self._skips_left < counted:
            self.doubts.check_worker()
            raise UserCodeFailure(
                BadRecordsError,
                "",
                "too many records and keys failed: more than on_bad_record allows. In this "
                f"task:{format_bad_records(self._reported)}",
            )

    def count_items_of_key(self, count: int) -> None:
        """Count the items of a fold's or an aggregate's key that is about to be skipped."""
        # The key itself is one bad record.
        self._items_of_keys += max(0, count - 1)
        self._bad_items[VALUES_PHASE, 1] += count

    def needs_second_try(self, record: tuple[str, int | str], failure: UserCodeFailure) -> bool:
        """Return whether to confirm the failure of a record or key by retrying it immediately."""
        can_repeat = self.can_repeat and not failure.is_final
        return can_repeat and self.doubts.needs_second_try(record, failure.fault)

    def is_conclusive(self, failure: UserCodeFailure, *, can_move: bool = False) -> bool:
        """Record a failure as soon as it occurs. Return whether it counts against its record."""
        # No call was made, so the worker is as healthy as before.
        if isinstance(failure.original, KnownCrash):
            return True
        # A step with call limits has recorded the error when its call ended.
        match HEALTH.judge(failure.original, counts=self.can_repeat, can_move=can_move):
            case Verdict.REPEAT_ELSEWHERE:
                failure.culprit = self.doubts.culprit
                # Neither a record that can move nor a step with a journal repeats a good call.
                if can_move or not self.can_repeat or not self.doubts.postpone_restart(failure):
                    return False
                self.is_storable = False
            # Blaming a batch for one bad item would lose the batch's good items.
            case Verdict.BLAME_RECORD if self.can_repeat or not failure.is_separated:
                self._update_culprit(failure)
        release_call_frames(failure.original)
        return True

    def _update_culprit(self, failure: UserCodeFailure) -> None:
        """Make a failure the culprit, unless an earlier one has already broken the worker."""
        culprit = self.doubts.culprit
        if not (HEALTH.needs_replacement and culprit and HEALTH.can_break_worker(culprit.original)):
            failure.call = self._find_call(failure)
            self.doubts.culprit = failure

    def release_from(self, window: RecordWindow, number: int, *, is_handover: bool = False) -> bool:
        """Leave the records from ``number`` on to another worker. Return False if impossible."""
        handover = HEALTH.describe_handover(number) if is_handover else None
        if not window.release_from(number, handover):
            return False
        if is_handover:
            HEALTH.retire()
        self.released_from = number
        # The cache expects a transient failure to be the last record of its output.
        self.is_storable &= self.settled is None
        return True

    def expect(self, failure: UserCodeFailure) -> None:
        """Signal that the current record has failed. :meth:`failed` can be called later."""
        if self.can_repeat and failure.fault is not Fault.RECORD:
            self._on_transient_failure()

    def failed(
        self,
        phase: str,
        record: int | str,
        failure: UserCodeFailure,
        given: TaskInput,
        is_confirmed: bool = False,
        number: int | None = None,
    ) -> None:
        """Skip a failed record or key, or re-raise its failure if skipping would not help.

        Args:
            number: the record's number within its split.
        """
        failure.is_forbidden = self._needs_default and not _has_default(failure)
        if not failure.is_skippable:
            raise failure
        # Records and items were checked when they failed, because their reports can be deferred.
        if phase == "reduce" and not (failure.is_separated or self.is_conclusive(failure)):
            raise failure
        if self._on_failure is not None:
            self._on_failure(failure)
        if failure.is_final and failure.report and failure.report.on_final:
            failure.report.on_final(failure)
        if failure.is_final or failure.fault is not Fault.RECORD:
            self._record_transient_failure()
        # The cache can omit a whole record, but not one of its items.
        self.is_storable &= not (isinstance(failure.original, KnownCrash) or failure.report)
        is_bad = is_confirmed or failure.is_final
        if is_bad or self.doubts.is_bad((phase, record), failure.fault, failure, number):
            self.skip(phase, failure.bad_record(), given, failure)
        elif self.doubts.keeps_output:
            self._unconfirmed += 1
            self.skip(phase, failure.bad_record(), given, failure)

    def is_bad_file(self, path: str, error: InputError, was_read: bool) -> bool:
        """Return whether a file that this node cannot read counts as a bad record.

        Args:
            was_read: whether the reader is skipping over records that the storage service has
                already delivered once. A placeholder for a rejected request would be skipped along
                with them, silently losing the rest of the file, so such an error is raised instead.
        """
        # The change may affect only this node's copy of the file.
        is_stale = isinstance(error, InputChangedError)
        fault = Fault.RESOURCE if is_stale else classify_library_error(error)
        if self._needs_default or (was_read and fault is not Fault.RECORD):
            raise error
        self.doubts.has_bad_file |= fault is not Fault.RECORD
        return self.doubts.is_bad(("file", path), fault, error)

    def is_bad_part(self, name: str, failure: UserCodeFailure) -> bool:
        """Return whether the rest of a ``Source``'s part is a bad record after this failure."""
        if self._needs_default:
            failure.is_forbidden = True
            raise failure
        self.doubts.has_bad_file |= failure.fault is not Fault.RECORD
        return self.doubts.is_bad(("file", name), failure.fault, failure)

    def snapshot_counters(self) -> dict[str, int]:
        """Return a copy of the user's counters, for :meth:`restore_counters`."""
        return dict(self.counters)

    def restore_counters(self, before: dict[str, int]) -> None:
        """Restore the user's counters from a snapshot."""
        self.counters.clear()
        self.counters.update(before)

    def tally(self, counters: tuple[tuple[str, int], ...]) -> Tally:
        is_uncertain = self.settled is not None or self.doubts.has_bad_file
        return Tally(
            counters,
            self._skipped["map"],
            self._skipped["reduce"],
            tuple(self._reported),
            uncertain=int(is_uncertain),
            errors=rank_errors(self._errors),
            left_out=tuple(self._positions),
            further_items=self._further_items,
            defaults=self._defaults,
            extra_failed=self._items_of_keys,
            levels=tuple(LevelCount(*key, bad=bad) for key, bad in self._bad_items.items()),
            unread_files=self._unread_files,
            unread_bytes=self._unread_bytes,
        )


def _has_default(reason: SkipReason) -> bool:
    report = reason.report if isinstance(reason, UserCodeFailure) else None
    return report is not None and report.has_default


def _forbid(bad: BadRecord, reason: SkipReason) -> UserCodeFailure:
    """Return the failure for a bad record in a job that skips only in order to give defaults."""
    if not isinstance(reason, UserCodeFailure):
        kind = InputError if reason is None else getattr(errors, reason.cause, MapError)
        reason = UserCodeFailure(kind, f"at {bad.where}", bad.error)
    reason.is_forbidden = True
    return reason
