"""Estimates how much a stage has lost to files and parts that it could not read to their end.

Nobody can count the records that were not read, and a truncated file does not even show its true
size. So a damaged file counts in full: as its fraction of the stage's files or of their bytes,
whichever is larger (``docs/decisions/0072-bad-record-limits.md``).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from map_reduce.messages.splits import BlockText, FileTexts, Split, UnreadFiles, get_split_bytes


class UnreadInput(NamedTuple):
    """The loss from a stage's damaged files.

    Attributes:
        share: the fraction of the input that these files make up.
        records: their estimated number of records, apart from the bad record that reports each
            file. It is 0 if ``share`` is 1, because no other file then shows what is typical.
    """

    share: float = 0.0
    records: int = 0


def estimate_unread_input(
    splits: Sequence[Split], records: int, damaged_files: int, damaged_bytes: int
) -> UnreadInput:
    """Estimate the loss of a stage that has mapped ``records``, with one for each damaged file."""
    if not damaged_files:
        return UnreadInput()
    files = _count_files(splits)
    share = damaged_files / files
    # If each file is a single record, a large file is no greater loss than a small one.
    if damaged_bytes and records > files:
        share = max(share, damaged_bytes / sum(map(_count_bytes, splits)))
    if share >= 1:
        return UnreadInput(1.0)
    lost = (records - damaged_files) * share / (1 - share)
    return UnreadInput(share, max(0, round(lost) - damaged_files))


def _count_files(splits: Sequence[Split]) -> int:
    """Count the units that can fail independently: files, parts, and the ranges of a large file."""
    paths = set()
    count = 0
    for split in splits:
        if isinstance(split, BlockText):
            paths.add(split.path)
        elif isinstance(split, UnreadFiles):
            paths.update(file.path for file in split.files)
        else:
            count += len(split.files) if isinstance(split, FileTexts) else 1
    return count + len(paths)


def _count_bytes(split: Split) -> int:
    if isinstance(split, UnreadFiles):
        return sum(file.size_bytes for file in split.files)
    return get_split_bytes(split)
