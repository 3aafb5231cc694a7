"""The descriptions of an input, from which its splits are made.

An input is either items in this process, or files, or splits that are already in the ring.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import replace

from map_reduce.errors import FunctionError
from map_reduce.messages import (
    BlockRef,
    BlockText,
    FileText,
    InlineItems,
    Split,
    TextFormat,
    UnreadFile,
)
from map_reduce.messages.splits import CellRules

if TYPE_CHECKING:
    from pathlib import Path

    from map_reduce.client.inputs.stable.contents import SplitContent

Converters = Mapping[int, Callable[[str], Any]]
"""The user's functions in ``Csv(types=…)``, by the numbers that the format of the files has."""


class ItemInput(msgspec.Struct, frozen=True):
    """Items, or (key, value) pairs if ``keyed``. ``length`` is None if unknown.

    An iterator among them can be read only once. ``is_stable``: no item changes once it is yielded.
    Each split gets a ``multiple`` of this many items, if they fit. ``begins_singly``: the first
    splits are short, so that their results wait for no other items. ``chunks``: the items, if they
    are pickled and cut already; ``records`` is empty then. ``begins_small``: as in ``StagePlan``.
    """

    records: Iterable[Any]
    keyed: bool
    length: int | None
    is_stable: bool = False
    multiple: int = 1
    begins_singly: bool = False
    chunks: Sequence[InlineItems] = ()
    begins_small: bool = False


class FileInput(msgspec.Struct, frozen=True):
    """Files, as absolute paths, and how to read them.

    ``skip_unreadable``: report unreadable files to the job, instead of failing here. ``unread`` has
    those that were found already. ``pipes`` are the paths that can be read only once. For paths
    that are addresses, ``stored`` has all that is known of the file there; such a path is also in
    ``pipes`` if its server cannot send parts of a file.
    """

    paths: tuple[str, ...]
    format: TextFormat = TextFormat()
    skip_unreadable: bool = False
    unread: tuple[UnreadFile, ...] = ()
    pipes: tuple[str, ...] = ()
    stored: Mapping[str, FileText] = MappingProxyType({})
    size_bytes: int = 0
    """The size of the files on disk when they were listed."""
    versions: Mapping[str, tuple[bytes, bytes]] = MappingProxyType({})
    """For addresses whose stores tell reliably when a file changes: their ``version_digests``."""
    found_format: str = ""
    """The name in ``INPUT_FORMATS`` that was recognised, if the user has given only paths."""
    converters: Converters = MappingProxyType({})
    given_paths: tuple[str, ...] = ()
    """The paths and patterns as the user has written them."""
    multiple: int = 1
    """If each file is a record, each split gets a multiple of this many files, if they fit."""
    begins_small: bool = False
    """As in ``StagePlan``: no result depends on where the files are cut."""

    def as_unread(self, path: str, error: Exception) -> UnreadFile:
        """Describe a file that is skipped as a whole."""
        size_bytes = self.stored[path].end if path in self.stored else 0
        return UnreadFile(self.name_of(path), str(error), size_bytes)

    def with_rows(self, **changes: Any) -> FileInput:
        """Return the same files with other fields of ``Rows``."""
        format = replace(self.format, rows=replace(self.format.rows, **changes))
        stored = {path: replace(text, format=format) for path, text in self.stored.items()}
        return replace(self, format=format, stored=stored)

    def name_of(self, path: str) -> str:
        """Return the name of a file for people, without the secrets of its address."""
        return self.stored[path].path if path in self.stored else path


class RingInput(msgspec.Struct, frozen=True):
    """Splits that are in the ring already, and do not change.

    A job with a cache needs their ``contents``. If these were not noted when the splits were
    stored, it reads their blocks with ``fetch_block``, which writes one to a path.
    """

    splits: tuple[Split, ...]
    contents: tuple[SplitContent | None, ...] = ()
    fetch_block: Callable[[BlockRef, Path], Path] | None = None
    converters: Converters = MappingProxyType({})


AnyInput = ItemInput | FileInput | RingInput


def collect_converters(sources: Iterable[object]) -> Converters:
    """Return the converters of all these inputs, or samples of inputs.

    Raises:
        FunctionError: a dataset needs some, but another program has them.
    """
    converters: dict[int, Callable[[str], Any]] = {}
    for source in sources:
        own = getattr(source, "converters", {})
        cells = find_cell_rules(source)
        if cells and not own and any(column.function for column in cells.types):
            raise FunctionError(
                "this dataset has functions in types=, so it cannot be read through attach(); "
                "store it without them, and call them in map"
            )
        converters.update(own)
    return converters


def find_cell_rules(source: object) -> CellRules | None:
    """Return the rules for the cells of CSV files, or of a dataset that stores some."""
    first = source.splits[0] if isinstance(source, RingInput) and source.splits else source
    return first.format.rows.cells if isinstance(first, FileInput | BlockText) else None
