"""Publishes result files in a remote store such as S3."""

from __future__ import annotations

import contextlib
import json
import logging
import re
import tempfile
import threading
from collections.abc import Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from map_reduce.client.inputs.discovery.saved_folders import STAGING
from map_reduce.client.results import save_markers
from map_reduce.client.results.publishing import SaveLocation, path_is_file_error
from map_reduce.client.results.single_file import file_exists_error, path_is_folder_error
from map_reduce.client.results.store_manifest import HEARTBEAT, StoreManifest, contested
from map_reduce.errors import InputError, OutputError
from map_reduce.messages import Storage
from map_reduce.readers.detection.names import is_system_file
from map_reduce.readers.storage import conditional_writes, remote, timeouts, uploads
from map_reduce.readers.storage.file_status import strong_version, version_checksum
from map_reduce.readers.storage.hdfs import is_unfinished
from map_reduce.readers.storage.store import OBJECT_STORES, S3Store
from map_reduce.readers.storage.store_errors import describe_store_error
from map_reduce.system.files import delete_file
from map_reduce.util.redaction import redact_url

if TYPE_CHECKING:
    from map_reduce.client.results.staged_files import StagedFileHandle

log = logging.getLogger(__name__)

_PARTITIONS = re.compile(r"^([^/=]*=[^/]*/)*")
"""The partition folders at the start of a name, such as ``year=2026/month=1/``."""


