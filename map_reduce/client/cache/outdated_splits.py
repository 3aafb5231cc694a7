"""Finds the splits whose cached output a run with ``Cache(per_item=True)`` must not reuse.

The workers record which results by item an output contains, and which files their items name. A
split that fails these checks is mapped again, which repeats only the affected calls.
"""

from __future__ import annotations

import os
from collections.abc import Iterable

from map_reduce.cache.store import CacheStore
from map_reduce.execution.calls.file_stamps import read_stamp
from map_reduce.messages import CacheEntry
from map_reduce.messages.base import msgpack_decoder
from map_reduce.messages.entry_names import USED_IDS_PREFIX
from map_reduce.messages.item_cache import UseRecord
from map_reduce.scheduling.runner.result_claims import IdSet

EDITED_FILE = "an item names an edited file"
SHARED_RESULTS = "its results also belong to equal items in other input"


def find_outdated_keys(store: CacheStore, keys: Iterable[str]) -> dict[str, str]:
    """Return the reason for each key whose entries are unusable beside those of earlier keys."""
    keys = [*keys]
    found = store.find(keys)
    reasons = {}
    in_use = IdSet()
    for key in keys:
        notes = (entry for entry in found.get(key, ()) if entry.name.startswith(USED_IDS_PREFIX))
        records = [_read_record(store, note) for note in notes]
        if any(record is None or _names_edited_file(record) for record in records):
            reasons[key] = EDITED_FILE
            continue
        ids = [result_id for record in filter(None, records) for result_id in record.ids]
        if any(result_id in in_use for result_id in ids):
            reasons[key] = SHARED_RESULTS
            continue
        for result_id in ids:
            in_use.add(result_id)
    return reasons


def _read_record(store: CacheStore, note: CacheEntry) -> UseRecord | None:
    data = store.read(note)
    return None if data is None else msgpack_decoder(UseRecord).decode(data)


def _names_edited_file(record: UseRecord) -> bool:
    """A file that this machine does not see counts as edited, so that a worker checks it."""
    return any(read_stamp(os.fsdecode(path)) != stamp for path, stamp in record.files)
