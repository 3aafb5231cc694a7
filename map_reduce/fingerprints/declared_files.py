"""Digests the files that ``Cache(files=…)`` names, by their contents."""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Iterator
from typing import Any

from map_reduce.errors import ConfigError
from map_reduce.fingerprints.plain import digest_chunks, digest_literal
from map_reduce.system.paths import relative_path, with_slashes

_CHUNK_BYTES = 1 << 20


def digest_files(declared: Any) -> dict[str, bytes]:
    """Return a part for each file, folder or pattern. Only names below it count, so it can move.

    Raises:
        ConfigError: one is missing, or cannot be read.
    """
    parts: dict[str, bytes] = {}
    for given in declared:
        path = with_slashes(os.path.expanduser(given))
        matches = [path] if os.path.exists(path) else sorted(glob.glob(path, recursive=True))
        if not matches:
            raise ConfigError(
                f"Cache(files=…): there is no file {given!r} in {os.getcwd()}. Give a file, a "
                "folder or a pattern that exists on this machine"
            )
        base = path if matches == [path] else re.split(r"[^/]*[*?[]", path)[0]
        try:
            files = [file for match in matches for file in iter_files(match)]
            contents = [(relative_path(file, base or "."), digest_file(file)) for file in files]
        except OSError as error:
            raise ConfigError(f"Cache(files=…): {given!r} cannot be read: {error}") from error
        kind = "folder" if os.path.isdir(path) else "file"
        name = f"the {kind} {os.path.basename(os.path.normpath(path))}"
        parts[name] = digest_literal((parts.get(name), contents))  # names can be equal
    return parts


def iter_files(path: str, above: frozenset[str] = frozenset()) -> Iterator[str]:
    """Yield a file, or the files below a folder in the order of their names."""
    if not os.path.isdir(path):
        yield path
    elif (real := os.path.realpath(path)) not in above:  # links can make a circle
        for name in sorted(os.listdir(path)):
            inner = os.path.join(path, name)
            if name != "__pycache__" and (os.path.isfile(inner) or os.path.isdir(inner)):
                yield from iter_files(inner, above | {real})


def digest_file(path: str) -> bytes:
    """Return the digest of a file's contents. Raises OSError if it cannot be read."""
    if not os.path.isfile(path):  # reading a pipe could wait for ever
        raise OSError(f"{path} is not a regular file")
    with open(path, "rb") as file:
        return digest_chunks(iter(lambda: file.read(_CHUNK_BYTES), b""))
