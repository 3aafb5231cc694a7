"""Tell what kind of input the user passes: files, items, or (key, value) pairs.

=====================================  =======================================================
a str or a Path                        a file, or a pattern for several: ``map(line_number, line)``
a list or tuple of Paths               these files
:class:`map_reduce.Files`              files, with an encoding
:class:`map_reduce.Csv`                tables: ``map(line_number, row)``
:class:`map_reduce.JsonLines`          JSON: ``map(line_number, value)``
:class:`map_reduce.JsonArray`          JSON: ``map(index, item)``
:class:`map_reduce.Parquet`            Parquet and Arrow files: ``map(row_number, row)``
:class:`map_reduce.TextRecords`        longer records: ``map(line_number, record)``
:class:`map_reduce.WholeFiles`         files as records: ``map(path, text)``
a data frame or a table of pyarrow     ``map(row_number, row)``
a mapping                              ``map(key, value)``
a job's handle                         ``map(key, result)`` of what it results in
a :class:`Dataset`                     as what it was made of
a list or tuple with one of these two  several inputs, one after another
any other iterable                     ``map(index, item)``, indices from 0
=====================================  =======================================================

Files come in the order given, the matches of a pattern in the order of their names.

Patterns work as in :func:`glob.glob`, with three differences, so that no record is counted twice.
``**`` does not follow links to folders, as in bash. Wildcards do not enter ``_temporary`` folders.
A file that is found in several ways, such as by a link or by two different patterns, is found once.
A file that is named in full is read as often as it is named.

A dataset is an input that is stored once in the ring and read by any number of jobs: a job without
input that owns the blocks. So its blocks are kept, copied and deleted like those of any job,
whichever node dies. Each block is one split, in order.
"""

from __future__ import annotations

import codecs
import fnmatch
import os
import re
import stat
import sys
import threading
import urllib.parse
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import replace

from map_reduce.errors import (
    ConfigError,
    InputEncodingError,
    InputError,
    InputMissingError,
    InputTypeError,
    InputUnreadableError,
    JobError,
    is_missing_package,
    shortened,
)
from map_reduce.files import INPUT_FORMATS, Files
from map_reduce.messages import (
    BlockRef,
    FileText,
    Rows,
    Split,
    Storage,
    TextFormat,
    UnreadFile,
    size_bytes_of,
)
from map_reduce.readers.frames import FrameRows, is_frame, unfinished
from map_reduce.util.environment import PACKAGE_FOLDER
from map_reduce.util.lazy import Late
from map_reduce.util.redaction import S3_SCHEMES, WEB_SCHEMES, public_name, redact_argument

if TYPE_CHECKING:
    import glob

    from map_reduce.readers import kinds as readers_kinds
    from map_reduce.readers import split_reader
    from map_reduce.readers.storage import local, patterns, table_folders
    from map_reduce.readers.storage.addresses import FoundFiles
    from map_reduce.readers.storage.file_status import StoredFile
else:  # only for files
    glob = Late("glob")
    split_reader = Late("map_reduce.readers.split_reader")
    local = Late("map_reduce.readers.storage.local")
    patterns = Late("map_reduce.readers.storage.patterns")
    table_folders = Late("map_reduce.readers.storage.table_folders")
    readers_kinds = Late("map_reduce.readers.kinds")


# ------------------------------------------------------------------ files by their names


WARNINGS_MAX = 3
"""The number of warnings about the files of one address."""


def matches(path: str) -> list[str]:
    """Return the file itself if it exists, or else the files that match the pattern, by name and
    without folders.

    Raises:
        InputMissingError: there is no such file.
    """
    if _exists(path):
        return [path]
    if path.startswith("~") and (expanded := os.path.expanduser(path)) != path:
        return matches(expanded)
    if broken := local.broken_address(path):
        raise InputMissingError(broken)
    told = repr(shortened(redact_argument(path), 300))
    where = "" if os.path.isabs(path) else f" in {os.getcwd()!r}"
    if not glob.has_magic(path):
        raise InputMissingError(f"no file {told}{where}")
    links: list[str] = []
    found = sorted(set(_glob(path, links)))
    for folder in map(str, Path(path).parents if not found else ()):
        if glob.has_magic(folder) and _exists(folder):  # for example "copy [1]"
            found = sorted(set(_glob(glob.escape(folder) + path[len(folder) :], links)))
            break
    notes: list[str] = []
    files = patterns.without_temporary(path, _once(found), notes)
    for note in notes:
        warn(note)
    _warn_of_links(path, links)
    if not files:
        what = "only temporary files" if notes else "only directories" if found else "no file"
        raise InputMissingError(f"the pattern {told} matches {what}{where}")
    return files


