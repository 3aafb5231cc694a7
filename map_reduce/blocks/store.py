"""The stores that keep a node's blocks, in memory and on disk."""

from __future__ import annotations

import errno
import functools
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple, Protocol
from urllib.parse import quote, unquote

import msgspec

from map_reduce.blocks.anti_entropy import KEPT_S
from map_reduce.blocks.transfer import Pieces
from map_reduce.errors import BlockCorruptError, BlockMissingError
from map_reduce.messages import BlockRef, EndedJob
from map_reduce.messages.base import json_decoder
from map_reduce.messages.identifiers import (
    DIGEST_BYTES,
    PIECE_BYTES,
    UNCHECKED,
    digest_of,
    new_digest,
)
from map_reduce.messages.names import NamesByJob
from map_reduce.util.fs import cannot_keep, sync_path
from map_reduce.util.lazy import Log
from map_reduce.util.scratch import copy_file, remove

log = Log(__name__)


class BlockStore(Protocol):
    """The blocks of one node. Safe to use from many threads."""

    def put_piece(self, ref: BlockRef, offset: int, data: bytes) -> bool:
        """Store a piece; pieces come in any order and can repeat. True once the block is whole.

        Raises:
            BlockCorruptError: all bytes came and do not match ``ref.digest``; none are kept.
        """

    def adopt_file(self, ref: BlockRef, path: Path) -> None:
        """Take over a finished local file as a whole block, by moving it if possible."""

    def adopt_bytes(self, ref: BlockRef, data: bytes) -> None:
        """Store a whole block whose bytes need no check: they were made on this machine."""

    def bytes_of(self, name: str) -> bytes | None:
        """A whole block that is in memory, or None."""

    def read(self, name: str, offset: int, length_bytes: int) -> tuple[bytes, int]:
        """A range of a whole block, cut at its end, and the block's size.

        Raises:
            BlockMissingError: there is no whole block of that name.
        """

    def path_of(self, name: str) -> Path | None:
        """The file of a whole block, or None if it has none."""

    def delete_prefix(self, prefix: str) -> int:
        """Delete every block, whole or not, whose name has this prefix; return how many."""

    def discard(self, name: str) -> None:
        """Delete one block if it exists."""

    def verify(self, name: str) -> BlockRef | None:
        """Check a whole block against its digest. If it is damaged, remove it, log it, and return
        its reference. Otherwise, or if there is no such block or digest, return None."""

    def refs(self) -> tuple[BlockRef, ...]:
        """The whole blocks that have a digest: all but adopted map outputs."""

    def ref_of(self, name: str) -> BlockRef | None:
        """The one of :meth:`refs` with that name."""

    def watch(self, changed: Callable[[str], None]) -> None:
        """Call ``changed`` with the name of each of :meth:`refs` that is added or removed from now
        on.

        It is called with a lock held: it must return at once and not use the store. Only one
        watcher.
        """

    def usage(self) -> tuple[int, int]:
        """Number of whole blocks, and their bytes."""

    def close(self) -> None:
        """Release everything; delete the files of a store that was opened as temporary."""


class EndedJobs(Protocol):
    """The jobs that a node was told to delete, stored over restarts. Used by many threads."""

    def known(self) -> tuple[tuple[EndedJob, float], ...]:
        """The jobs from before this start, and how many seconds ago each was noted."""

    def add(self, job: EndedJob) -> None:
        """Return once the job is stored for the next start. Raises OSError."""


def unwatched(name: str) -> None:
    """Do nothing: the default callback of a store."""


def _is_checked(ref: BlockRef) -> bool:
    """Whether a stored block has a digest to compare its bytes with."""
    return ref.digest not in (b"", UNCHECKED)


