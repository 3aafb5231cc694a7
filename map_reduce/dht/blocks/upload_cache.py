"""Keeps the parts of a script's large uploads on a node, so that it need not send them again.

They have a store of their own, which repair does not know and a restart empties. A job's block is
another link to the same file, or a copy. So a part can be freed at any time, and it is:

- when its script has had no connection to the node for ``SCRIPT_ABSENT_S``;
- oldest first, while the parts take more room than the disk still has to spare. So they give way
  long before anything else is refused or evicted.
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

log = logging.getLogger("map_reduce.blocks.kept")

PARTS_MAX = 4096
"""A script can send new data for days, and each write looks at all parts."""


class KeptParts:
    """Decides how long the parts stay in their ``store``. Safe to use from many threads.

    Args:
        spare_bytes: returns how much can be written before the disk is nearly full.
    """

    def __init__(
        self, store: BlockStore, spare_bytes: Callable[[], int], now_s: Callable[[], float]
    ) -> None:
        self.store = store
        self._spare_bytes = spare_bytes
        self._now_s = now_s
        self._lock = threading.Lock()
        self._seen_s: dict[str, float] = {}  # by script

    def prepare(self, ref: BlockRef, missing_bytes: int) -> None:
        """Make room for the rest of any block. Raises Refused for a part that cannot be kept."""
        if not names.is_kept(ref.name):
            self.make_room(missing_bytes)
            return
        needed_bytes = 2 * missing_bytes  # once it is written, as much again must be spare
        self.make_room(needed_bytes)
        if self._spare_bytes() < needed_bytes:
            raise Refused("the disk has no room to spare")
        with self._lock:
            self._seen_s[names.job_of(ref.name)] = self._now_s()

    def make_room(self, more_bytes: int = 0) -> None:
        """Free the parts that must go if so many more bytes are written."""
        count, kept_bytes = self.store.usage()
        for ref in self.store.refs():
            if count <= PARTS_MAX and kept_bytes + more_bytes <= self._spare_bytes():
                return
            self.store.discard(ref.name)
            count -= 1
            kept_bytes -= ref.size_bytes

    def clear_absent(self, is_attending: Callable[[str], bool]) -> None:
        """Free the parts of the scripts that have gone."""
        with self._lock:
            for script_id, seen_s in [*self._seen_s.items()]:
                if is_attending(script_id):
                    self._seen_s[script_id] = self._now_s()
                elif self._now_s() - seen_s > SCRIPT_ABSENT_S:
                    del self._seen_s[script_id]
                    self.store.delete_prefix(script_id)

    def take(self, name: str, path: Path) -> bool:
        """Move the data that a script has given to this node to ``path``, if it is still there."""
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