def _exists(path: str) -> bool:
    try:
        return os.path.lexists(path)
    except ValueError:  # a null character
        return False


def _glob(pattern: str, links: list[str]) -> Iterator[str]:
    """Yield the matches, some perhaps several times. Adds links to folders that ``**`` met to
    ``links``."""
    parts = pattern.split(os.sep)
    if "**" not in parts:
        yield from glob.iglob(pattern)
        return
    at = parts.index("**")
    before, after = os.sep.join(parts[:at]), parts[at + 1 :]
    if at and not before:
        before = os.sep
    for base in glob.iglob(before) if glob.has_magic(before) else [before]:
        for folder, folders, files in os.walk(base or os.curdir, onerror=_warn_of_folder):
            folders[:] = [name for name in folders if not name.startswith(".")]
            paths = (os.path.join(folder, name) for name in folders)
            links += [path for path in paths if os.path.islink(path)]
            if len(after) <= 1:
                yield from _named(folder, files, *(after or ["*"]))
            else:
                yield from _glob(os.path.join(glob.escape(folder), *after), links)


def _named(folder: str, names: Iterable[str], pattern: str) -> Iterator[str]:
    """Yield matching names. As with ``*``, only a pattern that begins with a dot matches hidden
    files."""
    for name in fnmatch.filter(names, pattern or "*"):
        if pattern.startswith(".") or not name.startswith("."):
            yield os.path.join(folder, name)


def _once(paths: list[str]) -> list[str]:
    """Return the paths without folders, and with one path for each file."""
    kept: dict[tuple[int, int, str], str] = {}
    for path in paths:
        try:
            status = os.stat(path)
        except OSError:  # the job reports it when it reads the file
            kept[0, 0, path] = path
            continue
        if stat.S_ISDIR(status.st_mode):
            continue
        # Hard links count as different files, because nothing tells which name is the original.
        real = os.path.realpath(path) if status.st_nlink > 1 else ""
        identity = status.st_dev, status.st_ino, real
        if identity not in kept or os.path.realpath(path) == os.path.abspath(path):
            kept[identity] = path
    return sorted(kept.values())


def _warn_of_folder(error: OSError) -> None:
    """Warn of a folder that cannot be read. The other folders are still used, as with all
    patterns."""
    if not isinstance(error, FileNotFoundError | NotADirectoryError):
        warn(f"the files in {error.filename!r} are left out: {error.strerror}")


def _warn_of_links(pattern: str, links: list[str]) -> None:
    """Warn if the pattern meets links to folders elsewhere, because their files are not read."""
    for link in links:
        real, start = os.path.realpath(link), os.path.realpath(pattern.partition("**")[0] or ".")
        if not f"{real}{os.sep}".startswith(os.path.join(start, "")) and os.path.isdir(real):
            inside = os.path.join(link, "**", pattern.rpartition(os.sep)[2])
            warn(
                f"** does not follow links to folders, and {link!r} is such a link; to read its "
                f"files too, name it: Files({pattern!r}, {inside!r})"
            )
            return


def warn(text: str) -> None:
    """Warn at the line of the user's code that called the library."""
    depth, frame = 1, sys._getframe()
    while frame.f_back is not None and frame.f_code.co_filename.startswith(PACKAGE_FOLDER):
        depth, frame = depth + 1, frame.f_back
    warnings.warn(text, stacklevel=depth)


# ------------------------------------------------------------------ kinds of input


class ItemInput(msgspec.Struct, frozen=True):
    """Items, or (key, value) pairs if ``keyed``. ``length`` is None if unknown.

    An iterator among them can be read only once. ``lasts``: no item changes after it was given.
    """

    records: Iterable[Any]
    keyed: bool
    length: int | None
    lasts: bool = False


