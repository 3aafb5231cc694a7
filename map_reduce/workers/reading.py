"""Reads a split as batches of records, and tracks which of them an attempt maps."""

from __future__ import annotations

import io
import math
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property
from itertools import chain, islice
from operator import length_hint
from pathlib import Path
from typing import Any, BinaryIO

from map_reduce.counters import Origin, PerTask
from map_reduce.errors import InputError, InputUnreadableError
from map_reduce.messages.work import (
    HEAVY_S,
    BlockItems,
    BlockText,
    FileText,
    FileTexts,
    InlineItems,
    PartItems,
    Rest,
    Split,
    TextFormat,
    UnreadFiles,
)
from map_reduce.readers import split_reader
from map_reduce.readers.frames import RowsWithBadRecords
from map_reduce.readers.kinds import kind_of
from map_reduce.readers.lines import Lines, PieceAt
from map_reduce.readers.split_reader import files_of, lines_before, texts_of
from map_reduce.tuples import NamedTuple
from map_reduce.util.native import compiled, count_line_ends, lines_of
from map_reduce.workers.functions import LoadedFunctions, Ones
from map_reduce.workers.memory import Pace
from map_reduce.workers.segments import load
from map_reduce.workers.telling import shown


class Batch(NamedTuple):
    """Records: ``keys[i]`` and ``values[i]`` are what map is called with."""

    positions: Sequence[int]
    """Numbers by which records are found again in the split: their keys, if those are numbers."""

    keys: Sequence[Any]  # a range, if they are line numbers or indexes
    values: Sequence[Any]
    bytes_in: int
    """How many bytes of the split were read up to the end of this batch."""

    path: str = ""
    """The file of the records, if they are from one."""

    number: int | None = None
    """The number of a single record in the file or input. For others, keys or positions show it."""

    unit: str = "line"
    """What the numbers in a file count; "" if the record is the whole file."""


class Unread(NamedTuple):
    """Replaces a file that cannot be read, or the rest of it."""

    reason: str


IsBad = Callable[[str, InputError], bool]
"""Whether a file that cannot be read counts as a bad record. Can raise the error instead."""


def batches_of(
    split: Split,
    block: Path | None,
    *,
    keep_bad: bool = False,
    is_bad: IsBad = lambda path, error: True,
) -> Iterator[Batch]:
    """Yield the records of a split. ``block`` is the file with its bytes, if it is a block.

    ``keep_bad``: yield undecodable lines as :class:`Undecodable`, and the unreadable part of a file
    as one :class:`Unread`, if ``is_bad`` agrees.

    Raises:
        InputMissingError, InputUnreadableError, InputChangedError, InputEncodingError: see their
            names; each message names the file.
    """
    if isinstance(split, FileTexts):
        return _of_files(files_of(split), 0, keep_bad, is_bad)
    if isinstance(split, FileText):
        return _of_files((split,), split.first_line, keep_bad, is_bad)
    if isinstance(split, BlockText):
        return _of_block(split, _given(block), keep_bad)
    if isinstance(split, UnreadFiles):
        return _unread(split, keep_bad)
    if isinstance(split, PartItems):
        return _parts(io.BytesIO(split.inline) if split.ref is None else open(_given(block), "rb"))
    data = split.data if isinstance(split, InlineItems) else _given(block).read_bytes()
    return _items(split, data, keep_bad)


class Lump(NamedTuple):
    """Some complete lines of plain text, as they are in a file."""

    data: bytes
    bytes_in: int
    """See Batch."""

    place: str
    """The file's path, and where in it the numbers of lines begin if that is not its beginning."""

    first_line: int
    lines: int


def lumps_of(split: Split, block: Path | None) -> Iterator[Lump | None]:
    """Yield the text of :func:`batches_of` without dividing it into lines. None means that the rest
    is not plain text.

    Raises as that function does, except for bytes that are not UTF-8.
    """
    if isinstance(split, BlockText):
        with open(_given(block), "rb", buffering=0) as file:
            lines = Lines(split.path, split.format, split.start)
            yield from _lumps(lines, _pieces(file), split.path, split.first_line, 0)
        return
    if not isinstance(split, FileText | FileTexts):
        yield None
        return
    bytes_before = 0
    for part in files_of(split):
        for text in texts_of(part):
            place = _place(part, text.path)
            yield from _lumps(text.lines(), text.pieces, place, text.first_line, bytes_before)
        bytes_before += part.end - part.start


