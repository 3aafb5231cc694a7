"""Remaps only the records with unconfirmed failures, to check whether they fail on this node too.

A probe produces no output, and uses neither the cache nor the job's writer. It stops at the first
record whose failure is not confirmed, because the whole task then has to run again
(``scheduling/jobs/bad_record_evidence.py``).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

from map_reduce.execution.batches import UnreadableInput
from map_reduce.execution.diagnostics.error_causes import Fault
from map_reduce.execution.diagnostics.worker_health import HEALTH, Verdict
from map_reduce.execution.failures import UserCodeFailure
from map_reduce.execution.inputs.batch_reader import read_batches
from map_reduce.execution.inputs.cursor import SplitCursor
from map_reduce.execution.map.mapper import BATCH_RECORDS_MAX
from map_reduce.execution.operations.record_steps import MapSections
from map_reduce.execution.shuffle.memory import BatchSizer, SpillGauge
from map_reduce.execution.shuffle.snapshots import ItemSnapshot
from map_reduce.execution.skipping.good_records import identify_record
from map_reduce.execution.skipping.map_wrappers import start_steps, trace_record
from map_reduce.execution.sources.part_reader import read_for_probe
from map_reduce.execution.tracking.progress import ProgressTracker, return_none
from map_reduce.execution.tracking.work_stealing import RecordWindow
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.execution.user_code.map_errors import map_failure
from map_reduce.messages.splits import SourcePart, Split
from map_reduce.messages.work import Probed
from map_reduce.readers.text.lines import Undecodable


def probe_records(
    numbers: Collection[int],
    split: Split,
    block: Path | None,
    functions: LoadedFunctions,
    tracker: ProgressTracker,
    gauge: SpillGauge,
) -> Probed:
    """Map each of the given records individually, and return those that fail again.

    Args:
        block: the file that contains the split's bytes, if the split is a block.

    Raises:
        InputError: the split cannot be read.
    """
    tracker.window = RecordWindow(min(numbers), max(numbers) + 1)
    if isinstance(split, SourcePart):
        batches = read_for_probe(split, block, functions, tracker)
    else:
        batches = read_batches(split, block, keep_bad=True)
    cursor = SplitCursor(split, batches, tracker, None, functions.step)
    # A record that fails before the batched steps must not send its good items to them again.
    variants = [True, False] if functions.has_batches else [False]
    passes = [start_steps(functions.map, has_batches) for has_batches in variants]
    sizer = BatchSizer(gauge, BATCH_RECORDS_MAX, BATCH_RECORDS_MAX)
    faults: dict[int, Fault] = {}
    locate = tracker.locate
    tracker.origin = cursor.origin
    tracker.locate = cursor.locate
    try:
        for key, record in _select(cursor, sizer, frozenset(numbers)):
            snapshot = ItemSnapshot([record] if functions.has_batches else [])
            fault = _find_unconfirmed_cause(passes[0], cursor, tracker, key, record)
            if fault is None and functions.has_batches:
                fault = _find_unconfirmed_cause(
                    passes[1], cursor, tracker, key, *snapshot.restore()
                )
            if fault is None:
                break
            faults[hash(("map", identify_record(cursor)))] = fault
    finally:
        tracker.origin = return_none
        tracker.locate = locate
    return Probed(tuple(faults), any(fault.is_local for fault in faults.values()))


def _select(
    cursor: SplitCursor, sizer: BatchSizer, numbers: frozenset[int]
) -> Iterator[tuple[Any, Any]]:
    for keys, records in cursor.read(sizer):
        for key, record in zip(keys, records, strict=False):
            if cursor.number in numbers:
                yield key, record


def _find_unconfirmed_cause(
    steps: MapSections, cursor: SplitCursor, tracker: ProgressTracker, key: Any, record: Any
) -> Fault | None:
    """Map the current record. If it raises an error that needs confirmation, return the cause."""
    if type(record) in (Undecodable, UnreadableInput):
        return None
    # The trace identifies the record's items that are known to crash.
    if tracker.note is not None:
        trace_record(tracker.note, cursor, record)
    if steps.skipper is not None:
        # The failures of the record's other bad items need no confirmation.
        steps.skipper.skip = lambda failed, _: _is_certain(map_failure(cursor, failed))
    try:
        deque(steps.head([(key, record) if steps.is_keyed else record]), maxlen=0)
    except BaseException as error:
        failure = map_failure(cursor, error)
        match HEALTH.judge(failure.original, is_fatal=not failure.is_skippable, can_move=False):
            case Verdict.HAND_OVER | Verdict.FAIL:
                raise failure from error
            case Verdict.BLAME_RECORD if failure.fault not in (Fault.RECORD, Fault.NODE):
                return failure.fault
    return None


def _is_certain(failure: UserCodeFailure) -> bool:
    return failure.is_skippable and failure.fault is Fault.RECORD
