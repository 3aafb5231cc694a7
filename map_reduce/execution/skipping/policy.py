"""Decides which records and keys are skipped, if the job allows bad ones.

The user's functions run inside wrappers (``single_pass.py``, ``reduce_wrappers.py``), which catch
an exception at its record or key, report it to a :class:`BadRecordFilter`, and go on. Some faults
are found only when the record's results have joined those of others. Then the attempt starts over
with more :class:`Caution`.

These are skipped: a record whose map raises or returns something other than pairs, or whose keys
are unusable, or (if that is the problem) do not pickle; a line that is invalid in its encoding; a
file, or the rest of one, that cannot be read; a key whose reduce raises or returns something that
does not pickle; and records and keys that have ended earlier attempts with their processes, which
are not mapped at all (``Skipping.known``). A fault of the node, such as a missing package, skips
nothing (``execution/error_causes.py``). Errors that can have either cause need confirmation
(``unconfirmed_failures.py``).

After a join or a ``rebalance()``, an item can fail alone
(``execution/pipeline/separate_items.py``). Each such item is reported, but a limit counts their
record or key once. If nothing remains of it, it is reported as one bad record or key.

If a combiner raises for some values, nothing is skipped: reduce gets the values as they are.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import IntEnum

from msgspec.structs import replace

from map_reduce.errors import BadRecordsError, InputChangedError, InputError, shortened
from map_reduce.execution.batches import UnreadableInput
from map_reduce.execution.error_causes import Fault
from map_reduce.execution.failures import UserCodeFailure, classify_library_error
from map_reduce.execution.skipping.record_file import BadRecordFile, SkipReason, TaskInput
from map_reduce.execution.skipping.record_steps import ItemSkipper
from map_reduce.execution.skipping.unconfirmed_failures import DoubtfulRecords
from map_reduce.messages.tally import (
    BAD_RECORDS_KEPT_MAX,
    BadRecord,
    Skipping,
    Suspect,
    Tally,
    format_bad_records,
    rank_errors,
)

BAD_ITEMS_MAX = 10_000
"""Bad items wait in memory for the end of their record or key. With more, that fails as a whole."""


class Caution(IntEnum):
    """What an attempt checks before it lets the results of a record go on."""

    NONE = 0
    """That no function has raised, as long as the record's items fit in memory."""

    LARGE_RECORDS = 1
    """A record with more items is mapped twice, first to see whether it fails."""

    ALL = 2
    """Also each pair and key. Each record is mapped alone, without batches."""


def add_bad_item(
    skipper: ItemSkipper, bad_items: list[UserCodeFailure], failure: UserCodeFailure
) -> bool:
    """Add a failure to those of the items of one record or key, if its item can fail alone."""
    if failure.is_out_of_memory or failure.affects_whole_job or len(bad_items) == BAD_ITEMS_MAX:
        return False
    if skipper.rule == "closed":
        skipper.warn_of_whole_record()
        return False
    failure.is_further_item = bool(bad_items)
    bad_items.append(failure)
    return True


