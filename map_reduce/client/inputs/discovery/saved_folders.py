"""Names of the auxiliary files in a ``save`` folder, shared by the code that writes and reads it.

``client/results/publishing.py`` describes how a save uses these files.
"""

from __future__ import annotations

import json
import re

MANIFEST = ".saving"
"""Name of the manifest file, which lists the files that readers must ignore if a save is aborted.
"""

STAGING = re.compile(r"\.staging-\d+-[0-9a-f]{24}")
"""Pattern for the name of the staging folder to which the tasks of a running ``save`` write."""


def is_unfinished(name: str) -> bool:
    """Return whether this is the temporary name that a save gives to an incomplete file."""
    name = name.rpartition("/")[2]
    return name.startswith(".") and name.endswith(".unfinished")


def parse_manifest(manifest: bytes) -> set[str]:
    """Return the file names in the last complete line of a manifest."""
    for line in reversed(manifest.splitlines()):
        try:
            names = json.loads(line)
        except ValueError:
            # The line is incomplete, so the save has not acted on it yet.
            continue
        if isinstance(names, list):
            return set(map(str, names))
    return set()
