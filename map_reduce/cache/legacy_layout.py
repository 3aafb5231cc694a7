"""Recognizes a cache that a release up to 0.9.0 has created.

These releases divided saved files and stored items differently. The cache identifies both by their
contents, so a new layout would make their cached readers repeat calls. Runs keep the earlier layout
while such a cache exists (docs/decisions/0064-work-stealing.md).

Earlier releases did not record their version, so later releases mark what they create.
"""

from __future__ import annotations

import os
from pathlib import Path

from map_reduce.messages import names

FOLDER_MARKER = "joined-outputs"
"""Name of the empty file that is created with a cache folder, before its first key."""

GROUP_MARKER = b"joined"
"""The bytes that precede the random part of a group's id in a ring's cache."""


def is_legacy_folder(cache_folder: Path) -> bool:
    """Return whether an earlier release has created the entries' folder in ``cache_folder``."""
    entries = cache_folder / "entries-1"
    return os.path.isdir(entries / "keys") and not os.path.exists(entries / FOLDER_MARKER)


def is_legacy_group(group: str) -> bool:
    """Return whether an earlier release has created the cache group with this id."""
    return not group.startswith(names.cache_group(GROUP_MARKER))
