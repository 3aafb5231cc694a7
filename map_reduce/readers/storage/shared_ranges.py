"""Lets the workers of a job on one node download a range of a remote file only once.

Each range has a file in a folder that the node deletes with the job. The first worker that needs
the range locks that file, writes one byte as a mark, and appends the download. The others wait for
the lock. So whatever follows the mark is right, even if that worker was killed or the disk is full.
Nobody repeats a download that has failed: each reader requests the missing bytes itself.
"""

from __future__ import annotations

import hashlib
import logging
import os
from collections.abc import Callable

import msgspec

from map_reduce.messages.splits import FileText
from map_reduce.system.files import DELETABLE, lock_file, read_at
from map_reduce.util.running_task import DOWNLOADS
from map_reduce.util.scratch import make_room

log = logging.getLogger(__name__)


class SharedRanges:
    """The ranges of one version of a file. ``download`` must return only bytes of that version."""

    def __init__(self, split: FileText) -> None:
        version = split.path, split.storage, split.file_size, split.file_mtime_ns, split.ending
        self._name = hashlib.sha256(msgspec.json.encode(version)).hexdigest()[:32]
        self._used: set[range] = set()

    def read(
        self, whole: range, offset: int, size: int, download: Callable[[range], bytes]
    ) -> bytes:
        """Return bytes at an offset of the remote file, as far as this range can supply them."""
        if (folder := DOWNLOADS.get()) is None:
            return b""
        path = folder / f"{self._name}-{whole.start}-{whole.stop}"
        # If a range was deleted while it was in use, the disk is too small to try that again.
        mode = "r+b" if whole in self._used else "a+b"
        self._used.add(whole)
        try:
            folder.mkdir(exist_ok=True)
            with open(path, mode, buffering=0, opener=DELETABLE) as file:
                lock_file(file.fileno(), wait=True)  # the holder's request has a time limit
                if not file.seek(0, os.SEEK_END) and make_room(folder, len(whole)):
                    file.write(b"\0")
                    file.write(download(whole))
                return read_at(file.fileno(), size, 1 + offset - whole.start)
        except (OSError, MemoryError) as error:
            log.debug("cannot share a download in %s: %s", folder, error)
            return b""