def _lumps(
    lines: Lines, pieces: Iterable[PieceAt], place: str, number: int, bytes_before: int
) -> Iterator[Lump | None]:
    if not lines.is_plain or lines.format.rows.kind:
        yield None
        return
    for data, bytes_in in lines.whole(pieces):
        count = count_line_ends(data, 0, len(data)) + (not data.endswith(b"\n"))
        yield Lump(data, bytes_before + bytes_in, place, number, count)
        number += count


def key_of(split: Split, batch: Batch, at: int) -> Any:
    """The key of record number ``at`` of a batch of the split.

    If map does not use it, it may not have got this one (:func:`lines_before`).
    """
    key, before = batch.keys[at], None if is_numbered(split) else lines_before(split)
    return key if before is None else key + before


def name_of(split: Split, batch: Batch, at: int, *, at_once: bool = False) -> str:
    """Describe record number ``at`` of a batch of the split; ``at_once``: without reading."""
    key, path = batch.keys[at], batch.path
    if path:
        if not batch.unit:
            return path
        if type(batch.values) is list and type(batch.values[at]) is Unread:
            return f"{path}, from {batch.unit} {key} on" if key else path
        if at_once or is_numbered(split) or lines_before(split) is None:
            return f"{batch.unit} {key} of {_place(split, path)}"
        return f"{batch.unit} {key_of(split, batch, at)} of {path}"
    keyed = isinstance(split, PartItems) or getattr(split, "keyed", False)
    return f"key {shown(key)}" if keyed else f"item {key}"


def is_numbered(split: Split) -> bool:
    """Whether the split's records have their true numbers. If not, map does not use them."""
    return not isinstance(split, FileText) or split.is_numbered


def _place(split: Split, path: str) -> str:
    """Where the numbers of lines begin."""
    if isinstance(split, FileText) and not split.is_numbered:
        return f"{path} after byte {split.start:,}"
    return path


def origin_of(split: Split, batch: Batch, at: int) -> Origin:
    """The origin of record number ``at`` of a batch of the split."""
    if batch.number is not None:
        return Origin(batch.path, batch.number)
    if batch.path:
        return Origin(batch.path, key_of(split, batch, at))
    if isinstance(split, InlineItems | BlockItems):
        first = split.first_index if split.keyed else 0
        return Origin("", first + batch.positions[at])
    return Origin("", None)


def _given(block: Path | None) -> Path:
    if block is None:
        raise ValueError("the split is a block, and no file with its bytes was handed in")
    return block


def _items(split: InlineItems | BlockItems, data: bytes, keep_bad: bool) -> Iterator[Batch]:
    plain = None if compiled is None else compiled.load_lists(data)
    items = plain or load(data, "the items of the input", InputUnreadableError)
    if type(items) is RowsWithBadRecords and not keep_bad:
        raise items.error()
    if split.picked:
        for at, (key, value, path, number) in enumerate(items):
            yield Batch(range(at, at + 1), [key], [value], len(data), path, number)
    elif split.keyed:
        keys, values = [key for key, _ in items], [value for _, value in items]
        yield Batch(range(len(items)), keys, values, len(data))
    else:
        numbers = range(split.first_index, split.first_index + len(items))
        yield Batch(numbers, numbers, items, len(data))


def _parts(file: BinaryIO) -> Iterator[Batch]:
    """Read pickled ([keys], [values]), one after another (``segments.py``)."""
    with file:
        end = file.seek(0, io.SEEK_END)
        file.seek(0)
        position = 0
        while file.tell() < end:
            what = "the results of the job that is the input"
            keys, values = load(file, what, InputUnreadableError)
            yield Batch(range(position, position + len(keys)), keys, values, file.tell())
            position += len(keys)


# ---------------------------------------------------------------------- text


