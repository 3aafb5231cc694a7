"""The innermost loops: compiled if possible, otherwise in Python.

If there is a C compiler, installing the package builds ``map_reduce._kernel`` from ``native/``.
Without it, on free-threaded Python, or if ``MAP_REDUCE_COMPILED`` is 0, everything works the same
way, but slower.

Three functions always exist: :func:`count_line_ends`, :func:`lines_of` and :func:`kinds_of`. The
functions for pairs and groups exist only compiled (:class:`Compiled`): in Python, a call would cost
more than it saves, so their callers have their own loops instead.

These loops also handle everything that is not plain. Plain are keys that are str, bytes, numbers
except NaN, dates, or tuples of these; pairs that are exact tuples of two, with a plain key; and,
for sums, values that are ints. At anything else, compiled code stops and returns its position, and
the Python loop continues from there. So only one place checks pairs and keys, and reports errors.
"""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Callable, Collection, Iterator
from typing import Any, Protocol

from map_reduce.util.native_columns import CompiledColumns, CompiledRows

VERSION = 28
"""Must equal the version in ``native/kernel.c``. After an update in place, an old compiled module
can remain; it is then not used."""

IS_FREE_THREADED = "free-threading" in sys.version
"""The compiled module relies on the GIL: it has global caches, and borrows the items of lists and
dicts. Importing it on free-threaded Python would turn the GIL on for the whole program."""


class CompiledTable(Protocol):
    """Plain keys (``native/keys.h``), with the sums of their ints, or with all their values
    (``native/table.h``).

    ``add…``, ``group`` and ``merge`` stop at the first pair that they cannot take: one
    that is not plain, or whose sum would exceed 64 bits.
    """

    def add(self, pairs: Any, /) -> int | None:
        """Add the values of a list of pairs. None: all were added; otherwise the number of added
        pairs."""

    def add_from(self, pairs: Iterator[Any], /) -> int | tuple[Any, ...]:
        """Add pairs from an iterator. Return their number, or a tuple of those that the caller must
        add before all later ones."""

    def group(self, pairs: Any, /) -> int | None:
        """Append the values of a list of pairs, of any type, to their keys. Only for a table that
        counts, and to which pairs are added in no other way. None: all were taken; otherwise the
        number of taken pairs."""

    def group_from(self, pairs: Iterator[Any], /) -> int | tuple[Any, ...]:
        """Do the same with an iterator. Returns as :meth:`add_from`."""

    def logged(self) -> int:
        """Return the number of pairs that :meth:`group` has taken."""

    def has_only_ints(self) -> bool:
        """Return whether all keys are ints."""

    def listed(self) -> tuple[list[Any], list[int], list[Any]]:
        """Return the keys in the order of :meth:`deal`, the number of values of each, and all
        values."""

    def merge(self, data: bytes | memoryview, /) -> int | None:
        """Add the pickled ``(keys, [], sums)`` of another table, in the order of its keys. Nothing
        is added from other pickles."""

    def deal(self, partitions: int, prime: int, /) -> list[int]:
        """Order the keys by partition (``execution/shuffle/keys.py``), and then as they came.
        Return the number of keys in each partition."""

    def pickled(self, first: int, most: int, most_bytes: int, counts: bool, /) -> tuple[bytes, int]:
        """Return the pickled ``(keys, sums)``, or with ``counts`` ``(keys, [], sums)``, of the next
        keys from ``first`` on, at most ``most`` keys or about ``most_bytes`` bytes; and their
        number."""

    def clear(self) -> None:
        """Remove all keys, and free their memory."""

    def __len__(self) -> int: ...


class CompiledTableType(Protocol):
    """The class of compiled tables."""

    def __call__(self, seeds: bytes, counts: bool, /) -> CompiledTable:
        """Return an empty table. ``seeds``: 16 random bytes; ``counts``: each pair counts 1."""

    def held_bytes(self) -> int:
        """Return the memory that all tables use."""


