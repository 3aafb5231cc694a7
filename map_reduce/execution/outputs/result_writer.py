"""Writes the results of a reduce task.

Results are written in parts of limited size::

    ┌ part ─────────────────────┐┌ part ─────────────────────┐┌ …
    │ pickled ([keys], [values]) ││ pickled ([keys], [values]) ││
    └───────────────────────────┘└───────────────────────────┘└ …

Pickles are self-delimiting, so the parts are simply concatenated, and a reader
(``client/results/``) keeps only one in memory at a time. A small output is sent inline, in the
attempt's outcome. A larger one is written to a file as the results are produced.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, BinaryIO

from msgspec.structs import replace

from map_reduce.errors import ReduceError, with_article
from map_reduce.execution.diagnostics.error_text import format_value
from map_reduce.execution.failures import UserCodeFailure
from map_reduce.execution.shuffle.serialization import (
    PIECE_BYTES,
    dump_lists,
    estimate_fitting_count,
    pickling_error,
    read_iterator,
)
from map_reduce.messages.identifiers import UNCHECKED, new_digest
from map_reduce.messages.splits import BlockRef
from map_reduce.messages.work import OutputPart
from map_reduce.system.files import open_for_writing
from map_reduce.util.native import compiled
from map_reduce.writers.formats import make_packer, split_format
from map_reduce.writers.text import encode_lines as bytes_of_lines
from map_reduce.writers.text import result_to_lines

INLINE_BYTES_MAX = 64 << 10
"""Maximum size of an output that is sent inline in the attempt's outcome, instead of as a file."""

PART_RECORDS_MAX = 1 << 16

PART_COLUMNS_MAX = 100
"""Maximum number of columns listed in an output part. A job's DHT records have limited space."""


class ResultWriter:
    """Buffers results, and writes them in pickled parts.

    Attributes:
        keys, values: the buffered results. Callers append to these lists directly.
        records: the number of results written.
        encoded_bytes: the size of the flushed results, before any compression.

    Args:
        path: the output file, which is created only if the results exceed ``INLINE_BYTES_MAX``.
        digests: whether to compute that file's digest.
    """

    EMPTY_OUTPUT = dump_lists([], [])
    """The content of an output that has no results."""

    defers = False
    """Whether some results were deferred to the next stage (``pipeline/later_steps.py``)."""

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
        """Whether no results are buffered."""
        return not self.keys

    def settle(self) -> None:
        """Flush the buffer if it has enough results for a part. Raises like :meth:`flush`."""
        if len(self.keys) >= PART_RECORDS_MAX:
            self.flush()

    def flush(self) -> None:
        """Write all buffered results.

        Raises:
            UserCodeFailure: a result cannot be pickled. The error names its key and type.
        """
        keys, values = self.keys, self.values
        first = 0
        while first < len(keys):
            last = first + estimate_fitting_count(values, first, PART_RECORDS_MAX)
            self._write(keys[first:last], values[first:last])
            first = last
        self.records += len(keys)
        keys.clear()
        values.clear()

    def add_pickled(self, parts: Iterable[tuple[bytes, int]]) -> None:
        """Flush the buffer, and then write parts that are already pickled.

        Each part comes with its number of results. Raises the errors of :meth:`flush`.
        """
        self.flush()
        for data, records in parts:
            self._append(data)
            self.records += records

    def _write(self, keys: list[Any], values: list[Any]) -> None:
        """Encode and write one part. Subclasses override this to store their rows elsewhere."""
        data = self.encode_part(keys, values)
        self.encoded_bytes += len(data)
        self._append(data)

    def encode_part(self, keys: list[Any], values: list[Any]) -> bytes:
        """Return the encoded part without writing it. Raises the errors of :meth:`flush`."""
        try:
            return self._encode(keys, values)
        except MemoryError:
            raise
        except Exception as error:  # A user-defined __reduce__ can raise anything.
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
        """Write the remaining results, and return a description of the output.

        If the output is a file, its block reference has no name yet. The node adds the name.

        Raises:
            UserCodeFailure: see :meth:`flush`.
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
        """Close the file if it is open. This is safe to call after :meth:`finish`."""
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
    """Writes results that are already formatted as text (``writers/formats.py``)."""

    EMPTY_OUTPUT = b""

    def __init__(self, path: Path, format: str, *, digests: bool = True) -> None:
        super().__init__(path, digests=digests)
        self._format = format
        self._packer = make_packer(format)
        self._texts: list[bytes | bytearray] = []
        self._keys_of_texts = 0

    def add(self, keys: int, text: bytes | bytearray) -> None:
        """Buffer the formatted text of several results. ``keys`` is the number of results.

        The text is written after any text that is buffered in ``values``.
        """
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
    """Write the results for these keys in the "lines" format. Requires the C extension.

    This format is meant for large outputs, so the work per key is minimal: C code validates the
    lines and appends them to the text. ``writers/text.py`` does the same for a single key, and
    produces the error messages. Tests check that both agree.

    Returns:
        The number of results.

    Raises:
        Exception: any error from the iterator, or from formatting its most recent result.
    """
    assert compiled is not None
    text = bytearray()
    add_lines = compiled.add_lines
    count = 0
    for count, result in enumerate(results, 1):
        # Fall back to Python if the result is not of a plain type, or is invalid in this format.
        if not add_lines(text, result):
            text += bytes_of_lines([result_to_lines(keys[count - 1], read_iterator(result))])
    writer.add(count, text)
    return count
