"""Uploads a program's files to the working directories of its tasks.

The files are sent with the job's functions. Each worker process writes them to its own working
directory, so ``open("stop_words.txt")`` finds them. If the workers run on the client's machine, the
directory contains symbolic links to the original files instead.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from map_reduce.client.inputs.discovery.listing import local_path
from map_reduce.errors import ConfigError, InputMissingError
from map_reduce.mrjob.setup_commands import SetupCommands
from map_reduce.readers.storage.local import is_address
from map_reduce.util.redaction import redact_url

ARCHIVE_FORMATS = {".zip": "zip", ".tar": "tar", ".tar.gz": "gztar", ".tgz": "gztar", ".jar": "zip"}
ARCHIVE_FORMATS |= {".tar.bz2": "bztar", ".tar.xz": "xztar"}

SCRIPT_BYTES_MAX = 1 << 20
"""Size above which a file is assumed to be executable only if it has a shebang or ELF header."""


class UploadedFile(NamedTuple):
    """An uploaded file, folder or archive, with its name in the tasks' working directory."""

    name: str
    path: str
    data: bytes | None  # None if the file is read in place
    mode: int
    unpacks: bool = False


class UploadedFiles:
    """All files that are uploaded with a job.

    Args:
        files, folders, archives: local paths. Use ``path#name`` to upload under a different name.
        options: the paths given in the program's file options.
        setup: the setup commands. Their files are always copied, since they might modify them.
        in_place: whether the workers can access this machine's files.

    Raises:
        InputMissingError: a file does not exist.
        ConfigError: two files have the same name.
    """

    def __init__(
        self,
        files: Iterable[str] = (),
        folders: Iterable[str] = (),
        archives: Iterable[str] = (),
        options: Iterable[str] = (),
        setup: SetupCommands | None = None,
        *,
        in_place: bool = False,
    ) -> None:
        self._files: dict[str, UploadedFile] = {}
        self.names: dict[str, str] = {}
        """Maps the path of each file option to the file's name in the working directory."""
        self._in_place = in_place
        for spec in files:
            self._add(*split_upload_name(spec))
        for spec in options:
            path, name = split_upload_name(spec)
            self.names[spec] = self._add(path, name)
        for spec in archives:
            path, name = split_upload_name(spec)
            self._add(path, name, unpacks=True)
        for spec in folders:
            self._add_folder(*split_upload_name(spec), links=in_place)
        if setup is None:
            return
        for spec in setup.files:
            self._add(*split_upload_name(spec), copies=True)
        for spec in setup.archives:
            self._add(*split_upload_name(spec), unpacks=True)
        for spec in setup.folders:
            self._add_folder(*split_upload_name(spec), links=False)

    def __bool__(self) -> bool:
        return bool(self._files)

    def _add_folder(self, path: str, name: str, *, links: bool) -> None:
        if links:
            self._add(path, name)
            return
        if not os.path.isdir(path):
            raise InputMissingError(f"the folder {path!r}, which the program needs, does not exist")
        for folder, _, inside in os.walk(path):
            for file in inside:
                full_path = os.path.join(folder, file)
                self._add(
                    full_path, os.path.join(name, os.path.relpath(full_path, path)), copies=True
                )

    def _add(
        self,
        path: str,
        name: str,
        *,
        unpacks: bool = False,
        copies: bool = False,
        mode: int = 0o700,
    ) -> str:
        path = local_path(path)
        stored = is_address(path)
        full_path = path if stored else os.path.abspath(path)
        former = self._files.get(name)
        if former is not None:
            if former.path != full_path:
                raise ConfigError(
                    f"both {former.path!r} and {full_path!r} have the name {name!r} in the "
                    f"program's folder; rename one of them: {path}#other"
                )
            return name
        if stored:
            from map_reduce.readers.storage.remote import read_remote_file

            self._files[name] = UploadedFile(
                name, full_path, b"".join(read_remote_file(path)), mode, unpacks
            )
            return name
        try:
            mode |= os.stat(full_path).st_mode & 0o777
            data = None if self._in_place and not copies else Path(full_path).read_bytes()
        except OSError as error:
            raise InputMissingError(
                f"{path!r}, which the program needs, cannot be read: {error.strerror}"
            ) from error
        self._files[name] = UploadedFile(name, full_path, data, mode, unpacks)
        return name

    def places(self, folder: Path) -> Mapping[str, str]:
        """Map the original path of each file option to the file's path in ``folder``."""
        return {path: str(folder / name) for path, name in self.names.items()}

    def settings(self, folder: Path) -> dict[str, str]:
        """Return the Hadoop job settings that list the locations of the uploaded files."""
        settings = {"mapreduce.job.local.dir": str(folder)}
        for kind, unpacks in ("files", False), ("archives", True):
            files = [f for f in self._files.values() if f.unpacks == unpacks and "/" not in f.name]
            sources = (
                f"{redact_url(f.path) if is_address(f.path) else f.path}#{f.name}" for f in files
            )
            places = (str(folder / file.name) for file in files)
            settings[f"mapreduce.job.cache.{kind}"] = ",".join(sources)
            settings[f"mapreduce.job.cache.local.{kind}"] = ",".join(places)
        return settings

    def write_to_folder(self, folder: Path) -> None:
        for file in self._files.values():
            target = folder / file.name
            target.parent.mkdir(parents=True, exist_ok=True)
            if file.unpacks:
                self._unpack(file, target)
            elif file.data is None and _needs_execute_permission(file.path):
                shutil.copyfile(file.path, target)
                target.chmod(file.mode)
            elif file.data is None:
                target.symlink_to(file.path)
            else:
                target.write_bytes(file.data)
                target.chmod(file.mode)

    def _unpack(self, file: UploadedFile, target: Path) -> None:
        import tarfile

        ending = next((end for end in ARCHIVE_FORMATS if file.path.endswith(end)), "")
        if not ending:
            raise ConfigError(
                f"{file.path!r} is not an archive: its name must end in one of "
                f"{', '.join(ARCHIVE_FORMATS)}"
            )
        packed = Path(file.path)
        if file.data is not None:
            packed = target.with_name(f"{target.name}.packed")
            packed.write_bytes(file.data)
        if ARCHIVE_FORMATS[ending] != "zip" and hasattr(tarfile, "data_filter"):
            shutil.unpack_archive(packed, target, ARCHIVE_FORMATS[ending], filter="data")
        else:
            shutil.unpack_archive(packed, target, ARCHIVE_FORMATS[ending])
        if file.data is not None:
            packed.unlink()


def _needs_execute_permission(path: str) -> bool:
    """Return whether a file might be a program, but does not have execute permission.

    Such a file could not be run through a link.
    """
    if not os.path.isfile(path) or os.access(path, os.X_OK):
        return False
    with open(path, "rb") as file:
        is_program = file.read(4).startswith((b"#!", b"\x7fELF"))
    return is_program or os.path.getsize(path) <= SCRIPT_BYTES_MAX


def split_upload_name(spec: str) -> tuple[str, str]:
    """Split ``path#name`` into path and name. The name defaults to the path's base name."""
    path, _, name = spec.partition("#")
    path = os.path.expanduser(os.path.expandvars(path))
    return path, name or os.path.basename(path.rstrip("/"))
