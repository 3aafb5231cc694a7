"""Writes the results of a reduce task.

Results are written in parts of limited size::

    ┌ part ─────────────────────┐┌ part ─────────────────────┐┌ …
    │ pickled ([keys], [values]) ││ pickled ([keys], [values]) ││
    └───────────────────────────┘└───────────────────────────┘└ …

A pickle marks its own end, so the parts simply follow one another, and a reader
(``client/results/``) holds one at a time. Few results form one part, which is sent in the
outcome itself. More go to a file as they are made.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, BinaryIO

from msgspec.structs import replace

from map_reduce.errors import ReduceError, with_article
from map_reduce.execution.error_text import format_value
from map_reduce.execution.failures import UserCodeFailure
from map_reduce.execution.shuffle.serialization import (
    PIECE_BYTES,
    count_that_fits,
    dump_lists,
    pickling_error,
    read_iterator,
)
from map_reduce.messages.identifiers import UNCHECKED, new_digest
from map_reduce.messages.splits import BlockRef
from map_reduce.messages.work import OutputPart
from map_reduce.system.files import open_for_writing
from map_reduce.util.native import compiled
from map_reduce.writers.compressors import make_compressor
from map_reduce.writers.formats import split_format
from map_reduce.writers.text import encode_lines as bytes_of_lines
from map_reduce.writers.text import result_to_lines

INLINE_BYTES_MAX = 64 << 10
"""Results up to this size are sent in the outcome itself."""

PART_RECORDS_MAX = 1 << 16

PART_COLUMNS_MAX = 100
"""A part names no more columns, because the records of a job have little room."""


class ResultWriter:
    """Collects results, and writes them when there are many.

    Attributes:
        keys, values: results not written yet, to which callers append.
        records: how many results were written.
        encoded_bytes: the size of the results that ``flush`` has taken, before any compression.

    Args:
        path: the file for results of more than ``INLINE_BYTES_MAX``.
        digests: whether to compute that file's digest.
    """

    EMPTY_OUTPUT = dump_lists([], [])
    """The bytes if there are no results."""

    defers = False
    """Whether steps have yet to run on some results (``pipeline/later_steps.py``)."""

    def __init__(self, path: Path, *, digests: bool = True) -> None:
        self.keys: list[Any] = []
        self.values: list[Any] = []
        self.records = 0
        self.bytes = 0
        self.encoded_bytes = 0
        self._path = path
        self._inline = b""
        self._file: BinaryIO | None = None
        self._digest = new_digest() if digests else None

    @property
    def is_empty(self) -> bool:
        """Whether all results are written."""
        return not self.keys

    def settle(self) -> None:
        """Write the results if there are enough for a part. Raises as :meth:`flush`."""
        if len(self.keys) >= PART_RECORDS_MAX:
            self.flush()

    def flush(self) -> None:
        """Write all results that are held.

        Raises:
            UserCodeFailure: a result does not pickle; the error names its key and type.
        """
        keys, values = self.keys, self.values
        first = 0
        while first < len(keys):
            last = first + count_that_fits(values, first, PART_RECORDS_MAX)
            self._write(keys[first:last], values[first:last])
            first = last
        self.records += len(keys)
        keys.clear()
        values.clear()

    def add_pickled(self, parts: Iterable[tuple[bytes, int]]) -> None:
        """Write parts that are already pickled, each with its number of results, after all that is
        held. Raises as :meth:`flush`."""
        self.flush()
        for data, records in parts:
            self._append(data)
            self.records += records

    def _write(self, keys: list[Any], values: list[Any]) -> None:
        """Write a part. Subclasses override this to keep their rows elsewhere."""
        data = self.encode_part(keys, values)
        self.encoded_bytes += len(data)
        self._append(data)

    def encode_part(self, keys: list[Any], values: list[Any]) -> bytes:
        """Return the bytes of a part without writing them. Raises as :meth:`flush`."""
        try:
            return self._encode(keys, values)
        except MemoryError:
            raise
        except Exception as error:  # a user's __reduce__ can raise anything
            raise self._explain_unpicklable(keys, values, error) from error

    def _explain_unpicklable(
        self, keys: list[Any], values: list[Any], error: Exception
    ) -> UserCodeFailure:
        return _explain_unpicklable(keys, values, error)

    def _append(self, data: bytes) -> None:
        self.bytes += len(data)
        if self._file is None:
            if self.bytes <= INLINE_BYTES_MAX:
                self._inline += data
                return
            self._file = open_for_writing(self._path)  # closed by close()
            data = self._inline + data
            self._inline = b""
        self._file.write(data)
        if self._digest is not None:
            self._digest.update(data)

    def _encode(self, keys: list[Any], values: list[Any]) -> bytes:
        return dump_lists(keys, values, apart=1)

    def finish(self) -> OutputPart:
        """Write the rest. If there is a file, the part's ref has no name: the node adds it.

        Raises:
            UserCodeFailure: as :meth:`flush`.
            OSError: the file cannot be written.
        """
        self.flush()
        if self._file is None:
            inline = self._inline or self.EMPTY_OUTPUT
            self.bytes = len(inline)
            return OutputPart(self.records, inline, None)
        self._file.close()
        digest = UNCHECKED if self._digest is None else self._digest.digest()
        return OutputPart(self.records, b"", BlockRef("", self.bytes, digest))

    def sample(self) -> OutputPart | None:
        """Return a sample of the keys that were written, if a later stage needs one."""
        return None

    def close(self) -> None:
        """Close the file in any case. Harmless after :meth:`finish`."""
        if self._file is not None:
            self._file.close()


def _explain_unpicklable(keys: list[Any], values: list[Any], error: Exception) -> UserCodeFailure:
    for key, value in zip(keys, values, strict=True):
        if reason := pickling_error(value):
            return UserCodeFailure(
                ReduceError,
                f"from reduce, for key {format_value(key)}: {format_value(value)}",
                f"reduce returned {with_article(type(value).__name__)}, which cannot be sent to "
                f"another process ({reason}); return plain data, such as a number, a str, "
                "a list or a dict",
                unpicklable=True,
            )
    return UserCodeFailure(ReduceError, "from reduce", original=error)


class TextWriter(ResultWriter):
    """A ResultWriter whose values are the text of each key in turn: see ``writers/formats.py``."""

    EMPTY_OUTPUT = b""

    def __init__(self, path: Path, format: str, *, digests: bool = True) -> None:
        super().__init__(path, digests=digests)
        self._format = format
        packing = split_format(format)[1]
        self._packer = make_compressor(packing) if packing else None
        self._texts: list[bytes | bytearray] = []
        self._keys_of_texts = 0

    def add(self, keys: int, text: bytes | bytearray) -> None:
        """Add the text of some keys. It is written after that of ``values``."""
        self._texts.append(text)
        self._keys_of_texts += keys

    @property
    def is_empty(self) -> bool:
        return not self._texts and super().is_empty

    def settle(self) -> None:
        if sum(map(len, self._texts)) >= PIECE_BYTES:
            self.flush()
        super().settle()

    def flush(self) -> None:
        super().flush()
        if self._texts:
            self.encoded_bytes += sum(map(len, self._texts))
            self._append(b"".join(self._texts))
            self.records += self._keys_of_texts
            self._texts.clear()
            self._keys_of_texts = 0

    def _encode(self, keys: list[Any], values: list[Any]) -> bytes:
        return b"\n".join([*values, b""]) if type(values[0]) is bytes else bytes_of_lines(values)

    def _append(self, data: bytes) -> None:
        super()._append(data if self._packer is None else self._packer.compress(data))

    def finish(self) -> OutputPart:
        self.flush()
        if self._packer is not None:
            super()._append(self._packer.flush())
        form, packing = split_format(self._format)
        return replace(super().finish(), form=form, packing=packing)


def write_lines(keys: list[Any], results: Iterator[Any], writer: TextWriter) -> int:
    """Write the results of these keys in the format "lines". Needs the compiled part.

    This format is for many results, so there are few steps for each key: compiled code checks its
    lines and adds them to the text. ``writers/text.py`` does the same for one key, and explains
    errors. Tests compare both.

    Returns:
        The number of results.

    Raises:
        Exception: whatever the iterator raises, or the format for the last result.
    """
    assert compiled is not None
    text = bytearray()
    add_lines = compiled.add_lines
    count = 0
    for count, result in enumerate(results, 1):
        if not add_lines(text, result):  # it is not plain, or does not fit
            text += bytes_of_lines([result_to_lines(keys[count - 1], read_iterator(result))])
    writer.add(count, text)
    return count
