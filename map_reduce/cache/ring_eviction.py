"""Lists the units that a node can evict from the ring's cache: groups and single entries."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence

from map_reduce.cache.eviction_order import EvictionOrder
from map_reduce.cache.ring_index import disk_bytes
from map_reduce.messages import BlockRef, CacheGroup, names
from map_reduce.messages.entry_names import EntryKind, call_results_age, entry_kind, is_use_record


def list_ring_eviction_units(
    groups: Sequence[CacheGroup],
    entries: Sequence[tuple[BlockRef, names.CacheEntryName]],
    elsewhere: Iterable[CacheGroup],
    now_s: float,
) -> EvictionOrder[str]:
    """Return the units of eviction, each identified by a group id or a block name.

    Groups that contain paid results are evicted entry by entry, and all others as a whole.

    Args:
        groups, entries: the groups and entries that this node stores.
        elsewhere: the parts of groups that other nodes store.
    """
    used_at_s: defaultdict[str, float] = defaultdict(float)
    with_answers = set()
    automatic = set()
    for group in (*groups, *elsewhere):
        used_at_s[group.id] = max(used_at_s[group.id], group.used_at_s)
        if group.result_files:
            with_answers.add(group.id)
        if group.automatic_files:
            automatic.add(group.id)
    key_used_at_s: defaultdict[str, float] = defaultdict(float)
    for ref, entry in entries:
        if entry_kind(entry.name) != "automatic":
            id = names.get_job_id(ref.name)
            key_used_at_s[entry.key] = max(key_used_at_s[entry.key], used_at_s[id])
    order = EvictionOrder[str]()
    kinds: defaultdict[str, set[EntryKind]] = defaultdict(set)
    record_bytes: Counter[str] = Counter()
    for ref, entry in entries:
        id = names.get_job_id(ref.name)
        kind = entry_kind(entry.name)
        kinds[id].add(kind)
        if is_use_record(entry.name):
            record_bytes[id] += disk_bytes(ref)
        if kind == "answers":
            with_answers.add(id)
            age = call_results_age(entry.name)
            order.add(ref.name, kind, key_used_at_s[entry.key], ref.size_bytes, age)
        elif id in with_answers:
            # Earlier releases mixed different kinds of entries in one group.
            order.add(ref.name, kind, used_at_s[id], ref.size_bytes)
    for group in groups:
        if group.id not in with_answers:
            if group.id in automatic or "automatic" in kinds[group.id]:
                kind = "automatic"
            else:
                kind = "note" if kinds[group.id] == {"note"} else "other"
            # A group without a time of last use has just been created, and contains only its label.
            time_s = used_at_s[group.id] or now_s
            order.add(group.id, kind, time_s, group.size_bytes, record_bytes=record_bytes[group.id])
    return order
