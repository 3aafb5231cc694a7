"""Encodes and reads the files that tasks write: map outputs for reduce tasks, and results.

A map task's output has its partitions one after another, each as a segment; empty partitions have
none. A reduce task gets the segments of neighbouring partitions in one piece.

    ┌ header ─────────────────────────────────────────────┐┌ body ──────────────────────────┐
    │ "MRs1"  partition  keys  values  hashes  bytes  crc ││ pickled (keys, counts, values) │
    └─────────────────────────────────────────────────────┘└────────────────────────────────┘

``values`` holds the values of all keys one after another, and ``counts`` the number for each key
(None: one each, as after a combiner). Two flat lists pickle several times faster than a list for
each key. A key can occur several times, each time with later values
(``partitions.written_as_they_came``).

``hashes`` is the fingerprint (``keys.py``), modulo 2**64, of the keys in the process that wrote
them. If a reader computes another one, the keys' hashes differ between processes, and equal keys
may be in different partitions.
"""

from __future__ import annotations

import functools
import io
import os
import pickle
import struct
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from itertools import chain
from pathlib import Path
from typing import Any, BinaryIO, Literal

from map_reduce.errors import (
    BlockCorruptError,
    ClusterError,
    FunctionError,
    MapReduceError,
    ReduceError,
)
from map_reduce.messages.identifiers import UNCHECKED, new_digest
from map_reduce.messages.work import BlockRef, OutputPart
from map_reduce.pickling.objects import is_read
from map_reduce.tuples import NamedTuple
from map_reduce.util.lazy import Late
from map_reduce.util.native import compiled, kinds_of
from map_reduce.workers.keys import fingerprint_of
from map_reduce.workers.port import LocalSource
from map_reduce.workers.telling import Stopped, shown
from map_reduce.writers.text import line_of, packer, split_format
from map_reduce.writers.values import encoded as bytes_of_lines

TYPE_CHECKING = False  # as in ``util/environment.py``
if TYPE_CHECKING:
    from map_reduce.pickling import pickler
else:
    pickler = Late("map_reduce.pickling.pickler")

MAGIC, ADDED = b"MRs1", b"MRs+"
"""The first bytes of a segment; see :func:`as_sums`."""

HEADER = struct.Struct("<4sIQQQQI")
_COVERED = struct.Struct("<IQQQQ")  # what the checksum covers besides the body
HASHES = 1 << 64

LONG_BYTES = 1 << 16
"""Longer bodies get their checksum from ``isal``, which computes the same ten times faster."""


class Header(NamedTuple):
    partition: int
    keys: int
    values: int
    hashes: int
    body_bytes: int
    crc: int
    added: bool = False


_Lists = tuple[list[Any], "list[int] | None", list[Any]]


class Segment:
    """Keys with their values: ``counts[i]`` of ``values`` belong to ``keys[i]``, or one if None.

    Attributes:
        body: the pickled lists until their first use; then empty.
    """

    __slots__ = ("_lists", "body")

    def __init__(self, keys: list[Any], counts: list[int] | None, values: list[Any]) -> None:
        self._lists: _Lists | None = (keys, counts, values)
        self.body: bytes | memoryview = b""

    @classmethod
    def packed(cls, body: bytes | memoryview) -> Segment:
        """Create a segment that is not unpickled yet."""
        segment = cls([], None, [])
        segment._lists, segment.body = None, body
        return segment

    @property
    def lists(self) -> _Lists:
        """Keys, counts and values. Raises FunctionError if one cannot be unpickled here."""
        if self._lists is None:
            plain = None if compiled is None else compiled.load_lists(self.body)
            keys, counts, values = plain or load(self.body, "keys or values of the job")
            self._lists, self.body = (keys, counts or None, values), b""
        return self._lists

    @property
    def keys(self) -> list[Any]:
        return self.lists[0]

    @property
    def counts(self) -> list[int] | None:
        return self.lists[1]

    @property
    def values(self) -> list[Any]:
        return self.lists[2]


