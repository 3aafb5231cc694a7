"""Publishes files of results in a store such as S3."""

from __future__ import annotations

import contextlib
import json
import logging
import tempfile
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from map_reduce.client.inputs.finding.local_search import STAGING
from map_reduce.client.results import marks
from map_reduce.client.results.publishing import (
    MANIFEST,
    already_saving_error,
    find_earlier,
    is_file_error,
    parse_manifest,
    unmarked_error,
)
from map_reduce.errors import InputError, MapReduceError, OutputError
from map_reduce.messages import Storage
from map_reduce.readers.detection.names import is_system_file
from map_reduce.system.files import delete_file
from map_reduce.util.redaction import S3_SCHEMES, redact_address

if TYPE_CHECKING:
    from concurrent import futures

    from map_reduce.client.results.staged_files import ReachableFile
    from map_reduce.readers.storage.uploads import PendingFile


log = logging.getLogger(__name__)


UPLOAD_THREADS = 8


ABANDONED_AFTER_S = 5.0
"""If files were getting their names, and nothing changes for this long, the program that saved them
has ended: giving a name takes one request."""


def _is_unfinished(name: str) -> bool:
    from map_reduce.readers.storage import hdfs

    return hdfs.is_unfinished(name.rpartition("/")[2])


class StoreDestination:
    """A place in a store. Uploaded files can be seen there only after they are published."""

    def __init__(self, address: str, options: str, mode: str = "error") -> None:
        from map_reduce.readers.storage import remote, store_errors

        self.earlier: list[str] = []
        self._mode = mode
        self._scratch_files = 0
        self._is_s3 = address.partition("://")[0].lower() in S3_SCHEMES
        self._upload_options: dict[str, Any] = {"Metadata": marks.METADATA} if self._is_s3 else {}
        self._marked: dict[str, str] = {}  # the stamps of the earlier files that were checked
        self._address = address
        self._display_name = redact_address(address)
        self._format_error = partial(
            store_errors.describe_store_error, storage=Storage(options=options), address=address
        )
        try:
            store = remote.open_store(address, Storage(options=options))
        except InputError as error:
            raise OutputError(str(error)) from None
        self._store = store
        self._files = store.files
        self._path = store.path.rstrip("/")
        self._written: dict[str, Path] = {}
        self._uploads: dict[str, futures.Future[Any]] = {}
        self._committed: set[str] = set()
        self._stopped = threading.Event()
        self._is_publishing = self._is_published = False
        self._cleanup = contextlib.ExitStack()

    def __str__(self) -> str:
        return self._display_name

    def check(self) -> None:
        """Check what the place has, after deleting the files of an interrupted save."""
        with self._translating_errors():
            stamps = self._stamps()
            if MANIFEST in stamps:
                time.sleep(ABANDONED_AFTER_S)  # there is no way to ask the program that saves there
                if self._stamps() != stamps:
                    raise already_saving_error(self)
                leftovers = parse_manifest(self._files.cat_file(self._key(MANIFEST)))
                self._delete([*(leftovers & stamps.keys()), MANIFEST])
                stamps = self._stamps()
            self.earlier = find_earlier(self, stamps, self._mode)
            if self._mode == "overwrite":
                self._check_marks(self.earlier, stamps)

    def __enter__(self) -> StoreDestination:
        from concurrent import futures

        self.check()
        folder = tempfile.TemporaryDirectory(prefix="map-reduce-save-")
        self._folder = Path(self._cleanup.enter_context(folder))
        threads = futures.ThreadPoolExecutor(UPLOAD_THREADS, "map-reduce-save")
        self._threads = self._cleanup.enter_context(threads)
        return self

    def __exit__(self, *error: object) -> None:
        with self._cleanup:
            if self._is_published:
                return
            self._stopped.set()
            self._threads.shutdown(cancel_futures=True)
            try:
                for name, upload in self._uploads.items():
                    succeeded = not upload.cancelled() and upload.exception() is None
                    if succeeded and name not in self._committed:
                        upload.result().discard()
                if self._is_publishing:
                    there = self._stamps()
                    self._delete(name for name in (*self._written, MANIFEST) if name in there)
            except Exception as cleanup_error:  # noqa: BLE001  the next save there tries again
                log.warning(
                    "the incomplete results in %s could not be deleted: %s",
                    self,
                    self._format_error(cleanup_error),
                )

    def scratch(self) -> Path:
        """Create a local file, and return its path."""
        self._scratch_files += 1
        path = self._folder / str(self._scratch_files)
        path.touch()
        return path

    def fetch(self, name: str) -> Path:
        """Download an earlier file, and return its path."""
        from map_reduce.readers.storage import remote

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
        self, name: str, *, has_header: bool = False, staged: ReachableFile | None = None
    ) -> None:
        """Begin to upload the file."""
        self._uploads[name] = self._threads.submit(self._upload, name, staged)

    def publish(self, replaced: Sequence[str] = ()) -> list[str]:
        """Commit all uploads, delete the replaced files, and return the addresses."""
        with self._translating_errors():
            for upload in self._uploads.values():
                upload.result()
            if sorted(stamps := self._stamps()) != self.earlier:  # since the first check
                raise already_saving_error(self)
            self._check_marks(replaced, stamps)
            self._is_publishing = True
            self._files.pipe_file(self._key(MANIFEST), json.dumps([*self._uploads]).encode())
            for _ in self._threads.map(self._commit, self._uploads):
                pass
            if not self._is_s3:
                self._write_note()
            self._is_published = True
            if replaced:
                self._files.pipe_file(self._key(MANIFEST), json.dumps(replaced).encode())
            self._delete([*replaced, MANIFEST, *filter(_is_unfinished, self._list_all())])
        return [f"{self._address}/{name}" for name in self._uploads]

    def _check_marks(self, names: Sequence[str], stamps: dict[str, str]) -> None:
        """Raise OutputError unless a save has written these files."""
        from concurrent import futures

        if not (names := [name for name in names if self._marked.get(name) != stamps[name]]):
            return
        if self._is_s3:
            with futures.ThreadPoolExecutor(UPLOAD_THREADS, "map-reduce-save") as threads:
                pairs = zip(names, threads.map(self._has_metadata, names), strict=True)
                marked = {name: stamps[name] for name, is_marked in pairs if is_marked}
        else:
            marked = self._read_note()
        for name in names:
            if marked.get(name) != stamps[name]:
                raise unmarked_error(self, name)
        self._marked |= marked

    def _has_metadata(self, name: str) -> bool:
        return bool(self._files.metadata(self._key(name), refresh=True) == marks.METADATA)

    def _read_note(self) -> dict[str, str]:
        if "/" in self._path:  # nothing is beside a bucket
            with contextlib.suppress(FileNotFoundError, PermissionError, ValueError):
                return dict(json.loads(self._files.cat_file(marks.note_of(self._path))))
        return {}

    def _write_note(self) -> None:
        """Note the stamps of the committed files, and keep those of the earlier ones."""
        try:
            noted = self._read_note() if self.earlier else {}
            stamps = {
                name: stamp
                for name, stamp in self._stamps().items()
                if name in self._uploads or noted.get(name) == stamp
            }
            if stamps and "/" in self._path:
                self._files.pipe_file(marks.note_of(self._path), json.dumps(stamps).encode())
        except Exception as error:  # noqa: BLE001  the results are good without it
            log.info("no later save can overwrite %s: %s", self, self._format_error(error))

    def _key(self, name: str) -> str:
        return f"{self._path}/{name}"

    def _upload(self, name: str, staged: ReachableFile | None) -> PendingFile:
        """Upload an entire file, or else move it inside the store, but do not commit it."""
        from map_reduce.readers.storage import uploads

        path, key, check = self._written[name], self._key(name), self._check_not_stopped
        if staged is not None:
            destination, _, folder = staged.file.folder.rpartition("/")
            if destination == self._address:
                source = self._key(f"{folder}/{staged.file.name}")
                try:
                    size_bytes, options = staged.file.size_bytes, self._upload_options
                    return uploads.move(self._store, source, key, size_bytes, check, **options)
                except FileNotFoundError:
                    raise staged.lost_error("it is missing") from None
            staged.fetch(path)
        file = uploads.upload(self._files, path, key, check, **self._upload_options)
        delete_file(path)
        return file

    def _commit(self, name: str) -> None:
        self._check_not_stopped()
        self._uploads[name].result().commit()
        self._committed.add(name)

    def _check_not_stopped(self) -> None:
        if self._stopped.is_set():
            raise OutputError(f"saving in {self} was interrupted")

    def _stamps(self) -> dict[str, str]:
        """Return the files that are there, each with a text that changes if it is written."""
        return {name: stamp for name, stamp in self._list_all().items() if not _is_unfinished(name)}

    def _list_all(self, folder: str = "") -> dict[str, str]:
        """Return the stamps by name, also in partition folders, and of unfinished files. System
        files are skipped."""
        from map_reduce.readers.storage.file_status import version_checksum

        path = f"{self._path}/{folder}".rstrip("/")
        try:
            entries = self._store.ask("ls", path or "/", detail=True).wait()
        except FileNotFoundError as error:
            if error.__cause__ is None:
                return {}
            raise  # the bucket does not exist
        if any(info["name"] == self._path and info["type"] == "file" for info in entries):
            raise is_file_error(self)
        stamps: dict[str, str] = {}
        for info in entries:
            name = info["name"].removeprefix(f"{self._path}/").rstrip("/")
            if name == folder or STAGING.fullmatch(name):  # an object can mark the folder itself
                continue
            own_name, is_folder = name.rpartition("/")[2], info["type"] == "directory"
            if is_folder and "=" in own_name:
                stamps |= self._list_all(name)
            elif is_folder or _is_unfinished(name) or not is_system_file(own_name):
                stamps[name] = f"{info['size']}:{version_checksum(info)}"
        return stamps

    def _delete(self, names: Iterable[str]) -> None:
        for name in names:
            self._files.rm_file(self._key(name))

    @contextlib.contextmanager
    def _translating_errors(self) -> Iterator[None]:
        """Raise OutputError without the error of fsspec, which can contain credentials."""
        try:
            yield
        except (MapReduceError, MemoryError):
            raise
        except Exception as error:  # noqa: BLE001  each store has its own errors
            message = self._format_error(error)
        else:
            return
        raise OutputError(f"cannot save results in {self}: {message}")