class _Refs:
    """The whole blocks of a store, by name."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._refs: dict[str, BlockRef] = {}
        self._names = NamesByJob()  # of whole and partial blocks
        self._changed: Callable[[str], None] = unwatched

    def refs(self) -> tuple[BlockRef, ...]:
        with self._lock:
            return tuple(ref for ref in self._refs.values() if ref.digest)

    def ref_of(self, name: str) -> BlockRef | None:
        with self._lock:
            ref = self._refs.get(name)
        return ref if ref is not None and ref.digest else None

    def watch(self, changed: Callable[[str], None]) -> None:
        self._changed = changed

    def delete_prefix(self, prefix: str) -> int:
        with self._lock:
            names = self._names.beginning_with(prefix)
            for name in names:
                self._remove(name)
        return len(names)

    def discard(self, name: str) -> None:
        with self._lock:
            self._remove(name)

    def _remove(self, name: str) -> None:
        """Delete a block, whole or not, if it exists. Call with the lock held."""
        raise NotImplementedError


class MemoryBlockStore(_Refs):
    """A BlockStore that keeps whole and partly received blocks in dictionaries."""

    def __init__(self) -> None:
        super().__init__()
        self._whole: dict[str, bytes] = {}
        self._whole_bytes = 0
        self._partial_bytes = 0
        self._partial: dict[str, tuple[BlockRef, bytearray, Pieces]] = {}

    def put_piece(self, ref: BlockRef, offset: int, data: bytes) -> bool:
        with self._lock:
            if ref.name in self._whole:
                return True
            entry = self._partial.get(ref.name)
            if entry is None or entry[0] != ref:
                self._forget_partial(ref.name)
                self._partial_bytes += ref.size_bytes
                entry = (ref, bytearray(ref.size_bytes), Pieces(ref.size_bytes))
                self._partial[ref.name] = entry
                self._names.add(ref.name)
            _, buffer, pieces = entry
            pieces.add(offset, len(data))
            buffer[offset : offset + len(data)] = data
            if not pieces.complete:
                return False
            self._forget_partial(ref.name)
            whole = bytes(buffer)
            if digest_of(whole) != ref.digest:
                raise BlockCorruptError(f"the bytes received for block {ref.name} are damaged")
            self._add(ref, whole)
            return True

    def adopt_file(self, ref: BlockRef, path: Path) -> None:
        self.adopt_bytes(ref, path.read_bytes())
        path.unlink()

    def adopt_bytes(self, ref: BlockRef, data: bytes) -> None:
        with self._lock:
            self._remove(ref.name)
            self._add(ref, data)

    def bytes_of(self, name: str) -> bytes | None:
        with self._lock:
            return self._whole.get(name)

    def read(self, name: str, offset: int, length_bytes: int) -> tuple[bytes, int]:
        with self._lock:
            whole = self._whole.get(name)
        if whole is None:
            raise BlockMissingError(f"there is no block {name} here")
        return whole[offset : offset + length_bytes], len(whole)

    def path_of(self, name: str) -> Path | None:
        return None

    def whole(self, name: str) -> tuple[BlockRef, bytes] | None:
        """A whole block, with or without a digest."""
        with self._lock:
            data = self._whole.get(name)
            return None if data is None else (self._refs[name], data)

    def knows(self, name: str) -> bool:
        """Whether the store has the block or a part of it."""
        with self._lock:
            return name in self._whole or name in self._partial

    def verify(self, name: str) -> BlockRef | None:
        with self._lock:
            whole, ref = self._whole.get(name), self._refs.get(name)
        if whole is None or ref is None or not _is_checked(ref) or digest_of(whole) == ref.digest:
            return None
        log.error("block %s in memory does not match its checksum and was deleted", name)
        with self._lock:
            if self._whole.get(name) is whole:
                self._remove(name)
        return ref

    def usage(self) -> tuple[int, int]:
        with self._lock:
            return len(self._whole), self._whole_bytes

    @property
    def held_bytes(self) -> int:
        """The memory that blocks use, partly received ones included."""
        with self._lock:
            return self._whole_bytes + self._partial_bytes

    def _forget_partial(self, name: str) -> None:
        partial = self._partial.pop(name, None)
        if partial is not None:
            self._partial_bytes -= partial[0].size_bytes
            self._names.discard(name)

    def _add(self, ref: BlockRef, data: bytes) -> None:
        self._whole[ref.name] = data
        self._refs[ref.name] = ref
        self._whole_bytes += len(data)
        self._names.add(ref.name)
        if ref.digest:
            self._changed(ref.name)

    def _remove(self, name: str) -> None:
        self._forget_partial(name)
        whole = self._whole.pop(name, None)
        if whole is not None:
            self._whole_bytes -= len(whole)
            self._names.discard(name)
            if self._refs.pop(name).digest:
                self._changed(name)

    def close(self) -> None:
        with self._lock:
            self._whole.clear()
            self._refs.clear()
            self._names = NamesByJob()
            self._whole_bytes = self._partial_bytes = 0
            self._partial.clear()


# ----------------------------------------------------------------------
# Keep a node's data on disk: blocks as files, the list of ended jobs, and enough free space.
#
# A block's file holds only its bytes, so that a worker process can read it in place. The file's
# name has the rest: digest, size and the block's own name, percent-quoted. A file is written as
# ``….part`` and renamed once it is complete and checked. So a name without that ending is a
# complete block, even after a crash.
#
# **A lasting folder.** When a store is opened, it finds its blocks again. It deletes map outputs,
# which have no digest to check and can be made again. A block counts as stored only once the disk
# has it: file and folder are synchronised (``fsync``) before ``put_piece`` confirms it. In a
# temporary folder, which is deleted with its node, nothing is synchronised.
#
# **Damage.** A file whose bytes do not match the digest in its name is moved to the folder
# ``set-aside`` and logged, and is no block any more. Opening the store finds wrong lengths;
# ``verify`` finds the rest. People can inspect and delete the files in that folder.
#
# **Ended jobs** that a node was told to delete are lines of a file. A line is written and
# synchronised before the node confirms the deletion. Reading skips an incomplete last line, and
# entries that have expired.
#
# **Free space** decides when a node takes no new data::
#
#     free space  ├─── plenty ───┤── nearly full: a warning ──┤─ full: no new blocks or tasks ─┤ 0
#                                warn                         keep
#
# The space that is kept free is for records, which are small and must not fail, and for running
# work. A full disk takes data again once a quarter more than this is free, so that the state does
# not change with every file.


PART = ".part"
SET_ASIDE = "set-aside"

GIVEN_UP_S = 60.0
"""If no piece of a block has come for this long, its space is not reserved any more."""


class _Partial(NamedTuple):
    ref: BlockRef
    pieces: Pieces


class DiskBlockStore(_Refs):
    """A BlockStore in a folder.

    Args:
        folder: created if missing. Only one store at a time may use it.
        temporary: do not synchronise the folder, create it with its first file, and delete it on
            close. On some disks, deleting a folder takes milliseconds.
        keep_mb: MiB of its disk that large new blocks must leave free.

    Raises:
        ConfigError: the folder cannot be created or written.
    """

    def __init__(self, folder: Path, *, temporary: bool, keep_mb: int = 0) -> None:
        super().__init__()
        self._folder = folder
        self._room = DiskRoom([folder], keep_mb)
        self._temporary = temporary
        self._partial: dict[str, _Partial] = {}
        self._growing: dict[Path, int] = {}  # files that are being received, and their final sizes
        self._is_made = False
        try:
            if folder.exists() or not temporary:
                self._make_folder()
                self._find_blocks()
        except OSError as error:
            raise cannot_keep("blocks", folder, error) from error

    def _make_folder(self) -> None:
        if not self._is_made:
            self._folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            self._is_made = True

    def _find_blocks(self) -> None:
        delete_leftovers(self._folder)
        for path in [*self._folder.iterdir()]:
            if (ref := _ref_of(path)) is not None:
                size_bytes = path.stat().st_size
                if size_bytes == ref.size_bytes:
                    self._refs[ref.name] = ref
                    self._names.add(ref.name)
                else:
                    self._set_aside(ref, f"it has {size_bytes} bytes, not {ref.size_bytes}")

    def put_piece(self, ref: BlockRef, offset: int, data: bytes) -> bool:
        # One lock for all: pieces of 1 MiB go to the page cache in a fraction of a millisecond.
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
                part.touch()  # first: if this fails, nothing is remembered
                partial = _Partial(ref, Pieces(ref.size_bytes))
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
                part.unlink()
                raise BlockCorruptError(f"the bytes received for block {ref.name} are damaged")
            self._sync(part)
            part.rename(path)
            self._sync(self._folder)
            self._add(ref)
            return True

    def adopt_file(self, ref: BlockRef, path: Path) -> None:
        target = self._path(ref)
        self._make_folder()
        try:
            path.rename(target)
        except OSError:  # another file system
            part = target.with_name(_part_name(ref))
            with _deleted_on_failure(part):
                with self._lock:
                    self._reserve(part, path.stat().st_size)
                copy_file(path, part)
            part.rename(target)
            path.unlink()
        if ref.digest:  # not a map output, which can be made again
            self._sync(target)
            self._sync(self._folder)
        with self._lock:
            self._add(ref)

    def adopt_bytes(self, ref: BlockRef, data: bytes) -> None:
        part = self._path(ref).with_name(_part_name(ref))
        self._make_folder()
        if len(data) > PIECE_BYTES:
            with self._lock:
                self._reserve(part, len(data))
        # Buffered: otherwise a short write raises no error.
        with _deleted_on_failure(part), open(part, "wb") as file:
            file.write(data)
        self.adopt_file(ref, part)

    def _reserve(self, part: Path, size_bytes: int) -> None:
        """Create a file that is about to grow, and reserve its space. Call with the lock held.

        Raises:
            OSError: with the other files that grow, it would take space that is kept free.
        """
        missing_bytes = size_bytes
        for path, final_bytes in [*self._growing.items()]:
            try:
                found = path.stat()
            except FileNotFoundError:  # complete by now, or deleted
                del self._growing[path]
            else:
                if time.time() - found.st_mtime < GIVEN_UP_S:
                    missing_bytes += max(0, final_bytes - found.st_size)
        self._room.check(missing_bytes)
        part.touch()
        self._growing[part] = size_bytes

    def bytes_of(self, name: str) -> bytes | None:
        return None

    def read(self, name: str, offset: int, length_bytes: int) -> tuple[bytes, int]:
        path = self.path_of(name)
        try:
            if path is None:
                raise FileNotFoundError
            with open(path, "rb", buffering=0) as file:
                file.seek(offset)
                return file.read(length_bytes), os.fstat(file.fileno()).st_size
        except FileNotFoundError:
            raise BlockMissingError(f"there is no block {name} here") from None

    def path_of(self, name: str) -> Path | None:
        with self._lock:
            ref = self._refs.get(name)
        return None if ref is None else self._path(ref)

    def knows(self, name: str) -> bool:
        """Whether the store has the block or a part of it."""
        with self._lock:
            return name in self._refs or name in self._partial

    def verify(self, name: str) -> BlockRef | None:
        with self._lock:
            ref = self._refs.get(name)
        if ref is None or not _is_checked(ref):
            return None
        try:
            if digest_of_file(self._path(ref)) == ref.digest:
                return None
            what = "its data does not match its checksum"
        except FileNotFoundError:
            what = "its file is gone"
        except OSError as error:
            what = f"its file cannot be read: {error.strerror}"
        with self._lock:
            if self._refs.get(name) is not ref:
                return None  # deleted meanwhile
            del self._refs[name]
            if name not in self._partial:
                self._names.discard(name)
            self._changed(name)
            self._set_aside(ref, what)
        return ref

    def usage(self) -> tuple[int, int]:
        with self._lock:
            return len(self._refs), sum(ref.size_bytes for ref in self._refs.values())

    def close(self) -> None:
        if self._temporary and self._is_made:
            remove(self._folder)

    def _add(self, ref: BlockRef) -> None:
        self._refs[ref.name] = ref
        self._names.add(ref.name)
        if ref.digest:
            self._changed(ref.name)

    def _remove(self, name: str) -> None:
        whole, partial = self._refs.pop(name, None), self._partial.pop(name, None)
        self._names.discard(name)
        if whole is not None:
            self._path(whole).unlink(missing_ok=True)
            if whole.digest:
                self._changed(name)
        if partial is not None:
            self._path(partial.ref).with_name(_part_name(partial.ref)).unlink(missing_ok=True)

    def _set_aside(self, ref: BlockRef, what: str) -> None:
        path, folder = self._path(ref), self._folder / SET_ASIDE
        try:
            folder.mkdir(exist_ok=True)
            path.replace(folder / path.name)
        except OSError as error:
            log.error(
                "block %s is damaged (%s); could not move %s: %s", ref.name, what, path, error
            )
        else:
            log.error("block %s is damaged (%s); %s is now in %s", ref.name, what, path, folder)

    def _sync(self, path: Path) -> None:
        """Return once the disk has the file's bytes or the folder's names."""
        if not self._temporary:
            sync_path(path)

    def _path(self, ref: BlockRef) -> Path:
        return self._folder / _file_name(ref)


@contextmanager
def _deleted_on_failure(part: Path) -> Iterator[None]:
    """Leave no part of a file behind, for example on a disk that is full."""
    try:
        yield
    except OSError:
        part.unlink(missing_ok=True)
        raise


def delete_leftovers(folder: Path) -> None:
    """Delete files that a node can't use after a restart: unfinished ones, and map outputs.

    Raises:
        OSError: a file cannot be deleted.
    """
    for path in [*folder.iterdir()] if folder.exists() else []:
        ref = _ref_of(path)
        if path.name.endswith(PART) or (ref is not None and not ref.digest):
            path.unlink()


def digest_of_file(path: Path) -> bytes:
    """The digest of a file's bytes, read in pieces."""
    digest = new_digest()
    with open(path, "rb", buffering=0) as file:
        while piece := file.read(PIECE_BYTES):
            digest.update(piece)
    return digest.digest()