def encoded(partition: int, keys: list[Any], counts: list[int], values: list[Any]) -> bytes:
    """Encode a partition with these keys. ``counts`` has the number of each key's values, and can
    be empty if each has one.

    Raises:
        Exception: whatever user classes raise on being pickled.
    """
    if len(values) == len(keys):  # and no key is without values
        counts = []
    body = dump_lists(keys, counts, values, apart=1)
    return with_header(partition, len(keys), len(values), fingerprint_of(keys), body)


def with_header(partition: int, keys: int, values: int, fingerprint: int, body: bytes) -> bytes:
    """Add the header to a body."""
    fields = (partition, keys, values, fingerprint % HASHES, len(body))
    return HEADER.pack(MAGIC, *fields, _checksum(fields, body)) + body


def as_sums(segment: bytes) -> bytes:
    """The segment, with a mark that its ints were added up without a combiner."""
    return b"".join((ADDED, memoryview(segment)[len(MAGIC) :]))


def header_of(data: bytes, source: str) -> Header:
    """Read the header at the start of ``data``.

    Raises:
        BlockCorruptError: there is no valid header.
    """
    if len(data) < HEADER.size:
        raise BlockCorruptError(f"{source} ends within the header of a segment")
    magic, *fields = HEADER.unpack_from(data)
    if magic not in (MAGIC, ADDED):
        raise BlockCorruptError(f"{source} has no segment where one should begin")
    return Header._make((*fields, magic == ADDED))


def decoded(header: Header, body: bytes | memoryview, source: str) -> Segment:
    """Decode a segment.

    Raises:
        BlockCorruptError: header and body do not match their checksum.
    """
    if _checksum(header[:5], body) != header.crc:
        raise BlockCorruptError(
            f"partition {header.partition} of {source} does not match its checksum"
        )
    return Segment.packed(body)


def _checksum(fields: tuple[int, ...], body: bytes | memoryview) -> int:
    crc32 = zlib.crc32 if len(body) < LONG_BYTES else _fastest_crc32()
    return crc32(body, zlib.crc32(_COVERED.pack(*fields)))


@functools.cache
def _fastest_crc32() -> Callable[[bytes | memoryview, int], int]:
    try:
        from isal import isal_zlib  # late: small jobs would not make up for the import
    except ImportError:  # not available for all machines
        return zlib.crc32
    return isal_zlib.crc32


# ----------------------------------------------------------------------
# The segments that one reduce task reads, by partition.
#
# Only the headers are read in advance. Files are opened, read and closed a segment at a time, so
# neither memory nor open files grow with the number of map tasks.


class UselessSources(Exception):
    """Sources, given by their numbers, are damaged, or have sums that cannot be used."""

    def __init__(self, numbers: Sequence[int], error: MapReduceError) -> None:
        super().__init__(numbers, error)
        self.numbers = numbers
        self.error = error


USELESS_NAMED_MAX = 10_000
"""More sources would not fit in a message. The next attempt finds the others."""

_INTS = frozenset((int, bool))


class _Place(NamedTuple):
    number: int
    header: Header
    body: int  # its offset in the file