class LinesOnDemand(Sequence[str]):
    """The lines of ASCII text. The first pass over them is faster than over a list, which is made
    only for other uses. Needs the compiled part.

    Raises:
        ValueError: the text is not ASCII.
    """

    def __init__(self, data: bytes) -> None:
        assert compiled is not None
        self._data = data
        self._unused = [compiled.AsciiLines(data)]
        self._count = length_hint(self._unused[0])

    @cached_property
    def _listed(self) -> list[str]:
        return lines_of(self._data)

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[str]:
        return self._unused.pop() if self._unused else iter(self._listed)

    def __getitem__(self, at: Any) -> Any:
        return self._listed[at]


def _on_demand(data: bytes) -> LinesOnDemand | None:
    try:
        return LinesOnDemand(data)
    except ValueError:
        return None


def _records(
    lines: Lines, pieces: Iterable[PieceAt], number: int
) -> Iterator[tuple[Sequence[int], Sequence[Any], int]]:
    """Do what :meth:`RecordKind.read` does."""
    if compiled is None or not lines.is_plain or lines.format.rows.kind:
        yield from kind_of(lines.format).read(lines, pieces, number)
        return
    for data, bytes_in in lines.whole(pieces):
        some: Sequence[Any]
        if (on_demand := _on_demand(data)) is None:
            some = lines.decoded(data)
        else:
            some = on_demand
            lines.pass_over(data)
        yield range(number, number + len(some)), some, bytes_in
        number += len(some)


def _of_files(
    splits: Iterable[FileText], position: int, keep_bad: bool, is_bad: IsBad
) -> Iterator[Batch]:
    """Read several texts in turn. Record numbers start again in each, but positions continue."""
    bytes_before = 0
    for split in splits:
        texts = texts_of(split)
        path, next_line, begun = split.path, split.first_line, False
        while True:
            try:
                text = next(texts, None)
                if text is None:
                    break
                path, next_line, begun = text.path, text.first_line, True
                lines = text.lines(keep_bad=keep_bad)
                for numbers, records, bytes_in in _records(lines, text.pieces, text.first_line):
                    positions = range(position, position + len(records))
                    read = bytes_before + bytes_in
                    yield _batch(positions, numbers, records, read, path, split.format)
                    next_line, position = numbers[-1] + 1, positions.stop
            except InputError as error:
                if not keep_bad or _misleads(split):
                    raise
                if not is_bad(path, error):
                    break  # the attempt will fail, and another one will try the file
                if split.text_start and not begun:
                    break  # it is in an earlier part, which reports it
                positions, numbers = range(position, position + 1), range(next_line, next_line + 1)
                read = bytes_before + split.end - split.start
                unit = kind_of(split.format).unit or "line"
                yield Batch(positions, numbers, [Unread(str(error))], read, path, unit=unit)
                position += 1
                if path == split.path:
                    break
            if path != split.path:  # it was a file in an archive, which can have more
                path, next_line = split.path, 0
        bytes_before += split.end - split.start


def _batch(
    positions: range,
    numbers: Sequence[int],
    records: Sequence[Any],
    bytes_in: int,
    path: str,
    format: TextFormat,
) -> Batch:
    unit = kind_of(format).unit
    if unit:
        return Batch(positions, numbers, records, bytes_in, path, unit=unit)
    return Batch(positions, [path], records, bytes_in, path, 0, unit)


def _misleads(split: FileText) -> bool:
    """Whether the next part's first row cannot be found if this part cannot be read."""
    return split.format.rows.kind == "csv" and split.end < split.file_size


def _of_block(split: BlockText, block: Path, keep_bad: bool) -> Iterator[Batch]:
    position = split.first_line
    lines = Lines(split.path, split.format, split.start, keep_bad=keep_bad)
    with open(block, "rb", buffering=0) as file:
        for numbers, records, bytes_in in _records(lines, _pieces(file), position):
            positions = range(position, position + len(records))
            yield _batch(positions, numbers, records, bytes_in, split.path, split.format)
            position = positions.stop


def _pieces(file: io.FileIO) -> Iterator[PieceAt]:
    while data := file.read(split_reader.PIECE_BYTES):
        yield data, file.tell()


