"""The records and keys that a job has skipped, and the format in which they are stored.

    ┌ 8 bytes ┐┌ StoredRecord ┐┌ 8 bytes ┐┌ …
    │ length  ││ msgpack      ││ length  ││
    └─────────┘└──────────────┘└─────────┘└ …

Files in this format can be joined. The user's objects are pickled one by one, so one that cannot be
unpickled costs nothing else.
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
            there are no such steps, it is ``record`` itself.
        file: the file of the input record, or "".
        number: its number in the file or the input, counted from 0; None for a key.
        step: "map", "reduce", "read", or the description of a pipeline's step.
        error_type: the name of the error's class, such as "ValueError".
        error: the error's text, as in "ValueError: math domain error".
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
    """A :class:`SkippedRecord` with pickles for its objects. The order of the fields is a format.

    ``source`` is None if it is the record.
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
    """Write a record at the file's position. Raises OSError."""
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
    """Return all bytes of the record at the file's position; b"" at its end. Raises OSError."""
    length = file.read(_LENGTH_BYTES)
    return length + file.read(int.from_bytes(length, "big"))


def decode_frame(frame: bytes, loads: Callable[[bytes], Any]) -> SkippedRecord:
    """Return the record in the bytes from :func:`read_frame`. ``loads`` unpickles."""

    def load(data: bytes) -> Any:
        try:
            return loads(data)
        except MemoryError:
            raise
        except Exception:  # noqa: BLE001  a user's class can raise anything; None stands for it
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
    except Exception:  # noqa: BLE001  a user's __reduce__ can raise anything; None stands for it
        return pickle.dumps(None, PROTOCOL)
