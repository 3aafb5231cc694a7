"""Checks whether files of a Delta or Hudi table contain only current rows.

The checks return False whenever the table's log is inconclusive. Apart from the types of partition
columns, nothing in a log is applied to the rows; that requires the table format's own library.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Sequence
from typing import Any
from urllib.parse import unquote

from map_reduce.errors import ambiguous_input
from map_reduce.readers.tables.partition_columns import find_raw_partition_values
from map_reduce.util.redaction import WEB_SCHEMES, redact_argument

ListFolders = Callable[[list[str]], Iterable[Sequence[str] | None]]
"""A function that returns the names in each folder, or None for a folder that does not exist."""

ReadFiles = Callable[[list[str]], Iterable[bytes]]
"""A function that returns the contents of each file. It can raise InputError or OSError."""

DELTA_HINT = "Install deltalake, and write server.read(DeltaTable(path).scan())"

# Captures the file group and the commit time, which are separated by the writer's token.
HUDI_FILE = re.compile(r"(.+)_[\d-]+_(\d+)\.parquet")
# Captures the start time, and the action with its state. The optional end time is skipped.
_HUDI_STEP = re.compile(r"(\d+)(?:_\d+)?\.(.+)")
_DELTA_COMMIT = re.compile(r"(\d+)\.json")
_DELTA_CHECKPOINT = re.compile(r"(\d+)\.checkpoint(?:\.\d+\.\d+)?\.parquet")

_CHECKED_FEATURES = {"columnMapping", "deletionVectors", "timestampNtz", "vacuumProtocolCheck"}
"""Delta reader features that do not change any rows, or whose use is checked separately."""

_FOLDER_TYPES = {
    "string": "str",
    "boolean": "bool",
    "date": "date",
    **dict.fromkeys(("long", "integer", "short", "byte"), "int"),
    **dict.fromkeys(("double", "float"), "float"),
    **dict.fromkeys(("timestamp", "timestamp_ntz"), "datetime"),
}
"""Maps Delta's column types to the types in ``Rows.found_partitions``."""


def are_delta_files_current(
    root: str,
    files: Sequence[str],
    log: Sequence[str],
    read: ReadFiles,
    partition_types: dict[str, str],
) -> bool:
    """Return whether a Delta table's latest version contains all these files and their rows.

    Args:
        log: the file names in the ``_delta_log`` folder.
        partition_types: receives the types of the table's partition columns.

    Raises:
        InputUnreadableError: the log changes the rows of these files.
    """
    # If a catalog manages the commits, it can have later ones than the log.
    if "_commits" in log or "_staged_commits" in log:
        return False
    commits = {int(match[1]): match[0] for match in map(_DELTA_COMMIT.fullmatch, log) if match}
    parts = [(int(match[1]), match[0]) for match in map(_DELTA_CHECKPOINT.fullmatch, log) if match]
    start = max((version for version, _ in parts), default=-1)
    later = sorted(version for version in commits if version > start)
    # A gap in the version numbers means that a commit is missing.
    if later and later[-1] - later[0] >= len(later):
        return False
    # Ignore the checkpoint if it is older than the remaining commits, with a gap in between.
    if later and later[0] > start + 1:
        parts = []
    names = [name for version, name in parts if version == start] + [commits[v] for v in later]
    # Maps each current file to whether all of its rows are still part of the table.
    current: dict[str, bool] = {}
    metadata = []
    ignored = set()
    try:
        for name, data in zip(names, read([f"{root}/_delta_log/{n}" for n in names]), strict=True):
            actions = parse_delta_actions(name, data)
            # Apply the removals first, because the same commit can add a file again.
            for file in actions["remove"]:
                current.pop(unquote(file["path"]), None)
            for file in actions["add"]:
                current[unquote(file["path"])] = not file.get("deletionVector")
            for protocol in actions["protocol"]:
                ignored |= set(protocol.get("readerFeatures") or ()) - _CHECKED_FEATURES
            metadata += actions["metaData"]
        if metadata:
            settings = dict(metadata[-1].get("configuration") or ())
            if settings.get("delta.columnMapping.mode") in ("name", "id"):
                ignored.add("the names of the columns (column mapping)")
            for name in metadata[-1].get("partitionColumns") or ():
                if not all(name in find_raw_partition_values(file) for file in files):
                    ignored.add(f"the partition column {name!r}")
            partition_types |= _read_partition_types(metadata[-1])
    except (OSError, ValueError, KeyError, ImportError):
        return False
    paths = (file[len(root) + 1 :] for file in files)
    # The folder part of a web pattern can contain percent escapes.
    if root.lower().startswith(WEB_SCHEMES):
        paths = (path if path in current else unquote(path) for path in paths)
    states = set(map(current.get, paths))
    if False in states:
        ignored.add("deleted rows (deletion vectors)")
    if ignored:
        raise ambiguous_input(
            f"{redact_argument(root)!r} is a Delta table, and reading its files as plain Parquet "
            f"would ignore {', '.join(sorted(ignored))}. {DELTA_HINT}"
        )
    # An absolute path in the log means that the table is a clone, with files in other folders.
    return all(states) and not any(re.match(r"/|\w+:/", path) for path in current)


def parse_delta_actions(name: str, data: bytes) -> dict[str, list[Any]]:
    """Return the actions in a Delta commit or checkpoint file, grouped by kind."""
    if name.endswith(".json"):
        actions = [json.loads(line) for line in data.splitlines() if line.strip()]
    else:
        # Imported lazily, because pyarrow is optional.
        import pyarrow
        from pyarrow import parquet

        checkpoint = parquet.ParquetFile(pyarrow.BufferReader(data))
        columns = ["add.path", "add.deletionVector", "protocol", "metaData"]
        actions = checkpoint.read(columns).to_pylist()
    return {
        kind: [action[kind] for action in actions if action.get(kind)]
        for kind in ("remove", "add", "protocol", "metaData")
    }


def _read_partition_types(metadata: Any) -> dict[str, str]:
    return {
        field["name"]: _FOLDER_TYPES[field["type"]]
        for field in json.loads(metadata.get("schemaString") or "{}").get("fields", ())
        if field["name"] in metadata.get("partitionColumns", ()) and field["type"] in _FOLDER_TYPES
    }


def are_hudi_files_current(
    root: str, files: Sequence[str], log: Sequence[str], list_folders: ListFolders
) -> bool:
    """Return whether each Hudi file is committed, is its group's only version, and has no logs.

    Args:
        log: the file names in the ``.hoodie`` folder.
    """
    timeline: Sequence[str] | None = log
    if "timeline" in log:
        (timeline,) = list_folders([f"{root}/.hoodie/timeline"])
    if timeline is None:
        return False
    steps = [(match[1], match[2]) for match in map(_HUDI_STEP.fullmatch, timeline) if match]
    # A "replacecommit" replaces entire file groups.
    if any(action == "replacecommit" for _, action in steps):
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