def _unread(split: UnreadFiles, keep_bad: bool) -> Iterator[Batch]:
    for number, file in enumerate(split.files):
        if not keep_bad:
            raise InputUnreadableError(file.error)
        yield Batch(range(number, number + 1), range(1), [Unread(file.error)], 0, file.path)


# ----------------------------------------------------------------------
# Tracks which records of its split an attempt maps, and gives some back for other attempts.
#
# The mapping thread takes records from an iterator in C. If the records are slow
# (``jobs/scheduler.py``), the watching thread can *give back* those that have not begun: it
# takes all that are left from the same iterator, in one call into C code that nothing can
# interrupt. So each record is taken by exactly one of the two threads, and the records given back
# are the last ones. The mapping thread then sees the end of its stretch, and of its input. A lock
# guards all other shared data; it is taken once for each stretch of records.
#
# **No slow record is mapped twice.** An attempt starts in the fastest way, for example by adding up
# ints (``shortcuts.py``). If a float comes, it starts over in the ordinary way. That costs almost
# nothing if a record takes microseconds, but doubles the time of a simulation. So the pairs of the
# first records are remembered, and of more records as long as these are slow
# (:class:`Remembering`).


class _Read(NamedTuple):
    """The position in the split of a batch as it was read."""

    number: int  # of its first record
    records: int
    bytes_before: int
    bytes_in: int

    def bytes_at(self, at: int) -> int:
        """The bytes of the split before this record. All records count as equally long."""
        size = self.bytes_in - self.bytes_before
        return self.bytes_before + size * at // max(1, self.records)


class RecordRange(NamedTuple):
    """Neighbouring records to map. ``batch`` has the records from number ``start`` of the batch
    that was read up to ``end``, or some of these."""

    batch: Batch
    start: int
    end: int
    read: _Read

    @property
    def number(self) -> int:
        """The number of the first record in the split."""
        return self.read.number + self.start


class Remainder:
    """The rest of a stretch: records still to be taken, and those given back."""

    __slots__ = ("given_back", "values")

    def __init__(self, values: Iterator[Any]) -> None:
        self.values = values
        self.given_back = 0

    def __length_hint__(self) -> int:
        return self.given_back + length_hint(self.values)


NOTHING_LEFT = Remainder(iter([]))

LOOK_AFTER_S = 0.02
"""An attempt that has mapped for less time cannot be judged yet."""

STUCK_S = 0.1
"""A record that takes longer is heavy, even after many light ones."""

REST_S_MIN = 0.05
"""Less work than this is not worth giving to another worker."""


def is_heavy(
    spent_s: float, begun: int, left: float, patience_s: float, at_hand_s: float = 0.0
) -> bool:
    """Whether an attempt should give back the records that it has not begun.

    Args:
        spent_s: since it began the first one.
        begun: records that it has begun.
        left: remaining records, as far as known.
        patience_s: for a record; infinite if the attempt must keep them all.
        at_hand_s: since it began the last one.
    """
    if not begun or not left or spent_s < LOOK_AFTER_S:
        return False
    record_s = spent_s / begun
    if at_hand_s >= STUCK_S:
        record_s = max(record_s, at_hand_s)
    return record_s > patience_s and left * record_s >= REST_S_MIN


