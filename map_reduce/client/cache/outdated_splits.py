"""Finds the splits whose cached output was computed from a file that has been edited since.

This is for ``Cache(per_item=True)``, whose workers record the files that their items name. Such a
split is mapped again, which calls the function only for the edited files.
"""

from __future__ import annotations

import os
from collections.abc import Iterable

from map_reduce.cache.store import CacheStore
from map_reduce.execution.cache.by_item.file_stamps import read_stamp
from map_reduce.messages import CacheEntry
from map_reduce.messages.base import msgpack_decoder
from map_reduce.messages.entry_names import NAMES_FILES_SUFFIX
from map_reduce.messages.item_cache import UseRecord


def find_outdated_keys(store: CacheStore, keys: Iterable[str]) -> set[str]:
    """Return the keys under which any output can be outdated.

    A file that this machine does not see counts as edited, so that a worker checks it.
    """
    return {
        key
        for key, entries in store.find(keys).items()
        if any(_is_outdated(store, one) for one in entries if one.name.endswith(NAMES_FILES_SUFFIX))
    }


def _is_outdated(store: CacheStore, note: CacheEntry) -> bool:
    if (data := store.read(note)) is None:
        return True
    files = msgpack_decoder(UseRecord).decode(data).files
    return any(read_stamp(os.fsdecode(path)) != stamp for path, stamp in files)
