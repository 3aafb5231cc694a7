"""Holds the data that a pipeline reads, so that every run of it gets the same items."""

from __future__ import annotations

import math
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, chain
from typing import Any

from msgspec.structs import replace

from map_reduce.client.inputs.dataset import Dataset, StoredInput
from map_reduce.client.inputs.describe import describe_input, explain_missing_local_files
from map_reduce.client.inputs.inference import list_inferred_types, with_columns, with_types
from map_reduce.client.inputs.input_files import are_paths, find_file_arguments
from map_reduce.client.inputs.items.chunking import find_length, stable_items
from map_reduce.client.inputs.kinds import AnyInput, FileInput, ItemInput, RingInput
from map_reduce.client.jobs.handle import JobHandle
from map_reduce.client.jobs.job_control import JobControl
from map_reduce.errors import InputError, shortened, with_article
from map_reduce.files import Csv, Files, Parquet
from map_reduce.messages import PartItems, Split
from map_reduce.plan.plan import Feed
from map_reduce.readers.frames import open_if_stream
from map_reduce.source import Source
from map_reduce.util.redaction import redact_links
from map_reduce.util.schema import Schema

ITEM_BYTES = 100
"""Assumed size of a list item, in bytes."""

NAME_CHARACTERS_MAX = 60


@dataclass(frozen=True)
class ReadOnce:
    """Wraps the input files of a pipeline that runs only once.

    A preview can then read a pipe without storing its data for a later run.
    """

    files: Files