class BadRecordFilter:
    """Decides and notes what one attempt skips.

    Args:
        skipping: the rules in the attempt's order.
        counters: the counters of user code.
        file: gets all that is skipped.
        singly_from: the number of the first record of the split that joins no batch.
        can_repeat: whether a record can be mapped a second time.
        pickling: whether to check that all results of user code pickle.
        doubts: those of the attempt, which can have several filters, one after another.
        on_unsettled: called for a record that has failed for a reason that can pass.
        on_failure: sees each failure of a record first, and can mark it as final or raise.
        on_skip: gets the number of skipped records and keys, and the latest one.

    Attributes:
        settled: the tally as it was before the last such record, without counters.
        is_storable: False if such a record was found after later ones had been mapped.
        is_looking_back: whether records are searched that were mapped before.
    """

    def __init__(
        self,
        skipping: Skipping,
        counters: dict[str, int],
        file: BadRecordFile,
        *,
        caution: Caution,
        can_repeat: bool,
        pickling: bool,
        singly_from: float = math.inf,
        doubts: DoubtfulRecords | None = None,
        on_unsettled: Callable[[], None] = lambda: None,
        on_failure: Callable[[UserCodeFailure], None] | None = None,
        on_skip: Callable[[int, BadRecord], None] = lambda count, bad: None,
    ) -> None:
        self.caution = caution
        self.singly_from = singly_from
        self.can_repeat = can_repeat
        self.pickling = pickling
        self.counters = counters
        self.has_known = bool(skipping.known)
        self.is_looking_back = False
        self.doubts = doubts or DoubtfulRecords(skipping)
        self._on_unsettled = on_unsettled
        self._on_failure = on_failure
        self._on_skip = on_skip
        self._skips_left = skipping.left
        self._known = {(known.phase, known.position): known for known in skipping.known}
        self._file = file
        self._lists_positions = skipping.lists_positions
        self.forget()

    def forget(self) -> None:
        """Forget what was skipped, since the records are mapped again."""
        self.settled: Tally | None = None
        self.is_storable = True
        self._skipped = {"map": 0, "reduce": 0}
        self._unconfirmed = 0  # of those; they do not count against the limit yet
        self._further_items = 0  # of those; they never count against it
        self._items_lost = 0
        self._separated = 0
        self._unread_bytes = 0
        self._errors: Counter[str] = Counter()
        self._reported: list[BadRecord] = []
        self._positions: list[int] = []
        self._file.restart_piece()

    @contextmanager
    def looking_back(self) -> Iterator[None]:
        """Inside the ``with`` block, earlier records than the task's current one are mapped."""
        before = self.is_looking_back
        self.is_looking_back = True
        try:
            yield
        finally:
            self.is_looking_back = before

    def known(self, phase: str, position: int) -> Suspect | None:
        """What earlier attempts have shown about this record or key."""
        known = self._known.get((phase, position))
        if known is not None:
            self._note_unsettled()
        return known

    def _note_unsettled(self) -> None:
        self.settled = self.tally(())
        self.is_storable &= not self.is_looking_back
        self._on_unsettled()

    def skip(self, phase: str, bad: BadRecord, given: TaskInput, reason: SkipReason) -> None:
        """Note that a record ("map") or key ("reduce") is not in the result.

        Raises:
            UserCodeFailure: the job does not allow this many.
        """
        if isinstance(reason, Suspect):  # earlier reports can have waited for their batch
            self.settled = self.tally(())
        is_further = isinstance(reason, UserCodeFailure) and reason.is_further_item
        self._skipped["map" if is_further else phase] += 1
        self._further_items += is_further
        if isinstance(reason, UserCodeFailure):
            self._items_lost += reason.items_lost
            self._separated += reason.is_separated
        if type(given.value) is UnreadableInput:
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
        counted = skipped - self._unconfirmed - self._further_items
        if 0 <= self._skips_left < counted:
            raise UserCodeFailure(
                BadRecordsError,
                "",
                "too many records and keys failed: more than on_bad_record allows. In this "
                f"task:{format_bad_records(self._reported)}",
            )

    def needs_second_try(self, record: tuple[str, int | str], failure: UserCodeFailure) -> bool:
        """Whether to confirm the failure of a record or key by trying it again at once."""
        return self.can_repeat and self.doubts.needs_second_try(record, failure.fault)

    def expect(self, failure: UserCodeFailure) -> None:
        """Note that the current record has failed. :meth:`failed` can follow after later ones."""
        if self.can_repeat and failure.fault is not Fault.RECORD:
            self._on_unsettled()

    def failed(
        self,
        phase: str,
        record: int | str,
        failure: UserCodeFailure,
        given: TaskInput,
        is_confirmed: bool = False,
        number: int | None = None,
    ) -> None:
        """Skip a record or key that has failed, or raise the error if that would not help.

        Args:
            number: that of a record in its split.
        """
        if failure.is_out_of_memory or failure.affects_whole_job:
            raise failure
        if self._on_failure is not None:
            self._on_failure(failure)
        if failure.is_final or failure.fault is not Fault.RECORD:
            self._note_unsettled()
        is_bad = is_confirmed or failure.is_final
        if is_bad or self.doubts.is_bad((phase, record), failure.fault, failure, number):
            self.skip(phase, failure.bad_record(), given, failure)
        elif self.doubts.keeps_output:
            self._unconfirmed += not failure.is_further_item
            self.skip(phase, failure.bad_record(), given, failure)

    def is_bad_file(self, path: str, error: InputError, was_read: bool) -> bool:
        """Whether a file that cannot be read here counts as a bad record.

        Args:
            was_read: the reader passes over records that the store has sent before. It would pass
                over a refusal among them too, and lose the rest silently. So that is raised.
        """
        is_stale = isinstance(error, InputChangedError)  # perhaps only this node's copy
        fault = Fault.RESOURCE if is_stale else classify_library_error(error)
        if was_read and fault is not Fault.RECORD:
            raise error
        self.doubts.has_bad_file |= fault is not Fault.RECORD
        return self.doubts.is_bad(("file", path), fault, error)

    def snapshot_counters(self) -> dict[str, int]:
        """A copy of the counters, for :meth:`restore_counters`."""
        return dict(self.counters)

    def restore_counters(self, before: dict[str, int]) -> None:
        """Restore the counters to an earlier copy."""
        self.counters.clear()
        self.counters.update(before)

    def tally(self, counters: tuple[tuple[str, int], ...]) -> Tally:
        skipped = self._skipped["map"], self._skipped["reduce"], tuple(self._reported)
        is_uncertain = self.settled is not None or self.doubts.has_bad_file
        return Tally(
            counters,
            *skipped,
            uncertain=int(is_uncertain),
            errors=rank_errors(self._errors),
            left_out=tuple(self._positions),
            items_lost=self._items_lost,
            further_items=self._further_items,
            separated=self._separated,
            unread_bytes=self._unread_bytes,
        )