class StoreDestination(SaveLocation):
    """A destination folder in a remote store. Uploads are invisible until they are published."""

    _manifest: StoreManifest

    def __init__(self, address: str, options: str, mode: str = "error") -> None:
        try:
            self._store = remote.open_store(address, Storage(options=options))
        except InputError as error:
            raise OutputError(str(error)) from None
        super().__init__(StoreManifest(self._store, self._list_all), mode)
        self._address = address
        self._path = self._store.path.rstrip("/")
        self._is_s3 = isinstance(self._store, S3Store)
        # The version stamp of each file in the latest listing. In S3, the stamps are ETags.
        self._stamps: dict[str, str] = {}
        # The version stamps of the existing files whose save markers have been verified.
        self._marked: dict[str, str] = {}
        # The uploads that have not been committed yet, by file name.
        self._uploads: dict[str, Future[uploads.PendingFile]] = {}
        self._stopped = threading.Event()

    def __str__(self) -> str:
        return redact_url(self._address)

    def __exit__(self, *error: object) -> None:
        with self._cleanup:
            self._stopped.set()
            self._threads.shutdown(cancel_futures=True)
            with self._guard_cleanup():
                for upload in self._uploads.values():
                    if not upload.cancelled() and upload.exception() is None:
                        upload.result().discard()

    def list_reserved_names(self) -> list[str]:
        """Return the file names that new files must not use.

        These are the existing files, plus the files that another save might still modify if it was
        wrongly presumed dead. An empty folder has no reserved names, because the files of a first
        save are always numbered from 0.
        """
        return self.earlier and [*self.earlier, *contested.get(self._store.address, ())]

    def fetch(self, name: str) -> Path:
        """Download an existing file, and return its local path."""
        path = self.scratch()
        with self._translating_errors():
            remote.open_store(f"{self._address}/{name}", self._store.storage).download(str(path))
        return path

    def new(self, name: str) -> Path:
        """Create a local file that will be uploaded under this name, and return its path."""
        path = self.scratch()
        self._written[name] = path
        return path

    def complete(
        self, name: str, *, has_header: bool = False, staged: StagedFileHandle | None = None
    ) -> None:
        """Start uploading the file in the background."""
        self._uploads[name] = self._threads.submit(
            self._store.call_with_retries, partial(self._upload, name, staged)
        )

    def _open(self) -> Path:
        folder = tempfile.TemporaryDirectory(prefix="map-reduce-save-")
        self._threads = ThreadPoolExecutor(conditional_writes.THREADS, "map-reduce-save")
        return Path(self._cleanup.enter_context(folder))

    def _prepare(self, replaced: Sequence[str]) -> None:
        for upload in self._uploads.values():
            upload.result()
        # Test for the delete permission. S3 checks it even if the file does not exist.
        if replaced and self._is_s3:
            with self._translating_errors("cannot delete files in {}, so none were replaced"):
                self._store.call("rm_file", self._key(HEARTBEAT))

    def _commit_all(self) -> None:
        list(self._threads.map(self._commit, self._written))
        if not self._is_s3:
            self._write_marker_file()

    def _finish(self, replaced: Sequence[str]) -> list[str]:
        return [f"{self._address}/{name}" for name in self._written]

    def _find_unmarked(self, names: Sequence[str]) -> str | None:
        if not self._is_s3:
            self._marked = self._read_marker_file()
        names = [name for name in names if self._marked.get(name) != self._stamps[name]]
        with ThreadPoolExecutor(conditional_writes.THREADS, "map-reduce-save") as threads:
            for name, is_marked in zip(names, threads.map(self._has_metadata, names), strict=True):
                if not is_marked:
                    return name
                self._marked[name] = self._stamps[name]
        return None

    def _has_metadata(self, name: str) -> bool:
        return (
            self._is_s3 and self._store.call("metadata", self._key(name)) == save_markers.METADATA
        )

    def _read_marker_file(self) -> dict[str, str]:
        # The marker file is stored next to the folder, which is impossible for the root of a
        # bucket.
        if "/" in self._path:
            with contextlib.suppress(FileNotFoundError, PermissionError, ValueError):
                return dict(
                    json.loads(
                        self._store.call("cat_file", save_markers.marker_path_for(self._path))
                    )
                )
        return {}

    def _write_marker_file(self) -> None:
        """Write the marker file, which lists the version stamp of each saved file.

        It covers the new files, and the existing files whose recorded stamps are still valid.
        """
        try:
            recorded = self._read_marker_file() if self.earlier else {}
            stamps = {
                name: stamp
                for name, stamp in self._list().items()
                if name in self._written or recorded.get(name) == stamp
            }
            if stamps and "/" in self._path:
                self._store.call(
                    "pipe_file",
                    save_markers.marker_path_for(self._path),
                    json.dumps(stamps).encode(),
                )
        except Exception as error:  # noqa: BLE001
            # The results are valid without the marker file.
            log.info(
                "cannot mark %s as saved output, so later saves cannot overwrite it: %s",
                self,
                self._describe(error),
            )

    def _key(self, name: str) -> str:
        return f"{self._path}/{name}"

    def _upload(self, name: str, staged: StagedFileHandle | None) -> uploads.PendingFile:
        """Upload a file, or move its staged copy within the store, without committing it."""
        options = {"Metadata": save_markers.METADATA} if self._is_s3 else {}
        path = self._written[name]
        key = self._key(name)
        check = self._check_not_stopped
        if staged is not None:
            destination, _, folder = staged.file.folder.rpartition("/")
            if destination == self._address:
                source = self._key(f"{folder}/{staged.file.name}")
                try:
                    size_bytes = staged.file.size_bytes
                    return uploads.move(self._store, source, key, size_bytes, check, **options)
                except FileNotFoundError:
                    raise staged.make_lost_file_error("it is missing") from None
            staged.fetch(path)
        file = uploads.upload(self._store.files, path, key, check, **options)
        delete_file(path)
        return file

    def _commit(self, name: str) -> None:
        self._check_not_stopped()
        self._manifest.check_held()
        file = self._uploads[name].result()
        if self._is_s3 and getattr(file, "loc", None) == 0:
            # s3fs commits an empty file with a plain write, which cannot be aborted if another save
            # takes over the folder. Use a conditional write instead, so that the other save's files
            # are never truncated.
            self._store.call_with_retries(file.discard)
            create = partial(
                self._store.call, "touch", self._key(name), Metadata=save_markers.METADATA
            )
            # If the file exists, the manifest still determines whether this save succeeds.
            with contextlib.suppress(FileExistsError):
                conditional_writes.send_conditional_request(create, IfNoneMatch="*")
        else:
            self._store.call_with_retries(file.commit)
        del self._uploads[name]

    def _check_not_stopped(self) -> None:
        if self._stopped.is_set():
            raise OutputError(f"saving in {self} was interrupted")

    def _list(self) -> dict[str, str]:
        """Return the existing files, each with a version stamp that changes on every write."""
        files = self._list_all()
        self._stamps = {name: files[name] for name in files if not is_unfinished(name)}
        return self._stamps

    def _list_all(self, folder: str = "") -> dict[str, str]:
        """Return the version stamps of all files by name, except for system files.

        Unfinished files and the contents of partition folders are included.
        """
        path = f"{self._path}/{folder}".rstrip("/")
        try:
            entries = self._store.call("ls", path or "/", detail=True)
        except FileNotFoundError as error:
            if error.__cause__ is None:
                return {}
            # An error with a cause means that the bucket itself does not exist.
            raise
        if any(info["name"] == self._path and info["type"] == "file" for info in entries):
            raise path_is_file_error(self)
        # An object store can list all partitions in one pass. HDFS needs a request for each.
        is_recursive = False
        has_partitions = any("=" in info["name"].removeprefix(path) for info in entries)
        if has_partitions and not folder and self._address.partition("://")[0] in OBJECT_STORES:
            found = self._store.call("find", path, detail=True, seconds=timeouts.LIST_S_MAX)
            is_recursive = not self._store.call_with_retries(
                partial(self._store.can_omit_keys, path, found)
            )
            if is_recursive:
                entries = [info for key, info in found.items() if key != path]
        stamps: dict[str, str] = {}
        for info in entries:
            key = info["name"].removeprefix(f"{self._path}/").rstrip("/")
            is_folder = info["type"] == "directory" or info["name"].endswith("/")
            # A folder that is not a partition is listed as one entry, without its contents.
            below = _PARTITIONS.sub("", key)
            own_name, slash, _ = below.partition("/")
            name = key.removesuffix(below) + own_name
            # Skip staging folders, and any placeholder object that represents the listed folder
            # itself.
            if name == folder or STAGING.fullmatch(name):
                continue
            if is_folder and "=" in own_name:
                if not is_recursive:
                    stamps |= self._list_all(name)
            elif is_folder or slash or is_unfinished(name) or not is_system_file(own_name):
                stamps[name] = (
                    strong_version(info)
                    if self._is_s3
                    else f"{info['size']}:{version_checksum(info)}"
                )
        return stamps

    def _delete(self, names: Iterable[str]) -> None:
        # Delete only the versions that were listed. If another save has taken over the folder, it
        # might write a new file with the same name before this request is received.
        versions = {self._key(name): self._stamps[name] for name in names}
        conditional_writes.delete(self._store, [*versions], self._manifest.check_held, versions)

    def _describe(self, error: Exception) -> str:
        return describe_store_error(error, self._store.storage, self._address)


