"""Lists the local and remote files of an input."""

from __future__ import annotations

import glob
import os
import stat
import urllib.parse
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import replace

from map_reduce.client.inputs.discovery.local_search import LocalSearch, find_local_files
from map_reduce.client.inputs.discovery.symlinks import find_aliases
from map_reduce.client.inputs.kinds import FileInput
from map_reduce.errors import (
    ConfigError,
    InputError,
    InputMissingError,
    InputUnreadableError,
    blames_no_file,
)
from map_reduce.messages import FileText, Rows, Storage, TextFormat, UnreadFile
from map_reduce.readers import kinds as readers_kinds
from map_reduce.readers.storage import local
from map_reduce.readers.storage import pipes as storage_pipes
from map_reduce.system.paths import (
    HAS_DEV_FOLDER,
    absolute_path,
    join_path,
    path_from_file_url,
    real_path,
    to_extended_path,
    to_forward_slashes,
)
from map_reduce.util.redaction import S3_SCHEMES, WEB_SCHEMES, public_name, redact_argument
from map_reduce.util.user_warnings import warn

if TYPE_CHECKING:
    from map_reduce.client.inputs.discovery.urls import FoundFiles
    from map_reduce.readers.storage.file_status import StoredFile


WARNINGS_MAX = 3
"""Maximum number of warnings to show for the files of one URL."""

_KINDS_WITH_COLUMNS = ("csv", "json", "array")
"""The kinds of text records that get partition columns."""


def stat_file(path: str) -> os.stat_result:
    """Return the ``os.stat`` result of a local input file.

    Raises:
        InputMissingError: the file does not exist.
        InputUnreadableError: the path is neither a regular file nor a pipe.
    """
    try:
        status = os.stat(to_extended_path(path))
    except (FileNotFoundError, NotADirectoryError):
        if os.path.islink(path):
            raise InputMissingError(
                f"{path!r} is a link to {os.readlink(path)!r}, which does not exist"
            ) from None
        raise InputMissingError(f"no file {path!r}") from None
    except OSError as error:
        raise local.unreadable_error(path, error) from error
    if stat.S_ISDIR(status.st_mode):
        raise InputUnreadableError(
            f"{path!r} is a directory; for the files in it pass {join_path(path, '*')!r}, or "
            f"{join_path(path, '**', '*')!r} to include subdirectories"
        )
    if not stat.S_ISREG(status.st_mode) and not _is_pipe(path, status):
        raise InputUnreadableError(
            f"{path!r} is not a regular file; to read it here, pass its lines: open({path!r})"
        )
    return status


def _is_pipe(path: str, status: os.stat_result) -> bool:
    """Return whether a file must be read like a pipe, because its size is unknown.

    This includes files in /proc, which report a size of 0.
    """
    is_virtual = path.startswith("/proc/") and not status.st_size
    return path == storage_pipes.STANDARD_INPUT or stat.S_ISFIFO(status.st_mode) or is_virtual


