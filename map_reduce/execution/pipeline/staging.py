"""Lets tasks move their output files directly into the destination of ``save``.

The script then only has to publish the files.

Before the run, the script creates a hidden *staging folder* with a random name in the destination,
and writes a token file into it (``client/results/staged_files.py``). A task writes its output as
usual. If it can then see the token, it moves its files to the staging folder, and its output part
contains only a list of them::

    out/.staging-…/token
    out/.staging-…/<random name>      one for each file of each attempt

The script receives only the parts of committed attempts, so all other files are deleted with the
folder. If staging fails, the task's output is still intact, and is stored in the usual way.
"""

from __future__ import annotations

import contextlib
import logging
import os
import shutil
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import replace

from map_reduce.execution.outputs.result_writer import ResultWriter
from map_reduce.execution.pipeline.pipeline_program import PipelineProgram
from map_reduce.execution.pipeline.staged_functions import StageTask
from map_reduce.execution.saving import partitions
from map_reduce.messages.splits import Storage
from map_reduce.messages.work import OutputPart
from map_reduce.plan import plan
from map_reduce.readers.storage.local import is_address
from map_reduce.system.files import copy_owner, delete_file, read_access_list
from map_reduce.system.names import host_name
from map_reduce.system.paths import to_extended_folder_path
from map_reduce.util.running_task import running_task
from map_reduce.writers.columns import PIPELINE, columns_from_names, name_columns
from map_reduce.writers.formats import Header, look_up_format, make_packer

if TYPE_CHECKING:
    from map_reduce.execution.user_code.functions import LoadedFunctions

log = logging.getLogger(__name__)

TOKEN = "token"

CHUNK_BYTES = 1 << 20

UPLOAD_BYTES_MIN = 1 << 20
"""Minimum output size for which a task uploads its files to remote storage itself.

Smaller outputs do not justify importing a storage library, which takes about a second.
"""

CustomHeader = tuple[str, ...] | bool | None
"""A CSV file's custom header names, False for no header, or None for the default header.

The value is never True, but msgspec cannot decode ``Literal[False]`` before version 0.22.
"""

_unreachable: set[str] = set()
"""The remote staging folders in which this process could not find the token file.

They are remembered because checking again can be slow.
"""


class Staging(msgspec.Struct, frozen=True):
    """The information that tasks need about the destination of ``save``.

    Attributes:
        folder: the absolute path or URL of the staging folder.
        host: the host name of the script's machine.
    """

    folder: str
    storage: Storage
    header: CustomHeader
    host: str

    def program_for(self, pipeline: plan.PipelinePlan) -> StagingProgram:
        return StagingProgram(pipeline, self)


class StagedFile(msgspec.Struct, frozen=True, array_like=True):
    """A file in a staging folder. ``part`` has its metadata, but not its contents.

    Attributes:
        partition: the file's final folder, such as ``year=2026/``, or "".
        outline: a small file with the same format and columns, which the script inspects instead.
    """

    folder: str
    name: str
    size_bytes: int
    partition: str
    part: OutputPart
    header: CustomHeader
    outline: bytes


def to_custom_header(header: Header) -> CustomHeader:
    """Normalize the ``header`` argument of ``save``, so that headers can be compared."""
    if header is None or header is True:
        return None
    return False if header is False else tuple(header)


class StagingProgram(PipelineProgram):
    """A pipeline program whose last stage moves its files to a staging folder."""

    def __init__(self, pipeline: plan.PipelinePlan, staging: Staging) -> None:
        super().__init__(pipeline)
        self._staging = staging

    def for_task(self, task: StageTask) -> LoadedFunctions:
        functions = super().for_task(task)
        if functions.open_writer is None or task.stage < len(self.plan.stages):
            return functions
        open_writer: Any = partial(StagingWriter, self._staging, functions.open_writer)
        return functions._replace(open_writer=open_writer)


