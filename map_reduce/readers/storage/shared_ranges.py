"""Shares downloaded byte ranges among a job's workers on one node, so that each is fetched once.

Each range has a file in a folder that the node deletes with the job. The first worker that needs
the range locks that file, writes a marker byte, and appends the download, while the other workers
wait for the lock. Any bytes after the marker are therefore valid, even if that worker was killed or
the disk is full. A failed download is not repeated: each reader requests the missing bytes itself.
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
from map_reduce.util.scratch import evict_downloads

log = logging.getLogger(__name__)


class SharedRanges:
    """The shared ranges of one version of a remote file.

    The ``download`` callback must return bytes from that version only.
    """

    def __init__(self, split: FileText) -> None:
        version = split.path, split.storage, split.file_size, split.file_mtime_ns, split.ending
        self._name = hashlib.sha256(msgspec.json.encode(version)).hexdigest()[:32]
        self._used: set[range] = set()

    def read(
        self, whole: range, offset: int, size: int, download: Callable[[range], bytes]
    ) -> bytes:
        """Read from the shared range ``whole`` at a file offset. The result can be short."""
        if (folder := DOWNLOADS.get()) is None:
            return b""
        path = folder / f"{self._name}-{whole.start}-{whole.stop}"
        # Do not recreate the file for a range that this reader has already used. If the file was
        # evicted, the disk is too small for it.
        mode = "r+b" if whole in self._used else "a+b"
        self._used.add(whole)
        try:
            folder.mkdir(exist_ok=True)
            with open(path, mode, buffering=0, opener=DELETABLE) as file:
                # Waiting is safe, because the lock holder's request has a timeout.
                lock_file(file.fileno(), wait=True)
                if not file.seek(0, os.SEEK_END) and evict_downloads(folder, len(whole)):
                    file.write(b"\0")
                    file.write(download(whole))
                return read_at(file.fileno(), size, 1 + offset - whole.start)
        except (OSError, MemoryError) as error:
            log.debug("cannot share a download in %s: %s", folder, error)
            return b""