class FileInput(msgspec.Struct, frozen=True):
    """Files, as absolute paths, and how to read them.

    ``may_leave_out``: report unreadable files to the job, instead of failing here. ``unread`` has
    those that were found already. ``pipes`` are the paths that can be read only once. For paths
    that are addresses, ``stored`` has all that is known of the file there; such a path is also in
    ``pipes`` if its server cannot send parts of a file.
    """

    paths: tuple[str, ...]
    format: TextFormat = TextFormat()
    may_leave_out: bool = False
    unread: tuple[UnreadFile, ...] = ()
    pipes: tuple[str, ...] = ()
    stored: Mapping[str, FileText] = MappingProxyType({})
    size_bytes: int = 0
    """On disk, when they were found."""

    def name_of(self, path: str) -> str:
        return self.stored[path].path if path in self.stored else path


class RingInput(msgspec.Struct, frozen=True):
    """Splits that are in the ring already, and do not change."""

    splits: tuple[Split, ...]


AnyInput = ItemInput | FileInput | RingInput
FLAGS_OF_INPUTS = ("begin", "separator", "header", "skip_lines", "escape", "quotes")


def files_of(
    format: str, paths: Iterable[str], encoding: str, given: Mapping[str, str | int | None]
) -> Files:
    """Return the input of ``map-reduce run``, by the name of its ``--input-format``.

    Args:
        given: the flags in :data:`FLAGS_OF_INPUTS`, None for those that were not given.

    Raises:
        ConfigError: a flag does not belong to the format.
    """
    import inspect  # late: only commands need it

    how: dict[str, Any] = {name: value for name, value in given.items() if value is not None}
    if "separator" in how:  # a shell passes \\n as two characters
        how["separator"] = re.sub(r"\\[nt0]", lambda sign: _ESCAPED[sign[0]], how["separator"])
    if "header" in how:
        how["header"] = [name.strip() for name in how["header"].split(",")]
    if wrong := how.keys() - inspect.signature(INPUT_FORMATS[format]).parameters.keys():
        flag = min(wrong).replace("_", "-")
        raise ConfigError(f"--{flag} is not for --input-format {format}")
    if format == "bytes":
        how["binary"] = True
    if format != "parquet":
        how["encoding"] = encoding
    return INPUT_FORMATS[format](*paths, **how)


_ESCAPED = {"\\n": "\n", "\\t": "\t", "\\0": "\0"}


class InRing:
    """Data of a client that is in the ring and can be the input of jobs.

    While a job reads it, it is not deleted; it is deleted as soon as the last such job has ended.
    """

    def __init__(self) -> None:
        self._lock_of_uses = threading.Lock()
        self._uses = 0
        self._unwanted = False

    def as_source(self) -> AnyInput:
        """Return the input for a job; wait until it is there."""
        raise NotImplementedError

    def fetch_block(self, ref: BlockRef, path: Path) -> Path:
        """Write a block of :meth:`as_source` to ``path``, and return that."""
        raise NotImplementedError

    def hold(self) -> None:
        """Note that a job reads it from now on."""
        with self._lock_of_uses:
            self._uses += 1

    def let_go(self) -> None:
        """Note that this job has ended."""
        with self._lock_of_uses:
            self._uses -= 1
            due = self._unwanted and not self._uses
        if due:
            self._delete()

    def release(self) -> None:
        """Let the cluster delete it: at once, or as soon as the jobs that read it have ended."""
        with self._lock_of_uses:
            self._unwanted = True
            due = not self._uses
        if due:
            self._delete()

    def _delete(self) -> None:
        raise NotImplementedError


def as_several(data: Any) -> Sequence[Any]:
    """Return the inputs in ``data``: several if it is a list or tuple that contains files such as
    ``Csv(…)``, results of other jobs or datasets, otherwise one. Each element then means the same
    as if given alone."""
    if isinstance(data, list | tuple) and any(
        issubclass(kind, InRing | Files) for kind in set(map(type, data))
    ):
        return data
    return (data,)


def held(data: Any) -> list[InRing]:
    """Hold the inputs that are in the ring, and return them; the caller has to let them go."""
    reads = [part for part in as_several(data) if isinstance(part, InRing)]
    for part in reads:
        part.hold()
    return reads


