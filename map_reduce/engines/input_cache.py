"""Caches large functions and side inputs on the disks of an engine's workers.

The engine chooses the worker for each call, so the script cannot know which files a call will find.
It sends a file with one call per slot, and later calls carry only the file's key. If a worker is
missing the file, it reports a cache miss without running any user code, and the script resubmits
the attempt (``pool.py``).

A job's arrays are cached separately from its pickled functions, so that other functions with the
same model find them. Workers map these files directly (``pickling/buffers.py``).

Each process caches files in its own scratch folder, and also searches the folders of the user's
other processes. An attempt reads through its own hard link, so eviction never affects it.
"""

from __future__ import annotations

import os
from contextlib import suppress
from functools import lru_cache
from itertools import chain, groupby
from pathlib import Path
from typing import NamedTuple

from map_reduce.messages.identifiers import digest_of
from map_reduce.pickling.buffers import locate_buffers
from map_reduce.system.files import user_id
from map_reduce.util.scratch import PREFIX

FOLDER = "inputs"

FILE_BYTES_MIN = 262_144
"""Minimum size of a cached file. Sending a smaller file is cheaper than risking a miss."""

FILES_MAX = 8
"""Maximum number of cached files per process, unless running attempts need more."""


class SharedFile(NamedTuple):
    """A file in the script, or a range of it, that is uploaded once for several tasks.

    ``name`` starts with the owner's id, so releasing the owner frees the upload.
    """

    name: str
    path: Path
    offset: int = 0
    size_bytes: int = -1

    def read(self) -> bytes:
        with open(self.path, "rb") as file:
            file.seek(self.offset)
            return file.read(self.size_bytes)


@lru_cache(1024)
def split_functions(name: str, path: Path) -> list[SharedFile]:
    """Split a file of functions into the pickle and groups of consecutive arrays.

    An array that takes more than a third of the file forms its own group. Other arrays stay
    together, because each group costs an upload, a cache entry and a file descriptor.
    """
    data = path.read_bytes()
    spans = locate_buffers(data)
    files = [SharedFile(name, path, 0, spans[0][0] if spans else -1)]
    for _, group in groupby(spans, lambda span: 3 * (span[1] - span[0]) > len(data) and span):
        start, *_, end = chain(*group)
        files.append(SharedFile(f"{name}-{start}", path, start, end - start))
    return files


@lru_cache(1024)
def compute_key(file: SharedFile, *, has_gaps: bool) -> str:
    """Return the cache key of a file in the script, or "" if the file is too small to be cached.

    The key depends only on the contents, so that later jobs can reuse the file. If parts of the
    contents are stored in the engine (``has_gaps``), the file's unique name is used instead.
    """
    if has_gaps:
        return digest_of(file.name.encode()).hex()
    data = file.read()
    return digest_of(data).hex() if len(data) >= FILE_BYTES_MIN else ""


def link(cache: Path, key: str, path: Path) -> bool:
    """Create ``path`` as a link to a cached file. Return False if this machine has no such file."""
    for scratch in cache.parents[1].glob(PREFIX + "*"):
        with suppress(OSError):
            # The files are unpickled, so another user's folder must never be trusted.
            if scratch.lstat().st_uid == user_id():
                os.link(scratch / FOLDER / key, path)
                # The file must outlive the other process, since Ray stops idle processes.
                add(cache, key, path)
                return True
    return False


def add(cache: Path, key: str, path: Path) -> None:
    """Add a file to the cache, and evict the least recently used files."""
    # If the disk does not support hard links, each attempt receives its own copy.
    with suppress(OSError):
        os.link(path, cache / key)
        # Creating or deleting a link updates the file's ctime.
        for cached in sorted(cache.iterdir(), key=os.path.getctime)[:-FILES_MAX]:
            if cached.stat().st_nlink == 1:
                cached.unlink()