@functools.lru_cache(maxsize=1024)
def _file_name(ref: BlockRef) -> str:
    return f"{ref.digest.hex()}-{ref.size_bytes}-{quote(ref.name, safe='')}"


def _part_name(ref: BlockRef) -> str:
    return _file_name(ref) + PART


def _ref_of(path: Path) -> BlockRef | None:
    """The block in a file, by the file's name; None for other files."""
    digest, _, rest = path.name.partition("-")
    size, _, name = rest.partition("-")
    if not (name and size.isdigit() and len(digest) in (0, 2 * DIGEST_BYTES)):
        return None
    try:
        return BlockRef(unquote(name), int(size), bytes.fromhex(digest))
    except ValueError:
        return None


# ----------------------------------------------------------------------
# The store of a node: small blocks in memory, the others on disk.
#
# The tier of a block affects only speed. A worker process needs a file; asking for one
# (:meth:`TieredBlockStore.path_of`) moves a block from memory to disk.


SMALL_BYTES_MAX = 64 * 1024


class TieredBlockStore:
    """A disk store with at most ``memory_bytes_max`` bytes of small blocks in memory."""

    def __init__(self, disk: DiskBlockStore, *, memory_bytes_max: int) -> None:
        self._memory = MemoryBlockStore()
        self._disk = disk
        self._memory_bytes_max = memory_bytes_max
        self._demotion = threading.Lock()

    def put_piece(self, ref: BlockRef, offset: int, data: bytes) -> bool:
        # All pieces of a block go to the tier of its first piece.
        with self._demotion:
            if not self._memory.knows(ref.name):
                room = self._memory_bytes_max - self._memory.held_bytes
                small = ref.size_bytes <= min(SMALL_BYTES_MAX, room)
                if not small or self._disk.knows(ref.name):
                    return self._disk.put_piece(ref, offset, data)
            return self._memory.put_piece(ref, offset, data)

    def adopt_file(self, ref: BlockRef, path: Path) -> None:
        self._disk.adopt_file(ref, path)

    def adopt_bytes(self, ref: BlockRef, data: bytes) -> None:
        with self._demotion:
            room = self._memory_bytes_max - self._memory.held_bytes
            if len(data) > min(SMALL_BYTES_MAX, room):
                self._disk.adopt_bytes(ref, data)
                return
            self._memory.adopt_bytes(ref, data)

    def bytes_of(self, name: str) -> bytes | None:
        return self._memory.bytes_of(name)

    def read(self, name: str, offset: int, length_bytes: int) -> tuple[bytes, int]:
        try:
            return self._memory.read(name, offset, length_bytes)
        except BlockMissingError:
            return self._disk.read(name, offset, length_bytes)

    def path_of(self, name: str) -> Path | None:
        with self._demotion:
            whole = self._memory.whole(name)
            if whole is not None:
                ref, data = whole
                if _is_checked(ref):
                    self._disk.put_piece(ref, 0, data)
                else:
                    self._disk.adopt_bytes(ref, data)
                self._memory.discard(name)
        return self._disk.path_of(name)

    def delete_prefix(self, prefix: str) -> int:
        with self._demotion:
            return self._memory.delete_prefix(prefix) + self._disk.delete_prefix(prefix)

    def discard(self, name: str) -> None:
        with self._demotion:
            self._memory.discard(name)
            self._disk.discard(name)

    def verify(self, name: str) -> BlockRef | None:
        return self._memory.verify(name) or self._disk.verify(name)

    def refs(self) -> tuple[BlockRef, ...]:
        with self._demotion:  # a block that moves to disk is in one of the two
            return self._memory.refs() + self._disk.refs()

    def ref_of(self, name: str) -> BlockRef | None:
        with self._demotion:
            return self._memory.ref_of(name) or self._disk.ref_of(name)

    def watch(self, changed: Callable[[str], None]) -> None:
        self._memory.watch(changed)
        self._disk.watch(changed)

    def usage(self) -> tuple[int, int]:
        memory, disk = self._memory.usage(), self._disk.usage()
        return memory[0] + disk[0], memory[1] + disk[1]

    def close(self) -> None:
        self._memory.close()
        self._disk.close()


