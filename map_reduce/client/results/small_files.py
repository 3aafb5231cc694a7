"""Chooses the files to join, so that dividing a task leaves no tiny files.

How a task is divided depends on the clock. So the small files of one split become the file that one
task would have written. Those of different splits stay apart: the cache knows a file by its bytes,
and a run that reads them must find the same files whether or not a task was divided.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from map_reduce.writers.file_limits import FileLimits

SMALL_FILE_BYTES = 1 << 20
"""Files of this average size are large. The script would need long to fetch or encode them."""


class TaskFile(NamedTuple):
    """A file that a task has written. It can be joined with those of the same ``source``."""

    path: Path
    source: Hashable
    rows: int
    size_bytes: int


def group_by_source(files: Iterable[TaskFile]) -> list[list[TaskFile]]:
    """Return the files of each source, in order."""
    groups = defaultdict(list)
    for file in files:
        groups[file.source].append(file)
    return [*groups.values()]


def choose_joins(
    files: Iterable[TaskFile], limits: FileLimits, *, joins_large: bool = False
) -> Iterator[list[Path]]:
    """Yield the paths that become each saved file."""
    for group in group_by_source(files):
        if joins_large or sum(file.size_bytes for file in group) < SMALL_FILE_BYTES * len(group):
            yield from _fill(group, limits)
        else:
            yield from ([file.path] for file in group)


def _fill(files: list[TaskFile], limits: FileLimits) -> Iterator[list[Path]]:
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