def read_inputs(data: Any, *, may_leave_out: bool = False) -> list[AnyInput]:
    """Read all inputs of :func:`as_several`. Raises as :func:`read_input` and
    :meth:`InRing.as_source`."""
    names: dict[str, str] = {}
    return [
        part.as_source() if isinstance(part, InRing) else read_input(part, may_leave_out, names)
        for part in as_several(data)
    ]


def read_input(
    data: Any, may_leave_out: bool = False, names: dict[str, str] | None = None
) -> ItemInput | FileInput:
    """Tell what ``data`` is. Opens no file and takes nothing from an iterator, but looks up
    addresses.

    ``may_leave_out``: unreadable files are no error, as long as there are others.
    ``names``: the addresses of the job's other inputs, by the names of their files.

    Raises:
        InputTypeError: the data is neither files, nor a mapping, nor an iterable.
        InputMissingError: a file does not exist, or a pattern matches none.
        InputUnreadableError: a path is a directory or something else that is not a file.
        InputEncodingError: there is no such encoding, or no such error handler.
    """
    names = {} if names is None else names
    if isinstance(data, Files):
        if not data.paths:
            raise InputTypeError("Files() names no file; pass paths, as in Files('a.txt', 'b.txt')")
        _check_encoding(data.encoding, data.errors)
        form = TextFormat(data.encoding, data.errors, rows=Rows(**data._rows()))
        return _files(data.paths, form, may_leave_out, names, encoded_options(data.storage_options))
    if isinstance(data, os.PathLike):
        return _files((data,), TextFormat(), may_leave_out, names)
    if isinstance(data, str):
        try:
            return _files((data,), TextFormat(), may_leave_out, names)
        except InputMissingError as error:
            if not re.search(r"\s", data) or os.path.lexists(data):
                raise
            raise InputMissingError(
                f"{error}; to map the text itself, pass a list: [text]"
            ) from None
    if isinstance(data, bytes | bytearray | memoryview):
        raise InputTypeError(
            f"the input is {type(data).__name__}, which has several meanings; pass "
            "data.decode().splitlines() for its lines, [data] for one item, or the path of a file "
            "as a str"
        )
    if is_frame(data):
        rows = FrameRows.of(data)
        return ItemInput(rows, keyed=False, length=len(rows))
    if method := unfinished(data):
        raise InputTypeError(
            f"the input is a {type(data).__name__}, whose rows are not calculated yet; pass the "
            f"result of its {method}()"
        )
    if isinstance(data, Mapping):
        return ItemInput(data.items(), keyed=True, length=len(data))
    if isinstance(data, list | tuple):
        paths = _paths_among(data)
        if paths:
            return _files(paths, TextFormat(), may_leave_out, names)
        _warn_of_names(data)
        return ItemInput(data, keyed=False, length=len(data))
    try:
        iter(data)
    except TypeError:
        raise InputTypeError(
            f"the input is of type {type(data).__name__}; pass a list or another iterable of "
            "items, a mapping, the path of a file, or map_reduce.files.Files(...)"
        ) from None
    try:
        length = len(data)
    except TypeError:
        length = None
    return ItemInput(data, keyed=False, length=length)


def stat_file(path: str) -> os.stat_result:
    """Return the file's status.

    Raises:
        InputMissingError: the file does not exist.
        InputUnreadableError: the path is neither a regular file nor a pipe.
    """
    try:
        status = os.stat(path)
    except (FileNotFoundError, NotADirectoryError):
        if os.path.islink(path):
            raise InputMissingError(
                f"{path!r} is a link to {os.readlink(path)!r}, which does not exist"
            ) from None
        raise InputMissingError(f"no file {path!r}") from None
    except OSError as error:
        raise local.unreadable(path, error) from error
    if stat.S_ISDIR(status.st_mode):
        raise InputUnreadableError(
            f"{path!r} is a directory; for the files in it pass {os.path.join(path, '*')!r}, "
            f"for those in its subdirectories too {os.path.join(path, '**', '*')!r}"
        )
    if not stat.S_ISREG(status.st_mode) and not _is_pipe(path, status):
        raise InputUnreadableError(
            f"{path!r} is not a regular file; to read it here, pass its lines: open({path!r})"
        )
    return status


def _is_pipe(path: str, status: os.stat_result) -> bool:
    """Whether its size is unknown; the files in /proc have one of 0."""
    is_virtual = path.startswith("/proc/") and not status.st_size
    return path == split_reader.STANDARD_INPUT or stat.S_ISFIFO(status.st_mode) or is_virtual