class StoreFile(StoreDestination):
    """A single-file destination in a remote store, which one request creates or replaces."""

    def __init__(self, address: str, options: str, *, overwrites: bool) -> None:
        super().__init__(address, options)
        self._overwrites = overwrites
        if overwrites and address.partition("://")[0].lower() not in OBJECT_STORES:
            raise OutputError(
                f"{self} cannot be overwritten as a single file, because HDFS cannot replace a "
                "file atomically; omit either single_file=True or mode='overwrite'"
            )

    def check(self) -> None:
        """Check that the object does not exist, or that it can be replaced."""
        with self._translating_errors():
            try:
                info = self._store.call("info", self._path)
            except FileNotFoundError:
                # The listing raises an error if the bucket does not exist.
                self._list_all()
                return
            if info["type"] != "file":
                raise path_is_folder_error(self)
            if not self._overwrites:
                raise file_exists_error(self)

    def is_foreign(self) -> bool:
        with self._translating_errors():
            try:
                info = self._store.call("info", self._path)
            except FileNotFoundError:
                return False
            return info["type"] == "file" and not self._has_metadata("")

    def is_at(self, path: str) -> bool:
        # A store can have several schemes, such as s3 and s3a.
        return path.partition("://")[2] == self._address.partition("://")[2]

    def publish(self, replaced: Sequence[str] = ()) -> list[Any]:
        """Commit the upload."""

        def commit(mode: str = "wb") -> None:
            # With mode "xb", s3fs makes the write conditional on the object not existing.
            file.mode = mode
            self._store.call_with_retries(file.commit)

        with self._translating_errors():
            [upload] = self._uploads.values()
            file: Any = upload.result()
            self.check()
            if self._is_s3 and not self._overwrites:
                conditional_writes.send_conditional_request(commit, mode="xb")
            else:
                commit()
            self._uploads.clear()
        return [self._address]

    def _key(self, name: str) -> str:
        return self._path
