"""The types that describe a job's input before it is divided into splits.

An input consists of items in this process, of files, of splits that are already in the DHT, or of
the parts of a ``Source``.
"""

from __future__ import annotations

import itertools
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

Converters = Mapping[int, Callable[[Any], Any]]
"""The user's functions in ``Csv(types=…)`` and ``Source(…)``, by the ids that splits refer to."""

new_converter_id = itertools.count(1).__next__
"""Returns an id that is unique in this process, so that a job can mix any inputs and datasets."""


class ItemInput(msgspec.Struct, frozen=True):
    """An input that consists of items in this process.

    Attributes:
        records: the items. An iterator can be read only once.
        keyed: whether the items are (key, value) pairs.
        length: the number of items, or None if it is unknown.
        is_stable: whether the items are guaranteed not to change after they have been yielded.
        multiple: each split gets a multiple of this many items, if they fit.
        begins_singly: whether the first splits are short, so that their results do not have to wait
            for other items.
        chunks: the items, if they are already pickled and chunked. ``records`` is empty in that
            case.
        begins_small: whether a small job starts with few tasks, as in ``StagePlan``.
        has_origins: as in ``InlineItems``.
    """

    records: Iterable[Any]
    keyed: bool
    length: int | None
    is_stable: bool = False
    multiple: int = 1
    begins_singly: bool = False
    chunks: Sequence[InlineItems] = ()
    begins_small: bool = False
    has_origins: bool = True


class FileInput(msgspec.Struct, frozen=True):
    """An input that consists of files, with the format in which to read them.

    Attributes:
        paths: the absolute paths or URLs of the files.
        skip_unreadable: whether to report unreadable files to the job instead of raising an error.
        unread: the unreadable files that have been found so far.
        pipes: the paths that can be read only once. This includes URLs whose server does not
            support range requests.
        stored: the metadata of each remote file, by URL.
    """

    paths: tuple[str, ...]
    format: TextFormat = TextFormat()
    skip_unreadable: bool = False
    unread: tuple[UnreadFile, ...] = ()
    pipes: tuple[str, ...] = ()
    stored: Mapping[str, FileText] = MappingProxyType({})
    size_bytes: int = 0
    """Total size of the files on disk at the time they were listed."""
    versions: Mapping[str, bytes] = MappingProxyType({})
    """The ``version_digest`` of each URL whose store reliably reports changes to a file."""
    found_format: str = ""
    """The detected format, as a key of ``INPUT_FORMATS``, if the user passed only paths."""
    converters: Converters = MappingProxyType({})
    multiple: int = 1
    """Preferred multiple for the number of files per split, if each file is one record."""
    begins_small: bool = False
    """Whether a small job starts with few tasks, as in ``StagePlan``.

    If so, no result depends on the split boundaries.
    """

    def make_unread_file(self, path: str, error: Exception) -> UnreadFile:
        """Return an ``UnreadFile`` that reports an entire file as skipped because of ``error``."""
        size_bytes = self.stored[path].end if path in self.stored else 0
        return UnreadFile(self.name_of(path), str(error), size_bytes)

    def with_rows(self, **changes: Any) -> FileInput:
        """Return a copy of this input in which the given fields of ``Rows`` are replaced."""
        format = replace(self.format, rows=replace(self.format.rows, **changes))
        stored = {path: replace(text, format=format) for path, text in self.stored.items()}
        return replace(self, format=format, stored=stored)

    def name_of(self, path: str) -> str:
        """Return a file's display name, which omits any credentials in its URL."""
        return self.stored[path].path if path in self.stored else path


class RingInput(msgspec.Struct, frozen=True):
    """An input that consists of immutable splits that are already stored in the DHT.

    A job with a cache needs the splits' ``contents``. If these were not recorded when the splits
    were stored, the job reads the blocks with ``fetch_block``, which writes a block to a given
    path.

    ``has_varying_chunks`` is set for the items of a job whose tasks idle slots could share. The
    splits are then the same in every run, but the number of items in each pickle is not.
    """

    splits: tuple[Split, ...]
    contents: tuple[SplitContent | None, ...] = ()
    fetch_block: Callable[[BlockRef, Path], Path] | None = None
    converters: Converters = MappingProxyType({})
    has_varying_chunks: bool = False


class SourceInput(RingInput, frozen=True):
    """An input whose splits are the parts of a ``Source``. They are complete, like stored splits.

    Attributes:
        parts, version: as in ``Source``.
    """

    parts: tuple[Any, ...] = ()
    version: Callable[[Any], object] | None = None


AnyInput = ItemInput | FileInput | RingInput


def collect_converters(sources: Iterable[object]) -> Converters:
    """Return the CSV converter functions of all given inputs or input samples.

    Raises:
        FunctionError: a dataset needs converters that only exist in the program that created it.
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
    """Return the cell parsing rules of a CSV input or CSV dataset, or None if it has none."""
    first = source.splits[0] if isinstance(source, RingInput) and source.splits else source
    return first.format.rows.cells if isinstance(first, FileInput | BlockText) else None
