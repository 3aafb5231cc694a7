"""Reads the columns that the folders of a partitioned table have in their names, as in Hive."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from urllib.parse import unquote

_PARTITION_FOLDER = re.compile(r"([^/=]+)=([^/]*)/")


_INTEGER = re.compile(r"0|-?[1-9]\d{0,17}")


_HIVE_NULL = "__HIVE_DEFAULT_PARTITION__"


def find_text_partitions(paths: Iterable[str]) -> tuple[str, ...]:
    """Return the partition columns that are numbers in some paths, and text in others."""
    kinds: dict[str, set[type]] = {}
    for folder in {path.rpartition("/")[0] for path in paths}:
        for name, value in parse_partition_columns(f"{folder}/", None, ()).items():
            kinds.setdefault(name, set()).add(type(value))
    return tuple(sorted(name for name, types in kinds.items() if types >= {int, str}))


def parse_partition_columns(
    path: str, wanted: Sequence[str] | None, known: Sequence[str], texts: Sequence[str] = ()
) -> dict[str, int | str | None]:
    """Return the columns in the names of folders, such as ``year=2024/month=2/``.

    Spark, Dask and others leave these columns out of the files.

    Args:
        wanted: names of columns; None: all.
        known: the columns in the file itself.
        texts: see :func:`find_text_partitions`.
    """
    columns: dict[str, int | str | None] = {}
    for name, text in _PARTITION_FOLDER.findall(path):
        name, text = unquote(name), unquote(text)
        if name not in known and (wanted is None or name in wanted):
            is_number = _INTEGER.fullmatch(text) and name not in texts
            columns[name] = int(text) if is_number else text
            if text == _HIVE_NULL:
                columns[name] = None
    return columns
