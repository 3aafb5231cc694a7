"""Finds the Parquet and Arrow files of a table on this machine (``table_folders.py``)."""

from __future__ import annotations

import glob
import os
from pathlib import Path

from map_reduce.client.inputs.finding import table_folders
from map_reduce.client.inputs.finding.local_search import (
    glob_files,
    list_folder,
    refuse_half_saved,
    unique_files,
    warn_of_links,
)
from map_reduce.errors import InputError, InputMissingError
from map_reduce.readers.storage import local
from map_reduce.system.paths import join_path, real_path
from map_reduce.util.user_warnings import warn


def list_table_folder(folder: str) -> list[str]:
    """Return the files of the table in a local folder."""
    refuse_half_saved(folder)
    links: list[str] = []
    files = unique_files(sorted(glob_files(join_path(glob.escape(folder), "**"), links)))
    warn_of_links(join_path(folder, "**"), links)
    notes: list[str] = []
    files = table_folders.table_files(folder, files, lambda paths: map(_read_magic, paths), notes)
    _refuse_versioned_tables(files)
    for note in notes:
        warn(note)
    return files


def choose_table_files(pattern: str, matches: list[str]) -> list[str]:
    """Return the matches of a pattern that have rows."""
    files = [file for file in matches if os.path.basename(file) not in table_folders.SUMMARIES]
    _refuse_versioned_tables(files)
    if not files:
        raise InputMissingError(f"the pattern {pattern!r} matches no file with rows")
    return files


def _read_magic(path: str) -> bytes | None:
    try:
        with local.open_file(path) as file:
            return file.read_at(0, table_folders.MAGIC_BYTES)
    except (InputError, OSError):
        return None


def _refuse_versioned_tables(files: list[str]) -> None:
    """Check the folders above the files, also where links lead."""
    real = {folder: real_path(folder) for folder in set(map(os.path.dirname, files))}
    paths = [join_path(real[folder], name) for folder, name in map(os.path.split, files)]
    table_folders.refuse_versioned_tables(
        [*paths, *map(real_path, filter(os.path.islink, files))],
        lambda folders: map(list_folder, folders),
        lambda logs: (Path(log).read_bytes() for log in logs),
    )