class StagingWriter:
    """A wrapper around a result writer, which moves the finished files to the staging folder."""

    def __init__(
        self,
        staging: Staging,
        open_writer: Callable[[Path, bool], ResultWriter],
        path: Path,
        digests: bool,
    ) -> None:
        self._writer = open_writer(path, digests)
        self._staging = staging
        self._output = path
        self._digests = digests

    def __getattr__(self, name: str) -> Any:
        return getattr(self._writer, name)

    def finish(self) -> OutputPart:
        """Finish the output and try to stage it. On success, the returned part lists the files."""
        part = self._writer.finish()
        folder = self._staging.folder
        is_small = part.ref is None or (is_address(folder) and part.size_bytes < UPLOAD_BYTES_MIN)
        if is_small or folder in _unreachable:
            return part
        try:
            files = msgspec.msgpack.encode(self._stage(part))
        except Exception as error:  # noqa: BLE001  Each storage library has its own exceptions.
            # Log only the type, because the message can contain credentials.
            reason = type(error).__name__
            log.debug("%s cannot be used here: %s", folder, reason)
            return part
        delete_file(self._output)
        with contextlib.closing(ResultWriter(self._output, digests=self._digests)) as writer:
            writer.add_pickled([(files, part.records)])
            listing = writer.finish()
        return replace(part, inline=listing.inline, ref=listing.ref, is_staged=True)

    def _stage(self, whole: OutputPart) -> list[StagedFile]:
        staging = self._staging
        path = self._output.with_name(f"{self._output.name}.staged")
        destination = (
            _RemoteStagingFolder(staging)
            if is_address(staging.folder)
            else _LocalStagingFolder(staging)
        )
        files = []
        try:
            for partition, written in self._extract_files(whole, path):
                part, header = _apply_header(path, written, staging.header)
                name = os.urandom(12).hex()
                size_bytes = path.stat().st_size
                outline = _make_file_excerpt(path, part)
                destination.put(path, name)
                delete_file(path)
                files.append(
                    StagedFile(staging.folder, name, size_bytes, partition, part, header, outline)
                )
        finally:
            delete_file(path)
        return files

    def _extract_files(self, whole: OutputPart, path: Path) -> Iterator[tuple[str, OutputPart]]:
        """Extract each file of the output to ``path`` in turn, and yield its partition and part."""
        if not partitions.has_several_files(whole):
            link_or_copy(self._output, path)
            yield "", replace(whole, ref=None)
            return
        with open(self._output, "rb") as output:
            for file in partitions.list_files(output):
                partitions.copy_file(file, output, path)
                yield file.folder, file.part


def link_or_copy(source: Path, target: Path) -> None:
    """Create a hard link to a file, or copy the file if linking fails. Raises OSError."""
    try:
        os.link(source, target)
    except OSError:
        shutil.copyfile(source, target)


def _apply_header(
    path: Path, part: OutputPart, header: CustomHeader
) -> tuple[OutputPart, CustomHeader]:
    """Rewrite a CSV file with the user's header, unless the number of columns differs.

    Returns the file's part, and the header that was applied, if any.
    """
    if header is None or look_up_format(part.form).kind != "csv":
        return part, None
    # Imported lazily, to avoid importing csv for other formats.
    from map_reduce.execution.outputs import csv_files
    from map_reduce.writers.csv_results import FileColumns

    columns = part.columns or columns_from_names(csv_files.read_csv_header(path, part.format))
    names = name_columns(columns, PIPELINE)
    custom_names = header if isinstance(header, tuple) else ()
    if custom_names and len(custom_names) != len(names):
        return part, None
    written = FileColumns([columns], [0, part.records])
    running_task().keep_alive()
    csv_files.rewrite_csv(path, part.format, written, names, custom_names or None, has_header=True)
    return replace(part, columns=tuple(names)), header


