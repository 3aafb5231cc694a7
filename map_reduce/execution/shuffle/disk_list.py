"""Stores the values of one key on disk, for reduce, if they do not fit in memory.

    append, extend ──▶ DiskValuesBuilder ──▶ chunks in a file: [v v v …][v v v …][v v …]
                            │
                            └─ view() ──▶ DiskValues, for the user: a list that reads them on demand

:class:`DiskValues` behaves like a list, both for ``isinstance`` and in all its operations. Its
items are described by *runs*. A run is either a range of the file or an in-memory list of values
that were added later. Slicing, concatenating, extending and reversing only create new runs, without
reading the file::

    values                      runs    file 0 … 999,999
    values[2:] + ["x"]                  file 2 … 999,999 │ ["x"]
    values.insert(5, "y")               file 0 … 4 │ ["y"] │ file 5 … 999,999

``value_file.py`` explains how changes to mutable values are preserved.

**C functions can read a list without calling its methods.** Most of them do so only for exact
lists, and iterate over subclasses. Others read the length of the underlying list (``array.array``),
or even its items (``heapq.heapify``). The list underlying a :class:`DiskListValues` therefore has
the correct length, and is filled with placeholders that raise a helpful error on any use. If even
the placeholders do not fit in memory, we use a :class:`DiskValues`, which C functions do not accept
as a list.
"""

from __future__ import annotations

import operator
import sys
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Container, Iterable, Iterator, MutableSequence
from contextlib import suppress
from functools import partial
from heapq import merge
from itertools import accumulate, chain, islice, repeat
from types import FrameType
from typing import Any, NoReturn, SupportsIndex

from map_reduce.execution.diagnostics.error_text import format_value
from map_reduce.execution.shuffle.serialization import estimate_fitting_count
from map_reduce.execution.shuffle.value_file import ValueChunk, ValueFile, ValuesVersion

VALUES_MAX = 1 << 13
"""Maximum number of values per chunk."""

VALUE_CHUNK_BYTES_MAX = 1 << 19
"""Approximate size limit of a chunk. It is small because reading one value loads a whole chunk."""

INITIAL_BUFFER_VALUES = 1 << 8
"""Number of values to buffer before the first write, while their size is still unknown."""

RUNS_MAX = 1 << 8
"""Maximum number of runs in a disk-backed list.

If edits split a list into more runs, the whole list is loaded into memory.
"""

SORT_BATCH_VALUES = 1 << 17
"""Maximum number of values that are sorted in memory at a time."""

SORT_BATCH_BYTES = 8 << 20
"""Approximate limit on the pickled size of the values that are sorted in memory at a time."""

FAN_IN = 16
"""Maximum number of sorted runs to merge at a time."""

_Read = Callable[[ValueChunk, Any], Any]
"""A function that reads the value at an index of a chunk, or the values in a slice of it."""


class _ChunkList:
    """An append-only sequence of values that is stored as chunks in a file."""

    __slots__ = ("bytes", "ends", "file", "pieces", "version")

    def __init__(self, file: ValueFile) -> None:
        self.file = file
        self.version = ValuesVersion()
        self.pieces: list[ValueChunk] = []
        # For each chunk, the cumulative number of values up to its end.
        self.ends: list[int] = []
        self.bytes = 0

    def __len__(self) -> int:
        return self.ends[-1] if self.ends else 0

    def add(self, values: list[Any], pinned: Container[int]) -> int:
        """Append the values atomically, and return the number of values in the last chunk.

        If this raises, no value is added. See :meth:`ValueFile.write` for ``pinned`` and the
        errors.
        """
        new_chunks: list[tuple[ValueChunk, int]] = []
        first = count = 0
        while first < len(values):
            count = estimate_fitting_count(values, first, VALUES_MAX, VALUE_CHUNK_BYTES_MAX)
            new_chunks.append(
                (self.file.write(values[first : first + count], self.version, pinned), count)
            )
            first += count
        for chunk, count in new_chunks:
            self.pieces.append(chunk)
            self.ends.append(len(self) + count)
            self.bytes += chunk.place[1]
        return count

    def find(self, position: int) -> tuple[ValueChunk, int, int]:
        """Return the chunk that holds a value, the value's index in it, and the chunk's length."""
        number = bisect_right(self.ends, position)
        before = self.ends[number - 1] if number else 0
        return self.pieces[number], position - before, self.ends[number] - before


