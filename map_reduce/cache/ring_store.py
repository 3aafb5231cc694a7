"""Stores a ring's cache in the blocks of the DHT (``docs/internals/cache.md``).

Entries are stored in *groups*. A group's id replaces the job id in block names, so entries outlive
their job, and a group is deleted in the same way as a job. The id of a deleted group can never be
used again, so each writer creates its own groups, and starts a new one if a write is rejected. Paid
results are stored in separate groups, from which they are deleted one file at a time. Automatic
results have their own groups too.
"""

from __future__ import annotations

import logging
import math
import os
import threading
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from map_reduce.cache.ring_ranges import BlockRanges, read_block_ranges
from map_reduce.cache.ring_requests import CacheRequests
from map_reduce.cache.store import (
    LABEL_BYTES_MAX,
    CacheListing,
    EntryOwner,
    EntryRanges,
    JobUsage,
    LastFailure,
    is_entry_name,
    is_key,
    short_label,
    sum_by_label,
)
from map_reduce.dht.blocks.disk_store import digest_of_file
from map_reduce.dht.blocks.service import Locate, RingBlocks
from map_reduce.dht.ring.placement import majority
from map_reduce.errors import ClusterError, MapReduceError, Unreachable
from map_reduce.messages import BlockRef, CacheEntry, CacheState, names
from map_reduce.messages.entry_names import EntryKind, entry_kind
from map_reduce.messages.identifiers import Member
from map_reduce.system.files import discard_file

log = logging.getLogger(__name__)

GROUP_BYTES_MAX = 64 << 20
"""Maximum size of a cache group. A group is evicted as a whole, so a large job uses many."""

OPEN_GROUPS_MAX = 256

CLEARING_ROUNDS_MAX = 8
"""Maximum number of times that outdated entries are listed and deleted."""

PAUSE_S = 2.0
"""How long to stop storing new entries after a write has failed.

Disks are checked at the same interval, so the first entry after a pause triggers a check.
"""


@dataclass
class _OpenGroup:
    id: str
    size_bytes: int = 0


