"""Names the files that a save keeps in its folder, for those who write there and those who read.

``client/results/publishing.py`` describes how a save uses them.
"""

from __future__ import annotations

import json
import re

MANIFEST = ".saving"
"""The file that lists the files which do not count if the save ends at this moment."""

STAGING = re.compile(r"\.staging-\d+-[0-9a-f]{24}")
"""The name of a folder into which the tasks of a running ``save`` put their files."""


def is_unfinished(name: str) -> bool:
    """Whether this is the name that a save gives to a file until it is complete."""
    name = name.rpartition("/")[2]
    return name.startswith(".") and name.endswith(".unfinished")


def parse_manifest(manifest: bytes) -> set[str]:
    """Return the file names in a manifest. Its last complete list counts."""
    for line in reversed(manifest.splitlines()):
        try:
            names = json.loads(line)
        except ValueError:  # the save has not acted on an incomplete line
            continue
        if isinstance(names, list):
            return set(map(str, names))
    return set()
