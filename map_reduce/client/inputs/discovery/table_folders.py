"""Selects a table's data files from a local or remote folder.

Delta, Hudi and Iceberg keep files with changed and deleted rows next to the current files, and only
their logs distinguish the two. A folder or pattern that includes files of such a table is rejected
unless the files are certain to be current. Explicitly named files can belong to any version, so
they are rejected only if they are certain to mix versions.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from urllib.parse import unquote

from map_reduce.client.inputs.discovery import table_logs
from map_reduce.errors import InputMissingError, InputUnreadableError, ambiguous_input
from map_reduce.readers.detection.contents import TABLE_MAGIC
from map_reduce.readers.detection.names import detect_format_from_name
from map_reduce.util.redaction import redact_argument

_BACKUP_SUFFIX = re.compile(r"(\.(tmp|temp|bak|old|orig|part|crdownload|inprogress|_COPYING_)|~)$")
_DELTA_LOG = re.compile(r"\d+\..*(json|parquet)|_last_checkpoint")
_HUDI_LOG = re.compile(r"hoodie\.properties|timeline|\d+\.\w*commit.*")
_ICEBERG_LOG = re.compile(r".*\.metadata\.json(\.gz)?")

_HUDI_HINT = "Install hudi, and pass the rows of the table's latest snapshot"
_ICEBERG_HINT = (
    "Load the table with pyiceberg, and write server.read(row for batch in "
    "table.scan().to_arrow_batch_reader() for row in batch.to_pylist())"
)

NAMES_SHOWN = 3


def table_files(
    folder: str,
    paths: Sequence[str],
    read_heads: Callable[[list[str]], Iterable[bytes | None]],
    warnings: list[str],
) -> list[str]:
    """Select the data files of a table from all files in its folder.

    Like Spark and pyarrow, this skips names that start with an underscore. Files without the
    ``.parquet`` extension are recognised by their first bytes.

    Args:
        read_heads: returns the first bytes of each file, or None if the file cannot be read. An
            unreadable file is kept, so that the job reports the error.
        warnings: a warning is appended to this list if other files are skipped.

    Raises:
        InputMissingError: the folder has no data files.
        InputUnreadableError: the folder also has CSV or JSON Lines files.
    """
    start = len(folder.rstrip("/")) + 1
    visible = [
        path
        for path in paths
        if not any(name.startswith("_") and "=" not in name for name in path[start:].split("/"))
    ]
    others = [path for path in visible if not path.endswith(".parquet")]
    heads = dict(zip(others, read_heads(others), strict=True))
    skipped = {
        path
        for path, head in heads.items()
        if _BACKUP_SUFFIX.search(path) or not (head is None or head.startswith(TABLE_MAGIC))
    }
    data_files = [path for path in visible if path not in skipped]
    name = redact_argument(folder)
    if not data_files:
        raise InputMissingError(
            f"there is no .parquet file in {name!r}, and no other Parquet or Arrow file "
            "(Arrow streams do not count: for a folder of save_to_disk, pass "
            "datasets.load_from_disk(folder))"
        )
    if with_data := sorted(path[start:] for path in skipped if heads[path] != b""):
        for path in with_data:
            if detect_format_from_name(path) in ("csv", "jsonl"):
                raise ambiguous_input(
                    f"{name!r} also has {path!r}, whose rows would be missing. To omit them, pass "
                    f"a pattern such as {name.rstrip('/') + '/**/*.parquet'!r}"
                )
        names = ", ".join(map(repr, with_data[:NAMES_SHOWN]))
        more = len(with_data) - NAMES_SHOWN
        warnings.append(
            f"files in {name!r} are skipped, because they are backups, unfinished, or neither "
            f"Parquet nor Arrow: {names}{f' and {more:,} more' if more > 0 else ''}. To choose the "
            "files yourself, pass a pattern"
        )
    return data_files


def reject_versioned_tables(
    paths: Sequence[str],
    list_folders: table_logs.ListFolders,
    read: table_logs.ReadFiles,
    partition_types: dict[str, str],
) -> None:
    """Check that no file can contain outdated rows of a Delta, Hudi or Iceberg table.

    Args:
        paths: absolute paths, or URLs without queries.
        partition_types: receives the types that a Delta log declares for partition columns.

    Raises:
        InputUnreadableError: a file may contain outdated rows.
    """
    parents = list_parents(paths)
    logs = [
        f"{parent}/{log}" for parent in parents for log in ("metadata", "_delta_log", ".hoodie")
    ]
    for path, names in zip(logs, list_folders(logs), strict=True):
        if names is None:
            continue
        root, _, log = path.rpartition("/")
        table = repr(redact_argument(root))
        if log == "metadata":
            versions = [*filter(_ICEBERG_LOG.fullmatch, names)]
            is_numbered = any(re.match(r"v?\d", name) for name in versions)
            if is_numbered or (versions and f"{root}/data" in parents):
                raise _versioned_error(table, "an Iceberg", _ICEBERG_HINT)
            continue
        files = list_paths_in_folder(root, paths)
        if log == "_delta_log":
            is_table = not names or any(map(_DELTA_LOG.fullmatch, names))
            if is_table and not table_logs.are_delta_files_current(
                root, files, names, read, partition_types
            ):
                raise _versioned_error(table, "a Delta", table_logs.DELTA_HINT)
        else:
            is_table = not names or any(map(_HUDI_LOG.fullmatch, names))
            if is_table and not table_logs.are_hudi_files_current(root, files, names, list_folders):
                raise _versioned_error(table, "a Hudi", _HUDI_HINT)


def reject_mixed_versions(files: set[str]) -> None:
    """Check that local files do not come from different versions of a Delta or Hudi table.

    This can happen if a shell has expanded a pattern. The paths must not contain symlinks.

    Raises:
        InputUnreadableError: the files come from different versions.
    """
    for root in list_parents(files):
        if os.path.isdir(f"{root}/_delta_log") and not _belong_to_same_delta_version(root, files):
            raise _versioned_error(repr(root), "a Delta", table_logs.DELTA_HINT)
        if os.path.isdir(f"{root}/.hoodie"):
            matches = map(table_logs.HUDI_FILE.fullmatch, list_paths_in_folder(root, files))
            groups = [match[1] for match in matches if match]
            if len(set(groups)) < len(groups):
                raise _versioned_error(repr(root), "a Hudi", _HUDI_HINT)


def _belong_to_same_delta_version(root: str, files: set[str]) -> bool:
    """Return whether, according to the Delta log, one table version can contain all these files."""
    seen: set[str] = set()
    absent: set[str] = set()
    has_version = True
    for commit in sorted(Path(root).glob("_delta_log/*.json")):
        if not commit.stem.isdigit():
            continue
        try:
            actions = table_logs.parse_delta_actions(commit.name, commit.read_bytes())
        except (OSError, ValueError) as error:
            raise InputUnreadableError(
                f"cannot read {str(commit)!r}, which says which files of the Delta table are "
                f"current: {error}"
            ) from error
        removed, added = (
            files & {os.path.join(root, unquote(file["path"])) for file in actions[kind]}
            for kind in ("remove", "add")
        )
        absent = (absent | removed) - added
        # A file that is added for the first time rules out all earlier versions.
        has_version = not absent or (has_version and added <= seen)
        seen |= removed | added
    return has_version


def list_parents(paths: Iterable[str]) -> list[str]:
    """Return all ancestor folders of these files, up to the root or the host, in sorted order."""
    parents = set()
    for path in paths:
        while "/" in path and (path := path.rpartition("/")[0]) not in parents:
            if path.endswith(":/"):
                break
            parents.add(path)
    return sorted(parents)


def list_paths_in_folder(folder: str, paths: Iterable[str]) -> list[str]:
    return [path for path in paths if path.startswith(f"{folder}/")]


def _versioned_error(table: str, kind: str, hint: str) -> InputUnreadableError:
    return InputUnreadableError(
        f"{table} is {kind} table, so its files also contain deleted rows. {hint}"
    )
