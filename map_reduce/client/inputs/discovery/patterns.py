"""Matches paths against a glob pattern, with the same rules for local and remote files.

Wildcards do not match hidden names, which start with a dot or ``~$``. System files such as
``desktop.ini`` match only if the pattern asks for them explicitly. ``**`` matches any number of
folders.
"""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Callable, Sequence

from map_reduce.readers.detection.names import is_accidental_match, is_hidden_name

TEMPORARY = "_temporary"
"""The folder in which Spark and Hadoop keep the output of unfinished and failed tasks."""

Names = tuple[str, ...]

_WILDCARD = re.compile(r"[*?\[]")


class PathPattern:
    """A glob pattern for the paths below a folder. A path is represented as a sequence of names.

    Args:
        parts: the components of the pattern between its slashes.
        fold: normalises a name for comparison.

    Attributes:
        links: the symlinked folders that ``**`` does not enter. A folder must be added here
            before it is passed to any method.
    """

    def __init__(self, parts: Sequence[str], fold: Callable[[str], str] = str) -> None:
        self.links: set[Names] = set()
        self._fold = fold
        parts = [part for part in parts if part]
        self._parts = [*parts, "*"] if parts[-1] == "**" else parts
        self._known: dict[Names, set[int]] = {(): self._skip_globstars({0})}

    @property
    def prefix(self) -> str:
        """The literal prefix that all matching paths start with."""
        return _WILDCARD.split(self._parts[0])[0]

    @property
    def file_name(self) -> str:
        """The last component of the pattern, which matches the file name."""
        return self._parts[-1]

    def next_parts(self, folder: Names) -> list[str]:
        """Return the pattern components that a name in this folder can match.

        The list is empty if nothing below the folder can match.
        """
        return [self._parts[at] for at in self._positions(folder) if at < len(self._parts)]

    def matches(self, path: Names) -> bool:
        """Return whether a file with this path matches the pattern."""
        name = path[-1]
        part = self.file_name
        return (
            len(self._parts) - 1 in self._positions(path[:-1])
            and self._matches_component(name, part)
            and not is_accidental_match(self._fold(name), self._fold(part))
        )

    def _positions(self, folder: Names) -> set[int]:
        """Return all pattern positions that can be reached by matching this folder's path."""
        if folder not in self._known:
            before = self._positions(folder[:-1])
            self._known[folder] = self._skip_globstars(
                {
                    at if part == "**" else at + 1
                    for at, part in enumerate(self._parts)
                    if at in before
                    and self._matches_component(folder[-1], part)
                    and not (part == "**" and folder in self.links)
                }
            )
        return self._known[folder]

    def _matches_component(self, name: str, part: str) -> bool:
        """Return whether a name matches a pattern component, taking hidden names into account.

        A single dot never counts as hidden, because uploading ``./a.txt`` leaves the dot in the
        object key.
        """
        return fnmatch.fnmatchcase(self._fold(name), self._fold(part)) and (
            not is_hidden_name(name) or name == "." or part.startswith(name[0])
        )

    def _skip_globstars(self, positions: set[int]) -> set[int]:
        """Add the position after each ``**`` in ``positions``, as it can match zero folders."""
        for at, part in enumerate(self._parts):
            if part == "**" and at in positions:
                positions.add(at + 1)
        return positions


def drop_temporary_paths(pattern: str, paths: Sequence[str], warnings: list[str]) -> list[str]:
    """Filter out the paths in ``_temporary`` folders, and add a warning if there are any.

    A ``_temporary`` folder is exempt if the pattern names it explicitly. Such files duplicate
    records of the finished files.
    """
    named = pattern.split("/").count(TEMPORARY)
    kept = [
        path
        for path in paths
        if TEMPORARY not in path or path.split("/")[:-1].count(TEMPORARY) <= named
    ]
    if len(kept) < len(paths):
        warnings.append(
            f"files in {TEMPORARY} folders are skipped, because they are the unfinished output "
            f"of Spark or Hadoop; to read them, write {TEMPORARY} in the pattern"
        )
    return kept