def _paths_among(data: list[Any] | tuple[Any, ...]) -> list[os.PathLike[str]]:
    """Return ``data`` if all items are Paths, or an empty list if none is.

    Raises:
        InputTypeError: only some items are Paths.
    """
    kinds = set(map(type, data))
    if any(issubclass(kind, Files) for kind in kinds):
        raise InputTypeError(
            "the input has Files(...) among its items; name all files in one: Files('a', 'b')"
        )
    of_paths = {kind for kind in kinds if issubclass(kind, os.PathLike)}
    if not of_paths:
        return []
    if of_paths != kinds:
        index = next(i for i, item in enumerate(data) if type(item) not in of_paths)
        raise InputTypeError(
            f"some items of the input are paths, but item {index} is of type "
            f"{type(data[index]).__name__}; pass Paths only to read files, or, to map the paths "
            "themselves, str(path)"
        )
    return list(data)


def _warn_of_names(data: list[Any] | tuple[Any, ...]) -> None:
    """Warn if items are names of files, as from ``glob.glob("*.txt")``: map gets only the names."""
    some = data[:3]
    if some and all(type(item) is str and "\n" not in item and _is_file(item) for item in some):
        warn(
            "the input is a list of file names, so map gets these names, not the lines of the "
            "files. To read the files, pass Files(*names)"
        )


def _is_file(path: str) -> bool:
    try:
        return os.path.isfile(path)
    except ValueError:  # a null character
        return False


def _files(
    paths: Iterable[str | os.PathLike[str]],
    format: TextFormat,
    may_leave_out: bool,
    names: dict[str, str],
    storage_options: str = "",
) -> FileInput:
    found: list[str] = []
    size_bytes = 0
    pipes: list[str] = []
    unread: list[UnreadFile] = []
    errors: list[InputError] = []
    named = [
        local_path(path) if local.is_address(path) else path for path in map(os.fsdecode, paths)
    ]
    addresses = [*filter(local.is_address, named)]
    at_addresses = _Addresses(addresses, format, storage_options, names)
    groups: list[_PathMatches] = []
    for path in named:
        try:
            is_address = local.is_address(path)
            groups.append(at_addresses.matches(path) if is_address else _matches(path, format))
        except InputMissingError as error:
            if not may_leave_out or glob.has_magic(path):
                raise
            errors.append(error)
            unread.append(UnreadFile(_shown(redact_argument(path)), str(error)))
    for matching in _without_overlap(groups):
        for match in matching:
            try:
                absolute, is_pipe, file_bytes = (
                    _absolute(match) if isinstance(match, str) else at_addresses.take(match)
                )
                found.append(absolute)
                size_bytes += file_bytes
                if is_pipe:
                    pipes.append(absolute)
            except InputError as error:
                if not may_leave_out or is_missing_package(error):
                    raise
                errors.append(error)
                name = _shown(match) if isinstance(match, str) else at_addresses.name_of(match)
                unread.append(UnreadFile(name, str(error)))
    if errors and not found:
        raise errors[0]
    stored = at_addresses.stored
    if readers_kinds.kind_of(format).is_table:
        from map_reduce.readers.partition_columns import texts_in_folders

        named_in_full = (file for group in groups if not group.is_listed for file in group.files)
        table_folders.refuse_mixed_versions(file for file in named_in_full if isinstance(file, str))
        if texts := texts_in_folders(found):
            format = replace(format, rows=replace(format.rows, texts=texts))
            stored = {path: replace(file, format=format) for path, file in stored.items()}
    more = may_leave_out, tuple(unread), tuple(pipes), stored, size_bytes
    return FileInput(tuple(found), format, *more)


class _PathMatches(msgspec.Struct, frozen=True):
    """The files of one path. ``is_listed``: it is a pattern or a folder, not a file's name."""

    path: str
    files: Sequence[str | StoredFile]
    is_listed: bool


def _without_overlap(groups: list[_PathMatches]) -> Iterator[Sequence[str | StoredFile]]:
    """Yield the files of each path. A pattern loses the files that are named in full, or that a
    different pattern has matched before it."""
    if len(groups) < 2 or not any(group.is_listed for group in groups):
        yield from (group.files for group in groups)
        return
    owners = {
        _identity(file): "" for group in groups if not group.is_listed for file in group.files
    }
    for group in groups:
        yield [
            file
            for file in group.files
            if not group.is_listed or owners.setdefault(_identity(file), group.path) == group.path
        ]


