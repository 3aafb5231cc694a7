"""Wraps a map function for attempts that have to treat each record by itself."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from map_reduce.errors import BadKeyError, BadPairError
from map_reduce.execution.bad_records import BadRecordFilter
from map_reduce.execution.batches import UnreadableInput
from map_reduce.execution.error_text import format_value
from map_reduce.execution.failures import UserCodeFailure
from map_reduce.execution.map.cursor import SplitCursor
from map_reduce.execution.map.explain import NO_PAIR, PAIR_TYPES, map_failure
from map_reduce.execution.progress import TraceRecord
from map_reduce.execution.shuffle.groups import Groups
from map_reduce.execution.shuffle.keys import canonical_form
from map_reduce.execution.shuffle.ranges import compare_with_itself
from map_reduce.execution.shuffle.serialization import SCALARS, explain_unpicklable, pickling_error
from map_reduce.messages.tally import BadRecord
from map_reduce.readers.text.lines import Undecodable

MapCallable = Callable[[Any, Any], Any]


def check_pair(pair: Any, sorts: bool) -> tuple[Any, Any]:
    """Return a pair as a tuple. Raises an error if it is none, or its key is unusable."""
    if not isinstance(pair, PAIR_TYPES) or len(pair) != 2:
        raise BadPairError
    key, value = pair
    hash(key)
    canonical_form(key)
    if sorts:
        compare_with_itself(key)
    return key, value


class TracingMap:
    """Notes each record before it is mapped, so that a crash of the process can be traced to it."""

    def __init__(self, function: MapCallable, cursor: SplitCursor, note: TraceRecord) -> None:
        self._function = function
        self._cursor = cursor
        self._note = note

    def __call__(self, key: Any, record: Any) -> Any:
        position, name = self._cursor.position, self._cursor.name()
        if type(record) not in (str, bytes):  # its repr is user code, which can crash too
            self._note("map", position, name, "")
        self._note("map", position, name, format_value(record))
        return self._function(key, record)


class SkippingMap:
    """Gives no pairs for a bad record, instead of raising an error.

    It returns either all pairs of a record or none, and takes back what a failed record has
    counted. Each key is looked up in the groups, and in a job that sorts compared with itself. So a
    key whose own methods raise is found at its record.

    Args:
        groups: the pairs of the earlier records.
        note: ends the note of a :class:`TracingMap`, if there is one.
    """

    def __init__(
        self,
        function: MapCallable,
        cursor: SplitCursor,
        bad_records: BadRecordFilter,
        groups: Groups,
        sorts: bool,
        note: TraceRecord | None,
    ) -> None:
        self._function = function
        self._cursor = cursor
        self._bad_records = bad_records
        self._groups = groups
        self._sorts = sorts
        self._note = note

    def __call__(self, key: Any, record: Any) -> list[tuple[Any, Any]]:
        cursor, bad_records = self._cursor, self._bad_records
        known = bad_records.known("map", cursor.position)
        if (bad := self._unreadable(record) if known is None else known.bad) is not None:
            bad_records.skip("map", bad, cursor.task_input(), known)
            return []
        counters, pair = bad_records.snapshot_counters(), NO_PAIR
        try:
            pairs = []
            for pair in self._function(key, record):
                pairs.append(check_pair(pair, self._sorts))
            self._try_keys([key for key, _ in pairs])
            if bad_records.pickling:
                self._try_pickling(pairs)
        except BaseException as error:  # noqa: BLE001  the filter raises it or notes it
            failure = (
                error if isinstance(error, UserCodeFailure) else map_failure(cursor, error, pair)
            )
            bad_records.restore_counters(counters)
            # Positions shift on a node that cannot read an earlier file of the split.
            identifier = cursor.name() if cursor.batch.path else cursor.position
            bad_records.failed("map", identifier, failure, cursor.task_input())
            return []
        finally:
            if self._note is not None:
                self._note("", -1, "", "")
        return pairs

    def _unreadable(self, record: Any) -> BadRecord | None:
        """Describe a record that could not be read."""
        if type(record) is Undecodable:
            return BadRecord(self._cursor.name(), format_value(record.data), record.reason)
        if type(record) is UnreadableInput:
            return BadRecord(self._cursor.name(), "", record.reason)
        return None

    def _try_pickling(self, pairs: list[tuple[Any, Any]]) -> None:
        """Raise UserCodeFailure if a key or value cannot be pickled."""
        for key, value in pairs:
            if type(key) not in SCALARS and (reason := pickling_error(key)):
                raise self._cursor.failure(BadKeyError, explain_unpicklable(key, "key", reason))
            if type(value) not in SCALARS and (reason := pickling_error(value)):
                headline = explain_unpicklable(value, "value", reason)
                raise self._cursor.failure(BadPairError, headline)

    def _try_keys(self, keys: list[Any]) -> None:
        """Raise what adding these keys to the groups would raise, but do not add them."""
        groups = self._groups
        sizes = len(groups), len(groups.irregular)
        try:
            for key in keys:
                groups[key]
        finally:
            for table, size in zip((groups, groups.irregular), sizes, strict=True):
                while len(table) > size:
                    table.popitem()
