"""Matches paths against a pattern, by the same rules on disk and in stores.

Wildcards do not match hidden names, which begin with a dot or ``~$``. System files such as
``desktop.ini`` match only a pattern that asks for them. ``**`` stands for any number of folders,
but not for links to folders, as in bash.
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
    """A pattern for the paths below a folder. A path is a sequence of names.

    Args:
        fold: returns the form in which names are compared.

    Attributes:
        links: the folders that ``**`` does not enter. Add each before asking about it.
    """

    def __init__(self, parts: Sequence[str], fold: Callable[[str], str] = str) -> None:
        self.links: set[Names] = set()
        self._fold = fold
        parts = [part for part in parts if part]
        self._parts = [*parts, "*"] if parts[-1] == "**" else parts
        self._known: dict[Names, set[int]] = {(): self._skip_globstars({0})}

    @property
    def prefix(self) -> str:
        """The text with which all matching paths begin."""
        return _WILDCARD.split(self._parts[0])[0]

    @property
    def file_name(self) -> str:
        """The pattern for the last name of a path."""
        return self._parts[-1]

    def next_parts(self, folder: Names) -> list[str]:
        """Return the parts that a name in this folder can match; none if nothing below it can."""
        return [self._parts[at] for at in self._positions(folder) if at < len(self._parts)]

    def matches(self, path: Names) -> bool:
        """Whether a file with this path matches."""
        name = path[-1]
        part = self.file_name
        return (
            len(self._parts) - 1 in self._positions(path[:-1])
            and self._fits(name, part)
            and not is_accidental_match(self._fold(name), self._fold(part))
        )

    def _positions(self, folder: Names) -> set[int]:
        """Return the numbers of parts that the path of this folder can have used up."""
        if folder not in self._known:
            before = self._positions(folder[:-1])
            self._known[folder] = self._skip_globstars(
                {
                    at if part == "**" else at + 1
                    for at, part in enumerate(self._parts)
                    if at in before
                    and self._fits(folder[-1], part)
                    and not (part == "**" and folder in self.links)
                }
            )
        return self._known[folder]

    def _fits(self, name: str, part: str) -> bool:
        """Whether a name matches a part, and is not hidden from it. A single dot is never hidden:
        an upload of ``./a.txt`` leaves it in the key."""
        return fnmatch.fnmatchcase(self._fold(name), self._fold(part)) and (
            not is_hidden_name(name) or name == "." or part.startswith(name[0])
        )

    def _skip_globstars(self, positions: set[int]) -> set[int]:
        """Add the positions after ``**``, which also matches no folder at all."""
        for at, part in enumerate(self._parts):
            if part == "**" and at in positions:
                positions.add(at + 1)
        return positions


def without_temporary(pattern: str, paths: Sequence[str], warnings: list[str]) -> list[str]:
    """Skip the matches in ``_temporary`` folders that the pattern does not name, and add a
    warning. They repeat records of the finished files."""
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
