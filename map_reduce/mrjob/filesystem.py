"""Defines ``runner.fs``, which lets scripts access local files and remote storage."""

from __future__ import annotations

import glob
import hashlib
import os
import posixpath
import shutil
from collections.abc import Iterator
from typing import IO, Any

from map_reduce.client.inputs.discovery.listing import local_path
from map_reduce.messages.splits import Storage
from map_reduce.mrjob.cat import decompress, to_chunks
from map_reduce.readers.storage.local import is_address


class Filesystem:
    """File operations on paths and URLs. Glob patterns and folders expand to all their files."""

    def can_handle_path(self, path: str) -> bool:
        """Always return True. Unsupported storage raises an error when it is accessed."""
        return True

    def join(self, path: str, *paths: str) -> str:
        """Join path components. A component that is a URL discards the preceding ones."""
        for part in paths:
            path = part if is_address(part) else posixpath.join(path, part)
        return path

    def ls(self, path_glob: str) -> Iterator[str]:
        """Yield the matching files, recursively and sorted by name."""
        for match in _matches(path_glob):
            if store := _open_remote_store(match):
                keys = store.files.find(store.path)
                yield from (
                    _replace_url_key(match, store.path, key) for key in keys if key[-1] != "/"
                )
            elif os.path.isdir(match):
                prefix = "file://" if is_address(path_glob) else ""
                tree = os.walk(match, followlinks=True)
                paths = (os.path.join(folder, name) for folder, _, names in tree for name in names)
                yield from (prefix + path for path in sorted(paths))
            else:
                yield f"file://{match}" if is_address(path_glob) else match

    def exists(self, path_glob: str) -> bool:
        """Return whether any file or folder matches the pattern."""
        return bool(_matches(path_glob))

    def du(self, path_glob: str) -> int:
        """Return the total size of the matching files, in bytes."""
        return sum(map(_size, self.ls(path_glob)))

    def cat(self, path_glob: str) -> Iterator[bytes]:
        """Yield the decompressed contents of the matching files in chunks, separated by ``b""``."""
        for number, path in enumerate(self.ls(path_glob)):
            if number:
                yield b""
            with _open(path, "rb") as file:
                yield from decompress(file, path)

    def md5sum(self, path: str) -> str:
        """Return a file's MD5 digest as a hexadecimal string."""
        digest = hashlib.md5(usedforsecurity=False)
        with _open(path, "rb") as file:
            for chunk in to_chunks(file):
                digest.update(chunk)
        return digest.hexdigest()

    def mkdir(self, path: str) -> None:
        """Create a folder and any missing parents. An existing folder is not an error."""
        if store := _open_remote_store(path):
            store.files.makedirs(store.path, exist_ok=True)
        else:
            os.makedirs(local_path(path), exist_ok=True)

    def put(self, src: str, path: str) -> None:
        """Copy a local file to ``path``, which must include the new file name."""
        if store := _open_remote_store(path):
            store.files.put_file(local_path(src), store.path)
        else:
            shutil.copyfile(local_path(src), local_path(path))

    def touchz(self, path: str) -> None:
        """Create an empty file. Raise OSError if a non-empty file already exists there."""
        if self.du(path):
            raise OSError(f"{path!r} exists and is not empty")
        _open(path, "wb").close()

    def rm(self, path_glob: str) -> None:
        """Delete the matching files and folders, recursively."""
        for match in _matches(path_glob):
            if store := _open_remote_store(match):
                store.files.rm(store.path, recursive=True)
            elif os.path.isdir(match) and not os.path.islink(match):
                shutil.rmtree(match)
            else:
                os.remove(match)


def _open_remote_store(path: str) -> Any:
    """Open the remote store for a URL. Return None for a local path."""
    if not is_address(local_path(path)):
        return None
    # Imported lazily because few programs need it.
    from map_reduce.readers.storage.remote import open_store

    store = open_store(path, Storage())
    store.files.invalidate_cache()
    return store


def _replace_url_key(address: str, own_key: str, key: str) -> str:
    """Return the URL of ``key`` in the same store as ``address``, whose own key is ``own_key``."""
    return address.rstrip("/").removesuffix(own_key.rstrip("/")) + key


def _matches(pattern: str) -> list[str]:
    if store := _open_remote_store(pattern):
        if not store.is_pattern():
            return [pattern] if store.files.exists(store.path) else []
        return [_replace_url_key(pattern, store.path, key) for key in store.files.glob(store.path)]
    path = local_path(pattern)
    return [path] if os.path.lexists(path) else sorted(glob.glob(path))


def _size(path: str) -> int:
    store = _open_remote_store(path)
    return int(store.files.size(store.path) if store else os.path.getsize(local_path(path)))


def _open(path: str, mode: str) -> IO[bytes]:
    if store := _open_remote_store(path):
        return store.files.open(store.path, mode)  # type: ignore[no-any-return]
    return open(local_path(path), mode)