class CompiledPairs(Protocol):
    """Pairs whose keys are all str, all ints of 64 bits, or all other plain keys
    (``native/pairs.h``). Also a sequence of their keys."""

    def add(self, pairs: Any, /) -> int | None:
        """Add a list of pairs. Returns None if all were added; otherwise the index of the first
        that was not, because it is not plain, its value is a long text that many pairs share, or
        its value has a list or dict that is also referenced elsewhere."""

    def is_waiting(self) -> bool:
        """Return whether the last ``add`` has stopped at such a list or dict."""

    def add_final(self, pairs: Any, /) -> int | None:
        """Do what ``add`` does, for pairs whose lists will not change any more."""

    def dumped(self, items: list[Any], /) -> bytes | None:
        """Return the pickle of a list whose items could be values, but have no lists or dicts. None
        if pickle has to do it. Only before pairs are added or taken."""

    def take(self, data: bytes | memoryview, /) -> bool:
        """Add the keys of a pickled ``(keys, counts, values)`` without copying it. Returns False,
        and adds nothing, if it holds other keys or values, or if ``add`` was called."""

    def sort(self) -> None:
        """Sort the pairs by their keys. Equal keys keep their order."""

    def deal(self, partitions: int, prime: int, /) -> list[int]:
        """Sort the pairs by partition (``execution/shuffle/keys.py``). Returns the size of each
        partition."""

    def pickled(self, first: int, most: int, most_bytes: int, /) -> tuple[bytes, int]:
        """Return the pickled ``(keys, [], values)`` of the next pairs that were added, at most
        ``most`` or about ``most_bytes``, and their number."""

    def item_bytes(self) -> int:
        """Return the size of the keys and values that were added."""

    def mean_nested_bytes(self) -> int:
        """Return the size of the tuples, lists and dicts among the values that were taken, divided
        by the number of all these values."""

    def group(self, in_order: bool, /) -> tuple[int, int]:
        """Group the pairs by key, sorted or in order of arrival. Returns the number of keys, and of
        values of the largest group."""

    def groups(
        self, first: int, most: int, most_values: int, /
    ) -> tuple[list[Any], list[list[Any]]]:
        """Return the next keys, at most ``most`` or with about ``most_values``, and their lists of
        values."""

    def clear(self) -> None:
        """Forget all pairs, and free their memory."""

    def __getitem__(self, at: int, /) -> Any: ...

    def __len__(self) -> int: ...


class CompiledCsvParser(Protocol):
    """Parses the plain rows of CSV (``native/csv_parser.h``)."""

    def parse(self, data: bytes, start: int, rows_max: int, /) -> tuple[list[Any], int]:
        """Return the rows of complete lines from ``data[start]`` on, up to the first one that
        Python must read; and the position after them. Each row is one line."""


class Compiled(CompiledColumns, CompiledRows, Protocol):
    """The functions of ``native/`` for pairs and groups.

    Functions for lists return None if everything was done; otherwise the index of the first item
    that the caller must handle before all later ones. Functions for iterators return the number of
    pairs at the end; otherwise a tuple with the pair that the caller must handle next.
    """

    def add_pairs(self, sums: dict[Any, Any], pairs: Any, each: int | None, /) -> int | None:
        """Add the values, or ``each`` instead of them, to the sums of their keys."""

    def add_from(
        self, sums: dict[Any, Any], pairs: Iterator[Any], each: int | None, /
    ) -> int | tuple[Any]:
        """Do the same with an iterator."""

    def append_pairs(self, groups: dict[Any, list[Any]], pairs: Any, /) -> int | None:
        """Append the values to the lists of their keys."""

    def append_from(
        self, groups: dict[Any, list[Any]], pairs: Iterator[Any], /
    ) -> int | tuple[Any]:
        """Do the same with an iterator."""

    def part_pairs(self, keys: list[Any], values: list[Any], pairs: Any, /) -> int | None:
        """Append the keys, of any type, to one list, and the values to another."""

    def part_from(
        self, keys: list[Any], values: list[Any], pairs: Iterator[Any], /
    ) -> int | tuple[Any]:
        """Do the same with an iterator."""

    def deal_out(
        self,
        keys: list[Any],
        held: list[Any],
        prime: int,
        hands_of_keys: list[list[Any]],
        hands_of_held: list[list[Any]],
        /,
    ) -> int | None:
        """Append each key, and its item of ``held``, to the lists of its partition
        (``execution/shuffle/keys.py``). There is one list for each partition."""

    def extend_lists(
        self,
        groups: dict[Any, list[Any]],
        keys: list[Any],
        counts: list[int] | None,
        values: list[Any],
        /,
    ) -> int | None:
        """Append the next ``counts[i]`` values, or one if ``counts`` is None, to the list of
        ``keys[i]``."""

    def joined(self, lists: list[Any], /) -> list[Any] | None:
        """Return the items of a list of lists in one list; None if not all are lists."""

    def sort_pairs(self, keys: list[Any], values: list[Any], /) -> bool:
        """Sort both lists by the keys; equal keys keep their order. False: nothing was done,
        because some keys are not str, or have characters beyond Latin-1."""

    def dump_lists(self, lists: tuple[list[Any], ...], /) -> bytes | None:
        """Return the pickled tuple of one to three lists. None if pickle has to do it, because some
        items are not plain, or share a list, a dict or a long text (``native/values.h``)."""

    def add_lines(self, text: bytearray, lines: Any, /) -> bool:
        """Append a str, or each of a list of them, to the text, each with a line feed. False:
        nothing was done, because one is not plain, or contains a line end."""

    def keep_freed(self, bytes_max: int, /) -> None:
        """Let malloc keep up to this much freed memory for later, instead of returning it to the
        system, which takes time. Does nothing without glibc."""

    def load_lists(self, data: bytes | memoryview, /) -> Any:
        """Return the value of a pickle that ``dump_lists``, a table or pairs have made. None if
        pickle has to read it. Equal ints can be one object."""

    Table: CompiledTableType

    def Pairs(self, sorts: bool = True, /) -> CompiledPairs:
        """Return empty pairs. ``sorts``: accept only keys that can be put in Python's order."""

    Lookup: type[Any]
    """``Lookup(data, count, seeds)`` has ``get``, ``[]`` and ``in`` for ``count`` pickled results
    (``native/lookup.h``). Raises ValueError if they are not of that kind."""

    def CsvParser(
        self,
        separator: str,
        quoted: bool,
        encoding: str,
        columns: tuple[str | None, ...],
        named: bool,
        headers: tuple[tuple[str, ...], ...],
        /,
    ) -> CompiledCsvParser:
        """Return a parser that stops at rows that equal one of ``headers``. The other arguments are
        as in :class:`~map_reduce.messages.splits.Rows`. Raises ValueError if the separator is
        unusual, or if named rows have no columns. Dicts lack the columns whose name is None."""

    def read_cells(self, texts: list[str], type: str, mark: str, /) -> list[Any] | None:
        """Convert CSV cells as ``native/typed_cells.h`` describes. Returns None if any cell is not
        plain, or would become a str or a Decimal."""

    def are_scalars(self, cells: list[Any], /) -> bool:
        """Whether each cell is None, or exactly a str, bytes, float, bool, date, naive datetime or
        int of less than 64 bits."""

    def rows_of(
        self, names: tuple[Any, ...], columns: tuple[tuple[Any, ...], ...], /
    ) -> list[dict[Any, Any]]:
        """Return the rows of some columns as dicts."""

    def AsciiLines(self, data: bytes, /) -> Iterator[str]:
        """Return an iterator over what :func:`lines_of` returns, which knows how many are left
        (``native/lines.h``). Raises ValueError if the text is not ASCII."""

    def add_words(self, table: CompiledTable, lines: bytes, lowers: bool, /) -> bool:
        """Count the words of some lines, as ``maps.words`` does. False: Python must handle some of
        them, and the table can no longer be used.

        ``lowers``: as ``lower_words``; ASCII letters must already be in lower case.
        """

    def add_whole_lines(self, table: CompiledTable, lines: bytes, /) -> bool:
        """Do the same with each line, as ``maps.lines`` does."""

    def find(self, data: bytes, text: bytes, start: int, /) -> int:
        """``data.find(text, start)``, faster if the text is rare. It must not be empty."""

    def take_results(self, results: dict[Any, Any], data: Any, start: int, /) -> int:
        """Put the keys and values of consecutive pickled ``(keys, values)`` into the dict, from
        ``data[start]`` on. Return where one begins that ``load_lists`` cannot read, or the end."""


