"""Defines the records and keys that a job has skipped, and their storage format::

    ┌ 8 bytes ┐┌ StoredRecord ┐┌ 8 bytes ┐┌ …
    │ length  ││ msgpack      ││ length  ││
    └─────────┘└──────────────┘└─────────┘└ …

Files in this format can be concatenated. Each of the user's objects is pickled separately, so an
object that cannot be unpickled does not affect the others.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable
from dataclasses import dataclass
from typing import IO, Any

import msgspec

from map_reduce.messages.base import msgpack_decoder
from map_reduce.pickling import PROTOCOL, pickler

_LENGTH_BYTES = 8


@dataclass(frozen=True, slots=True)
class SkippedRecord:
    """A record or key that a job skipped, as returned by :meth:`JobHandle.bad_records`.

    An attribute is None if its value is unknown, or cannot be pickled or unpickled.

    Attributes:
        record: the function's argument: the record of map, the values of reduce, or the item of a
            pipeline's step. For a line that cannot be decoded, its bytes.
        key: the key that was passed to map or reduce.
        source: the input record from which the earlier steps of the stage produced ``record``. If
            there are no such steps, it is ``record`` itself. It is None after a batch of several
            records.
        file: the file that contains the input record, or "".
        number: the zero-based index of the input record in its file or input. None for a key, and
            for an item without an origin, such as after ``sort``.
        step: "map", "reduce", "read", or the description of a pipeline step.
        error_type: the name of the exception class, such as "ValueError".
        error: the error message, such as "ValueError: math domain error".
    """

    record: Any
    key: Any
    source: Any
    file: str
    number: int | None
    step: str
    error_type: str
    error: str


class StoredRecord(msgspec.Struct, frozen=True, array_like=True):
    """The stored form of a :class:`SkippedRecord`, in which the user's objects are pickled.

    Stored files depend on the order of the fields. ``source`` is None if it is the record itself.
    """

    record: bytes
    key: bytes
    source: bytes | None
    file: bytes
    number: int | None
    step: str
    error_type: str
    error: str


def write_record(file: IO[bytes], skipped: SkippedRecord) -> None:
    """Write a skipped record at the file's current position. Raises OSError."""
    stored = StoredRecord(
        _dump(skipped.record),
        _dump(skipped.key),
        None if skipped.source is skipped.record else _dump(skipped.source),
        skipped.file.encode(errors="surrogatepass"),
        skipped.number,
        skipped.step,
        skipped.error_type,
        skipped.error,
    )
    data = msgspec.msgpack.encode(stored)
    file.write(len(data).to_bytes(_LENGTH_BYTES, "big"))
    file.write(data)


def read_frame(file: IO[bytes]) -> bytes:
    """Read the next record's frame, including its length prefix, or b"" at EOF. Raises OSError."""
    length = file.read(_LENGTH_BYTES)
    return length + file.read(int.from_bytes(length, "big"))


def decode_frame(frame: bytes, loads: Callable[[bytes], Any]) -> SkippedRecord:
    """Decode a frame from :func:`read_frame`, and unpickle its objects with ``loads``."""

    def load(data: bytes) -> Any:
        try:
            return loads(data)
        except MemoryError:
            raise
        except Exception:  # noqa: BLE001  a user's class can raise anything; fall back to None
            return None

    stored = msgpack_decoder(StoredRecord).decode(frame[_LENGTH_BYTES:])
    record = load(stored.record)
    return SkippedRecord(
        record,
        load(stored.key),
        record if stored.source is None else load(stored.source),
        stored.file.decode(errors="surrogatepass"),
        stored.number,
        stored.step,
        stored.error_type,
        stored.error,
    )


def _dump(value: Any) -> bytes:
    if type(value) in (str, bytes, int):
        return pickle.dumps(value, PROTOCOL)
    try:
        return pickler.dump_bytes(value, pickler.DataPickler)
    except MemoryError:
        raise
    except Exception:  # noqa: BLE001  a user's __reduce__ can raise anything; fall back to None
        return pickle.dumps(None, PROTOCOL)
