"""Writes and reads the file of one entry in the cache folder.

    checksum (16 bytes) │ job label (112 bytes) │ the entry's contents

The checksum also covers the entry's key and name, so a misplaced file counts as damaged.
"""

from __future__ import annotations

from typing import BinaryIO

from map_reduce.cache.store import LABEL_BYTES_MAX, short_label
from map_reduce.messages.identifiers import CHUNK_BYTES, DIGEST_BYTES, new_digest

HEADER_BYTES = DIGEST_BYTES + LABEL_BYTES_MAX


def write_entry(key: str, name: str, label: str, source: BinaryIO, file: BinaryIO) -> None:
    """Write a header and the contents of ``source`` to the empty file ``file``."""
    padded = short_label(label).encode().ljust(LABEL_BYTES_MAX, b"\0")
    file.write(bytes(DIGEST_BYTES) + padded)
    checksum = _copy(key, name, padded, source, file)
    file.seek(0)
    file.write(checksum)
    file.flush()


def read_entry(key: str, name: str, file: BinaryIO, target: BinaryIO) -> bool:
    """Copy a cache entry's contents to ``target``, and return whether the checksum matches."""
    checksum = file.read(DIGEST_BYTES)
    padded = file.read(LABEL_BYTES_MAX)
    return _copy(key, name, padded, file, target) == checksum


def read_label(file: BinaryIO) -> str:
    """Return the job label from an entry's header, without verifying the checksum."""
    return file.read(HEADER_BYTES)[DIGEST_BYTES:].rstrip(b"\0").decode(errors="replace")


def _copy(key: str, name: str, label: bytes, source: BinaryIO, target: BinaryIO) -> bytes:
    digest = new_digest()
    digest.update(f"{key}/{name}/".encode() + label)
    while chunk := source.read(CHUNK_BYTES):
        digest.update(chunk)
        target.write(chunk)
    return digest.digest()
