"""Stores a node's blocks as files in a folder.

A block's file contains only its data, so that a worker process can read it in place. The file name
encodes the metadata: the digest, the size and the percent-encoded block name. A file is written as
``….part``, and renamed once it is complete and verified. Any block file without that suffix is
therefore complete, even after a crash.

**Durability.** A store rediscovers its blocks when it is opened. Map outputs have no digest and are
not synced to disk, so their consumers validate them (``scheduling/runner/restart_state.py``). Any
other block counts as stored only once it is on disk: ``put_chunk`` calls ``fsync`` on the file and
the folder before it confirms the block. Nothing is synced in a temporary folder, which is deleted
when its node exits.

**Corruption.** A file whose data does not match the digest in its name is logged and moved to the
``set-aside`` folder, and no longer counts as a block. Opening the store detects wrong sizes, and
``delete_if_damaged`` detects other corruption. Users can inspect and delete the set-aside files.
"""

from __future__ import annotations

import functools
import logging
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote, unquote

from map_reduce.dht.blocks.disk_space import DiskSpaceMonitor
from map_reduce.dht.blocks.received_ranges import ReceivedRanges
from map_reduce.dht.blocks.store import BlockStoreBase, has_digest
from map_reduce.errors import BlockCorruptError, BlockMissingError
from map_reduce.messages import BlockRef
from map_reduce.messages.identifiers import (
    CHUNK_BYTES,
    DIGEST_BYTES,
    new_digest,
)
from map_reduce.system.files import (
    DELETABLE,
    discard_file,
    disk_bytes,
    remove_tree,
    replace_file,
    sync_path,
)
from map_reduce.util.fs import make_storage_error
from map_reduce.util.scratch import copy_file

log = logging.getLogger(__name__)
PART_SUFFIX = ".part"
SET_ASIDE = "set-aside"
KEPT = "map-reduce-uploads"
"""Name of the subfolder for the upload cache (``upload_cache.py``).

The name is distinctive because the subfolder is deleted as a whole, and users can have their own
folders next to it.
"""

START_FREE_BYTES_MIN = 16 << 20
"""Minimum free disk space that a node needs for its records at startup."""

RESERVATION_S = 60.0
"""A partial block loses its reserved disk space after this many seconds without a chunk."""


class _PartialBlock(NamedTuple):
    ref: BlockRef
    pieces: ReceivedRanges