def _make_file_excerpt(path: Path, part: OutputPart) -> bytes:
    """Return a small excerpt of a file, which the script inspects instead of the whole file.

    The excerpt is a Parquet file's footer, a CSV file's first row, or any other file's first byte.
    """
    # Imported lazily, because it imports csv.
    from map_reduce.execution.outputs import csv_files

    kind = look_up_format(part.form).kind
    with open(path, "rb") as file:
        if kind == "parquet":
            # A Parquet file ends with the footer's length and a magic number, of 4 bytes each.
            end = file.seek(-8, os.SEEK_END)
            file.seek(end - int.from_bytes(file.read(4), "little"))
            return b"PAR1" + file.read()
        text = csv_files.unpack(file, part.format)
        data: bytes = csv_files.read_raw_row(text) if kind == "csv" else text.read(1)
    packer = make_packer(part.format)
    return packer.compress(data) + packer.flush() if packer else data


class _LocalStagingFolder:
    """A staging folder on a file system. Its methods raise OSError.

    Staged files get the token's owner, mode and access control list, so that they match the files
    that the script writes.
    """

    def __init__(self, staging: Staging) -> None:
        self._folder = Path(to_extended_folder_path(staging.folder))
        self._token = (self._folder / TOKEN).stat()
        self._access_list = read_access_list(self._folder / TOKEN)
        self._is_remote = staging.host != host_name()

    def put(self, path: Path, name: str) -> None:
        target = self._folder / name
        token = self._token
        try:
            if not self._link(path, target):
                self._copy(path, target)
            if target.stat().st_mode != token.st_mode:
                target.chmod(token.st_mode)
        except OSError:
            # Remove the partial file, because the disk may be full.
            delete_file(target)
            raise

    def _has_expected_owner(self, path: Path) -> bool:
        status = path.stat()
        return (status.st_uid, status.st_gid) == (self._token.st_uid, self._token.st_gid)

    def _link(self, path: Path, target: Path) -> bool:
        """Try to hard-link a file into the staging folder, and return whether that succeeded.

        A link keeps the owner and the access control list from the worker's folder, so they must
        already match the token's. A copy would inherit the list from the staging folder.
        """
        if self._is_remote or not self._has_expected_owner(path):
            return False
        if self._access_list is None or read_access_list(path) != self._access_list:
            return False
        try:
            os.link(path, target)
        except OSError:
            return False
        return True

    def _copy(self, path: Path, target: Path) -> None:
        with open(path, "rb") as source, open(target, "xb") as copy:
            if not self._has_expected_owner(target):
                copy_owner(self._token, copy.fileno())
            while data := source.read(CHUNK_BYTES):
                running_task().keep_alive()
                copy.write(data)
            # Sync the file, so that it survives a crash of this machine.
            if self._is_remote:
                copy.flush()
                os.fsync(copy.fileno())


class _RemoteStagingFolder:
    """A staging folder in remote storage. Its methods raise the storage library's exceptions."""

    def __init__(self, staging: Staging) -> None:
        # Imported lazily, because few runs save to remote storage.
        from map_reduce.readers.storage import remote

        try:
            running_task().keep_alive()
            self._store = remote.open_store(staging.folder, staging.storage)
            self._get_owner(TOKEN)
        except Exception:
            _unreachable.add(staging.folder)
            raise

    def put(self, path: Path, name: str) -> None:
        from map_reduce.readers.storage import uploads

        files = self._store.files
        key = f"{self._store.path}/{name}"
        self._store.call_with_retries(
            lambda: uploads.upload(files, path, key, running_task().keep_alive).commit()
        )
        try:
            # Check the token again, because the save may have finished during the upload.
            owner = self._get_owner(TOKEN)
            if owner is not None and self._get_owner(name) != owner:
                raise PermissionError(f"{name} belongs to another user")
        except OSError:
            files.rm_file(key)
            raise

    def _get_owner(self, name: str) -> Any:
        """Return a file's owner, or None if the storage system has no owners."""
        return self._store.start_request("info", f"{self._store.path}/{name}").wait().get("owner")
