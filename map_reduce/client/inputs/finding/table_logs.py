"""Checks whether files of a Delta or Hudi table contain only current rows.

The answer is False whenever the table's log leaves a doubt.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any
from urllib.parse import unquote

from map_reduce.util.redaction import WEB_SCHEMES

ListFolders = Callable[[list[str]], Iterable[Sequence[str] | None]]
"""Returns the names in each folder, or None if there is no such folder."""

ReadFiles = Callable[[list[str]], Iterable[bytes]]
"""Returns the contents of each file. Raises InputError or OSError."""

HUDI_FILE = re.compile(r"(.+)_[\d-]+_(\d+)\.parquet")  # file group, writer, time
_HUDI_STEP = re.compile(r"(\d+)(?:_\d+)?\.(.+)")  # start, end, action and state
_DELTA_COMMIT = re.compile(r"(\d+)\.json")
_DELTA_CHECKPOINT = re.compile(r"(\d+)\.checkpoint(?:\.\d+\.\d+)?\.parquet")


def are_current_in_delta(
    root: str, files: Iterable[str], log: Sequence[str], read: ReadFiles
) -> bool:
    """Whether the latest version of the table has all of these files, with all of their rows.

    Args:
        log: the names in the folder ``_delta_log``.
    """
    if "_commits" in log or "_staged_commits" in log:  # a catalog can have later commits
        return False
    commits = {int(match[1]): match[0] for match in map(_DELTA_COMMIT.fullmatch, log) if match}
    parts = [(int(match[1]), match[0]) for match in map(_DELTA_CHECKPOINT.fullmatch, log) if match]
    start = max((version for version, _ in parts), default=-1)
    later = sorted(version for version in commits if version > start)
    if later and later[-1] - later[0] >= len(later):  # a commit is missing
        return False
    if later and later[0] > start + 1:  # the checkpoint is outdated
        parts = []
    names = [name for version, name in parts if version == start] + [commits[v] for v in later]
    current: dict[str, bool] = {}  # whether the file has all of its rows
    try:
        for name, data in zip(names, read([f"{root}/_delta_log/{n}" for n in names]), strict=True):
            for is_added, file in _delta_changes(name, data):
                if is_added:
                    current[unquote(file["path"])] = not file.get("deletionVector")
                else:
                    current.pop(unquote(file["path"]), None)
    except (OSError, ValueError, KeyError):
        return False
    if any(re.match(r"/|\w+:/", path) for path in current):  # a clone has files elsewhere
        return False
    paths = (file[len(root) + 1 :] for file in files)
    if root.lower().startswith(WEB_SCHEMES):  # the folder of a pattern can have escapes
        paths = (path if path in current else unquote(path) for path in paths)
    return all(map(current.get, paths))


def _delta_changes(name: str, data: bytes) -> Iterator[tuple[bool, dict[str, Any]]]:
    """Yield the files that a commit or checkpoint removes (False), then those it adds (True)."""
    if name.endswith(".json"):
        actions = [json.loads(line) for line in data.splitlines() if line.strip()]
    else:
        import pyarrow  # late: an optional package
        from pyarrow import parquet

        checkpoint = parquet.ParquetFile(pyarrow.BufferReader(data))
        actions = checkpoint.read(["add.path", "add.deletionVector"]).to_pylist()
    for kind in ("remove", "add"):
        yield from ((kind == "add", action[kind]) for action in actions if action.get(kind))


def are_current_in_hudi(
    root: str, files: Sequence[str], log: Sequence[str], list_folders: ListFolders
) -> bool:
    """Whether each file is committed, is the only version of its group, and has no log files.

    Args:
        log: the names in the folder ``.hoodie``.
    """
    timeline: Sequence[str] | None = log
    if "timeline" in log:
        (timeline,) = list_folders([f"{root}/.hoodie/timeline"])
    if timeline is None:
        return False
    steps = [(match[1], match[2]) for match in map(_HUDI_STEP.fullmatch, timeline) if match]
    if any(action == "replacecommit" for _, action in steps):  # whole groups were replaced
        return False
    finished = {time for time, action in steps if not action.endswith(("requested", "inflight"))}
    unfinished = {time for time, _ in steps} - finished
    groups = set()
    for match in map(HUDI_FILE.fullmatch, files):
        if match is None or match[2] in unfinished:
            return False
        groups.add(match[1])
    folders = sorted({file.rpartition("/")[0] for file in files})
    versions = 0
    for folder, names in zip(folders, list_folders(folders), strict=True):
        if names is None or any(re.match(r"\..+\.log\.\d", name) for name in names):
            return False
        siblings = (HUDI_FILE.fullmatch(f"{folder}/{name}") for name in set(names))
        versions += sum(match[1] in groups for match in siblings if match)
    return versions == len(groups)