# ------------------------------------------------------------------ ended jobs


NAME = "ended-jobs.jsonl"


class _Entry(msgspec.Struct, frozen=True):
    at_s: float  # seconds since 1970
    job: EndedJob


class DiskEndedJobs:
    """EndedJobs in a data folder, which is created if missing.

    Args:
        wall_s: seconds since 1970. If the clock was set back, entries from the future count as new.

    Raises:
        ConfigError: the folder cannot be created, read or written.
    """

    def __init__(self, folder: Path, *, wall_s: Callable[[], float] = time.time) -> None:
        self._path = folder / NAME
        self._wall_s = wall_s
        self._lock = threading.Lock()
        try:
            folder.mkdir(parents=True, exist_ok=True)
            self._lines = self._read()
            self._write_anew()
        except OSError as error:
            raise cannot_keep(NAME, folder, error) from error

    def known(self) -> tuple[tuple[EndedJob, float], ...]:
        now_s = self._wall_s()
        return tuple((line.job, max(0.0, now_s - line.at_s)) for line in self._lines)

    def add(self, job: EndedJob) -> None:
        line = _encoded(_Entry(self._wall_s(), job))
        with self._lock, open(self._path, "ab") as file:
            file.write(line)
            file.flush()
            os.fsync(file.fileno())

    def _read(self) -> list[_Entry]:
        if not self._path.exists():
            return []
        oldest_s = self._wall_s() - KEPT_S
        found = []
        for text in self._path.read_bytes().splitlines():
            try:
                line = json_decoder(_Entry).decode(text)
            except (msgspec.MsgspecError, UnicodeDecodeError):
                continue  # torn or damaged: this deletion is forgotten
            if line.at_s >= oldest_s:
                found.append(line)
        return found

    def _write_anew(self) -> None:
        """Write the file without old or torn lines, so that the next entry begins a line."""
        new = self._path.with_suffix(".new")
        new.write_bytes(b"".join(map(_encoded, self._lines)))
        sync_path(new)
        new.replace(self._path)
        sync_path(self._path.parent)


