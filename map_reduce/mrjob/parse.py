"""Parses URLs, and the counters and status messages in a program's standard error."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Any
from urllib.parse import urlparse

from map_reduce.util.redaction import S3_SCHEMES

__all__ = ["is_s3_uri", "is_uri", "parse_mr_job_stderr", "parse_s3_uri", "to_uri", "urlparse"]

_COUNTER = re.compile(rb"reporter:counter:([^,]*),([^,]*),(-?\d+)$")
_STATUS = b"reporter:status:"


def is_uri(uri: str) -> bool:
    """Return whether a string is a URL rather than a local path."""
    return "://" in uri


def is_s3_uri(uri: str) -> bool:
    """Return whether a URL refers to a key or folder in an S3 bucket."""
    parts = urlparse(uri)
    return parts.scheme in S3_SCHEMES and parts.path.startswith("/")


def parse_s3_uri(uri: str) -> tuple[str, str]:
    """Split an S3 URL into bucket and key. Raise ValueError if it is not an S3 URL."""
    if not is_s3_uri(uri):
        raise ValueError(f"{uri!r} does not have the form s3://bucket/key")
    parts = urlparse(uri)
    return parts.netloc, parts.path[1:]


def to_uri(path_or_uri: str) -> str:
    """Convert a local path to a ``file://`` URL. A URL is returned unchanged."""
    return path_or_uri if is_uri(path_or_uri) else Path(os.path.abspath(path_or_uri)).as_uri()


def parse_mr_job_stderr(
    stderr: Iterable[bytes] | bytes, counters: dict[str, dict[str, int]] | None = None
) -> dict[str, Any]:
    """Parse a program's standard error into counters, status messages and other lines.

    Args:
        stderr: the output, as an iterable of lines or a single bytes object.
        counters: existing counters to add to.
    """
    lines = stderr.splitlines(keepends=True) if isinstance(stderr, bytes) else stderr
    counted = {} if counters is None else counters
    statuses: list[str] = []
    other: list[str] = []
    for line in lines:
        text = line.rstrip(b"\r\n")
        if match := _COUNTER.match(text):
            group = match[1].decode()
            name = match[2].decode()
            group_counters = counted.setdefault(group, {})
            group_counters[name] = group_counters.get(name, 0) + int(match[3])
        elif text.startswith(_STATUS):
            statuses.append(text.removeprefix(_STATUS).decode())
        else:
            other.append(line.decode())
    return {"counters": counted, "statuses": statuses, "other": other}