def _identity(file: str | StoredFile) -> str:
    """Return a text that is equal for all ways to write the path or address of a file."""
    if isinstance(file, str):
        return os.path.realpath(file)
    scheme, _, rest = file.address.partition("://")
    if scheme in WEB_SCHEMES:
        return f"{scheme}://{urllib.parse.unquote(rest, errors='surrogateescape')}"
    return f"{'s3' if scheme in S3_SCHEMES else scheme}://{rest}"


def _matches(path: str, format: TextFormat) -> _PathMatches:
    """Return the files of a path or pattern, or of a folder with a table, as Spark and Dask save
    it."""
    folder = os.path.expanduser(path)
    is_table = readers_kinds.kind_of(format).is_table
    if is_table and os.path.isdir(folder):
        return _PathMatches(path, _table_in(folder), is_listed=True)
    files = matches(path)
    is_listed = files not in ([path], [folder])
    if is_table and is_listed:
        files = [file for file in files if os.path.basename(file) not in table_folders.SUMMARIES]
        _refuse_versioned_tables(files)
        if not files:
            raise InputMissingError(f"the pattern {path!r} matches no file with rows")
    return _PathMatches(path, files, is_listed)


def _table_in(folder: str) -> list[str]:
    """Return the files of the table in a local folder."""
    links: list[str] = []
    files = _once(sorted(set(_glob(os.path.join(glob.escape(folder), "**"), links))))
    _warn_of_links(os.path.join(folder, "**"), links)
    notes: list[str] = []
    files = table_folders.table_files(folder, files, lambda paths: map(_head, paths), notes)
    _refuse_versioned_tables(files)
    for note in notes:
        warn(note)
    return files


def _head(path: str) -> bytes | None:
    try:
        with local.open_file(path) as file:
            return file.read_at(0, table_folders.MAGIC_BYTES)
    except (InputError, OSError):
        return None


def _refuse_versioned_tables(files: list[str]) -> None:
    """Check the folders above the files, also where links lead."""
    real = {folder: os.path.realpath(folder) for folder in set(map(os.path.dirname, files))}
    paths = [os.path.join(real[folder], name) for folder, name in map(os.path.split, files)]
    table_folders.refuse_versioned_tables(
        [*paths, *map(os.path.realpath, filter(os.path.islink, files))],
        lambda folders: map(_names_in, folders),
        lambda logs: (Path(log).read_bytes() for log in logs),
    )


def _names_in(folder: str) -> list[str] | None:
    try:
        return os.listdir(folder)
    except OSError:
        return None


def _shown(path: str) -> str:
    return os.fsencode(os.path.abspath(path)).decode("utf-8", "backslashreplace")


def encoded_options(storage_options: Mapping[str, Any] | None) -> str:
    """Return the options for an fsspec file system as they are sent to nodes.

    Raises:
        ConfigError: an option cannot be sent.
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
    """Return the path in a ``file://`` address; other addresses stay as they are."""
    scheme, _, path = address.partition("://")
    if scheme.lower() != "file":
        return address
    path = path.removeprefix("localhost")
    if not path.startswith("/"):
        raise InputMissingError(
            f"{redact_argument(address)!r} is not a file on this machine; write the full "
            "path after file://, as in file:///data/a.txt"
        )
    return path if os.path.lexists(path) else urllib.parse.unquote(path)


