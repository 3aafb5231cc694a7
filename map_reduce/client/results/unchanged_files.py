"""Recognizes files that an overwrite would replace with the same rows in different bytes.

Releases up to 0.9.0 did not write fixed chunks (``writers/chunking.py``). The cache identifies a
file by its bytes, so a save keeps their files while the rows are the same. Otherwise an upgrade
would make a cached reader repeat its calls.
"""

from __future__ import annotations

import filecmp
import logging
import os
from pathlib import Path

from map_reduce.client.results.file_merging import merge_files
from map_reduce.system.files import delete_file
from map_reduce.writers.formats import look_up_format

log = logging.getLogger(__name__)

_GZIP_TRAILER_BYTES = 8
"""Size of the checksum and the length of the text, with which a gzip file ends."""

_COMPARED_ROWS = 64


def differ_only_in_bytes(
    old: Path, new: Path, format: str, scratch: Path, *, has_header: bool
) -> bool:
    """Return whether the ``old`` file has the contents of ``new``, but not its bytes.

    The format must be gzip or Parquet. ``scratch`` is overwritten. Raises OSError.
    """
    if _are_identical(old, new):
        return False
    try:
        if not _can_have_same_rows(old, new, format):
            return False
        # Comparing the bytes of a rewritten copy is exact, even for NaN and negative zero.
        merge_files([[old]], scratch, format, has_header=has_header)
    except Exception as error:  # noqa: BLE001  Each library has its own errors for another format.
        log.debug("cannot compare %s with the new results: %s", old, error)
        return False
    is_same = _are_identical(scratch, new)
    delete_file(scratch)
    return is_same


def _are_identical(one: Path, other: Path) -> bool:
    return filecmp.cmp(one, other, shallow=False)


def _can_have_same_rows(old: Path, new: Path, format: str) -> bool:
    """Rule out most changed files without reading them."""
    if look_up_format(format).kind != "parquet":
        return _read_trailer(old) == _read_trailer(new)
    from pyarrow import parquet

    count = parquet.read_metadata(old).num_rows
    if not count or count != parquet.read_metadata(new).num_rows:
        return False
    rows = min(count, _COMPARED_ROWS)
    return _read_first_rows(old, rows) == _read_first_rows(new, rows)


def _read_trailer(path: Path) -> bytes:
    with open(path, "rb") as file:
        file.seek(-_GZIP_TRAILER_BYTES, os.SEEK_END)
        return file.read()


def _read_first_rows(path: Path, rows: int) -> bytes:
    from pyarrow import parquet

    with parquet.ParquetFile(path) as file:
        return bytes(next(file.iter_batches(rows, row_groups=[0], use_threads=False)).serialize())