class DiskBlockStore(BlockStoreBase):
    """A BlockStore that keeps each block as a file in a folder.

    Args:
        folder: the folder, which is created if missing. Only one store at a time may use it.
        temporary: if true, never sync the folder, create it only for its first file, and delete it
            on close. It is created lazily because deleting a folder can take milliseconds.
        keep_mb: the disk space that large new blocks must leave free, in MiB.

    Raises:
        ConfigError: the folder cannot be created or written.
    """

    def __init__(self, folder: Path, *, temporary: bool, keep_mb: int = 0) -> None:
        super().__init__()
        self._folder = folder
        self._room = DiskSpaceMonitor([folder], keep_mb)
        self._temporary = temporary
        self._partial: dict[str, _PartialBlock] = {}
        # Maps each file that is still being written to its final size.
        self._growing: dict[Path, int] = {}
        self._folder_exists = False
        try:
            if folder.exists() or not temporary:
                self._make_folder()
                self._find_blocks()
        except OSError as error:
            raise make_storage_error("blocks", folder, error) from error

    def _make_folder(self) -> None:
        # A temp file cleaner can delete a temporary folder at any time, so always recreate it.
        if self._temporary or not self._folder_exists:
            self._folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            self._folder_exists = True

    def _find_blocks(self) -> None:
        delete_leftovers(self._folder)
        for path in [*self._folder.iterdir()]:
            if (ref := _parse_file_name(path)) is not None:
                size_bytes = path.stat().st_size
                if size_bytes == ref.size_bytes:
                    self._refs[ref.name] = ref
                    self._names.add(ref.name)
                elif ref.digest:
                    self._quarantine(ref, f"it has {size_bytes} bytes, not {ref.size_bytes}")
                else:
                    # This is a map output that a power cut left incomplete.
                    discard_file(path)

    def map_outputs(self) -> list[str]:
        """Return the names of the stored map outputs, which are the blocks without a digest."""
        with self._lock:
            return [name for name, ref in self._refs.items() if not ref.digest]

    def put_chunk(self, ref: BlockRef, offset: int, data: bytes) -> bool:
        # A single lock for all blocks is enough, because writing a 1 MiB chunk to the page cache
        # takes a fraction of a millisecond.
        with self._lock:
            if ref.name in self._refs:
                return True
            partial = self._partial.get(ref.name)
            path = self._path(ref)
            part = path.with_name(_part_name(ref))
            if partial is None or partial.ref != ref:
                self._make_folder()
                if len(data) < ref.size_bytes:
                    self._reserve(part, ref.size_bytes)
                # Create the file first, so that a failure leaves no state behind.
                part.touch()
                partial = _PartialBlock(ref, ReceivedRanges(ref.size_bytes))
                self._partial[ref.name] = partial
                self._names.add(ref.name)
            partial.pieces.add(offset, len(data))
            with open(part, "r+b") as file:
                file.seek(offset)
                file.write(data)
            if not partial.pieces.complete:
                return False
            del self._partial[ref.name]
            if digest_of_file(part) != ref.digest:
                self._names.discard(ref.name)
                discard_file(part)
                raise BlockCorruptError(f"the bytes received for block {ref.name} are damaged")
            self._sync(part)
            replace_file(part, path)
            self._sync(self._folder)
            self._add(ref)
            return True

    def adopt_file(self, ref: BlockRef, path: Path) -> None:
        target = self._path(ref)
        self._make_folder()
        try:
            replace_file(path, target)
        except OSError:
            # The file is on a different file system, so it has to be copied.
            part = target.with_name(_part_name(ref))
            with _delete_on_failure(part):
                with self._lock:
                    self._reserve(part, path.stat().st_size)
                copy_file(path, part)
            replace_file(part, target)
            discard_file(path)
        # Map outputs have no digest. They can be recomputed, so they are not synced.
        if ref.digest:
            self._sync(target)
            self._sync(self._folder)
        with self._lock:
            self._add(ref)

    def adopt_bytes(self, ref: BlockRef, data: bytes) -> None:
        part = self._path(ref).with_name(_part_name(ref))
        self._make_folder()
        if len(data) > CHUNK_BYTES:
            with self._lock:
                self._reserve(part, len(data))
        # Use buffered I/O, because an unbuffered write can be short without raising an error.
        with _delete_on_failure(part), open(part, "wb") as file:
            file.write(data)
        self.adopt_file(ref, part)

    def _reserve(self, part: Path, size_bytes: int) -> None:
        """Create an empty file and reserve disk space for it. The caller must hold the lock.

        Raises:
            OSError: this file and the other unfinished files would exceed the available space.
        """
        missing_bytes = size_bytes
        for path, final_bytes in [*self._growing.items()]:
            try:
                status = path.stat()
            except FileNotFoundError:
                # The file has been completed or deleted in the meantime.
                del self._growing[path]
            else:
                if time.time() - status.st_mtime < RESERVATION_S:
                    missing_bytes += max(0, final_bytes - status.st_size)
        self._room.check(missing_bytes)
        part.touch()
        self._growing[part] = size_bytes

    def bytes_in_memory(self, name: str) -> bytes | None:
        return None

    def read(self, name: str, offset: int, length_bytes: int) -> tuple[bytes, int]:
        path = self.path_of(name)
        try:
            if path is None:
                raise FileNotFoundError
            with open(path, "rb", buffering=0, opener=DELETABLE) as file:
                file.seek(offset)
                return file.read(length_bytes), os.fstat(file.fileno()).st_size
        except FileNotFoundError:
            raise BlockMissingError(f"there is no block {name} here") from None

    def path_of(self, name: str) -> Path | None:
        with self._lock:
            ref = self._refs.get(name)
        return None if ref is None else self._path(ref)

    def has_block(self, name: str) -> bool:
        """Return whether the store has the block, either complete or partially received."""
        with self._lock:
            return name in self._refs or name in self._partial

    def delete_if_damaged(self, name: str) -> BlockRef | None:
        with self._lock:
            ref = self._refs.get(name)
        if ref is None or not has_digest(ref):
            return None
        try:
            if digest_of_file(self._path(ref)) == ref.digest:
                return None
            damage = "its data does not match its checksum"
        except FileNotFoundError:
            damage = "its file is gone"
        except OSError as error:
            damage = f"its file cannot be read: {error.strerror}"
        with self._lock:
            if self._refs.get(name) is not ref:
                # The block was deleted while it was being verified.
                return None
            del self._refs[name]
            if name not in self._partial:
                self._names.discard(name)
            self._changed(name)
            self._quarantine(ref, damage)
        return ref

    def usage(self) -> tuple[int, int]:
        with self._lock:
            return len(self._refs), sum(ref.size_bytes for ref in self._refs.values())

    def close(self) -> None:
        if self._temporary and self._folder_exists:
            remove_tree(self._folder)

    def _add(self, ref: BlockRef) -> None:
        self._refs[ref.name] = ref
        self._names.add(ref.name)
        if ref.digest:
            self._changed(ref.name)

    def _remove(self, name: str) -> None:
        whole = self._refs.pop(name, None)
        partial = self._partial.pop(name, None)
        self._names.discard(name)
        if whole is not None:
            discard_file(self._path(whole))
            if whole.digest:
                self._changed(name)
        if partial is not None:
            discard_file(self._path(partial.ref).with_name(_part_name(partial.ref)))

    def _quarantine(self, ref: BlockRef, damage: str) -> None:
        path = self._path(ref)
        folder = self._folder / SET_ASIDE
        try:
            folder.mkdir(exist_ok=True)
            replace_file(path, folder / path.name)
        except OSError as error:
            log.error(
                "block %s is damaged (%s); could not move %s: %s", ref.name, damage, path, error
            )
        else:
            log.error("block %s is damaged (%s); %s is now in %s", ref.name, damage, path, folder)

    def _sync(self, path: Path) -> None:
        """Flush a file's data or a folder's entries to disk, unless the store is temporary."""
        if not self._temporary:
            sync_path(path)

    def _path(self, ref: BlockRef) -> Path:
        return self._folder / _file_name(ref)


