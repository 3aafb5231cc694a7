"""Formats and parses Hive-style partition folder names, such as ``year=2026``."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from datetime import date, datetime
from decimal import Decimal
from functools import lru_cache
from typing import Any
from urllib.parse import quote, unquote

from map_reduce.errors import InputUnreadableError
from map_reduce.system.paths import is_reserved_name

_PARTITION_FOLDER = re.compile(r"([^/=]+)=([^/]*)/")


_INTEGER = re.compile(r"0|-?[1-9]\d{0,17}")


_HIVE_NULL = "__HIVE_DEFAULT_PARTITION__"


_INT64 = range(-(1 << 63), 1 << 63)

DECIMAL_DIGITS_MAX = 76
"""Maximum precision of Arrow's decimal types."""

NAME_BYTES_MAX = 255

TYPES_KEY = b"map_reduce.partition_types"
"""Metadata key under which a saved Parquet file lists its partition columns' names and types."""

PARTITION_TYPES: dict[str, Callable[[str], Any]] = {
    "str": str,
    "int": int,
    # pandas and NumPy write "True".
    "bool": lambda text: text.lower() == "true",
    "date": date.fromisoformat,
}
"""Maps each type that ``save`` writes into folder names to its parser."""

_PARSERS: dict[str, Callable[[str], Any]] = {
    **PARTITION_TYPES,
    "float": float,
    "datetime": datetime.fromisoformat,
}
"""The parsers of all types that a partition column can have without ``partitions=``."""

_CLOCK = r"[T ]\d\d:\d\d:\d\d(\.\d{3}|\.\d{6})?"

_FORMS = {
    "int": _INTEGER,
    "bool": re.compile("true|false", re.IGNORECASE),
    "date": re.compile(r"\d{4}-\d\d-\d\d"),
    "datetime": re.compile(rf"\d{{4}}-\d\d-\d\d{_CLOCK}"),
    # A float would lose the last zero of version=1.10.
    "float": re.compile(r"(?=.{1,16}$)-?(0|[1-9]\d*)(\.0|\.\d*[1-9])?"),
}
"""The form that all values of a column must have for each inferred type, narrowest type first."""


@lru_cache(maxsize=4096, typed=True)
def name_partition_folder(column: str, value: Any) -> str:
    """Return a folder name such as ``year=2026/``. Raise ValueError for an unsupported value."""
    if value == _HIVE_NULL:
        raise ValueError(f"the text {_HIVE_NULL} stands for None in folder names")
    text = _HIVE_NULL if value is None else quote(str(value), safe="")
    if isinstance(value, bool):
        text = text.lower()
    # Escape the first letter, because DuckDB would otherwise read the value as NULL.
    elif text.lower() == "null":
        text = f"%{ord(text[0]):X}{text[1:]}"
    elif is_reserved_name(f"{column}={text}") and text.endswith("."):
        text = f"{text[:-1]}%2E"
    if len(f"{column}={text}".encode()) > NAME_BYTES_MAX:
        raise ValueError(f"its {column!r} is too long for a folder name")
    return f"{column}={text}/"


def restore_types(
    columns: dict[str, Any], path: str, metadata: Mapping[bytes, bytes] | None
) -> dict[str, Any]:
    """Convert a file's partition values to the types that ``save`` recorded in its metadata."""
    texts = {unquote(name): unquote(text) for name, text in _PARTITION_FOLDER.findall(path)}
    restored = dict(columns)
    for name, kind in json.loads((metadata or {}).get(TYPES_KEY, b"[]")):
        if columns.get(name) is not None and kind in PARTITION_TYPES:
            # Parsing can fail if the folder was renamed.
            with contextlib.suppress(ValueError):
                restored[name] = PARTITION_TYPES[kind](texts[name])
    return restored


def to_column_value(name: str, value: Any, path: str) -> Any:
    """Return a partition value in a type that an Arrow column can hold.

    An int beyond the range of ``int64`` becomes a Decimal, as it does in a saved column.

    Raises:
        InputUnreadableError: the int has too many digits for a decimal column.
    """
    if type(value) is not int or value in _INT64:
        return value
    if abs(value) >= 10**DECIMAL_DIGITS_MAX:
        raise InputUnreadableError(
            f"the folder of {path!r} has a number with more than {DECIMAL_DIGITS_MAX} digits for "
            f"{name!r}. To read it as text, pass partitions={{{name!r}: str}}"
        )
    return Decimal(value)


def find_raw_partition_values(path: str) -> dict[str, str | None]:
    """Return the partition columns in a file's path, with their values as strings."""
    texts = {unquote(name): unquote(text) for name, text in _PARTITION_FOLDER.findall(path)}
    return {name: None if text == _HIVE_NULL else text for name, text in texts.items()}


def list_partition_values(paths: Iterable[str]) -> list[dict[str, str | None]]:
    """Return the raw partition values of each distinct folder of these files."""
    folders = dict.fromkeys(path.rpartition("/")[0] for path in paths)
    return [find_raw_partition_values(f"{folder}/") for folder in folders]


def infer_partition_type(texts: Collection[str]) -> str:
    """Return the narrowest type that holds all of a column's values without loss."""
    for kind, form in _FORMS.items():
        if texts and all(map(form.fullmatch, texts)) and can_parse(kind, texts):
            return kind
    return "str"


def _infer_int(text: str) -> str:
    return "int" if _INTEGER.fullmatch(text) else "str"


def can_parse(kind: str, texts: Iterable[str]) -> bool:
    """Return whether all of a column's values can be converted to a type."""
    try:
        for text in texts:
            _PARSERS[kind](text)
    except ValueError:
        return False
    return True


def parse_partition_columns(
    path: str,
    wanted: Sequence[str] | None,
    known: Sequence[str],
    types: Iterable[tuple[str, str]] = (),
) -> dict[str, Any]:
    """Parse the partition columns in folder names such as ``year=2024/month=2/``.

    Spark, Dask and other tools omit these columns from the files themselves.

    Args:
        wanted: the names of the columns to return, or None for all.
        known: the columns in the file itself, which are not returned.
        types: as in ``Rows.found_partitions``. Other columns are ints or strings.
    """
    kinds = dict(types)
    return {
        name: None if text is None else _PARSERS[kinds.get(name) or _infer_int(text)](text)
        for name, text in find_raw_partition_values(path).items()
        if name not in known and (wanted is None or name in wanted)
    }