def list_files(
    paths: Iterable[str | os.PathLike[str]],
    format: TextFormat,
    skip_unreadable: bool,
    names: dict[str, str],
    storage_options: str = "",
) -> FileInput:
    """Expand paths, patterns and URLs into a ``FileInput``."""
    absolute_paths: list[str] = []
    size_bytes = 0
    pipes: list[str] = []
    unread: list[UnreadFile] = []
    errors: list[InputError] = []
    user_paths = [
        local_path(path) if local.is_address(path) else to_forward_slashes(path)
        for path in map(os.fsdecode, paths)
    ]
    addresses = [*filter(local.is_address, user_paths)]
    remote_files = _RemoteFiles(addresses, format, storage_options, names)
    table = format.rows if readers_kinds.get_record_kind(format).is_table else None
    groups: list[_PathMatches] = []
    for path in user_paths:
        try:
            is_address = local.is_address(path)
            group = remote_files.matches(path) if is_address else _match_local(path, table)
            groups.append(_filter_by_kind(group, format.rows.kind))
        except InputMissingError as error:
            if not skip_unreadable or glob.has_magic(path):
                raise
            errors.append(error)
            unread.append(UnreadFile(_display_name(redact_argument(path)), str(error)))
    for group in _without_aliases([*_without_overlap(groups)]):
        for match in group.files:
            try:
                absolute, is_pipe, file_bytes = (
                    _inspect_local(match) if isinstance(match, str) else remote_files.take(match)
                )
                absolute_paths.append(absolute)
                size_bytes += file_bytes
                if is_pipe:
                    pipes.append(absolute)
            except InputError as error:
                if not skip_unreadable or blames_no_file(error):
                    raise
                errors.append(error)
                name = (
                    _display_name(match) if isinstance(match, str) else remote_files.name_of(match)
                )
                unread.append(UnreadFile(name, str(error)))
    if errors and not absolute_paths:
        raise errors[0]
    declared = {name: kind for group in groups for name, kind in group.partition_types.items()}
    if table:
        # Imported lazily, because few jobs need it.
        from map_reduce.client.inputs.discovery import table_folders

        named_in_full = (file for group in groups if not group.is_listed for file in group.files)
        real_paths = {real_path(file) for file in named_in_full if isinstance(file, str)}
        if len(real_paths) > 1:
            table_folders.reject_mixed_versions(real_paths)
        search = LocalSearch(os.sep, os.sep, "**")
        search.check_delta_logs(real_paths)
        declared |= search.partition_types
    listed = FileInput(
        tuple(absolute_paths),
        format,
        skip_unreadable,
        tuple(unread),
        tuple(pipes),
        remote_files.stored,
        size_bytes,
        remote_files.versions,
    )
    shown = [*map(listed.name_of, absolute_paths)]
    if not (table or format.rows.kind in _KINDS_WITH_COLUMNS) or "=" not in "".join(shown):
        return listed
    # Imported lazily, because few jobs need it.
    from map_reduce.client.inputs.discovery import partition_types

    if table:
        found = partition_types.find_table_partitions(table, shown, declared)
    else:
        found = partition_types.find_text_partitions(format.rows, shown, user_paths)
    return listed.with_rows(found_partitions=found)


class _PathMatches(msgspec.Struct, frozen=True):
    """The files that one of the user's paths expands to.

    ``is_listed`` is true if the path is a pattern or a folder, and false if it names a single file.
    """

    path: str
    files: Sequence[str | StoredFile]
    is_listed: bool
    partition_types: Mapping[str, str] = {}


def _filter_by_kind(group: _PathMatches, kind: str) -> _PathMatches:
    """Drop the matches of a pattern that cannot contain records of the given kind."""
    if len(group.files) < 2 or not kind:
        return group
    # Imported lazily, because inputs of plain lines do not need it.
    from map_reduce.client.inputs.discovery import match_filter

    return replace(group, files=match_filter.choose_matches(group.path, group.files, kind))


def _without_overlap(groups: list[_PathMatches]) -> Iterator[_PathMatches]:
    """Yield the matches of each path, without duplicates from overlapping patterns.

    A pattern omits files that are named explicitly, or that an earlier, different pattern has
    matched.
    """
    if len(groups) < 2 or not any(group.is_listed for group in groups):
        yield from groups
        return
    owners = {
        _canonical_location(file): ""
        for group in groups
        if not group.is_listed
        for file in group.files
    }
    for group in groups:
        files = [
            file
            for file in group.files
            if not group.is_listed
            or owners.setdefault(_canonical_location(file), group.path) == group.path
        ]
        yield replace(group, files=files)


def _without_aliases(groups: list[_PathMatches]) -> list[_PathMatches]:
    """Return the matches without the local names that :func:`find_aliases` finds."""
    matched: list[str] = []
    named: list[str] = []
    for group in groups:
        paths = matched if group.is_listed else named
        paths += (file for file in group.files if isinstance(file, str))
    if not (matched and (aliases := find_aliases(matched, dict.fromkeys(named)))):
        return groups
    return [
        replace(group, files=[f for f in group.files if not (isinstance(f, str) and f in aliases)])
        for group in groups
    ]


def _canonical_location(file: str | StoredFile) -> str:
    """Return a string that is equal for all spellings of a file's path or URL.

    A symlink to a file is a name of its own.
    """
    if isinstance(file, str):
        folder, name = os.path.split(file)
        return (
            join_path(real_path(folder or os.curdir), name)
            if os.path.islink(file)
            else real_path(file)
        )
    scheme, _, rest = file.address.partition("://")
    if scheme in WEB_SCHEMES:
        return f"{scheme}://{urllib.parse.unquote(rest, errors='surrogateescape')}"
    return f"{'s3' if scheme in S3_SCHEMES else scheme}://{rest}"


def _match_local(path: str, table: Rows | None) -> _PathMatches:
    partition_types: dict[str, str] = {}
    files = find_local_files(path, table, partition_types)
    is_listed = files not in ([path], [to_forward_slashes(os.path.expanduser(path))])
    return _PathMatches(path, files, is_listed, partition_types)