def python_count_line_ends(data: bytes | bytearray, start: int, end: int) -> int:
    """Return the number of line feeds in ``data[start:end]``."""
    return data.count(b"\n", start, end)


def python_lines_of(data: bytes) -> list[str]:
    """Return the lines of UTF-8 text, without their ends, which are ``\\n`` or ``\\r\\n``.

    Raises:
        UnicodeDecodeError: the text is not UTF-8.
    """
    return split_lines(data.decode())


def python_kinds_of(values: Collection[Any]) -> set[type]:
    """Return the types of some values."""
    return set(map(type, values))


def split_lines(text: str) -> list[str]:
    """Return the lines of decoded text, without their ends."""
    if "\r" in text:  # finding one character is a hundred times faster than two
        text = text.replace("\r\n", "\n")
    lines = text.split("\n")
    if not lines[-1]:
        lines.pop()
    return lines


def bytes_of_tables() -> int:
    """Return the memory that all tables use."""
    return 0 if compiled is None else compiled.Table.held_bytes()


compiled: Compiled | None
count_line_ends: Callable[[bytes | bytearray, int, int], int]
lines_of: Callable[[bytes], list[str]]
kinds_of: Callable[[Collection[Any]], set[type]]

try:
    if os.environ.get("MAP_REDUCE_COMPILED") == "0":
        raise ImportError("MAP_REDUCE_COMPILED is 0")
    if IS_FREE_THREADED:
        raise ImportError("_kernel needs the GIL")
    _module: Any = importlib.import_module("map_reduce._kernel")
    if getattr(_module, "VERSION", None) != VERSION:
        raise ImportError("_kernel belongs to another version: install the package again")
except ImportError:
    compiled = None
    count_line_ends = python_count_line_ends
    lines_of = python_lines_of
    kinds_of = python_kinds_of
else:
    compiled = _module
    count_line_ends = _module.count_line_ends
    lines_of = _module.lines_of
    kinds_of = _module.kinds_of
