"""Replaces the UTC offsets that Polars rejects, and restores them when a saved file is read.

The replacement is only an encoding. It is applied just before a Parquet file is written, and undone
as soon as the file is read, so all other code sees the original offsets. Instants never change.

This module is imported only when tables are read or written.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

import pyarrow as pa
from pyarrow import types

from map_reduce.util.user_warnings import warn
from map_reduce.writers.arrow_arrays import CONVERSION_ERRORS, exact_cast
from map_reduce.writers.arrow_types import is_list, with_child_fields

OFFSETS_KEY = b"map_reduce.utc_offsets"
"""The field metadata key under which a column's replaced offsets are stored.

The value is a JSON object that maps a path to an offset. A path has the index of the child at each
level of a nested type, as in ``"/0/2"``, and is empty for the column itself. This is a stored
format.
"""

_UNPORTABLE_OFFSET = re.compile(r"[+-]\d\d:(?!00)\d\d|\+(1[5-9]|2\d):00|-(1[3-9]|2\d):00")
"""The UTC offsets that Polars rejects: all but the whole hours from -12 to +14."""

_ZONES_BY_OFFSET = {
    "-09:30": "Pacific/Marquesas",
    "+03:30": "Asia/Tehran",
    "+04:30": "Asia/Kabul",
    "+05:30": "Asia/Kolkata",
    "+05:45": "Asia/Kathmandu",
    "+06:30": "Asia/Yangon",
    "+08:45": "Australia/Eucla",
    "+09:30": "Australia/Darwin",
}
"""Named zones that have one offset all year. Unlike UTC, they preserve the local time of day."""


def to_portable_type(kind: Any) -> Any:
    """Replace each UTC offset that Polars rejects with an equivalent named zone, or with UTC."""
    zones = {path: _choose_zone(offset) for path, offset in _find_offsets(kind).items()}
    return _replace_zones(kind, zones)


def to_portable_field(field: Any) -> Any:
    """Return a field that Polars can read, with the replaced offsets recorded in its metadata."""
    field = _without_recorded_offsets(field)
    offsets = _find_offsets(field.type)
    if not offsets:
        return field
    metadata = (field.metadata or {}) | {OFFSETS_KEY: json.dumps(offsets).encode()}
    return field.with_type(to_portable_type(field.type)).with_metadata(metadata)


def with_portable_zones(table: Any) -> Any:
    """Return a table with the same instants, in time zones that Polars accepts."""
    for at, field in enumerate(table.schema):
        kind = to_portable_type(field.type)
        if kind != field.type:
            chunks = [change_zones(chunk, kind) for chunk in table[at].chunks]
            table = table.set_column(at, field.with_type(kind), pa.chunked_array(chunks, kind))
    return table


def has_recorded_offsets(field: Any) -> bool:
    return OFFSETS_KEY in (field.metadata or {})


def with_recorded_offsets(field: Any) -> Any:
    """Undo :func:`to_portable_field` for a field of a saved file."""
    offsets = _read_offsets(field)
    # Another program can have changed a zone but kept the metadata.
    zones = {
        path: offsets[path]
        for path, zone in _iter_zones(field.type)
        if path in offsets and _choose_zone(offsets[path]) == zone
    }
    return _without_recorded_offsets(field).with_type(_replace_zones(field.type, zones))


def change_zones(array: Any, kind: Any) -> Any:
    """Convert an array to a type that differs from its own only in time zones."""
    if array.type == kind:
        return array
    try:
        # A view only replaces the type, and works for nested types that pyarrow cannot cast.
        return array.view(kind)
    except CONVERSION_ERRORS:
        # pyarrow rejects the view if a null struct has a non-nullable field, for example.
        return exact_cast(array, kind)


def warn_if_shown_in_utc(schema: Any) -> None:
    """Warn if a Polars frame gets a column in UTC, which changes its times of day."""
    for field in schema:
        for offset in _find_offsets(field.type).values():
            if offset not in _ZONES_BY_OFFSET:
                warn(
                    f"the column {field.name!r} has the UTC offset {offset}, which Polars rejects, "
                    "so the Polars frames of map_batches have its times in UTC. The instants are "
                    "unchanged. To keep the local time of day, convert the times to a named zone "
                    'with astimezone(ZoneInfo("Area/City"))',
                    subject="times in UTC",
                )
                return


def _choose_zone(offset: str) -> str:
    return _ZONES_BY_OFFSET.get(offset, "UTC")


def _find_offsets(kind: Any) -> dict[str, str]:
    """Return the offsets in a type that Polars rejects, by path."""
    return {path: zone for path, zone in _iter_zones(kind) if _UNPORTABLE_OFFSET.fullmatch(zone)}


def _read_offsets(field: Any) -> dict[str, str]:
    """Return the recorded offsets by path. Corrupt metadata is ignored."""
    try:
        offsets = json.loads(field.metadata[OFFSETS_KEY])
        return {path: one for path, one in offsets.items() if _UNPORTABLE_OFFSET.fullmatch(one)}
    except (ValueError, TypeError, AttributeError):
        return {}


def _without_recorded_offsets(field: Any) -> Any:
    if not has_recorded_offsets(field):
        return field
    metadata = {key: value for key, value in field.metadata.items() if key != OFFSETS_KEY}
    return field.with_metadata(metadata) if metadata else field.remove_metadata()


def _list_children(kind: Any) -> list[Any]:
    is_nested = is_list(kind) or types.is_struct(kind) or types.is_map(kind)
    return [kind.field(at) for at in range(kind.num_fields)] if is_nested else []


def _iter_zones(kind: Any, path: str = "") -> Iterator[tuple[str, str]]:
    """Yield the path and the zone of each timezone-aware timestamp in a type."""
    if kind.num_fields:
        for at, child in enumerate(_list_children(kind)):
            yield from _iter_zones(child.type, f"{path}/{at}")
    elif types.is_timestamp(kind) and kind.tz:
        yield path, kind.tz


def _replace_zones(kind: Any, zones: Mapping[str, str], path: str = "") -> Any:
    """Return a type in which the timestamps at the given paths have the given zones."""
    if not zones:
        return kind
    if path in zones:
        return pa.timestamp(kind.unit, zones[path])
    children = [
        child.with_type(_replace_zones(child.type, zones, f"{path}/{at}"))
        for at, child in enumerate(_list_children(kind))
    ]
    return with_child_fields(kind, children) if children else kind
