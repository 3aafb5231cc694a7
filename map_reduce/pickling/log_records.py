"""Serializes a worker's log records, and deserializes them in the script.

Each non-primitive value is pickled separately, together with its ``str``. The string is used
instead if the worker cannot pickle the value, or if the script cannot unpickle it.
"""

from __future__ import annotations

import copy
import io
import logging
import pickle
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

from map_reduce.pickling.process_state import PROCESS

_PLAIN = frozenset((str, int, float, bool, bytes, type(None)))

_FIRST_RECORD = logging.LogRecord("", 0, "", 0, "", (), None)
_STARTED_S = _FIRST_RECORD.created - _FIRST_RECORD.relativeCreated / 1000
"""The timestamp from which ``LogRecord.relativeCreated`` is measured in this process."""


class Receivers(NamedTuple):
    """Selects which handlers of one of the script's loggers receive a log record.

    Attributes:
        only: the ``id`` of the single receiving handler, whose filters already ran in the worker.
        without: if ``only`` is None, the ids of the handlers to exclude.
    """

    logger: str
    only: int | None = None
    without: tuple[int, ...] = ()

    def find(self) -> list[logging.Handler]:
        """Return the selected log handlers. Must be called in the script."""
        handlers = [*logging.getLogger(self.logger).handlers]
        if self.only is not None:
            return [handler for handler in handlers if id(handler) == self.only]
        return [handler for handler in handlers if id(handler) not in self.without]


class _PackedValue(NamedTuple):
    pickled: bytes
    text: str


class SerializedLogRecord(NamedTuple):
    """A log record in the form in which a worker sends it to the script.

    Attributes:
        item: the index of the item that was being processed, if known.
        texts: the output of the formatters that ran in the worker, by handler ``id``.
        error: the type name and the value of the record's exception.
    """

    receivers: Receivers
    item: int | None
    texts: dict[int, str]
    message: str
    fields: dict[str, Any]
    error: tuple[str, _PackedValue] | None

    def to_bytes(self) -> bytes:
        """Serialize the record as plain tuples, which pickle twice as fast as named tuples."""
        return pickle.dumps((tuple(self.receivers), *self[1:]))

    @classmethod
    def from_bytes(cls, data: bytes) -> SerializedLogRecord:
        receivers, *rest = pickle.loads(data)
        return cls(Receivers(*receivers), *rest)

    def unpack(self, make_cause: Callable[[str], BaseException]) -> logging.LogRecord:
        """Rebuild the ``LogRecord``.

        Frames cannot be pickled, so the exception gets a cause that contains the traceback text.
        """
        fields = _unpack_values(self.fields)
        if type(fields["msg"]) is dict:
            fields["msg"] = _unpack_values(fields["msg"])
        if (factory := logging.getLogRecordFactory()) is logging.LogRecord:
            # Skip __init__, because every field is overwritten below.
            record = object.__new__(logging.LogRecord)
        else:
            names = "name", "levelno", "pathname", "lineno", "msg", "args"
            record = factory(*(fields[name] for name in names), None)
        fields["relativeCreated"] = 1000 * (fields["created"] - _STARTED_S)
        vars(record).update(fields)
        if self.error is not None:
            error = _unpack(self.error[1])
            if not isinstance(error, BaseException):
                error = type(self.error[0], (Exception,), {})(error)
            error.__cause__ = make_cause(f"\n{record.exc_text}")
            record.exc_info = type(error), error, None
        return record


class ForwardingHandler(logging.Handler):
    """A log handler that forwards a worker's records to the script's handlers.

    Args:
        send: called with a serialized record, and its line for the job's printed output (or "").

    Attributes:
        shown_level: the minimum level at which records count as printed output, because one of the
            script's handlers writes them to a standard stream.
        formats: maps a handler's ``id`` to a function that formats a record for that handler. The
            function returns None if the script must format the record.
    """

    def __init__(self, receivers: Receivers, send: Callable[[bytes, str], None]) -> None:
        super().__init__()
        self.shown_level = sys.maxsize
        self.formats: dict[int, Callable[[logging.LogRecord], str | None]] = {}
        self._receivers = receivers
        self._send = send

    def emit(self, record: logging.LogRecord) -> None:
        texts = {}
        for handler, format_record in self.formats.items():
            # If formatting fails here, the script formats the record and reports any error.
            with suppress(Exception):
                # Pass a copy, because formatters can modify the record.
                text = format_record(copy.copy(record))
                if type(text) is str:
                    texts[handler] = text
        try:
            packed = _serialize_record(record, self._receivers, texts).to_bytes()
            self._send(packed, self._format_line(record))
        except Exception:  # noqa: BLE001  the standard library's handlers do the same
            self.handleError(record)

    def _format_line(self, record: logging.LogRecord) -> str:
        if record.levelno < self.shown_level:
            return ""
        try:
            return self.format(record)
        except (KeyError, ValueError):
            # The format string uses a field that is added only in the script.
            return record.getMessage()


def _serialize_record(
    record: logging.LogRecord, receivers: Receivers, texts: dict[int, str]
) -> SerializedLogRecord:
    message = record.getMessage()
    error = None
    fields = {**vars(record), "exc_info": None, "msg": message, "args": None}
    if isinstance(record.exc_info, tuple) and (raised := record.exc_info[1]) is not None:
        error = type(raised).__name__, _pack(raised)
        fields["exc_text"] = record.exc_text or logging.Formatter().formatException(record.exc_info)
    fields = _pack_values(fields)
    fields["args"] = ()
    is_plain = type(record.args) is tuple and _PLAIN.issuperset(map(type, record.args))
    # Preserve a dict message, because JSON formatters read its entries.
    if type(record.msg) is dict and not record.args:
        fields["msg"] = _pack_values(record.msg)
    elif is_plain and type(record.msg) is str:
        fields["msg"], fields["args"] = record.msg, record.args
    return SerializedLogRecord(receivers, PROCESS.find_item_number(), texts, message, fields, error)


def _pack_values(values: dict[Any, Any]) -> dict[Any, Any]:
    if _PLAIN.issuperset(map(type, [*values, *values.values()])):
        return values
    return {
        name if type(name) in _PLAIN else str(name): (
            value if type(value) in _PLAIN else _pack(value)
        )
        for name, value in values.items()
    }


def _unpack_values(values: dict[Any, Any]) -> dict[Any, Any]:
    if _PackedValue not in map(type, values.values()):
        return values
    return {
        name: _unpack(value) if type(value) is _PackedValue else value
        for name, value in values.items()
    }


def _pack(value: object) -> _PackedValue:
    try:
        text = str(value)
    except Exception:  # noqa: BLE001  a user's __str__ can raise anything
        text = object.__repr__(value)
    try:
        return _PackedValue(pickle.dumps(value), text)
    except Exception:  # noqa: BLE001  a user's __reduce__ can raise anything
        return _PackedValue(b"", text)


def _unpack(value: _PackedValue) -> Any:
    try:
        return _LoadedModulesUnpickler(io.BytesIO(value.pickled)).load()
    except Exception:  # noqa: BLE001  a user's __setstate__ can raise anything
        return value.text


class _LoadedModulesUnpickler(pickle.Unpickler):
    """An unpickler that uses only modules that are already imported.

    An import would deadlock if the module runs a job at import time.
    """

    def find_class(self, module: str, name: str) -> Any:
        found = sys.modules[module]
        for part in name.split("."):
            found = getattr(found, part)
        return found
