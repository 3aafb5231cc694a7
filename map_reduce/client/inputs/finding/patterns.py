"""Matches paths against a pattern, by the same rules on disk and in stores.

Wildcards do not match hidden names, which begin with a dot or ``~$``. System files such as
``desktop.ini`` match only a pattern that asks for them. ``**`` stands for any number of folders,
but not for links to folders, as in bash.
"""

from __future__ import annotations

import copy
import fnmatch
import re
from collections.abc import Callable, Iterable, Sequence

from map_reduce.readers.detection.names import is_accidental_match, is_hidden_name

TEMPORARY = "_temporary"
"""The folder in which Spark and Hadoop keep the output of unfinished and failed tasks."""

_WILDCARD = re.compile(r"[*?\[]")


class PathPattern:
    """A pattern for the paths below a folder. A path is a sequence of names.

    Args:
        fold: returns the form in which names are compared.
    """

    def __init__(self, parts: Sequence[str], fold: Callable[[str], str] = str) -> None:
        self._fold = fold
        parts = [part for part in parts if part]
        self._parts = [*parts, "*"] if parts[-1] == "**" else parts
        self._start = self._skip_globstars({0})

    @property
    def prefix(self) -> str:
        """The text with which all matching paths begin."""
        return _WILDCARD.split(self._parts[0])[0]

    @property
    def file_name(self) -> str:
        """The pattern for the last name of a path."""
        return self._parts[-1]

    def below(self, name: str, *, is_link: bool) -> PathPattern:
        """Return the pattern for the paths below one entry of the folder."""
        rest = copy.copy(self)
        rest._start = self._advance(self._start, name, is_link=is_link)
        return rest

    def first_parts(self) -> list[str]:
        """Return the parts that the first name of a path can match."""
        return [part for at, part in enumerate(self._parts) if at in self._start]

    def matches(self, path: Sequence[str]) -> bool:
        """Whether a file with this path matches."""
        return len(self._parts) in self._positions(path) and self._is_wanted(path[-1])

    def filter_names(self, names: Iterable[str]) -> list[str]:
        """Return the names in the folder itself that match. It is faster than asking for each."""
        if len(self._parts) - 1 not in self._start:
            return []
        fold = self._fold
        matches = re.compile(fnmatch.translate(fold(self.file_name))).match
        return [name for name in names if matches(fold(name)) and self._is_wanted(name)]

    def enters(self, folder: Sequence[str]) -> bool:
        """Whether files below this folder can match."""
        return any(at < len(self._parts) for at in self._positions(folder))

    def is_recursive(self, folder: Sequence[str]) -> bool:
        """Whether files at any depth below this folder can match."""
        return any(self._parts[at : at + 1] == ["**"] for at in self._positions(folder))

    def _is_wanted(self, name: str) -> bool:
        """Whether a file whose name matches the last part counts as a match."""
        part, fold = self.file_name, self._fold
        return _is_visible(name, part) and not is_accidental_match(fold(name), fold(part))

    def _positions(self, path: Sequence[str]) -> set[int]:
        """Return the numbers of parts that this path can have used up."""
        positions = self._start
        for name in path:
            positions = self._advance(positions, name)
        return positions

    def _advance(self, positions: set[int], name: str, *, is_link: bool = False) -> set[int]:
        """Return the positions after one more name."""
        return self._skip_globstars(
            {
                at if part == "**" else at + 1
                for at, part in enumerate(self._parts)
                if at in positions
                and fnmatch.fnmatchcase(self._fold(name), self._fold(part))
                and _is_visible(name, part)
                and not (is_link and part == "**")
            }
        )

    def _skip_globstars(self, positions: set[int]) -> set[int]:
        """Add the positions after ``**``, which also matches no folder at all."""
        for at, part in enumerate(self._parts):
            if part == "**" and at in positions:
                positions.add(at + 1)
        return positions


def _is_visible(name: str, part: str) -> bool:
    """Whether a name is not hidden from this part of a pattern. A single dot is never hidden: an
    upload of ``./a.txt`` leaves it in the key."""
    return not is_hidden_name(name) or name == "." or part.startswith(name[0])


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
