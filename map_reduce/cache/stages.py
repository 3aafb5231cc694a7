"""Stores whole pipeline stages in the cache.

    cache key         entry name   contents
    the stage's key   manifest     the ``StoredStage``, which names an edition
    the edition       0, 1, 2, …   the splits of the stage's output
                      sample       the concatenated samples of the stage's keys
                      bad-0, …     the blocks with the stage's bad records
                      files-…      the states of the files that its tasks have read or named

An *edition* is a random name for one run of a stage. The manifest is stored last. It remains useful
without the other entries, because the keys of later stages depend on its edition.
"""

from __future__ import annotations

import logging
import tempfile
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from pathlib import Path

import msgspec

from map_reduce.cache.store import CacheStore, EntryOwner
from map_reduce.dht.blocks.service import RingBlocks
from map_reduce.errors import ConfigError, MapReduceError
from map_reduce.messages import OutputPart, parts_to_splits
from map_reduce.messages.base import msgpack_decoder
from map_reduce.messages.cache import CachedStage, CacheEntry, StoredStage
from map_reduce.messages.call_cache import FileState
from map_reduce.messages.entry_names import file_note_name
from map_reduce.readers.storage.checksums import is_unchanged
from map_reduce.util.environment import Secrets, known_secrets
from map_reduce.util.secret_values import conceal_file, reveal

log = logging.getLogger(__name__)

MANIFEST = "manifest"
SAMPLE = "sample"


class StageStore:
    """Stores and looks up cached pipeline stages. A failure only prevents a stage's reuse.

    Args:
        scratch: a folder for temporary files. The default is the system's temporary folder.
        secrets: values to conceal in stored data, in addition to this process's known secrets.
    """

    def __init__(
        self, store: CacheStore, scratch: Path | None = None, secrets: Secrets = ()
    ) -> None:
        self._secrets = secrets
        self._store = store
        self._scratch = scratch

    def put(
        self,
        cached: CachedStage,
        stored: StoredStage,
        output: tuple[Sequence[OutputPart], Sequence[OutputPart]],
        blocks: RingBlocks,
        owner: EntryOwner,
        is_wanted: Callable[[], bool],
    ) -> None:
        """Store a stage's output, samples and manifest, unless its input files have changed."""
        if not all(map(is_unchanged, cached.stamps)):
            return
        keeps_output = cached.keeps_output or stored.summary.is_broadcast
        try:
            with tempfile.TemporaryDirectory(
                prefix="map-reduce-stage-", dir=self._scratch
            ) as folder:
                path = Path(folder, "entry")
                written = _write_output(*output, blocks, path) if keeps_output else ()
                for name in chain(written, _write_bad_records(stored, blocks, path)):
                    if not (is_wanted() and self._put(stored.edition, name, path, owner)):
                        return
                path.write_bytes(msgspec.msgpack.encode(stored))
                self._put(cached.key, MANIFEST, path, owner)
        except (MapReduceError, OSError) as error:
            log.info("job %s: stage %d is not cached: %s", owner.job_id, cached.number, error)

    def _put(self, key: str, name: str, path: Path, owner: EntryOwner) -> bool:
        conceal_file(path, (*self._secrets, *known_secrets()))
        return self._store.put(key, name, path, owner)

    def find(self, key: str) -> StoredStage | None:
        """Return the manifest for a stage's key, or None if it is missing or cannot be decoded."""
        entry = self._entries(key).get(MANIFEST)
        if entry is None or (data := self.read(entry)) is None:
            return None
        try:
            return msgpack_decoder(StoredStage).decode(data)
        except msgspec.DecodeError:
            return None

    def find_output(self, stored: StoredStage) -> list[CacheEntry] | None:
        """Return the entries of a stage's splits, followed by its sample entry if it has one.

        Return None if any entry is missing.
        """
        names = [*map(str, range(len(stored.counts))), *([SAMPLE] if stored.has_sample else [])]
        entries = self._entries(stored.edition)
        return [entries[name] for name in names] if entries.keys() >= set(names) else None

    def find_bad_records(self, stored: StoredStage) -> list[CacheEntry] | None:
        """Return the entries with a stage's skipped records, or None if any entry is missing."""
        if not stored.tally.skipped:
            return []
        names = _bad_record_names(stored)
        entries = self._entries(stored.edition)
        return [entries[name] for name in names] if names and entries.keys() >= set(names) else None

    def read_file_states(self, stored: StoredStage) -> list[FileState] | None:
        """Return the states of a stage's files, or None if any of its notes is missing."""
        entries = self._entries(stored.edition) if stored.tally.file_notes else {}
        states: dict[FileState, None] = {}
        for digest in stored.tally.file_notes:
            entry = entries.get(file_note_name(digest))
            if entry is None or (data := self.read(entry)) is None:
                return None
            states |= dict.fromkeys(msgpack_decoder(list[FileState]).decode(data))
        return [*states]

    def read(self, entry: CacheEntry) -> bytes | None:
        """Return an entry's contents, with concealed secrets restored.

        Return None if the entry is missing or damaged, or needs a secret that this process does not
        have.
        """
        data = self._store.read(entry)
        try:
            return data and reveal(data)
        except ConfigError as error:
            log.info("a stored stage cannot be reused: %s", error)
            return None

    def _entries(self, key: str) -> dict[str, CacheEntry]:
        return {entry.name: entry for entry in self._store.find([key]).get(key, ())}


def _bad_record_names(stored: StoredStage) -> list[str]:
    return [f"bad-{number}" for number in range(len(stored.tally.bad_blocks))]


def _write_bad_records(stored: StoredStage, blocks: RingBlocks, path: Path) -> Iterator[str]:
    """Yield the entry name of each block of bad records, after writing the block to ``path``."""
    for name, ref in zip(_bad_record_names(stored), stored.tally.bad_blocks, strict=True):
        blocks.fetch(ref, path)
        yield name


def _write_output(
    parts: Sequence[OutputPart], samples: Sequence[OutputPart], blocks: RingBlocks, path: Path
) -> Iterator[str]:
    """Yield the name of each entry of a stage's output, after writing the entry to ``path``."""
    for number, split in enumerate(parts_to_splits(parts)):
        if split.ref is None:
            path.write_bytes(split.inline)
        else:
            blocks.fetch(split.ref, path)
        yield str(number)
    if samples:
        data = (part.inline if part.ref is None else blocks.get(part.ref) for part in samples)
        path.write_bytes(b"".join(data))
        yield SAMPLE