def _display_name(path: str) -> str:
    return os.fsencode(absolute_path(path)).decode("utf-8", "backslashreplace")


def encode_storage_options(storage_options: Mapping[str, Any] | None) -> str:
    """Encode the options of an fsspec file system as JSON, so that they can be sent to the nodes.

    Raises:
        ConfigError: an option cannot be serialized.
    """
    if not storage_options:
        return ""
    try:
        return msgspec.json.encode(storage_options).decode()
    except TypeError as error:
        raise ConfigError(
            "storage_options are sent to the nodes, so they can only contain strings and numbers: "
            f"{error}"
        ) from None


def local_path(address: str) -> str:
    """Convert a ``file://`` URL to a local path. Return any other URL unchanged."""
    scheme, _, path = address.partition("://")
    if scheme.lower() != "file":
        return address
    if not (path := path_from_file_url(path.removeprefix("localhost"))):
        raise InputMissingError(
            f"{redact_argument(address)!r} is not a file on this machine; write the full "
            "path after file://, as in file:///data/a.txt"
        )
    return path if os.path.lexists(path) else urllib.parse.unquote(path)


class _RemoteFiles:
    """Looks up all URLs of an input concurrently, and collects the metadata of their files.

    Args:
        names: maps display names to URLs, for the files of all of the job's inputs.

    Attributes:
        stored: the metadata of the files that were added with :meth:`take`, by URL.
        versions: see :class:`FileInput`.
    """

    def __init__(
        self, addresses: Sequence[str], format: TextFormat, options: str, names: dict[str, str]
    ) -> None:
        self.stored: dict[str, FileText] = {}
        self.versions: dict[str, bytes] = {}
        self._listings: dict[str, FoundFiles] = {}
        self._format = format
        self._storage = Storage(options=options)
        self._names = names
        if addresses:
            from map_reduce.client.inputs.discovery.urls import find_all_files
            from map_reduce.readers.storage.connections import disconnect

            if any(address.lower().startswith("hf:") for address in addresses):
                # The Hugging Face client caches listings, and their stale hashes would match
                # outdated cache entries.
                disconnect()
            is_table = readers_kinds.get_record_kind(format).is_table
            self._listings = find_all_files(
                addresses, self._storage, format.rows if is_table else None
            )

    def matches(self, address: str) -> _PathMatches:
        """Return the files that a URL expands to, and warn about skipped files."""
        listing = self._listings[address]
        for text in listing.warnings[:WARNINGS_MAX]:
            warn(text)
        return _PathMatches(address, listing.files, listing.is_listed, listing.partition_types)

    def name_of(self, file: StoredFile) -> str:
        """Return a display name for the file, without credentials and unique within the job."""
        name = first = public_name(file.address)
        number = 1
        while self._names.setdefault(name, file.address) != file.address:
            number += 1
            name = f"{first}#{number}"
        return name

    def take(self, file: StoredFile) -> tuple[str, bool, int]:
        """Add a remote file to the input. Raises InputError if its lookup failed.

        Returns its URL, whether it can only be read as a whole, and its size.
        """
        from map_reduce.readers.storage.file_status import get_storage_options, version_digest

        if file.error is not None:
            raise file.error
        name = self.name_of(file)
        size = file.size or 0
        options = get_storage_options(file, self._storage).options
        storage = Storage("" if name == file.address else file.address, options)
        self.stored[file.address] = FileText(
            name, 0, size, 0, size, file.modified_ns, self._format, file.mark, storage
        )
        if file.version:
            self.versions[file.address] = version_digest(file, storage)
        in_ranges = file.in_ranges and not file.is_encoded(self._format)
        return file.address, file.size is None or (size > 0 and not in_ranges), size


def _inspect_local(path: str) -> tuple[str, bool, int]:
    """Return the file's absolute path, whether it is a pipe, and its size.

    Raises:
        InputMissingError, InputUnreadableError: see :func:`stat_file`.
        InputUnreadableError: its name is not valid UTF-8, so it cannot be sent to nodes.
    """
    if path == storage_pipes.STANDARD_INPUT and not HAS_DEV_FOLDER:
        return path, True, 0
    absolute = absolute_path(path)
    status = stat_file(absolute)
    try:
        absolute.encode()
    except UnicodeEncodeError:
        raise InputUnreadableError(
            f"the name of {os.fsencode(absolute)!r} is not valid UTF-8, so it cannot be sent to "
            "the workers; rename the file, or run Python in a UTF-8 locale"
        ) from None
    return absolute, _is_pipe(absolute, status), status.st_size
