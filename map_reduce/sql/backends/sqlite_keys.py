"""Finds a time or a UUID that two keys of a SQLite table spell differently.

SQLite has no types for them, and each program writes its own text. A load compares keys as the
table's index does, so it would insert such a key a second time.
"""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Any

_UUID_GLOB = "-".join("[0-9a-f]" * count for count in (8, 4, 4, 4, 12))
_GLOBS = ("[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9]*", "[0-9][0-9]:[0-9][0-9]:[0-9][0-9]*")
"""The patterns for the text that a load writes for a date or datetime, and for a time."""

_UUID = re.compile(r"\{?[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}\}?", re.IGNORECASE)
_TIME = re.compile(
    r"(?P<day>\d{4}-\d\d-\d\d)?[ T]?((?P<clock>\d\d:\d\d(:\d\d)?)(\.(?P<fraction>\d+))?)?"
    r" ?(?P<zone>Z|[+-]\d\d:\d\d)?"
)


def find_two_spellings(
    database: sqlite3.Connection, new: str, stored: str, names: Sequence[str]
) -> tuple[str, str] | None:
    """Return the literals of a new key and of another key that can be the same, if there are any.

    Args:
        new: the query for the keys to insert.
        stored: the query for the table's keys.
        names: the names of both queries' columns.
    """
    both = f"SELECT *, 1 AS is_new FROM ({new}) UNION ALL SELECT *, 0 FROM ({stored})"
    mixed = []
    for name in names:
        is_converted = " OR ".join(f"{name} GLOB '{glob}'" for glob in (*_GLOBS, _UUID_GLOB))
        query = f"SELECT {name}, quote({name}) FROM ({new}) WHERE {is_converted} LIMIT 1"
        for sample, literal in database.execute(query).fetchall():
            # This spares most loads a call of Python for each of the table's rows.
            query = f"SELECT {name}, quote({name}) FROM ({both}) WHERE {name} NOT GLOB ? LIMIT 1"
            for other, other_literal in database.execute(query, [_to_glob(sample)]).fetchall():
                if not _can_compare(sample, other):
                    return literal, other_literal
                mixed.append(name)
    if not mixed:
        return None
    database.create_function("map_reduce_normalize", 1, _normalize)
    key = " || ', ' || ".join(f"quote({name})" for name in names)
    groups = ", ".join(f"map_reduce_normalize({one})" if one in mixed else one for one in names)
    pair: tuple[str, str] | None = database.execute(
        f"SELECT substr(max(is_new || {key}), 2), substr(min(is_new || {key}), 2) FROM ({both}) "
        f"GROUP BY {groups} HAVING count(*) > 1 AND max(is_new) LIMIT 1"
    ).fetchone()
    return pair


def _to_glob(sample: Any) -> str:
    """Return a pattern for the keys that are spelled like this one, with the same zone."""
    if time := _match_time(sample):
        zone = time["zone"] or ""
        return re.sub(r"\d", "[0-9]", sample.removesuffix(zone)) + zone
    return _UUID_GLOB


def _match_time(value: Any) -> re.Match[str] | None:
    time = _TIME.fullmatch(value) if isinstance(value, str) else None
    return time if time and (time["day"] or time["clock"]) else None


def _can_compare(sample: Any, other: Any) -> bool:
    """Return False for a time and a number, and for two times of which only one has a zone."""
    time = _match_time(sample)
    other_time = _match_time(other)
    if time and other_time:
        return bool(time["zone"]) == bool(other_time["zone"])
    return not (time and isinstance(other, int | float))


def _normalize(value: Any) -> Any:
    """Return the same value for all spellings of a time or a UUID."""
    if isinstance(value, bytes) and len(value) == 16:
        return value.hex()
    if isinstance(value, str) and _UUID.fullmatch(value):
        return value.strip("{}").replace("-", "").lower()
    if not (time := _match_time(value)):
        return value
    zone = (time["zone"] or "").replace("Z", "+00:00")
    try:
        moment = datetime.fromisoformat(
            f"{time['day'] or '0001-01-01'} {time['clock'] or '00:00'}{zone}"
        )
    except ValueError:
        return value
    elapsed = moment.replace(tzinfo=None) - datetime.min - (moment.utcoffset() or timedelta())
    return f"{elapsed}.{(time['fraction'] or '').rstrip('0')}"
