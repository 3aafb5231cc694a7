"""Caches the parts of a script's large uploads on a node, so that they need not be sent again.

The parts have their own store, which is not repaired and is emptied on restart. A job's block is a
hard link to the part's file, or a copy of it, so a part can safely be evicted at any time. Parts
are evicted:

- when their script has not been connected to the node for ``SCRIPT_ABSENT_S``;
- oldest first, while they occupy more space than the disk has to spare. They are therefore evicted
  long before any other data is rejected or evicted.
"""

from __future__ import annotations

import logging
import shutil
import threading
from collections.abc import Callable
from pathlib import Path

from map_reduce.dht.blocks.store import BlockStore
from map_reduce.errors import Refused
from map_reduce.messages import BlockRef, names
from map_reduce.messages.timeouts import SCRIPT_ABSENT_S

log = logging.getLogger(__name__)

PARTS_MAX = 4096
"""Maximum number of parts in the upload cache.

The limit is needed because each write scans all parts, and a script can upload for days.
"""


class UploadCache:
    """A thread-safe cache of the parts of large uploads, which evicts them from ``store``.

    Args:
        spare_bytes: returns how many bytes can be written before the disk is nearly full.
    """

    def __init__(
        self, store: BlockStore, spare_bytes: Callable[[], int], now_s: Callable[[], float]
    ) -> None:
        self.store = store
        self._spare_bytes = spare_bytes
        self._now_s = now_s
        self._lock = threading.Lock()
        self._seen_s: dict[str, float] = {}  # script id -> time last seen

    def prepare(self, ref: BlockRef, missing_bytes: int) -> None:
        """Evict cached parts to free disk space for ``missing_bytes`` more bytes of a block.

        Raises Refused if the block is itself an upload part and does not fit.
        """
        if not names.is_cached_upload(ref.name):
            self.make_room(missing_bytes)
            return
        # Require twice the space, so that an equal amount remains free after the write.
        needed_bytes = 2 * missing_bytes
        self.make_room(needed_bytes)
        if self._spare_bytes() < needed_bytes:
            raise Refused("the disk has no room to spare")
        with self._lock:
            self._seen_s[names.get_job_id(ref.name)] = self._now_s()

    def make_room(self, more_bytes: int = 0) -> None:
        """Evict the oldest parts until the cache is within its limits with ``more_bytes`` added."""
        count, kept_bytes = self.store.usage()
        for ref in self.store.refs():
            if count <= PARTS_MAX and kept_bytes + more_bytes <= self._spare_bytes():
                return
            self.store.discard(ref.name)
            count -= 1
            kept_bytes -= ref.size_bytes

    def clear_disconnected_clients(self, is_attending: Callable[[str], bool]) -> None:
        """Evict the parts of scripts that have been disconnected for ``SCRIPT_ABSENT_S``."""
        with self._lock:
            for script_id, seen_s in [*self._seen_s.items()]:
                if is_attending(script_id):
                    self._seen_s[script_id] = self._now_s()
                elif self._now_s() - seen_s > SCRIPT_ABSENT_S:
                    del self._seen_s[script_id]
                    self.store.delete_prefix(script_id)

    def take(self, name: str, path: Path) -> bool:
        """Move a cached upload to ``path``. Return False if it is gone or cannot be moved."""
        if (source := self.store.path_of(name)) is None:
            return False
        try:
            shutil.move(source, path)
        except OSError as error:
            log.info("%s has to be sent again: %s", name, error)
            return False
        finally:
            self.store.discard(name)
        return True
