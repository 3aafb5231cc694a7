"""Chooses the destination for the folder or address that a user names."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from map_reduce.client.inputs.finding.listing import encode_storage_options, local_path
from map_reduce.client.results.folder import FolderDestination
from map_reduce.client.results.object_store import StoreDestination
from map_reduce.client.results.publishing import Destination
from map_reduce.errors import InputError, OutputError
from map_reduce.readers.storage.local import explain_broken_address, is_address
from map_reduce.util.redaction import redact_address
from map_reduce.util.user_warnings import warn
from map_reduce.writers.formats import FORMATS, TASK_FORMATS, split_format


def open_destination(
    folder: str | os.PathLike[str], options: Mapping[str, Any] | None = None
) -> Destination:
    """Return the destination that a user names.

    Args:
        options: for the file system of fsspec, if ``folder`` is an address.

    Raises:
        OutputError: results cannot be saved there.
    """
    name = os.fspath(folder)
    if broken := explain_broken_address(name):
        raise OutputError(broken)
    if not is_address(name):
        return FolderDestination(Path(name))
    try:
        path = local_path(name)
    except InputError as error:
        raise OutputError(str(error)) from None
    if not is_address(path):
        return FolderDestination(Path(path))
    from map_reduce.readers.storage import hdfs as storage_hdfs
    from map_reduce.readers.storage import store

    if path.partition("://")[0].lower() not in (*store.OBJECT_STORES, *storage_hdfs.SCHEMES):
        raise OutputError(
            f"results cannot be saved at {redact_address(path)!r}, only in folders, at s3://, "
            "gs:// and hdfs://; save them in a folder, and copy it"
        )
    return StoreDestination(path.rstrip("/"), encode_storage_options(options))


def warn_of_misleading_name(folder: str | os.PathLike[str], format: str) -> None:
    """Warn if a folder has the name of a file in another format."""
    name = os.fspath(folder).rstrip("/")
    suffix = name.rpartition(".")[2].lower()
    suffix = "jsonl" if suffix == "json" else suffix
    promised = [form for form in TASK_FORMATS if FORMATS[form].suffix == suffix]
    if promised and split_format(format)[0] not in promised:
        warn(
            f"{name!r} becomes a folder, and the files in it have the format {format}; for "
            f"{promised[0]}, pass format={promised[0]!r} or --format {promised[0]}"
        )