class Extent:
    """The records first … last - 1 of a split, or all from the first on.

    Args:
        patience_s: the average time for a record; slower ones are given back.
        size_bytes: the size of the split.
    """

    def __init__(
        self,
        first: int = 0,
        last: int | None = None,
        patience_s: float = math.inf,
        size_bytes: int = 0,
    ) -> None:
        self.rest: Rest | None = None  # what was given back
        self._first = first
        self._last = last
        self._patience_s = patience_s
        self._size_bytes = size_bytes
        self._lock = threading.Lock()
        self._made_s = time.monotonic()
        self._first_bytes = 0  # of the split, before the first record
        self._part: RecordRange | None = None  # the part that is being mapped
        self._left = NOTHING_LEFT  # its remaining records
        self._began_s = 0.0  # when its first record began
        self._since_s: float | None = None  # since when it is mapped; None while more is read
        self._spent_s = 0.0  # time spent on mapping before that
        self._seen = 0, 0.0  # records begun at the last look, and since when

    # ------------------------------------------------------------------ the thread that maps

    def parts(self, batches: Iterator[Batch], pace: Pace | None = None) -> Iterator[RecordRange]:
        """Yield the extent's records, for a first or later pass over the split.

        Args:
            pace: gives the most records of each part when it begins.
        """
        self.close()
        number = bytes_in = 0
        for batch in batches:
            if self._last is not None and number >= self._last:
                return  # one batch late, so that the reader of the batches also sees their end
            read = _Read(number, len(batch.values), bytes_in, batch.bytes_in)
            number, bytes_in = number + read.records, batch.bytes_in
            start = max(0, self._first - read.number)
            end = (
                read.records if self._last is None else min(read.records, self._last - read.number)
            )
            if 0 < start <= end:
                self._first_bytes = read.bytes_at(start)
            while start < end:
                cut = end if pace is None else min(end, start + pace.now)
                yield RecordRange(self._cut(batch, read, start, cut), start, end, read)
                start = cut

    def _cut(self, batch: Batch, read: _Read, start: int, end: int) -> Batch:
        if (start, end) == (0, read.records) and not self._first_bytes:
            return batch
        some = slice(start, end)
        positions, keys, values = batch.positions[some], batch.keys[some], batch.values[some]
        bytes_in = read.bytes_at(end) - self._first_bytes
        told = batch.path, batch.number, batch.unit
        return Batch(positions, keys, values, bytes_in, *told)

    def enter(self, part: RecordRange, left: Remainder) -> bool:
        """Start these records. Returns False if they were given back while they were read."""
        with self._lock:
            if self._last is not None and part.number >= self._last:
                return False
            self._since_s = time.monotonic()
            if self._part is None:
                self._began_s, self._spent_s = self._since_s, 0.0
            self._part, self._left = part, left
            self._seen = -1, 0.0
            return True

    def position(self) -> int:
        """The position of the last record taken, in the current part."""
        with self._lock:
            part = self._part
            return 0 if part is None else len(part.batch.values) - length_hint(self._left) - 1

    def leave(self) -> tuple[int, int]:
        """End the part. Returns how many of its records were given back, and the bytes read up to
        there."""
        with self._lock:
            part, given_back = self._part, self._left.given_back
            assert part is not None
            assert self._since_s is not None
            self._spent_s += time.monotonic() - self._since_s
            self._since_s = None
            end = part.start + len(part.batch.values) - given_back
            return given_back, part.read.bytes_at(end) - self._first_bytes

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Inside the ``with`` block, time counts for no record, and nothing is given back."""
        with self._lock:
            maps = self._since_s is not None
            if self._since_s is not None:
                self._spent_s += time.monotonic() - self._since_s
                self._since_s = None
        try:
            yield
        finally:
            with self._lock:
                if maps:
                    self._since_s = time.monotonic()
                    self._seen = -1, 0.0

    def close(self) -> None:
        """Note that nothing is being mapped, so that nothing can be given back."""
        with self._lock:
            self._part = self._since_s = None

    # ------------------------------------------------------------------ the thread that watches

    def give_back(self, now_s: float) -> Rest | None:
        """Give back the records that have not begun, if that is worthwhile. Returns them.

        Never does so while more is read, however long that takes: others would have to read it too.
        """
        with self._lock:
            part = self._part
            if part is None or self._since_s is None:
                return None
            read, taken = part.read, part.start + len(part.batch.values) - length_hint(self._left)
            begun = read.number + taken - self._first
            end = part.end if self._last is None else min(part.end, self._last - read.number)
            left = end - taken + self._unread(read)
            if self._seen[0] != begun:
                self._seen = begun, now_s
            spent_s, at_hand_s = self._spent_s + now_s - self._since_s, now_s - self._seen[1]
            if not is_heavy(spent_s, begun, left, self._patience_s, at_hand_s):
                return None
            self._left.given_back += len(list(self._left.values))  # in one C call: see above
            taken = part.start + len(part.batch.values) - self._left.given_back
            self._last = read.number + taken
            self.rest = Rest(
                first=self._last,
                known=read.number + part.end,
                kept_bytes=read.bytes_at(taken) - self._first_bytes,
                record_s=spent_s / begun,
                read_s=max(0.0, self._began_s - self._made_s),
            )
            return self.rest

    def _unread(self, read: _Read) -> float:
        """About how many unread records follow within the extent."""
        if self._last is not None or not read.bytes_in:
            return 0.0
        each_bytes = read.bytes_in / (read.number + read.records)
        return max(0, self._size_bytes - read.bytes_in) / each_bytes


# ------------------------------------------------------------------ pairs that are remembered


PAIRS_MAX = 1 << 10
"""If records give more pairs, nothing is remembered."""


class Remembering:
    """A map function that can be called for the same records again, starting at the first one."""

    def __init__(self, function: Callable[[Any, Any], Any]) -> None:
        self.function = function
        self._given: list[Any] | None = []  # for each record; None: not all are remembered
        self._again = 0  # how many of them were asked for again
        self._pairs = 0
        self._began_s = time.monotonic()

    def __call__(self, key: Any, value: Any) -> Any:
        given = self._given
        if given is not None and self._again < len(given):
            self._again += 1
            return given[self._again - 1]
        result = self.function(key, value)
        return result if given is None else self._remembered(result, given)

    def _remembered(self, result: Any, given: list[Any]) -> Any:
        if type(result) in (list, tuple):
            result = snapshot(result)
            self._pairs += len(result)
        elif isinstance(result, Iterator):  # it can be read only once
            pairs = snapshot(islice(result, PAIRS_MAX))
            self._pairs += len(pairs)
            result = _Pairs(pairs) if len(pairs) < PAIRS_MAX else chain(pairs, result)
        else:
            self._pairs = PAIRS_MAX
        if self._pairs < PAIRS_MAX:
            given.append(result)
            self._again += 1
        else:
            self.forget()
        return result

    @property
    def repeats(self) -> bool:
        """Whether the next record was mapped before."""
        return self._given is not None and self._again < len(self._given)

    @property
    def is_heavy(self) -> bool:
        """Whether the remembered records were slow."""
        given = self._given
        return given is not None and time.monotonic() - self._began_s > HEAVY_S * len(given)

    def starts_over(self) -> bool:
        """Start again at the first record. Returns whether all mapped records are remembered, so
        that none is mapped again."""
        self._again = 0
        return self._given is not None

    def forget(self) -> None:
        self._given = None


def snapshot(pairs: Iterable[Any]) -> list[Any]:
    """Return a new list of the pairs, in which those that are lists are copies: map can use its own
    lists again for the next pairs."""
    return [pair[:] if type(pair) is list else pair for pair in pairs]


class _Pairs:
    """The pairs of a generator. Has no length, as a generator has none."""

    def __init__(self, pairs: list[Any]) -> None:
        self._pairs = pairs

    def __iter__(self) -> Iterator[Any]:
        return iter(self._pairs)


def remembering(functions: LoadedFunctions) -> tuple[LoadedFunctions, Remembering]:
    """The same functions with a map function that remembers, and this function."""
    map_ = functions.map
    memory = Remembering(map_.map if isinstance(map_, Ones) else map_)
    if isinstance(map_, PerTask):  # it depends on the records for which it is called
        memory.forget()
        return functions, memory
    return functions._replace(map=Ones(memory) if isinstance(map_, Ones) else memory), memory


def users_own(function: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
    """The user's own map function, without the wrapper that remembers."""
    return function.function if isinstance(function, Remembering) else function


def forgetful(functions: LoadedFunctions, *, is_short: bool = False) -> LoadedFunctions:
    """Stop remembering if it does not pay. Returns the functions to continue with.

    Args:
        is_short: whether memory is short.
    """
    map_ = functions.map
    memory = map_.map if isinstance(map_, Ones) else map_
    if not isinstance(memory, Remembering) or memory.repeats:
        return functions
    if memory.is_heavy and not is_short:
        return functions
    memory.forget()
    own = users_own(memory)
    return functions._replace(map=own if memory is map_ else Ones(own))