class DiskValuesBuilder:
    """Collects a key's values on disk. It replaces the key's list in ``Groups``.

    Args:
        pinned: the ids of the values that user code might still reference.
    """

    def __init__(self, file: ValueFile, pinned: Container[int] = ()) -> None:
        self._pinned = pinned
        self._chunks = _ChunkList(file)
        self._in_memory: list[Any] = []
        self._buffer_max = INITIAL_BUFFER_VALUES

    def append(self, value: Any) -> None:
        self._in_memory.append(value)
        if len(self._in_memory) >= self._buffer_max:
            self._write()

    def extend(self, values: Iterable[Any]) -> None:
        values = iter(values)
        while chunk := list(islice(values, self._buffer_max - len(self._in_memory))):
            self._in_memory += chunk
            if len(self._in_memory) >= self._buffer_max:
                self._write()

    def __len__(self) -> int:
        return len(self._chunks) + len(self._in_memory)

    def view(self) -> DiskValues:
        """Return all values as a list for reduce. No values can be added afterwards."""
        return _new_user_list(self._chunks.file, [self.finish()])

    def finish(self) -> _FileRange:
        """Flush the buffered values, and return the file range that covers all values."""
        self._write()
        return _FileRange(self._chunks)

    def _write(self) -> None:
        if self._in_memory:
            count = self._chunks.add(self._in_memory, self._pinned)
            self._buffer_max = min(VALUES_MAX, max(INITIAL_BUFFER_VALUES // 8, 2 * count))
            self._in_memory.clear()


class _FileRange:
    """A lazy slice of the values in a file, defined by a range of indices."""

    __slots__ = ("pieces", "range")

    def __init__(self, pieces: _ChunkList, source: range | None = None) -> None:
        self.pieces = pieces
        self.range = range(len(pieces)) if source is None else source

    def __len__(self) -> int:
        return len(self.range)

    def __getitem__(self, index: slice) -> _FileRange:
        return _FileRange(self.pieces, self.range[index])

    def read_item(self, at: int) -> Any:
        chunk, position, _ = self.pieces.find(self.range[at])
        return self.pieces.file.cache.read(chunk, position)

    def read_chunk(self, at: int, most: int, read: _Read) -> list[Any]:
        """Read up to ``most`` values from index ``at``, stopping at the end of their chunk.

        The result is a new list with at least one value.
        """
        chunk, first, length = self.pieces.find(self.range[at])
        step = self.range.step
        remaining = length - 1 - first if step > 0 else first
        end = first + step * min(most, len(self.range) - at, remaining // abs(step) + 1)
        values: list[Any] = read(chunk, slice(first, end if end >= 0 else None, step))
        return values

    def can_append_in_place(self, file: ValueFile) -> bool:
        """Return whether this range can be extended by appending to its chunks in ``file``."""
        is_last = self.range.step == 1 and self.range.stop == len(self.pieces)
        return is_last and self.pieces.file is file

    @property
    def bytes(self) -> int:
        """The approximate size of the values in the file."""
        return len(self.range) * self.pieces.bytes // max(1, len(self.pieces))


_Run = _FileRange | list[Any]


class DiskValues:
    """A disk-backed list of the values of a key that has too many values for memory.

    It supports all list operations. Functions that build an in-memory copy still need the memory
    for it, for example ``sorted(values)``, ``list(values)`` and ``json.dumps(values)``. In
    contrast, ``values.sort()`` sorts on disk.
    """

    def __init__(self, file: ValueFile, runs: list[_Run]) -> None:
        self._file = file
        self._readers: dict[int, tuple[list[Any], Iterator[Any]]] = {}
        self._set(runs)

    def _set(self, runs: list[_Run]) -> None:
        self._runs = [run for run in runs if len(run)]
        self._ends = list(accumulate(map(len, self._runs)))
        self._on_change()

    def _on_change(self) -> None:
        """Discard the values that iterators have read ahead, since the list has changed."""
        for values, iterator in list(self._readers.values()):
            del values[len(values) - operator.length_hint(iterator) :]

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return list

    def __len__(self) -> int:
        return self._ends[-1] if self._ends else 0

    def _iter_batches(self, at: int = 0, read: _Read | None = None) -> Iterator[list[Any]]:
        """Yield the values in batches, starting at index ``at``."""
        while at < len(self):
            chunk = self._read_batch(at, VALUES_MAX, read)
            yield chunk
            at += len(chunk)

    def _read_batch(self, at: int, most: int, read: _Read | None = None) -> list[Any]:
        run, at = self._find(at)
        if isinstance(run, list):
            return run[at : at + most]
        return run.read_chunk(at, most, read or self._file.cache.read)

    def _read_batch_backwards(self, at: int, most: int) -> list[Any]:
        """Read up to ``most`` values backwards, starting at index ``at``."""
        runs = self._slice_runs(range(at, max(-1, at - most), -1))
        return DiskValues(self._file, runs)._read_batch(0, most)

    def _iterators(self, at: int, step: int) -> Iterator[Iterator[Any]]:
        """Yield an iterator for each batch of values.

        If the list is modified, the current iterator stops early.
        """
        most = VALUES_MAX
        while 0 <= at < len(self):
            values = (
                self._read_batch(at, most) if step > 0 else self._read_batch_backwards(at, most)
            )
            iterator = iter(values)
            length = len(values)
            self._readers[id(values)] = values, iterator
            try:
                yield iterator
            finally:
                del self._readers[id(values)]
            at += step * len(values)
            most = min(VALUES_MAX, 2 * most) if len(values) == length else max(1, len(values))

    def _find(self, at: int) -> tuple[_Run, int]:
        """Return the run that contains index ``at``, and the corresponding index in the run."""
        number = bisect_right(self._ends, at)
        run = self._runs[number]
        return run, at - self._ends[number] + len(run)

    def __iter__(self) -> Iterator[Any]:
        return chain.from_iterable(self._iterators(0, 1))

    def __reversed__(self) -> Iterator[Any]:
        return chain.from_iterable(self._iterators(len(self) - 1, -1))

    def __getitem__(self, index: Any) -> Any:
        if not isinstance(index, slice):
            run, at = self._find(self._position(index, "list index out of range"))
            return run[at] if isinstance(run, list) else run.read_item(at)
        runs = self._slice_runs(range(len(self))[index])
        if sum(run.bytes for run in runs if isinstance(run, _FileRange)) > VALUE_CHUNK_BYTES_MAX:
            return _new_user_list(self._file, runs)
        return [*DiskValues(self._file, runs)]

    def _position(self, index: SupportsIndex, message: str) -> int:
        try:
            return range(len(self))[index]
        except IndexError:
            raise IndexError(message) from None

    def _slice_runs(self, wanted: range) -> list[_Run]:
        """Return new runs that cover the indices in ``wanted``."""
        runs: list[_Run] = []
        ends = [0, *self._ends]
        numbers = range(len(self._runs))
        sign = 1 if wanted.step > 0 else -1
        for number in numbers[::sign]:
            run = self._runs[number]
            first = ends[number]
            last = ends[number + 1] - 1
            if sign < 0:
                first, last = last, first
            begin = bisect_left(wanted, sign * first, key=sign.__mul__)
            end = bisect_right(wanted, sign * last, key=sign.__mul__)
            if begin < end:
                inside = wanted[begin:end]
                start, stop = inside.start - ends[number], inside.stop - ends[number]
                runs.append(run[start : stop if stop >= 0 else None : inside.step])
        return runs

    def __contains__(self, value: object) -> bool:
        return any(value in chunk for chunk in self._iter_batches())

    def index(
        self, value: Any, start: SupportsIndex = 0, stop: SupportsIndex = sys.maxsize, /
    ) -> int:
        first, last, _ = slice(start, stop).indices(len(self))
        for chunk in self._iter_batches(first):
            if first >= last:
                break
            with suppress(ValueError):
                return first + chunk.index(value, 0, last - first)
            first += len(chunk)
        raise ValueError(f"{format_value(value)} is not in list")

    def count(self, value: Any, /) -> int:
        return sum(chunk.count(value) for chunk in self._iter_batches())

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, list):
            return NotImplemented
        return len(self) == len(other) and bool(self._compare(operator.eq, other))

    def __ne__(self, other: object) -> bool:
        return NotImplemented if not isinstance(other, list) else not self == other

    def __lt__(self, other: list[Any]) -> bool:
        return self._compare(operator.lt, other)  # type: ignore[no-any-return]

    def __le__(self, other: list[Any]) -> bool:
        return self._compare(operator.le, other)  # type: ignore[no-any-return]

    def __gt__(self, other: list[Any]) -> bool:
        return self._compare(operator.gt, other)  # type: ignore[no-any-return]

    def __ge__(self, other: list[Any]) -> bool:
        return self._compare(operator.ge, other)  # type: ignore[no-any-return]

    def _compare(self, compare: Callable[[Any, Any], Any], other: object) -> Any:
        if not isinstance(other, list):
            return NotImplemented
        for mine, theirs in zip(self, other, strict=False):
            if not (mine is theirs or mine == theirs):
                return compare(mine, theirs)
        return compare(len(self), len(other))

    def __repr__(self) -> str:
        return f"[{', '.join(map(repr, self))}]"

    def __str__(self) -> str:
        # Otherwise, json.dumps(values, default=str) would write all values as a single string.
        _raise_needs_list()

    def __arrow_array__(self, type: Any = None) -> Any:
        # Only pyarrow calls this method, so the module is already imported.
        return sys.modules["pyarrow"].array(list(self), type)

    def __sizeof__(self) -> int:
        return object.__sizeof__(self)

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[Any, ...]:
        # Pickle as a plain list, which is what other processes receive.
        return list, (), None, iter(self)

    def copy(self) -> list[Any]:
        return self[:]  # type: ignore[no-any-return]

    __copy__ = copy

    def _concatenate(self, *lists: Any) -> DiskValues:
        runs = [
            source._slice_runs(range(len(source)))
            if isinstance(source, DiskValues)
            else [source[:]]
            for source in lists
        ]
        return _new_user_list(self._file, [*chain.from_iterable(runs)])

    def __add__(self, other: Any) -> Any:
        return self._concatenate(self, other) if isinstance(other, list) else NotImplemented

    def __radd__(self, other: Any) -> Any:
        if not isinstance(other, list):
            return NotImplemented
        if _is_in_place_add(sys._getframe(1)):
            other.extend(self)
            return other
        return self._concatenate(other, self)

    def __mul__(self, times: SupportsIndex) -> Any:
        return self._concatenate(*[self] * operator.index(times))

    __rmul__ = __mul__

    def _replace(self, start: int, stop: int, values: list[Any]) -> None:
        """Implement ``self[start:stop] = values``."""
        number = bisect_right(self._ends, start)
        if number < len(self._runs) and stop <= self._ends[number]:
            run = self._runs[number]
            before = self._ends[number] - len(self._runs[number])
            if isinstance(run, list):
                run[start - before : stop - before] = values
                self._set(self._runs)
                return
        rest = self._slice_runs(range(stop, len(self)))
        self._set([*self._slice_runs(range(start)), values, *rest])
        if len(self._runs) > RUNS_MAX:
            self._load_all()

    def _load_all(self) -> None:
        """Load all values into memory."""
        try:
            self._set([[*self]])
        except MemoryError as error:
            raise MemoryError(
                f"this key has {len(self):,} values. They do not fit in memory, so they cannot be "
                "changed in place: create new values in a loop instead, as in "
                "(change(value) for value in values)"
            ) from error

    def __setitem__(self, index: Any, value: Any) -> None:
        if not isinstance(index, slice):
            at = self._position(index, "list assignment index out of range")
            self._replace(at, at + 1, [value])
            return
        start, stop, step = index.indices(len(self))
        if step == 1:
            self._replace(start, max(start, stop), [*value])
            return
        self._load_all()
        self._in_memory[index] = value
        self._on_change()

    def __delitem__(self, index: Any) -> None:
        if not isinstance(index, slice):
            at = self._position(index, "list assignment index out of range")
            self._replace(at, at + 1, [])
            return
        start, stop, step = index.indices(len(self))
        if step == 1:
            self._replace(start, max(start, stop), [])
            return
        self._load_all()
        del self._in_memory[index]
        self._set(self._runs)

    @property
    def _in_memory(self) -> list[Any]:
        """The plain list of all values. Only valid after :meth:`_load_all`."""
        values: Any = self._runs[0] if self._runs else []
        return values  # type: ignore[no-any-return]

    def insert(self, index: SupportsIndex, value: Any, /) -> None:
        at = slice(index, None).indices(len(self))[0]
        self._replace(at, at, [value])

    def pop(self, index: SupportsIndex = -1, /) -> Any:
        at = self._position(index, "pop index out of range" if self else "pop from empty list")
        value = self[at]
        self._replace(at, at + 1, [])
        return value

    def remove(self, value: Any, /) -> None:
        try:
            at = self.index(value)
        except ValueError:
            raise ValueError("list.remove(x): x not in list") from None
        self._replace(at, at + 1, [])

    def clear(self) -> None:
        self._set([])

    def reverse(self) -> None:
        self._set(self._slice_runs(range(len(self))[::-1]))

    def append(self, value: Any, /) -> None:
        self.extend((value,))

    def extend(self, values: Iterable[Any], /) -> None:
        values = iter(self[:] if values is self else values)
        while chunk := [*islice(values, VALUES_MAX)]:
            last = self._runs[-1] if self._runs else None
            if not isinstance(last, list):
                self._set([*self._runs, chunk])
                continue
            last += chunk
            self._ends[-1] += len(chunk)
            self._on_change()
            if len(last) % VALUES_MAX < len(chunk):
                self._spill_last_run()

    def _spill_last_run(self) -> None:
        """Move the last run, which holds appended values, to disk if it can be pickled."""
        *runs, added = self._runs
        assert isinstance(added, list)
        pieces = _ChunkList(file := self._file.writable_file())
        first = 0
        if runs and isinstance(before := runs[-1], _FileRange) and before.can_append_in_place(file):
            runs.pop()
            pieces = before.pieces
            first = before.range.start
        # Pickling a user's class can raise any exception. The run then stays in memory.
        with suppress(Exception):
            pieces.add(added, set(map(id, added)))
            self._set([*runs, _FileRange(pieces, range(first, len(pieces)))])

    def __iadd__(self, other: Iterable[Any]) -> Any:  # type: ignore[misc]
        self.extend(other)
        return self

    def __imul__(self, times: SupportsIndex) -> Any:
        self._set((self * times)._runs)
        return self

    def sort(self, *, key: Callable[[Any], Any] | None = None, reverse: bool = False) -> None:
        in_order = partial(sorted, key=key, reverse=reverse)
        self.sort_with(in_order, lambda: key, descending=reverse)

    def sort_with(
        self,
        sort: Callable[[list[Any]], list[Any]],
        choose_merge_key: Callable[[], Callable[[Any], Any] | None],
        *,
        descending: bool = False,
    ) -> None:
        """Sort the values with an external merge sort, which loads one batch at a time.

        Args:
            sort: a function that returns a sorted batch.
            choose_merge_key: called after all batches are sorted. It returns the key function for
                merging the batches, or None.

        Raises:
            Exception: any exception that the comparisons raise.
        """
        cache = self._file.cache
        file = self._file.create_sibling()
        pinned = cache.flush()
        pinned.update(
            (id(item), item) for run in self._runs if isinstance(run, list) for item in run
        )
        runs: list[DiskValues] = []
        part: list[Any] = []
        most = self._sort_batch_size()
        for chunk in chain(self._iter_batches(read=cache.peek), [None]):
            if chunk is not None:
                part += chunk
            if len(part) >= most or (chunk is None and part):
                runs.append(_write_list(file, sort(part), pinned))
                part = []
        key = choose_merge_key()
        while len(runs) > 1:
            # Each merge pass writes a new file. The previous file is deleted with its last reader.
            file = file.create_sibling()
            parts = [chain.from_iterable(run._iter_batches(read=cache.peek)) for run in runs]
            runs = [
                _write_list(
                    file, merge(*parts[at : at + FAN_IN], key=key, reverse=descending), pinned
                )
                for at in range(0, len(parts), FAN_IN)
            ]
        ordered = runs[0] if runs else DiskValues(file, [])
        for version in ordered._get_file_versions():
            for source in self._get_file_versions():
                version.copy_from(source)
        self._set(ordered._runs)

    def convert(self, function: Callable[[list[Any]], list[Any]]) -> DiskValues:
        """Apply ``function`` to each batch of values, and return its results as a new disk list.

        The new list holds copies of the results. ``function`` must not modify or retain the values.
        """
        converted = DiskValuesBuilder(self._file.create_sibling())
        for chunk in self._iter_batches(read=self._file.cache.peek):
            converted.extend(function(chunk))
        return converted.view()

    def _get_file_versions(self) -> set[ValuesVersion]:
        return {run.pieces.version for run in self._runs if isinstance(run, _FileRange)}

    def _sort_batch_size(self) -> int:
        size = sum(run.bytes for run in self._runs if isinstance(run, _FileRange))
        return max(1, min(SORT_BATCH_VALUES, SORT_BATCH_BYTES * len(self) // max(1, size)))


class DiskListValues(DiskValues, list[Any]):
    """A :class:`DiskValues` that really subclasses ``list``, so that C code accepts it too."""

    __str__ = DiskValues.__repr__
    _placeholders = 0

    def _on_change(self) -> None:
        super()._on_change()
        length = len(self)
        self._file.cache.references_left -= length - self._placeholders
        self._placeholders = length
        list.__delitem__(self, slice(length, None))
        list.extend(self, repeat(_PLACEHOLDER, length - list.__len__(self)))

    def __del__(self) -> None:
        self._file.cache.references_left += self._placeholders


MutableSequence.register(DiskValues)


def _new_user_list(file: ValueFile, runs: list[_Run]) -> DiskValues:
    fits = sum(map(len, runs)) <= file.cache.references_left
    return (DiskListValues if fits else DiskValues)(file, runs)


def _write_list(file: ValueFile, values: Iterable[Any], pinned: Container[int]) -> DiskValues:
    stored = DiskValuesBuilder(file, pinned)
    stored.extend(values)
    return DiskValues(file, [stored.finish()])


def _is_in_place_add(frame: FrameType) -> bool:
    """Return whether the frame's current instruction is ``+=``.

    Python also calls ``__radd__`` for ``plain_list += values``. Without this check, the plain list
    would not be modified in place.
    """
    # Imported lazily, because few jobs concatenate their values.
    from map_reduce.analysis.bytecode import is_in_place_addition

    return is_in_place_addition(frame.f_code, frame.f_lasti)


def _raise_needs_list(*_: object) -> NoReturn:
    raise TypeError(
        "this key has too many values for memory, so they are read from disk, but the called "
        "function needs a list in memory: pass it list(values) if that fits, or read the values "
        "with for, sorted, heapq.nsmallest or itertools"
    )


_REJECTED_METHODS = (
    *("lt", "le", "gt", "ge", "eq", "ne", "hash", "bool", "len", "iter", "getitem", "index"),
    *("add", "radd", "sub", "rsub", "mul", "rmul", "truediv", "rtruediv", "int", "float"),
    *("str", "repr", "format", "reduce_ex"),
)
_PLACEHOLDER = type(
    "value on disk (pass list(values))",
    (),
    {f"__{name}__": _raise_needs_list for name in _REJECTED_METHODS},
)()
"""A dummy item for the underlying list of a ``DiskListValues``. Using it raises an error."""
