"""Selects the output files to merge, so that they do not show how tasks were divided.

How a task is divided depends on timing. So the files of one split are merged into the files that an
undivided task would have written: the cache identifies a file by its bytes. Files of different
splits are merged only into a single file, because a cached reader maps a changed file again.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from map_reduce.messages import OutputPart
from map_reduce.writers.file_limits import FileLimits

SMALL_FILE_BYTES = 1 << 20
"""Files that no idle slots have shared are merged only if their average size is below this limit.

Fetching or re-encoding larger files would be slow.
"""


class MergeRule(NamedTuple):
    """How a run's files are merged.

    Attributes:
        merges_all: whether the files of different splits are merged.
        shared_splits: the splits whose files are merged, however large they are.
    """

    merges_all: bool = False
    shared_splits: frozenset[int] = frozenset()

    @classmethod
    def of(cls, parts: Sequence[OutputPart]) -> MergeRule:
        """Return the rule that a run's output parts request."""
        return cls(
            any(part.joining == "all" for part in parts),
            frozenset(part.span.split for part in parts if part.is_shared and part.span),
        )


class TaskFile(NamedTuple):
    """An output file of a task. It can be merged with other files that have the same ``source``.

    ``task`` is the task's split and first record.
    """

    path: Path
    source: Hashable
    task: tuple[int, int]
    rows: int
    size_bytes: int


def group_by_source(files: Iterable[TaskFile]) -> list[list[TaskFile]]:
    """Group the files by ``source``, preserving their order."""
    groups = defaultdict(list)
    for file in files:
        groups[file.source].append(file)
    return [*groups.values()]


def is_small(group: Sequence[TaskFile]) -> bool:
    """Return whether files are small enough to be merged in any case."""
    return sum(file.size_bytes for file in group) < SMALL_FILE_BYTES * len(group)


def pack_within_limits(files: list[TaskFile], limits: FileLimits) -> Iterator[list[Path]]:
    """Yield runs of whole files that fit in one file."""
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
