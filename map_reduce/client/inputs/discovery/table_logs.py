"""Checks whether files of a Delta or Hudi table contain only current rows.

The answer is False whenever the table's log leaves a doubt. Nothing else in a log is applied to the
rows: that is left to the table's own library.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any
from urllib.parse import unquote

from map_reduce.readers.tables.partition_columns import (
    find_text_partitions,
    parse_partition_columns,
)
from map_reduce.util.nested import MISSING
from map_reduce.util.redaction import WEB_SCHEMES, redact_argument

ListFolders = Callable[[list[str]], Iterable[Sequence[str] | None]]
"""Returns the names in each folder, or None if there is no such folder."""

ReadFiles = Callable[[list[str]], Iterable[bytes]]
"""Returns the contents of each file. Raises InputError or OSError."""

Partitions = Sequence[tuple[str, str]] | None
"""The names and types in the user's ``partitions=``."""

DELTA_ADVICE = "Install deltalake, and write server.read(DeltaTable(path).scan())"

HUDI_FILE = re.compile(r"(.+)_[\d-]+_(\d+)\.parquet")  # file group, writer, time
_HUDI_STEP = re.compile(r"(\d+)(?:_\d+)?\.(.+)")  # start, end, action and state
_DELTA_COMMIT = re.compile(r"(\d+)\.json")
_DELTA_CHECKPOINT = re.compile(r"(\d+)\.checkpoint(?:\.\d+\.\d+)?\.parquet")

_CHECKED_FEATURES = {"columnMapping", "deletionVectors", "timestampNtz", "vacuumProtocolCheck"}
"""Reader features of Delta that change no row, or whose use is checked separately."""

_FOLDER_TYPES = {"string": str, "long": int, "integer": int, "short": int, "byte": int}
"""The types of Delta that the names of folders can give."""


def are_current_in_delta(
    root: str,
    files: Sequence[str],
    log: Sequence[str],
    read: ReadFiles,
    partitions: Partitions,
    warn: Callable[[str], None],
) -> bool:
    """Whether the latest version of the table has all of these files, with all of their rows.

    Args:
        log: the names in the folder ``_delta_log``.
        warn: is called if the log changes the rows of these files.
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
    metadata = []
    ignored = set()
    try:
        for name, data in zip(names, read([f"{root}/_delta_log/{n}" for n in names]), strict=True):
            actions = parse_delta_actions(name, data)
            for file in actions["remove"]:  # first, because a commit can add the file again
                current.pop(unquote(file["path"]), None)
            for file in actions["add"]:
                current[unquote(file["path"])] = not file.get("deletionVector")
            for protocol in actions["protocol"]:
                ignored |= set(protocol.get("readerFeatures") or ()) - _CHECKED_FEATURES
            metadata += actions["metaData"]
        if metadata:
            ignored.update(_list_ignored_metadata(metadata, files, partitions))
    except (OSError, ValueError, KeyError, ImportError):
        return False
    paths = (file[len(root) + 1 :] for file in files)
    if root.lower().startswith(WEB_SCHEMES):  # the folder of a pattern can have escapes
        paths = (path if path in current else unquote(path) for path in paths)
    states = set(map(current.get, paths))
    if False in states:
        ignored.add("deleted rows (deletion vectors)")
    if ignored:
        warn(
            f"{redact_argument(root)!r} is a Delta table, but its files are read as plain Parquet, "
            f"which ignores {', '.join(sorted(ignored))}. {DELTA_ADVICE}"
        )
    # A clone has files elsewhere.
    return all(states) and not any(re.match(r"/|\w+:/", path) for path in current)


def parse_delta_actions(name: str, data: bytes) -> dict[str, list[Any]]:
    """Return the actions of a commit or checkpoint by their kinds."""
    if name.endswith(".json"):
        actions = [json.loads(line) for line in data.splitlines() if line.strip()]
    else:
        import pyarrow  # late: an optional package
        from pyarrow import parquet

        checkpoint = parquet.ParquetFile(pyarrow.BufferReader(data))
        columns = ["add.path", "add.deletionVector", "protocol", "metaData"]
        actions = checkpoint.read(columns).to_pylist()
    return {
        kind: [action[kind] for action in actions if action.get(kind)]
        for kind in ("remove", "add", "protocol", "metaData")
    }


def _list_ignored_metadata(
    versions: list[Any], files: Sequence[str], partitions: Partitions
) -> Iterator[str]:
    """Yield the ways in which the columns that are read can differ from those of the table."""
    metadata = versions[-1]
    if len({version.get("schemaString") for version in versions}) > 1:
        yield "changes of the schema"
    if dict(metadata.get("configuration") or ()).get("delta.columnMapping.mode") in ("name", "id"):
        yield "the names of the columns (column mapping)"
    texts = find_text_partitions(files)
    for field in json.loads(metadata.get("schemaString") or "{}").get("fields", ()):
        name = field["name"]
        if name not in metadata.get("partitionColumns", ()):
            continue
        if partitions == () or name in dict(partitions or ()):
            continue
        for file in files:
            value = parse_partition_columns(file, None, (), texts).get(name, MISSING)
            if value is not None and type(value) is not _FOLDER_TYPES.get(field["type"]):
                yield f"the type {field['type']} of the partition column {name!r}"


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