class Sources:
    """The segments in ``files``, which are in the order of splits.

    Args:
        names: the names of the files, for messages.

    Raises:
        UselessSources: a file does not consist of segments of ``partitions``, in order.
        OSError: a file cannot be read.
    """

    def __init__(
        self, files: Sequence[LocalSource], names: Sequence[str], partitions: range
    ) -> None:
        self._files = files
        self._names = names
        self._places: dict[int, list[_Place]] = {partition: [] for partition in partitions}
        with closing(_OpenOne()) as opened:
            for number, source in enumerate(files):
                try:
                    self._scan(number, source, opened)
                except BlockCorruptError as error:
                    raise UselessSources([number], error) from error

    def _scan(self, number: int, source: LocalSource, opened: _OpenOne) -> None:
        if not source.length_bytes:
            return
        name = self._names[number]
        position, end = source.offset, source.offset + source.length_bytes
        last = -1
        file = opened.number_of(source.path)
        while position < end:
            header = header_of(os.pread(file, min(HEADER.size, end - position), position), name)
            body = position + HEADER.size
            position = body + header.body_bytes
            if position > end:
                raise BlockCorruptError(f"{name} ends within partition {header.partition}")
            if header.partition < last or header.partition not in self._places:
                raise BlockCorruptError(
                    f"{name} has partition {header.partition}, which is not asked of it here"
                )
            last = header.partition
            self._places[last].append(_Place(number, header, body))

    @property
    def filled(self) -> int:
        """The number of partitions that have segments."""
        return sum(map(bool, self._places.values()))

    def has(self, partition: int) -> bool:
        return bool(self._places[partition])

    def segments(self, partition: int) -> Iterator[tuple[Header, Segment, str]]:
        """Yield the segments of one partition in the order of splits, with the name of each source.

        Raises:
            UselessSources: a segment does not match its checksum, or the ints of other segments
                were added up, and this one has other numbers.
            OSError: a file cannot be read.
        """
        added = [place.number for place in self._places[partition] if place.header.added]
        with closing(_OpenOne()) as opened:
            for number, header, body in self._places[partition]:
                name = self._names[number]
                data = os.pread(opened.number_of(self._files[number].path), header.body_bytes, body)
                try:
                    segment = decoded(header, data, name)
                except BlockCorruptError as error:
                    raise UselessSources([number], error) from error
                if added and not header.added and not _INTS.issuperset(map(type, segment.values)):
                    raise self._useless_sums(self._names[added[0]], name)
                yield header, segment, name

    def _useless_sums(self, added: str, others: str) -> UselessSources:
        places = chain.from_iterable(self._places.values())
        numbers = sorted({place.number for place in places if place.header.added})
        why = (
            f"the ints in {added} were added up early, which can change the last digits of the "
            f"result, because there are other numbers in {others}: the map tasks run again "
            "without early addition"
        )
        return UselessSources(numbers[:USELESS_NAMED_MAX], ClusterError(why))


class _OpenOne:
    """Keeps the last file open, since small map outputs are often in the same file."""

    def __init__(self) -> None:
        self._path: Path | None = None
        self._number = -1

    def number_of(self, path: Path) -> int:
        """The descriptor of the file, until the next call. Raises OSError."""
        if path is not self._path and path != self._path:
            self.close()
            self._number = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            self._path = path
        return self._number

    def close(self) -> None:
        if self._path is not None:
            self._path = None
            os.close(self._number)


# ----------------------------------------------------------------------
# Pickling user objects, with errors that say what to do.
#
# Most data of jobs are lists of scalars, and of tuples and lists of scalars. Compiled code
# (``native/pickles.c``) pickles them several times faster, without the memo by which pickle
# recognises objects that it has already written. But if texts repeat, for example if map gives its
# whole line with every word, the memo keeps the output small.
#
# All other data goes through :mod:`map_reduce.pickling`, which includes classes that other
# processes could not import. Plain pickle would write ``__main__.Point``, but every process has
# another ``__main__``.


SCALARS = frozenset((str, bytes, int, float, bool, type(None)))
_TEXTS = frozenset((str, bytes))
PIECE_BYTES = 4 << 20
"""The approximate limit of a pickle. A reader needs only a few times this much memory."""
_SAMPLES = 16
_LOOKED_AT_MIN, _LOOKED_AT_SHARE = 1 << 10, 8


def dump_lists(*lists: list[Any], apart: int = 0, unread: bool = False) -> bytes:
    """Pickle a tuple of lists. In each of the first ``apart`` lists, no object occurs twice.

    ``unread``: leave out the items of iterators, so that these can still be read.

    Raises:
        Exception: whatever user classes raise on being pickled.
    """
    if compiled is not None and not any(map(_repeats_objects, lists[apart:])):
        data = compiled.dump_lists(lists)
        if data is not None:
            return data
    return dumps_unread(lists) if unread else dumps(lists)


