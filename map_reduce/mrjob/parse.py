"""Reads counters and statuses from a program's standard error."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any
from urllib.parse import urlparse

__all__ = ["is_uri", "parse_mr_job_stderr", "urlparse"]

_COUNTER = re.compile(rb"reporter:counter:([^,]*),([^,]*),(-?\d+)$")
_STATUS = b"reporter:status:"


def is_uri(uri: str) -> bool:
    """Whether this is an address, and not a path."""
    return "://" in uri


def parse_mr_job_stderr(
    stderr: Iterable[bytes] | bytes, counters: dict[str, dict[str, int]] | None = None
) -> dict[str, Any]:
    """Parse the counters, statuses and other lines of standard error.

    Args:
        stderr: its lines, or all of its bytes.
        counters: counters to add to.
    """
    lines = stderr.splitlines(keepends=True) if isinstance(stderr, bytes) else stderr
    counted = {} if counters is None else counters
    statuses: list[str] = []
    other: list[str] = []
    for line in lines:
        text = line.rstrip(b"\r\n")
        if match := _COUNTER.match(text):
            group, name = match[1].decode(), match[2].decode()
            group_counters = counted.setdefault(group, {})
            group_counters[name] = group_counters.get(name, 0) + int(match[3])
        elif text.startswith(_STATUS):
            statuses.append(text.removeprefix(_STATUS).decode())
        else:
            other.append(line.decode())
    return {"counters": counted, "statuses": statuses, "other": other}