class RingStore:
    """A ``CacheStore`` in the blocks of a ring, used by both nodes and clients.

    Args:
        reader: the service for reading blocks. It uses the node's own copy if there is one.
        writer: the service for storing blocks. It must not retry, because tasks wait for it.
        place: a description of the ring, for messages to the user.
    """

    def __init__(
        self,
        requests: CacheRequests,
        locate: Locate,
        *,
        reader: RingBlocks,
        writer: RingBlocks,
        replicas: int,
        place: str,
        group_bytes_max: int = GROUP_BYTES_MAX,
    ) -> None:
        self._requests = requests
        self._locate = locate
        self._reader = reader
        self._writer = writer
        self._replicas = replicas
        self._location = place
        self._group_bytes_max = group_bytes_max
        self._lock = threading.Lock()
        self._groups: dict[tuple[str, EntryKind], _OpenGroup] = {}  # (job id, kind) -> group
        self._limit_bytes: int | None = None
        self._result_evictions = 0
        self._paused_until_s = -math.inf
        self._disks_checked_at_s = -math.inf
        self._warned_job_id = ""
        self.last_failure = LastFailure()

    def find(
        self, keys: Iterable[str], *, is_automatic: bool = False
    ) -> dict[str, list[CacheEntry]]:
        refs: dict[str, BlockRef] = {}
        try:
            valid_keys = [*filter(is_key, dict.fromkeys(keys))]
            for ref in self._requests.find(valid_keys, is_automatic=is_automatic):
                refs[ref.name] = ref
        except ClusterError as error:
            log.warning("cannot search the cache, so work may be repeated: %s", error)
        latest: dict[tuple[str, str], BlockRef] = {}
        parsed = ((names.parse_cache_entry(name), name) for name in refs)
        for entry, name in sorted((entry, name) for entry, name in parsed if entry is not None):
            latest[entry.key, entry.name] = refs[name]
        found: dict[str, list[CacheEntry]] = {}
        for (key, name), ref in latest.items():
            found.setdefault(key, []).append(CacheEntry(key, name, ref.size_bytes, ref))
        return found

    def fetch(self, entry: CacheEntry, path: Path) -> Path | None:
        if entry.ref is None:
            return None
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            return self._reader.fetch(entry.ref, path)
        except (MapReduceError, OSError) as error:
            log.info("the cache entry %s cannot be read: %s", entry.ref.name, error)
        with suppress(OSError):
            discard_file(path)
        return None

    def read(self, entry: CacheEntry) -> bytes | None:
        if entry.ref is None:
            return None
        try:
            return self._reader.get(entry.ref)
        except (MapReduceError, OSError) as error:
            log.info("the cache entry %s cannot be read: %s", entry.ref.name, error)
            return None

    def read_ranges(
        self, ranges: EntryRanges, *, best_copy: bool = False
    ) -> dict[CacheEntry, list[bytes]]:
        results = {}
        for entry in ranges if best_copy else ():
            if (data := self.read(entry)) is not None:
                results[entry] = [data[at : at + size] for at, size in ranges[entry]]
        rest = {entry.ref.name: entry for entry in ranges if entry.ref and entry not in results}
        read = self._read_blocks({block: ranges[entry] for block, entry in rest.items()})
        return results | {rest[block]: parts for block, parts in read.items()}

    def read_labels(self, entries: Sequence[CacheEntry]) -> dict[CacheEntry, str]:
        blocks = {
            one: names.cache_label(names.get_job_id(one.ref.name)) for one in entries if one.ref
        }
        read = self._read_blocks({block: [(0, LABEL_BYTES_MAX)] for block in blocks.values()})
        return {
            entry: read[block][0].decode(errors="replace")
            for entry, block in blocks.items()
            if block in read
        }

    def _read_blocks(self, ranges: BlockRanges) -> dict[str, list[bytes]]:
        try:
            return read_block_ranges(self._requests, self._locate, ranges)
        except ClusterError as error:
            log.info("cannot read cache entries: %s", error)
            return {}

    def replace(self, parts: Sequence[CacheEntry], name: str, path: Path) -> bool:
        key = parts[0].key
        blocks = [part.ref.name for part in parts if part.ref is not None]
        try:
            if len(self._read_blocks({block: [(0, 0)] for block in blocks})) < len(parts):
                return False
            # Derive the timestamp from the input files, so that two processes that merge the same
            # files store the same block.
            times_us = (one.stored_at_us for one in map(names.parse_cache_entry, blocks) if one)
            block = names.cache_entry(names.get_job_id(blocks[0]), key, name, max(times_us))
            self._writer.put_copy(BlockRef(block, path.stat().st_size, digest_of_file(path)), path)
            self._requests.delete_entries(blocks)
        except (MapReduceError, OSError) as error:
            log.info("cannot merge cache entries: %s", error)
            return False
        finally:
            with suppress(OSError):
                discard_file(path)
        return True

    def delete(self, entries: Sequence[CacheEntry]) -> None:
        self._requests.delete_entries([one.ref.name for one in entries if one.ref is not None])

    def limit_bytes(self) -> int:
        if self._limit_bytes is None and (states := self._request_states().values()):
            self._limit_bytes = min(state.limit_mb for state in states) << 20
        return self._group_bytes_max if self._limit_bytes is None else self._limit_bytes

    def count_result_evictions(self) -> int:
        counts = [state.result_evictions for state in self._request_states().values()]
        self._result_evictions = max(counts, default=self._result_evictions)
        return self._result_evictions

    def has_outdated(self) -> bool:
        return any(state.has_outdated for state in self._request_states().values())

    def list_full_disks(self) -> list[str]:
        states = self._request_states().items()
        full = sorted(str(member.address) for member, state in states if state.is_disk_short)
        # The full disks can all be in the same replica group.
        copies = min(self._replicas, len(states))
        return full if copies - len(full) < majority(copies) else []

    def _request_states(self) -> dict[Member, CacheState]:
        try:
            return self._requests.states()
        except ClusterError as error:
            log.info("cannot query the nodes' cache status: %s", error)
            return {}

    def put(self, key: str, name: str, path: Path, owner: EntryOwner) -> bool:
        try:
            if not (is_key(key) and is_entry_name(name)):
                raise ValueError(f"{key!r} and {name!r} are not the key and name of an entry")
            if time.monotonic() < self._paused_until_s:
                self.last_failure.record(self.last_failure.reason)
                return False
            self._check_disks()
            try:
                self._store(key, name, path, owner)
            except ClusterError:
                # The group might have been deleted, so retry with a new one.
                with self._lock:
                    self._groups.pop((owner.job_id, entry_kind(name)), None)
                self._store(key, name, path, owner)
        except FileNotFoundError as error:
            # The job's files have been deleted, which is no reason to pause for other jobs.
            log.info("an entry was not stored in the cache: %s", error)
            return False
        except (MapReduceError, OSError) as error:
            self.last_failure.record(str(error))
            self._paused_until_s = time.monotonic() + PAUSE_S
            warned = self._warned_job_id
            self._warned_job_id = owner.job_id
            if warned != owner.job_id:
                log.warning(
                    "cannot store work of job %s in the cache: %s. The job continues, but its work "
                    "may be repeated",
                    owner.job_id,
                    error,
                )
            return False
        finally:
            with suppress(OSError):
                discard_file(path)
        return True

    def _check_disks(self) -> None:
        """Raise OSError unless a majority of every replica group has enough disk space.

        A nearly full node still accepts blocks, but jobs need the remaining space on a majority,
        and cache entries are not evicted to free it.
        """
        if (now_s := time.monotonic()) >= self._disks_checked_at_s + PAUSE_S:
            self._disks_checked_at_s = now_s
            if nodes := self.list_full_disks():
                raise OSError(f"the disk is nearly full on {', '.join(nodes)}")

    def _store(self, key: str, name: str, path: Path, owner: EntryOwner) -> None:
        size_bytes = path.stat().st_size
        group = self._group(owner, entry_kind(name), size_bytes)
        block = names.cache_entry(group.id, key, name, time.time_ns() // 1000)
        self._writer.put_copy(BlockRef(block, size_bytes, digest_of_file(path)), path)

    def _group(self, owner: EntryOwner, kind: EntryKind, size_bytes: int) -> _OpenGroup:
        """Reserve space for an entry in the job's current group, and return the group.

        A new group is created if the job has none, or if the current group is full.
        """
        with self._lock:
            group = self._groups.get((owner.job_id, kind))
            if group is not None and group.size_bytes + size_bytes <= self._group_bytes_max:
                group.size_bytes += size_bytes
                return group
        group = _OpenGroup(names.cache_group(os.urandom(32)), size_bytes)
        self._writer.put(names.cache_label(group.id), short_label(owner.label).encode())
        with self._lock:
            self._groups[owner.job_id, kind] = group
            if len(self._groups) > OPEN_GROUPS_MAX:
                del self._groups[next(iter(self._groups))]
        return group

    def listing(self) -> CacheListing:
        """Return the cache's usage by job, not counting replicas. Raises ClusterError.

        The numbers are too low while lost replicas are being restored.
        """
        groups, limits_mb = self._collect_usage()
        copies = min(self._replicas, len(limits_mb))
        jobs = [
            job._replace(
                entries=-(-job.entries // copies),
                size_bytes=job.size_bytes // copies,
                outdated_entries=-(-job.outdated_entries // copies),
                outdated_bytes=job.outdated_bytes // copies,
            )
            for job in sum_by_label(part for _, part in groups)
            if job.entries
        ]
        return CacheListing(jobs, (min(limits_mb) << 20) * len(limits_mb) // copies, self._location)

    def clear(self, label: str | None = None) -> None:
        """Delete the entries of the jobs with this label, or all entries. Raises ClusterError."""
        groups, _ = self._collect_usage()
        ids = {id for id, part in groups if label is None or part.label == short_label(label)}
        _check_cleared(self._requests.delete(sorted(ids)))

    def clear_outdated(self) -> None:
        """Delete the entries of earlier epochs. Raises ClusterError.

        They are deleted one by one, because a group can also hold paid results that only an absent
        node has. Nodes do not remember such deletions, so a concurrent repair can restore a few.
        """
        for _ in range(CLEARING_ROUNDS_MAX):
            if not (blocks := self._requests.find_outdated()):
                return
            _check_cleared(self._requests.delete_entries(sorted(blocks)))
        raise ClusterError(
            "the nodes keep storing outdated entries; run the command again when no script of an "
            "earlier release is running"
        )

    def _collect_usage(self) -> tuple[list[tuple[str, JobUsage]], list[int]]:
        """Return the usage of each group on each node, and each node's size limit in MiB."""
        replies = self._requests.groups().values()
        if not replies:
            raise Unreachable("cannot reach any node; `map-reduce ring` shows what is wrong")
        parts = [group for pages in replies for page in pages for group in page.rows]
        labels = {part.id: part.label for part in parts if part.label}
        usages = [
            (
                part.id,
                JobUsage(
                    labels.get(part.id, ""),
                    part.entries,
                    part.size_bytes,
                    part.used_at_s,
                    part.outdated_entries,
                    part.outdated_bytes,
                ),
            )
            for part in parts
        ]
        return usages, [pages[0].limit_mb for pages in replies]


def _check_cleared(silent: Sequence[Member]) -> None:
    """Raise Unreachable if any member has not confirmed a deletion."""
    if silent:
        raise Unreachable(
            f"the cache was not cleared on {', '.join(map(str, silent))}, which did not "
            "respond; run the command again when `map-reduce ring` finds no problem"
        )