def at_a_time(values: list[Any], first: int, most: int, bytes_max: int = PIECE_BYTES) -> int:
    """How many ``values`` from ``first`` on fit into a pickle of about ``bytes_max``.

    Estimated from a few of them; between 1 and ``most``.
    """
    count = min(len(values) - first, most)
    if count <= 1:
        return count
    samples = min(_SAMPLES, 1 + count // 64)
    sample = values[first : first + count : -(-count // samples)]
    try:
        each = len(dump_lists(sample, unread=True)) / len(sample)
    except MemoryError:
        raise
    except Exception:  # noqa: BLE001  pickling all values will report it
        return count
    return max(1, min(count, int(bytes_max / each)))


def load(
    data: bytes | memoryview | BinaryIO, what: str, kind: type[MapReduceError] = FunctionError
) -> Any:
    """Unpickle ``data``, or the next pickle in a file. ``what`` describes it in messages.

    Raises:
        kind: the data does not unpickle in this process.
    """
    try:
        return pickle.loads(data) if isinstance(data, bytes | memoryview) else pickle.load(data)
    except ModuleNotFoundError as error:
        raise kind(
            f"{what} cannot be unpickled: they need the module {error.name!r}, which is not "
            "installed on this node; install it on every node, or, if it is your own module, "
            "import it at the top of the script, so that it is sent to the nodes"
        ) from error
    except (ImportError, AttributeError) as error:
        raise kind(
            f"{what} cannot be unpickled: {error}; does this node have another version of that "
            "module than the machine that submitted the job?"
        ) from error
    except MemoryError:
        raise
    except (Exception, SystemExit) as error:  # modules are imported here, and can do anything
        raise kind(f"{what} cannot be unpickled: {type(error).__name__}: {error}") from error


def told_of_unpicklable(value: Any, role: str, why: str) -> str:
    """Say that a key or value from map cannot be sent, and what to return instead."""
    return (
        f"a {role} of type {type(value).__name__} cannot be sent to another process ({why}); "
        "return plain data instead, such as text, a number or a tuple"
    )


def pickles(value: Any) -> str:
    """Why ``value`` cannot be pickled, or "" if it can."""
    try:
        dumps_unread(value)
    except Exception as error:  # noqa: BLE001  user classes can raise anything
        return f"{type(error).__name__}: {error}"
    return ""


def _repeats_objects(values: list[Any]) -> bool:
    """Whether the values need pickle's memo: to stay small, or so that a list that is among them
    twice is one list after loading, too."""
    if _repeats_texts(values):
        return True
    if list not in kinds_of(values):
        return False
    lists = [id(value) for value in values if type(value) is list]
    return len(set(lists)) < len(lists)


def _repeats_texts(values: list[Any]) -> bool:
    """Whether the same text objects occur again and again, and would be written each time.

    Only a part of many values is checked. In a part, at least that share of the repeated objects
    meets an equal one.
    """
    if not values or type(values[0]) not in _TEXTS:
        return False
    looked_at = max(min(len(values), _LOOKED_AT_MIN), len(values) // _LOOKED_AT_SHARE)
    twice = looked_at - len(set(map(id, values[:looked_at])))
    return twice / looked_at > 0.1 * looked_at / len(values)


# ----------------------------------------------------------------------
# Pickling iterators as lists of their items.
#
# A generator cannot be pickled, and other iterators are of little use once they are pickled: they
# can be read only once. So the results of reduce, and anything in them or in the values of map, can
# be iterators or views such as ``counts.values()``, and arrive as lists. Endless iterators
# (``itertools.count``) stay as they are.
#
# An iterator can be read only once, so only :func:`dumps` reads it, when it is written.
# :func:`dumps_unread` is for measuring values, or checking whether they pickle.


def read_iterator(value: Any) -> Any:
    """The value, or the list of its items if it is an iterator. Raises what the iterator raises."""
    return list(value) if is_read(type(value)) else value


def dumps(value: Any) -> bytes:
    """Pickle a value, with the items of its iterators. Raises what either raises."""
    return pickler.dump_bytes(value, pickler.ReadingPickler)


def dumps_unread(value: Any) -> bytes:
    """Pickle a value with nothing in place of its iterators, which are not read."""
    return pickler.dump_bytes(value, pickler.NotReadingPickler)


# ----------------------------------------------------------------------
# Writes the results of a reduce task, in parts of limited size.
#
#     ┌ part ─────────────────────┐┌ part ─────────────────────┐┌ …
#     │ pickled ([keys], [values]) ││ pickled ([keys], [values]) ││
#     └───────────────────────────┘└───────────────────────────┘└ …
#
# A pickle marks its own end, so the parts simply follow one another, and a reader
# (``client/handle.py``) holds one at a time. Few results form one part, which is sent in the
# outcome itself. More go to a file as they are made.


INLINE_BYTES_MAX = 64 << 10
"""Results up to this size are sent in the outcome itself."""

PART_RECORDS_MAX = 1 << 16


class ResultWriter:
    """Collects results, and writes them when there are many.

    Attributes:
        keys, values: results not written yet, to which callers append.
        records: how many results were written.

    Args:
        path: the file for results of more than ``INLINE_BYTES_MAX``.
        digests: whether to compute that file's digest.
    """

    nothing = dump_lists([], [])
    """The bytes if there are no results."""

    def __init__(self, path: Path, *, digests: bool = True) -> None:
        self.keys: list[Any] = []
        self.values: list[Any] = []
        self.records = 0
        self.bytes = 0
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
            Stopped: a result does not pickle; the error names its key and type.
        """
        keys, values = self.keys, self.values
        first = 0
        while first < len(keys):
            last = first + at_a_time(values, first, PART_RECORDS_MAX)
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
            self._put(data)
            self.records += records

    def _write(self, keys: list[Any], values: list[Any]) -> None:
        try:
            data = self._encoded(keys, values)
        except MemoryError:
            raise
        except Exception as error:  # a user's __reduce__ can raise anything
            raise _unpicklable(keys, values, error) from error
        self._put(data)

    def _put(self, data: bytes) -> None:
        self.bytes += len(data)
        if self._file is None:
            if self.bytes <= INLINE_BYTES_MAX:
                self._inline += data
                return
            self._file = open(self._path, "wb")  # noqa: SIM115  closed by close()
            data, self._inline = self._inline + data, b""
        self._file.write(data)
        if self._digest is not None:
            self._digest.update(data)

    def _encoded(self, keys: list[Any], values: list[Any]) -> bytes:
        return dump_lists(keys, values, apart=1)

    def finish(self) -> OutputPart:
        """Write the rest. If there is a file, the part's ref has no name: the node adds it.

        Raises:
            Stopped: as :meth:`flush`.
            OSError: the file cannot be written.
        """
        self.flush()
        if self._file is None:
            inline = self._inline or self.nothing
            self.bytes = len(inline)
            return OutputPart(self.records, inline, None)
        self._file.close()
        digest = UNCHECKED if self._digest is None else self._digest.digest()
        return OutputPart(self.records, b"", BlockRef("", self.bytes, digest))

    def close(self) -> None:
        """Close the file in any case. Harmless after :meth:`finish`."""
        if self._file is not None:
            self._file.close()


def _unpicklable(keys: list[Any], values: list[Any], error: Exception) -> Stopped:
    for key, value in zip(keys, values, strict=True):
        if why := pickles(value):
            return Stopped(
                ReduceError,
                f"from reduce, for key {shown(key)}: {shown(value)}",
                f"reduce returned a {type(value).__name__}, which cannot be sent to "
                f"another process ({why}); return plain data, such as a number, a str, "
                "a list or a dict",
                unpicklable=True,
            )
    return Stopped(ReduceError, "from reduce", original=error)


# ----------------------------------------------------------------------
# Results as text, written by the reduce tasks.
#
# In a job with ``save_as``, the text of a key's result replaces the result at once, as if reduce
# had returned it. So if a result does not fit the format, reduce fails at that key, with the usual
# messages, retries and left-out records. The task's output is then the bytes of a file, which no
# process has to unpickle and encode again. It is committed like all results, so there is one file
# for each task, however many attempts it had.


Form = Literal["jsonl", "text", "csv", "csv-raw", "lines", "parquet"]
Packing = Literal["", "gz", "zst"]


class Formatted:
    """A reduce function that returns its result as text in this format; for Parquet, the result
    itself if it fits."""

    def __init__(self, reduce: Callable[[Any, Any], Any], format: str) -> None:
        self.reduce = reduce
        self.form: Form
        self.packing: Packing
        self.form, self.packing = split_format(format)  # type: ignore[assignment]
        self._line = _line_of(self.form)

    def __call__(self, key: Any, values: Any) -> Any:
        return self.text(key, self.reduce(key, values))

    def text(self, key: Any, result: Any) -> Any:
        """A result as it is written to the file."""
        return self._line(key, read_iterator(result))


def _line_of(form: str) -> Callable[[Any, Any], Any]:
    if form != "parquet":
        return line_of(form)
    from map_reduce.writers.arrow import fitting  # late: few jobs write Parquet

    return fitting


def format_of(reduce: Any) -> Form | None:
    """The text format of a function's results, or None if it has none."""
    return reduce.form if isinstance(reduce, Formatted) and reduce.form != "parquet" else None


def unformatted(function: Any) -> Any:
    """The user's own reduce function."""
    return function.reduce if isinstance(function, Formatted) else function


class TextWriter(ResultWriter):
    """A ResultWriter whose values are the text of each key in turn."""

    nothing = b""

    def __init__(
        self, path: Path, form: Form, packing: Packing = "", *, digests: bool = True
    ) -> None:
        super().__init__(path, digests=digests)
        self._form = form
        self._packing = packing
        self._packer = packer(packing) if packing else None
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
            self._put(b"".join(self._texts))
            self.records += self._keys_of_texts
            self._texts.clear()
            self._keys_of_texts = 0

    def _encoded(self, keys: list[Any], values: list[Any]) -> bytes:
        return bytes_of_lines(values)

    def _put(self, data: bytes) -> None:
        super()._put(data if self._packer is None else self._packer.compress(data))

    def finish(self) -> OutputPart:
        self.flush()
        if self._packer is not None:
            super()._put(self._packer.flush())
        part = super().finish()
        return OutputPart(part.records, part.inline, part.ref, self._form, self._packing)


class TableWriter(ResultWriter):
    """A ResultWriter that writes the results as a Parquet file at the end, since only then the type
    of each column is known."""

    def finish(self) -> OutputPart:
        """See ResultWriter. Also raises Stopped if the results have no common columns."""
        from map_reduce.writers.arrow import (
            table_of,  # late, as above
            write_parquet,  # late, as above
        )

        made = super().finish()

        def tables() -> Iterator[Any]:
            with io.BytesIO(made.inline) if made.ref is None else open(self._path, "rb") as file:
                while file.tell() < size:
                    yield table_of(*load(file, "the results"))

        size = self.bytes
        path = self._path.with_name(f"{self._path.name}.parquet")
        try:
            write_parquet(path, tables)
        except MapReduceError as error:
            raise Stopped(ReduceError, "from reduce", original=error) from error
        self.bytes = path.stat().st_size
        path.replace(self._path)
        if self.bytes <= INLINE_BYTES_MAX:
            data = self._path.read_bytes()
            self._path.unlink()
            return OutputPart(made.records, data, None, "parquet")
        digest = new_digest()
        with open(self._path, "rb") as file:
            while data := file.read(PIECE_BYTES):
                digest.update(data)
        ref = BlockRef("", self.bytes, digest.digest())
        return OutputPart(made.records, b"", ref, "parquet")


def writer_for(reduce: Any, path: Path, *, digests: bool = True) -> ResultWriter:
    """The writer for the results of this reduce function."""
    if isinstance(reduce, Formatted) and reduce.form == "parquet":
        return TableWriter(path, digests=False)  # it computes that of the finished file
    if isinstance(reduce, Formatted):
        return TextWriter(path, reduce.form, reduce.packing, digests=digests)
    return ResultWriter(path, digests=digests)


# ----------------------------------------------------------------------
# Results as lines, written by compiled code.
#
# The format "lines" is for many results, so there are few steps for each key: reduce is called, and
# compiled code checks its lines and adds them to the text. ``writers/text.py`` does the same for one key
# and explains errors. Tests compare both.


def write_lines(
    reduce: Callable[[Any, Any], Any],
    taken: Iterator[Any],
    lists: list[Any],
    results: TextWriter,
) -> None:
    """Reduce all keys. Needs the compiled part.

    Args:
        taken: yields the keys in turn, one before each call of ``reduce``.
        lists: the values of each key.

    Raises:
        Exception: whatever reduce or the format raises for the last key taken.
    """
    assert compiled is not None
    line, made, add_lines = line_of("lines"), bytearray(), compiled.add_lines
    for key, values in zip(taken, lists, strict=True):
        result = reduce(key, values)
        if not add_lines(made, result):  # it is not plain, or does not fit
            made += bytes_of_lines([line(key, read_iterator(result))])
    results.add(len(lists), made)
