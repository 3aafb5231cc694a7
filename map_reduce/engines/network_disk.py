"""Lets an engine's worker read its split from a network disk, instead of receiving it.

The script keeps a copy of each split, and first sends only its digest. If the worker does not find
the same bytes on the disk, the script sends the copy. So a job does not fail if its input changes,
or if a worker joins without the disk.
"""

from __future__ import annotations

from pathlib import Path

from map_reduce.errors import InputError
from map_reduce.messages.identifiers import digest_of
from map_reduce.messages.splits import BlockText
from map_reduce.messages.work import MapWork, WholeWork, Work
from map_reduce.readers.storage.local import open_file


def copy_split(work: Work, digest: str, target: Path) -> bool:
    """Copy a task's split from its file, and return whether it has this digest."""
    assert isinstance(work, MapWork | WholeWork)
    split = work.split
    assert isinstance(split, BlockText)
    try:
        with open_file(split.path) as file:
            data = file.read_at(split.start, split.ref.content_bytes)
    except (InputError, OSError):
        return False
    target.write_bytes(data)
    return digest_of(data).hex() == digest
