"""Selects the :class:`Destination` and the format for a user's output path or URL."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, cast

from map_reduce.client.inputs.dataset import FileArguments
from map_reduce.client.inputs.discovery.listing import encode_storage_options, local_path
from map_reduce.client.results.folder import FolderDestination
from map_reduce.client.results.publishing import Destination, SaveLocation
from map_reduce.client.results.save_options import SaveOptions
from map_reduce.errors import ConfigError, InputError, OutputError
from map_reduce.readers.storage.local import explain_broken_url, is_address
from map_reduce.system.paths import real_path
from map_reduce.util.redaction import redact_url
from map_reduce.writers.formats import file_extension, format_by_extension, suggest_workbook

_OTHER_EXTENSION = re.compile(
    r"\.(xlsx?|ods|orc|avro|feather|arrow|pq|zip|bz2|xz|lz4|tar|tgz)(\.gz|\.zst)?$",
    re.IGNORECASE,
)
"""Matches the extensions of common formats that cannot be saved."""

_FITTING_EXTENSIONS = {"jsonl": ("json",), "txt": ("json", "tsv")}
"""The other extensions that a single file can have, if its format is specified."""


def open_destination(
    folder: str | os.PathLike[str],
    storage_options: Mapping[str, Any] | None = None,
    options: SaveOptions = SaveOptions(),  # noqa: B008  SaveOptions is immutable
    format: str = "",
) -> Destination:
    """Return the destination for an output path or URL.

    Args:
        storage_options: options for the fsspec file system, if ``folder`` is a URL.
        format: the format of the files. It is not needed with the default ``options``.

    Raises:
        OutputError: results cannot be saved at this location.
    """
    place = open_location(folder, storage_options, options)
    if options == SaveOptions():
        return place
    # Imported lazily, because the module imports csv.
    from map_reduce.client.results.file_layout import FileLayoutDestination

    return FileLayoutDestination(place, format, options)


def open_location(
    folder: str | os.PathLike[str], storage_options: Mapping[str, Any] | None, options: SaveOptions
) -> SaveLocation:
    """Return the location that a save writes to. It can be checked before the format is known."""
    name = os.fspath(folder)
    if broken := explain_broken_url(name):
        raise OutputError(broken)
    if not is_address(name):
        return _open_local(Path(name), options)
    try:
        path = local_path(name)
    except InputError as error:
        raise OutputError(str(error)) from None
    if not is_address(path):
        return _open_local(Path(path), options)
    # Imported lazily, because few runs save to a URL.
    from map_reduce.client.results import object_store
    from map_reduce.readers.storage import hdfs as storage_hdfs
    from map_reduce.readers.storage import store

    if path.partition("://")[0].lower() not in (*store.OBJECT_STORES, *storage_hdfs.SCHEMES):
        raise OutputError(
            f"results cannot be saved at {redact_url(path)!r}, only in folders or at s3://, "
            "gs:// and hdfs://; save them in a folder, and copy it"
        )
    address = path.rstrip("/")
    encoded = encode_storage_options(storage_options)
    if not options.single_file:
        return object_store.StoreDestination(address, encoded, options.mode)
    return object_store.StoreFile(address, encoded, overwrites=options.mode == "overwrite")


def choose_format(
    path: str | os.PathLike[str],
    storage_options: Mapping[str, Any] | None,
    format: str,
    options: SaveOptions,
    *,
    has_header: bool,
) -> str:
    """Return the explicit format, or else the format for the path's extension, or else the default.

    Raises:
        ConfigError: the extension contradicts the format.
    """
    if not format:
        named = find_named_format(path, storage_options, options)
        return named or ("csv" if has_header else "jsonl")
    if options.single_file and (named := format_by_extension(path)):
        base, dot, compression = (extension := file_extension(format)).partition(".")
        fitting = [one + dot + compression for one in (base, *_FITTING_EXTENSIONS.get(base, ()))]
        if file_extension(named) not in fitting:
            raise ConfigError(
                f"the format is {format}, but {os.path.basename(path)!r} has the extension of "
                f"{named}; use a name that ends with .{extension}"
            )
    return format


def find_named_format(
    path: str | os.PathLike[str], storage_options: Mapping[str, Any] | None, options: SaveOptions
) -> str:
    """Return the format that a path's extension implies, or "". Raises ConfigError, OutputError."""
    name = os.path.basename(os.fspath(path).rstrip("/"))
    named = format_by_extension(name)
    other = _OTHER_EXTENSION.search(name)
    if options.mode == "append" and (other or named.partition(".")[0] in ("json", "tsv")):
        # Up to release 0.11.0, folders with these names got JSON Lines or CSV.
        location = open_location(path, storage_options, options)
        location.check()
        if location.earlier:
            return format_by_extension(location.earlier[0])
    extension = other[1] if other else os.path.splitext(name)[1][1:]
    if not named and (other or (options.single_file and extension)):
        raise ConfigError(
            f"no format matches the extension of {name!r}; use .csv, .tsv, .json, .jsonl, .parquet "
            f"or .txt, or keep the name and pass format= or --format{suggest_workbook(extension)}"
        )
    return named


def protect_inputs(
    path: str | os.PathLike[str],
    storage_options: Mapping[str, Any] | None,
    options: SaveOptions,
    inputs: FileArguments,
) -> None:
    """Raise OutputError if a single file would replace an input that ``save`` did not write."""
    if not (options.single_file and options.mode == "overwrite"):
        return
    # Imported lazily, because few runs save a single file.
    from map_reduce.client.results.single_file import SingleFile, check_not_input

    check_not_input(cast("SingleFile", open_location(path, storage_options, options)), inputs)


def locate_folder(folder: str | os.PathLike[str]) -> str:
    """Return the absolute path or URL of a folder that :func:`open_location` has accepted."""
    name = os.fspath(folder)
    path = local_path(name) if is_address(name) else name
    return path.rstrip("/") if is_address(path) else real_path(path)


def _open_local(path: Path, options: SaveOptions) -> SaveLocation:
    if not options.single_file:
        return FolderDestination(path, options.mode)
    # Imported lazily, because few runs save a single file.
    from map_reduce.client.results.single_file import LocalFile

    return LocalFile(path, overwrites=options.mode == "overwrite")