class _Addresses:
    """Looks up files at addresses, all together.

    Args:
        names: the addresses of all inputs of the job, by the names of their files.

    Attributes:
        stored: the files that were taken.
    """

    def __init__(
        self, addresses: Sequence[str], format: TextFormat, options: str, names: dict[str, str]
    ) -> None:
        self.stored: dict[str, FileText] = {}
        self._found: dict[str, FoundFiles] = {}
        self._format = format
        self._storage = Storage(options=options)
        self._names = names
        if addresses:
            from map_reduce.readers.storage.addresses import look_up  # few jobs need it

            is_table = readers_kinds.kind_of(format).is_table
            self._found = look_up(addresses, self._storage, of_tables=is_table)

    def matches(self, address: str) -> _PathMatches:
        """Return the files at an address, and warn of files that are left out."""
        found = self._found[address]
        for text in found.warnings[:WARNINGS_MAX]:
            warn(text)
        return _PathMatches(address, found.files, found.is_listed)

    def name_of(self, file: StoredFile) -> str:
        """Return a name without secrets that no other address of the job has."""
        name = first = public_name(file.address)
        number = 1
        while self._names.setdefault(name, file.address) != file.address:
            number += 1
            name = f"{first}#{number}"
        return name

    def take(self, file: StoredFile) -> tuple[str, bool, int]:
        """Return the file's address, whether it can be read only as a whole, and its size. Raises
        InputError."""
        from map_reduce.readers.storage.file_status import storage_for

        if file.error is not None:
            raise file.error
        name, size = self.name_of(file), file.size or 0
        options = storage_for(file, self._storage).options
        storage = Storage("" if name == file.address else file.address, options)
        self.stored[file.address] = FileText(
            name, 0, size, 0, size, 0, self._format, file.mark, storage
        )
        in_ranges = file.in_ranges and not file.is_encoded(self._format)
        return file.address, file.size is None or (size > 0 and not in_ranges), size


def _check_encoding(encoding: str, errors: str) -> None:
    try:
        "".encode(encoding)
        b"".decode(encoding)
    except (LookupError, ValueError):  # a UnicodeError and a null character are ValueErrors
        raise InputEncodingError(
            f"{encoding!r} is not a text encoding that Python knows; try 'utf-8' or 'latin-1'"
        ) from None
    try:
        codecs.lookup_error(errors)
    except (LookupError, ValueError):
        raise InputEncodingError(
            f"errors={errors!r} is not a way to handle invalid bytes; it can be 'strict', "
            "'replace', 'ignore', 'backslashreplace' or 'surrogateescape'"
        ) from None


def _absolute(path: str) -> tuple[str, bool, int]:
    """Return the file's absolute path, whether it is a pipe, and its size.

    Raises:
        InputMissingError, InputUnreadableError: see :func:`stat_file`.
        InputUnreadableError: its name is not valid UTF-8, so it cannot be sent to nodes.
    """
    absolute = os.path.abspath(path)
    status = stat_file(absolute)
    try:
        absolute.encode()
    except UnicodeEncodeError:
        raise InputUnreadableError(
            f"the name of {os.fsencode(absolute)!r} is not valid UTF-8, so it cannot be sent to "
            "the workers; rename the file, or run Python in a UTF-8 locale"
        ) from None
    return absolute, _is_pipe(absolute, status), status.st_size


# ------------------------------------------------------------------ datasets


class Dataset(InRing):
    """What :meth:`ServerInterface.dataset` returns; pass it to ``startup`` in place of the data.

    A ``with`` block releases it at its end. It is deleted as soon as it is released and no job
    reads it any more, or when its time is up.

    Attributes:
        id: of the job that owns its blocks, as shown by ``map-reduce jobs``.
        size_bytes: of its blocks, in one copy.
    """

    def __init__(self, job: InRing, job_id: str, splits: tuple[Split, ...]) -> None:
        super().__init__()
        self.id = job_id
        self.size_bytes = sum(map(size_bytes_of, splits))
        self._job = job
        self._splits = splits
        self._deleted = False

    def __repr__(self) -> str:
        return f"<Dataset {self.id}, {len(self._splits)} blocks, {self.size_bytes:,} bytes>"

    def as_source(self) -> AnyInput:
        """Return the input for ``startup``. Raises JobError if the dataset was released."""
        if self._deleted:
            raise JobError(f"dataset {self.id} was released; store it again")
        return RingInput(self._splits)

    def fetch_block(self, ref: BlockRef, path: Path) -> Path:
        """Write a block of :meth:`as_source` to ``path``, and return that."""
        return self._job.fetch_block(ref, path)

    def _delete(self) -> None:
        self._deleted = True
        self._job.release()

    def __enter__(self) -> Dataset:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()


def no_map(key: Any, value: Any) -> list[Any]:
    """The map function of a dataset's job. It is never called."""
    return []


def no_reduce(key: Any, values: list[Any]) -> None:
    """The reduce function of a dataset's job. It is never called."""
