"""Digests the contents of the files that are listed in ``Cache(files=…)``."""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Iterator
from typing import Any

from map_reduce.errors import ConfigError
from map_reduce.fingerprints.plain import digest_chunks, digest_literal
from map_reduce.system.paths import relative_path, to_forward_slashes

_CHUNK_BYTES = 1 << 20


def digest_files(declared: Any) -> dict[str, bytes]:
    """Return a fingerprint part for each declared file, folder or glob pattern.

    Only relative paths are digested, so moving the files together does not change the digest.

    Raises:
        ConfigError: a path is missing or cannot be read.
    """
    parts: dict[str, bytes] = {}
    for given in declared:
        path = to_forward_slashes(os.path.expanduser(given))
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
        # Two paths can have the same base name, so include any existing digest for that name.
        parts[name] = digest_literal((parts.get(name), contents))
    return parts


def iter_files(path: str, above: frozenset[str] = frozenset()) -> Iterator[str]:
    """Yield ``path`` if it is a file, or else all files below it, sorted by name."""
    if not os.path.isdir(path):
        yield path
    elif (real := os.path.realpath(path)) not in above:
        # ``above`` contains the ancestor folders. Checking it prevents symlink cycles.
        for name in sorted(os.listdir(path)):
            inner = os.path.join(path, name)
            if name != "__pycache__" and (os.path.isfile(inner) or os.path.isdir(inner)):
                yield from iter_files(inner, above | {real})


def digest_file(path: str) -> bytes:
    """Return the digest of a file's contents. Raises OSError if it cannot be read."""
    # Reading from a pipe could block forever.
    if not os.path.isfile(path):
        raise OSError(f"{path} is not a regular file")
    with open(path, "rb") as file:
        return digest_chunks(iter(lambda: file.read(_CHUNK_BYTES), b""))
