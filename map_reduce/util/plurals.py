"""Formats counts for messages, such as "1 record" and "2,000 records"."""

from __future__ import annotations


def format_count(count: int, noun: str) -> str:
    """Return a count followed by a regular noun in its singular or plural form."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"
