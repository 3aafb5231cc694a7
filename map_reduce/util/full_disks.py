"""Words the refusals of a full disk, and recognises them in the errors that quote them.

A refusal reaches a job's master only as text, often by way of another node.
"""

from __future__ import annotations

import math
from pathlib import Path

_MARK = " more must be free"


def describe_refusal(folder: Path, free_bytes: int, keep_bytes: int, more_bytes: int) -> str:
    """Say why a disk takes no data, or no ``more_bytes``, and how much room is missing."""
    disk = f"the disk of {folder}"
    problem = f"{format_mib(more_bytes)} do not fit on {disk}" if more_bytes else f"{disk} is full"
    return (
        f"{problem}: {format_mib(free_bytes)} are free, and the node accepts no new data below "
        f"{format_mib(keep_bytes)}, so {format_mib(keep_bytes + more_bytes - free_bytes)}{_MARK}; "
        "release jobs, or delete files"
    )


def quotes_refusal(text: str) -> bool:
    return _MARK in text


def format_mib(size_bytes: float) -> str:
    """Round up, since a need of "0 MiB" would make no sense."""
    return f"{math.ceil(size_bytes / (1 << 20)):,} MiB"
