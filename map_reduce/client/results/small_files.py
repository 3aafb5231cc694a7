"""Selects the output files to merge, so that dividing a task does not produce tiny files.

How a task is divided depends on timing. So the small files of one split are merged into the file
that an undivided task would have written. Files of different splits are never merged: the cache
identifies a file by its bytes, so a later run must see the same files whether or not a task was
divided.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from map_reduce.writers.file_limits import FileLimits

SMALL_FILE_BYTES = 1 << 20
"""Files are merged only if their average size is below this limit.

Fetching or re-encoding larger files would be slow.
"""


class TaskFile(NamedTuple):
    """An output file of a task. It can be merged with other files that have the same ``source``."""

    path: Path
    source: Hashable
    rows: int
    size_bytes: int


def group_by_source(files: Iterable[TaskFile]) -> list[list[TaskFile]]:
    """Group the files by ``source``, preserving their order."""
    groups = defaultdict(list)
    for file in files:
        groups[file.source].append(file)
    return [*groups.values()]


def choose_joins(
    files: Iterable[TaskFile], limits: FileLimits, *, joins_large: bool = False
) -> Iterator[list[Path]]:
    """Yield groups of task files. Each group is merged into one output file."""
    for group in group_by_source(files):
        if joins_large or sum(file.size_bytes for file in group) < SMALL_FILE_BYTES * len(group):
            yield from _pack_within_limits(group, limits)
        else:
            yield from ([file.path] for file in group)


def _pack_within_limits(files: list[TaskFile], limits: FileLimits) -> Iterator[list[Path]]:
    paths: list[Path] = []
    rows = size_bytes = 0
    for file in files:
        rows += file.rows
        size_bytes += file.size_bytes
        if paths and not FileLimits(rows, size_bytes).is_within(limits):
            yield paths
            paths = []
            rows = file.rows
            size_bytes = file.size_bytes
        paths.append(file.path)
    yield paths