def _encoded(line: _Entry) -> bytes:
    return msgspec.json.encode(line) + b"\n"


# ------------------------------------------------------------------ free space


KEEP_SHARE_MAX = 0.1
"""At most this part of a small disk is kept free."""

WARN_SHARE = 0.05
WARN_BYTES_MAX = 2 << 30
"""A warning appears if less than this part of the disk is free, or less than this many bytes on a
large one, and always below twice the space that is kept free."""

AGAIN_FACTOR = 1.25


class DiskSpace(NamedTuple):
    """The space of one file system."""

    total_bytes: int
    free_bytes: int


def measure(folder: Path) -> DiskSpace:
    """The space of the folder's disk. Raises OSError, also if nothing can be written there: a disk
    becomes read-only after an error, and a folder vanishes with its mount."""
    found = os.statvfs(folder)
    if not os.access(folder, os.W_OK):
        raise OSError(errno.EROFS, "it is read-only")
    return DiskSpace(found.f_blocks * found.f_frsize, found.f_bavail * found.f_frsize)


class DiskRoom:
    """The disks of some folders. Safe to use from many threads.

    Args:
        keep_mb: MiB that are kept free.
        measure: returns the space of a folder's disk.
    """

    def __init__(
        self,
        folders: Sequence[Path],
        keep_mb: int,
        measure: Callable[[Path], DiskSpace] = measure,
    ) -> None:
        self._folders = folders
        self._keep_bytes = keep_mb << 20
        self._measure = measure
        self._full: frozenset[Path] = frozenset()

    def refusal(self, more_bytes: int = 0) -> str:
        """Why new data of this size is refused, or ""."""
        for folder in self._folders:
            try:
                disk = self._measure(folder)
            except OSError as error:
                return (
                    f"nothing can be written to {folder}: {error.strerror}; see that its disk is "
                    "mounted and in order, then restart this node"
                )
            keep_bytes = self._kept_free(disk)
            if folder in self._full:
                keep_bytes = int(AGAIN_FACTOR * keep_bytes)
            if disk.free_bytes - more_bytes < keep_bytes and more_bytes:
                return (
                    f"{_mb(more_bytes)} do not fit on the disk of {folder}: {_mb(disk.free_bytes)} "
                    f"are free, of which the node keeps {_mb(keep_bytes)}"
                )
            if disk.free_bytes < keep_bytes:
                self._full |= {folder}
                return (
                    f"the disk of {folder} is full: {_mb(disk.free_bytes)} are free, and the node "
                    f"accepts no new data below {_mb(keep_bytes)}; release jobs, or delete files"
                )
            self._full -= {folder}
        return ""

    def shortage(self) -> str:
        """A warning about disks that are full or nearly full, or ""."""
        if refusal := self.refusal():
            return refusal
        for folder in self._folders:
            disk = self._disk(folder)
            warn_bytes = min(int(WARN_SHARE * disk.total_bytes), WARN_BYTES_MAX)
            if disk.free_bytes < max(warn_bytes, 2 * self._kept_free(disk)):
                return f"the disk of {folder} is nearly full: {_mb(disk.free_bytes)} are free"
        return ""

    def free_bytes(self) -> int:
        """Free bytes of the disk that has the least."""
        return min(self._disk(folder).free_bytes for folder in self._folders)

    def check(self, more_bytes: int = 0) -> None:
        """Raise OSError if no new data of this size is taken."""
        if refusal := self.refusal(more_bytes):
            raise OSError(refusal)

    def _disk(self, folder: Path) -> DiskSpace:
        try:
            return self._measure(folder)
        except OSError:  # as refusal says
            return DiskSpace(0, 0)

    def _kept_free(self, disk: DiskSpace) -> int:
        return min(self._keep_bytes, int(KEEP_SHARE_MAX * disk.total_bytes))


def _mb(size_bytes: int) -> str:
    return f"{size_bytes / (1 << 20):,.0f} MiB"
