"""Finds the file that a function builds from a folder in its code and a value in its item.

Compiled code and child processes read it unobserved, as in ``read_table(f"data/{day}.parquet")``.
If Python is seen to use such a folder, its observed file calls count instead.
"""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any

from map_reduce.execution.files.function_code import FunctionCode
from map_reduce.execution.files.named_paths import iter_leaves
from map_reduce.fingerprints.file_states import FOLDER_ENTRIES_MAX

_LEADING_ZEROS = re.compile(r"^0+(?=[0-9])")


class BuiltPaths:
    """The files in the folders that one function's code names, by the variable part of a name."""

    def __init__(self, code: FunctionCode) -> None:
        self._folders = {
            os.path.abspath(folder): files
            for folder in code.list_folders()
            if (files := _index_folder(folder, code.texts))
        }

    def __bool__(self) -> bool:
        return bool(self._folders)

    def find(self, arguments: Sequence[Any]) -> list[str]:
        """Return the paths that a call can build from its arguments."""
        if not self._folders:
            return []
        leaves = iter_leaves(arguments, (str, int))
        parts = {_normalize(value) for value, _ in leaves if type(value) in (str, int)}
        indexes = [*self._folders.values()]
        return [path for files in indexes for part in parts for path in files.get(part, ())]

    def forget_folders_of(self, observed: Iterable[str]) -> None:
        """Stop searching the folders of some absolute paths that Python has used."""
        for folder in {*map(os.path.dirname, observed)}:
            self._folders.pop(folder, None)

    def covers(self, path: str) -> bool:
        """Return whether an absolute path is in a folder that is still searched."""
        return os.path.dirname(path) in self._folders


def _index_folder(folder: str, texts: set[str]) -> dict[str, list[str]]:
    """Return the paths for each part of a name that the code's strings do not supply."""
    prefixes = {"", *map(os.path.basename, texts)}
    suffixes = {"", *(match[0] for text in texts if (match := re.match(r"[\w-]*\.[\w.]+", text)))}
    suffixes |= {os.path.splitext(text)[1] for text in texts}
    files = defaultdict(list)
    with suppress(OSError), os.scandir(folder) as entries:
        for name in (entry.name for entry in islice(entries, FOLDER_ENTRIES_MAX)):
            stems = [name.removesuffix(suffix) for suffix in filter(name.endswith, suffixes)]
            starts = [*filter(name.startswith, prefixes)]
            for part in {stem.removeprefix(start) for stem in stems for start in starts} - {""}:
                files[_normalize(part)].append(os.path.join(folder, name))
    return files


def _normalize(part: str | int) -> str:
    """Return the text of a value, without the padding that a format such as ``{n:04}`` adds."""
    # str() rejects a huge int.
    return _LEADING_ZEROS.sub("", part) if isinstance(part, str) else str(part % 10**30)