@contextmanager
def _delete_on_failure(part: Path) -> Iterator[None]:
    """Delete a partially written file if the body raises OSError, for example on a full disk."""
    try:
        yield
    except OSError:
        discard_file(part)
        raise


def delete_leftovers(folder: Path) -> None:
    """Delete the unfinished files and cached upload parts that an earlier run left in a folder.

    Map outputs are deleted too if the disk is too full for a node to start.

    Raises:
        OSError: a file cannot be deleted.
    """
    if not folder.exists():
        return
    for path in [*folder.glob(f"*{PART_SUFFIX}"), *folder.glob(f"{KEPT}/*kept*")]:
        discard_file(path)
    if disk_bytes(folder)[1] < START_FREE_BYTES_MIN:
        for path in [*folder.iterdir()]:
            if (ref := _parse_file_name(path)) is not None and not ref.digest:
                discard_file(path)


def digest_of_file(path: Path) -> bytes:
    """Return the digest of a file's contents, reading the file in chunks."""
    digest = new_digest()
    with open(path, "rb", buffering=0, opener=DELETABLE) as file:
        while chunk := file.read(CHUNK_BYTES):
            digest.update(chunk)
    return digest.digest()


@functools.lru_cache(maxsize=1024)
def _file_name(ref: BlockRef) -> str:
    return f"{ref.digest.hex()}-{ref.size_bytes}-{quote(ref.name, safe='')}"


def _part_name(ref: BlockRef) -> str:
    return _file_name(ref) + PART_SUFFIX


def _parse_file_name(path: Path) -> BlockRef | None:
    """Return the BlockRef that a file's name encodes, or None if the file is not a block."""
    digest, _, rest = path.name.partition("-")
    size, _, name = rest.partition("-")
    if not (name and size.isdigit() and len(digest) in (0, 2 * DIGEST_BYTES)):
        return None
    try:
        return BlockRef(unquote(name), int(size), bytes.fromhex(digest))
    except ValueError:
        return None