class PipelineSource:
    """One input of a pipeline.

    An iterator or a pipe can be read only once, so the first run stores it as a dataset for later
    runs. Until then, the items that a preview has consumed from an iterator are buffered.

    Args:
        store: a function that stores data in the cluster. Its second argument says whether the
            data is for a cached job.
    """

    unread: tuple[str, ...] = ()

    def __init__(
        self, data: Any, store: Callable[[Any, bool], Dataset], *, has_cluster: bool = False
    ) -> None:
        self._has_cluster = has_cluster
        self._is_read_once = isinstance(data, ReadOnce)
        data = data.files if self._is_read_once else data
        # An open file is replaced by a dataset later, so record its name now.
        self.file_arguments = find_file_arguments([data])
        self.name = shortened(redact_links(_describe(data)), NAME_CHARACTERS_MAX)
        self.is_unordered = isinstance(data, JobHandle)
        # Open a stream only now, so that the name above describes the stream itself.
        data = open_if_stream(data)
        self._data = data
        self._store = store
        self._lock = threading.RLock()
        self._taken: list[Any] = []
        self._rest = stable_items(data) if isinstance(data, Iterator) else None
        self._is_lost = False

    @property
    def job(self) -> JobControl | None:
        """The job whose results are the input, if any."""
        return self._data if isinstance(self._data, JobControl) else None

    def _find(self, skip_unreadable: bool, names: dict[str, str] | None = None) -> AnyInput:
        with explain_missing_local_files(has_cluster=self._has_cluster):
            return describe_input(self._data, skip_unreadable, names)

    def size_bytes(self) -> float:
        """Return the input's approximate size without reading it, or infinity if it is unknown."""
        data = self._data
        if isinstance(data, StoredInput) and data.is_dataset:
            return data.size_bytes
        if isinstance(data, StoredInput | Iterator):
            return math.inf
        if isinstance(data, Source):
            from map_reduce.client.inputs.source_parts import measure_source

            size_bytes = measure_source(data)
            return math.inf if size_bytes is None else size_bytes
        if isinstance(data, Files | str | os.PathLike) or are_paths(data):
            files = self._find(skip_unreadable=True)
            assert isinstance(files, FileInput)
            return math.inf if files.pipes else files.size_bytes
        length = find_length(data)
        return math.inf if length is None else ITEM_BYTES * length

    def inferred_types(self) -> tuple[str, ...]:
        """Return the argument that spells out the input's column types, if they are inferred.

        No data from a pipe is lost.
        """
        data = self._data
        if isinstance(data, Csv) and data._is_inferred:
            return list_inferred_types([with_types(None, self._find(skip_unreadable=True))])
        return list_inferred_types([data.as_source()]) if isinstance(data, Dataset) else ()

    @property
    def is_table(self) -> bool:
        """Whether the items are known to be Parquet or CSV rows, without reading the input."""
        data = self._data
        if isinstance(data, str | os.PathLike):
            return os.fsdecode(data).endswith(".parquet")
        return isinstance(data, Csv) or (isinstance(data, Parquet) and not data.batches)

    def describe_columns(self, feed: Feed) -> tuple[str, ...]:
        """Describe the columns that a feed reads, for ``explain`` (``planning/pruning.py``)."""
        return ()

    def schema(self, *, with_types: bool) -> Schema:
        """Return the columns found in the input's header, schema or first row."""
        from map_reduce.client.pipeline.source_columns import read_schema

        return read_schema(self._data, with_types=with_types)

    def as_table(self, names: Sequence[str]) -> Any:
        """Return the files as a table input with the named columns, or None if nothing changes."""
        table = with_columns(self._data, names)
        return None if table is self._data else table

    @property
    def data(self) -> Any:
        """The data that the user passed, or the dataset that has replaced it."""
        return self._data

    @property
    def stored(self) -> StoredInput | None:
        """The data if it is stored in the cluster, or None. Pin it while a job reads it."""
        return self._data if isinstance(self._data, StoredInput) else None

    def describe(
        self, skip_unreadable: bool, names: dict[str, str], for_cache: bool = False
    ) -> AnyInput:
        """Return the whole source as a job input. Raises the same errors as ``describe_input``."""
        with self._lock:
            self._check_not_lost()
            if self._rest is not None:
                self._store_in_cluster(chain(self._taken, self._rest), for_cache)
            elif self.stored is None:
                described = self._find(skip_unreadable, names)
                if not (isinstance(described, FileInput) and described.pipes):
                    return described
                self._store_in_cluster(self._data, for_cache)
            assert self.stored is not None
            return _as_items(self.stored.as_source())

    def describe_beginning(self, skip_unreadable: bool) -> AnyInput:
        """Return an input for reading only the first items. An iterator is not stored."""
        if self._is_read_once:
            return self._find(skip_unreadable)
        if self._rest is None:
            return self.describe(skip_unreadable, {})
        self._check_not_lost()
        return ItemInput(self._take(self._rest), keyed=False, length=None, is_stable=True)

    def _take(self, rest: Iterator[Any]) -> Iterator[Any]:
        yield from self._taken[:]
        try:
            for item in rest:
                self._taken.append(item)
                yield item
        except Exception:
            self._is_lost = True
            raise

    def _store_in_cluster(self, data: Any, for_cache: bool) -> None:
        # Set the flag first, because a failure while storing loses the items that were already
        # consumed.
        self._is_lost = True
        self._data = self._store(data, for_cache)
        self._taken = []
        self._rest = None
        self._is_lost = False

    def _check_not_lost(self) -> None:
        if self._is_lost:
            raise InputError(
                f"{self.name} can be read only once, and an earlier run of the pipeline failed "
                "while reading it; build the pipeline again from new data"
            )


def _as_items(source: AnyInput) -> AnyInput:
    """Number a job's results, so that each pair has a position like any other item."""
    if not isinstance(source, RingInput):
        return source
    counts = (split.count if isinstance(split, PartItems) else 0 for split in source.splits)
    splits: list[Split] = [
        replace(split, first_index=index) if isinstance(split, PartItems) else split
        for split, index in zip(source.splits, accumulate(counts, initial=0), strict=False)
    ]
    return replace(source, splits=tuple(splits))


def _describe(data: Any) -> str:
    if isinstance(data, str | os.PathLike):
        return os.fsdecode(data)
    if isinstance(data, Files) or are_paths(data):
        paths = data.paths if isinstance(data, Files) else data
        return ", ".join(map(os.fsdecode, paths[:3]))
    if isinstance(data, StoredInput):
        return "a dataset" if data.is_dataset else "the results of a job"
    if isinstance(data, Source):
        return repr(data)
    if isinstance(data, ItemInput):
        return "items" if data.length is None else f"{data.length:,} items"
    length = find_length(data)
    kind = "array" if type(data).__name__ == "ndarray" else type(data).__name__
    return with_article(kind) + ("" if length is None else f" of {length:,}")
