"""Wraps a reduce function for attempts that have to treat each key by itself.

Another attempt finds a key again by its hash, not by its number: the order in which keys are
reduced depends on what had to go to disk.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from itertools import islice
from typing import Any

from map_reduce.errors import ReduceError, with_article
from map_reduce.execution.bad_record_file import TaskInput
from map_reduce.execution.bad_records import BadRecordFilter
from map_reduce.execution.error_text import describe_key, sanitize_text
from map_reduce.execution.failures import RecordLocation, UserCodeFailure
from map_reduce.execution.placed import without_place
from map_reduce.execution.progress import ProgressTracker, TraceRecord
from map_reduce.execution.reduce.output_writer import ResultWriter
from map_reduce.execution.shuffle.keys import PLAIN, are_plain, hash_keys
from map_reduce.execution.shuffle.serialization import SCALARS, pickling_error, read_iterator
from map_reduce.execution.step_failures import StepFailure, StepLabel
from map_reduce.messages.tally import Suspect

ReduceCallable = Callable[[Any, list[Any]], Any]

SKIPPED: Any = object()
"""The result of a key that is skipped."""


FLATTENED_AT_A_TIME = 1 << 12


class FlatteningReduce:
    """Hands each of the results of a key to the writer, as they come. Returns nothing."""

    def __init__(self, function: ReduceCallable, results: ResultWriter) -> None:
        self._function = function
        self._results = results

    def __call__(self, key: Any, values: list[Any]) -> None:
        results, items = self._results, self._function(key, values)
        if items is SKIPPED:
            return
        rest = iter(items)
        while chunk := list(islice(rest, FLATTENED_AT_A_TIME)):
            results.values += chunk
            results.keys += [key] * len(chunk)
            if len(results.keys) >= FLATTENED_AT_A_TIME:
                results.flush()


class TracingReduce:
    """Notes each key before it is reduced, so that a crash of the process can be traced to it."""

    def __init__(
        self, function: ReduceCallable, tracker: ProgressTracker, note: TraceRecord
    ) -> None:
        self._function = function
        self._tracker = tracker
        self._note = note

    def __call__(self, key: Any, values: list[Any]) -> Any:
        position = key_position(key)
        if type(key) not in PLAIN:  # its repr is user code, which can crash too
            self._note("reduce", position, f"key number {self._tracker.records - 1}", "")
        self._note("reduce", position, describe_key(key), "")
        return self._function(key, values)


class SkippingReduce:
    """Returns :data:`SKIPPED` for a bad key instead of raising an error, and takes back what it has
    counted.

    Args:
        note: ends the note of a :class:`TracingReduce`, if there is one.
        step: the step of a pipeline that reduces.
    """

    def __init__(
        self,
        function: ReduceCallable,
        bad_records: BadRecordFilter,
        note: TraceRecord | None,
        step: StepLabel | None = None,
    ) -> None:
        self._step = step
        self._function = function
        self._bad_records = bad_records
        self._note = note

    def __call__(self, key: Any, values: list[Any]) -> Any:
        bad_records = self._bad_records
        known = bad_records.known("reduce", key_position(key))
        if known is not None and _is_same_key(known, key):
            bad_records.skip("reduce", known.bad, _task_input(key, values), known)
            return SKIPPED
        counters = bad_records.snapshot_counters()
        try:
            result = read_iterator(self._function(key, values))
            if (
                bad_records.pickling
                and type(result) not in SCALARS
                and (reason := pickling_error(result))
            ):
                kind = with_article(type(result).__name__)
                headline = f"the result, {kind}, cannot be pickled: {reason}"
                raise reduce_failure(key, None, headline)
        except BaseException as error:  # noqa: BLE001  the filter raises it or notes it
            bad_records.restore_counters(counters)
            failure = (
                error
                if isinstance(error, UserCodeFailure)
                else reduce_failure(key, values, "", error, self._step)
            )
            bad_records.failed("reduce", key_position(key), failure, _task_input(key, values))
            return SKIPPED
        finally:
            if self._note is not None:
                self._note("", -1, "", "")
        return result


def _task_input(key: Any, values: list[Any]) -> TaskInput:
    """Return the arguments of reduce, without values that are read from a disk as they are used."""
    return TaskInput(key, values if isinstance(values, list) else None)


def reduce_failure(
    key: Any,
    values: list[Any] | None,
    headline: str = "",
    original: BaseException | None = None,
    step: StepLabel | None = None,
) -> UserCodeFailure:
    """Return a failure of reduce at this key. With ``values``, the call can be replayed."""
    where = describe_key(key)
    call: tuple[Any, Any] | None = None if values is None else (key, values)
    hint = ""
    items: tuple[Any, ...] = ()
    if isinstance(original, StepFailure):
        hint, items = original.hint, (without_place(original.item),)
        step, call, original = (
            original.label,
            (original.label.number, (original.item,)),
            original.error,
        )
    elif step is not None and call is not None:
        call = step.number, call
    place = where if step is None else f"{where}, in {step.text}"
    location = RecordLocation("reduce", key_position(key), place, "", call)
    failure = UserCodeFailure(
        ReduceError, f"in reduce, at {where}{hint}", headline, original, location=location
    )
    failure.name_step(step)
    failure.items = items
    return failure


def key_position(key: Any) -> int:
    """Return the number by which another attempt finds the key again. It is almost unique."""
    (hashed,) = hash_keys((key,), plain=False)
    return hashed & sys.maxsize


def _is_same_key(known: Suspect, key: Any) -> bool:
    """Return whether this is the suspect's key, and not another with the same hash. That can only
    be checked if the key's text is the same in every process."""
    where = sanitize_text(describe_key(key))
    return not are_plain([key]) or f"{known.bad.where}, in ".startswith(f"{where}, in ")
