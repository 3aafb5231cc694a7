"""Passes log records from an embedded node's workers to the script's log handlers.

In a worker, each logger has a proxy for its handlers (``pickling/log_settings.py``). The records
are sent along with the printed lines (``workers/capture.py``), so they are emitted before the
result of their call is delivered. They are emitted in the thread that reads them, so if the
handlers are slow, records queue up in the worker's file and not in memory.
"""

from __future__ import annotations

import logging
import sys
import threading
from collections import OrderedDict
from contextlib import ExitStack
from operator import itemgetter

from map_reduce.client.reporting.streams import hide_progress_bars, suppress_output_errors
from map_reduce.client.reporting.tracebacks import WorkerTraceback
from map_reduce.messages import WrittenLine
from map_reduce.pickling.log_records import SerializedLogRecord
from map_reduce.pickling.log_settings import find_standard_stream

COMPARED_RECORDS_MAX = 100_000
"""Maximum number of recent log records to remember for deduplication."""

_get_source = itemgetter("name", "levelno", "pathname", "lineno")


class RecordEmitter:
    """Emits workers' log records, omitting duplicates from repeated work. Thread-safe.

    Args:
        to_streams: whether to pass records to plain stdout and stderr handlers as well.
    """

    def __init__(self, *, to_streams: bool) -> None:
        self._to_streams = to_streams
        self._lock = threading.Lock()
        # record identity -> run -> number of times that the run has logged the record
        self._counts: OrderedDict[int, dict[int, int]] = OrderedDict()

    def emit(self, job_id: str, line: WrittenLine) -> None:
        """Emit the log record contained in ``line``, unless it is a duplicate."""
        assert line.record is not None
        packed = SerializedLogRecord.from_bytes(line.record.data)
        if not self._is_new(_hash_log_record(job_id, line, packed), line.record.run):
            return
        record = packed.unpack(WorkerTraceback)
        for handler in packed.receivers.find():
            if record.levelno >= handler.level:
                try:
                    self._handle(handler, record, packed)
                except BaseException:  # noqa: BLE001
                    # A failing handler must not terminate the slot's thread.
                    with suppress_output_errors():
                        logging.Handler.handleError(handler, record)

    def _is_new(self, identity: int, run: int) -> bool:
        """Count one occurrence of a log record, and return whether it should be emitted.

        The occurrence is new if ``run`` has now logged the record more often than any other run.
        """
        with self._lock:
            counts = self._counts.setdefault(identity, {})
            emitted = max(counts.values(), default=0)
            counts[run] = counts.get(run, 0) + 1
            if len(self._counts) > COMPARED_RECORDS_MAX:
                self._counts.popitem(last=False)
            return counts[run] > emitted

    def _handle(
        self, handler: logging.Handler, record: logging.LogRecord, packed: SerializedLogRecord
    ) -> None:
        stream = find_standard_stream(handler)
        is_filtered = packed.receivers.only is not None
        text = packed.texts.get(id(handler))
        if not stream and not is_filtered and text is None:
            handler.handle(record)
            return
        if stream and not self._to_streams:
            return
        with ExitStack() as stack:
            if handler.lock is not None:
                stack.enter_context(handler.lock)
            if stream:
                stack.enter_context(hide_progress_bars(getattr(sys, stream)))
            if text is not None:
                # The handler's formatter is bypassed here, so set the attribute that it would have
                # set.
                record.message = packed.message
                usual = handler.format
                vars(handler)["format"] = lambda given: text if given is record else usual(given)
                stack.callback(delattr, handler, "format")
            if is_filtered:
                handler.emit(record)
            else:
                handler.handle(record)


def _hash_log_record(job_id: str, line: WrittenLine, packed: SerializedLogRecord) -> int:
    """Return a hash that identifies a log message together with the work that logged it."""
    assert line.record is not None
    work: object
    if line.record.is_from_lane and line.phase != "load":
        # Ignore the task, because any call stream can repeat an item's call. Records without an
        # item are compared only within one run, because the next attempt makes different calls.
        work = line.record.run if packed.item is None else None
    else:
        # If the item is known, ignore the start of the record range, because a retry can process
        # the same item in a different part of the task.
        work = line.task, line.first if packed.item is None else None
    source = packed.receivers, _get_source(packed.fields)
    return hash((job_id, line.stage, line.phase, work, packed.item, source, packed.message))
