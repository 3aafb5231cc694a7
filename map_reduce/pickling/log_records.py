"""Packs the log records of a worker, and unpacks them in the script.

Values that are not plain are pickled one by one, each with its text. The text takes the place of a
value that the worker cannot pickle, or that the script cannot unpickle.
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
"""The time from which ``relativeCreated`` counts in this process."""


class Receivers(NamedTuple):
    """The handlers of one of the script's loggers that a record is meant for.

    Attributes:
        only: the ``id`` of a single handler, whose filters the record has passed in the worker.
        without: otherwise the record is for all handlers but those with these ids.
    """

    logger: str
    only: int | None = None
    without: tuple[int, ...] = ()

    def find(self) -> list[logging.Handler]:
        """Return these handlers, in the script."""
        handlers = [*logging.getLogger(self.logger).handlers]
        if self.only is not None:
            return [handler for handler in handlers if id(handler) == self.only]
        return [handler for handler in handlers if id(handler) not in self.without]


class _PackedValue(NamedTuple):
    pickled: bytes
    text: str


class PackedRecord(NamedTuple):
    """A log record on its way to the script.

    Attributes:
        item: the number of the item for which it was logged, if this is known.
        texts: what formatters have made of it in the worker, by the ``id`` of their handler.
        error: the name of the type of its exception, and the exception.
    """

    receivers: Receivers
    item: int | None
    texts: dict[int, str]
    message: str
    fields: dict[str, Any]
    error: tuple[str, _PackedValue] | None

    def to_bytes(self) -> bytes:
        """Pickle it as plain tuples, which takes half the time."""
        return pickle.dumps((tuple(self.receivers), *self[1:]))

    @classmethod
    def from_bytes(cls, data: bytes) -> PackedRecord:
        receivers, *rest = pickle.loads(data)
        return cls(Receivers(*receivers), *rest)

    def unpack(self, make_cause: Callable[[str], BaseException]) -> logging.LogRecord:
        """Return the record. Frames cannot be sent, so its exception gets a cause that is made from
        the text of the traceback."""
        fields = _unpack_values(self.fields)
        if type(fields["msg"]) is dict:
            fields["msg"] = _unpack_values(fields["msg"])
        if (factory := logging.getLogRecordFactory()) is logging.LogRecord:
            record = object.__new__(logging.LogRecord)  # all its fields are replaced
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
    """Stands in for handlers of the script in a worker.

    Args:
        send: takes a packed record, and its line for the job's printed output or "".

    Attributes:
        shown_level: records from this level on count as printed output, because one of these
            handlers writes them to a standard stream.
        formats: by the ``id`` of a handler, a function that returns a record's text for it, or
            None if the script has to format the record.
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
            with suppress(Exception):  # then the script formats it, and reports any error
                text = format_record(copy.copy(record))  # formatters can change a record
                if type(text) is str:
                    texts[handler] = text
        try:
            packed = _pack_record(record, self._receivers, texts).to_bytes()
            self._send(packed, self._format_line(record))
        except Exception:  # noqa: BLE001  as in the handlers of the standard library
            self.handleError(record)

    def _format_line(self, record: logging.LogRecord) -> str:
        if record.levelno < self.shown_level:
            return ""
        try:
            return self.format(record)
        except (KeyError, ValueError):  # the format has a field that is only added in the script
            return record.getMessage()


def _pack_record(
    record: logging.LogRecord, receivers: Receivers, texts: dict[int, str]
) -> PackedRecord:
    message = record.getMessage()
    error = None
    fields = {**vars(record), "exc_info": None, "msg": message, "args": None}
    if isinstance(record.exc_info, tuple) and (raised := record.exc_info[1]) is not None:
        error = type(raised).__name__, _pack(raised)
        fields["exc_text"] = record.exc_text or logging.Formatter().formatException(record.exc_info)
    fields = _pack_values(fields)
    fields["args"] = ()
    is_plain = type(record.args) is tuple and _PLAIN.issuperset(map(type, record.args))
    if type(record.msg) is dict and not record.args:  # formatters for JSON read its entries
        fields["msg"] = _pack_values(record.msg)
    elif is_plain and type(record.msg) is str:
        fields["msg"], fields["args"] = record.msg, record.args
    return PackedRecord(receivers, PROCESS.find_item_number(), texts, message, fields, error)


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
    """Imports nothing. An import would wait forever for a module that runs a job while it is
    imported."""

    def find_class(self, module: str, name: str) -> Any:
        found = sys.modules[module]
        for part in name.split("."):
            found = getattr(found, part)
        return found
