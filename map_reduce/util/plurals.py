"""Words a count for messages: "1 record", but "2,000 records"."""

from __future__ import annotations


def format_count(count: int, noun: str) -> str:
    """Return a number with a regular noun in the singular or the plural."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"
