"""Writes files of results to a folder or an object store, all or none."""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import re
import threading
import time
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Protocol

from map_reduce.client.inputs.kinds import encoded_options, local_path, warn
from map_reduce.errors import InputError, MapReduceError, OutputError
from map_reduce.messages import Storage
from map_reduce.readers.storage.local import broken_address, is_address
from map_reduce.util.lazy import Late, Log
from map_reduce.util.redaction import redact_address
from map_reduce.writers.formats import split_format

if TYPE_CHECKING:
    import tempfile
    from concurrent import futures

    from map_reduce.readers.storage import hdfs, remote, store_errors
    from map_reduce.readers.storage import hdfs as storage_hdfs
    from map_reduce.readers.storage import store as storage_store
else:  # most results are saved in a folder
    shutil, tempfile, futures = Late("shutil"), Late("tempfile"), Late("concurrent.futures")
    remote = Late("map_reduce.readers.storage.remote")
    store_errors = Late("map_reduce.readers.storage.store_errors")
    storage_store = Late("map_reduce.readers.storage.store")
    storage_hdfs = Late("map_reduce.readers.storage.hdfs")
    hdfs = Late("map_reduce.readers.storage.hdfs")


# ----------------------------------------------------------------------
# Save results in a folder or in a store such as S3: either all files appear there, or none.
#
# While files are written they have no names, or hidden ones. When all are complete, a note lists
# their final names, and each file gets its own. So the next save can recognize the files of an
# interrupted one, and deletes them.
#
#     a folder    .saving, locked        .NAME.unfinished ──▶ NAME, and .saving is deleted
#     a store     files of this machine ──▶ uploads that nobody sees ──▶ .saving ──▶ objects


log = Log(__name__)
NOTE = ".saving"


class Destination(Protocol):
    """A place for files; ``str`` gives its name for people. The end of its ``with`` block deletes
    files that were not published.

    Its methods raise OutputError.
    """

    def check(self) -> None:
        """Check that files can be saved there; delete files of an interrupted save."""

    def __enter__(self) -> Destination: ...

    def __exit__(self, *error: object) -> None: ...

    def new(self, name: str) -> Path:
        """Return the path to write the file that will have this name."""

    def complete(self, name: str) -> None:
        """Note that this file is complete."""

    def publish(self) -> list[Any]:
        """Give all files their names, and return their paths or addresses, in order."""


def place_of(
    folder: str | os.PathLike[str], options: Mapping[str, Any] | None = None
) -> Destination:
    """Return the place that a user names.

    Args:
        options: for the file system of fsspec, if ``folder`` is an address.

    Raises:
        OutputError: results cannot be saved there.
    """
    name = os.fspath(folder)
    if broken := broken_address(name):
        raise OutputError(broken)
    if not is_address(name):
        return InFolder(Path(name))
    try:
        path = local_path(name)
    except InputError as error:
        raise OutputError(str(error)) from None
    if not is_address(path):
        return InFolder(Path(path))
    if path.partition("://")[0].lower() not in (
        *storage_store.OBJECT_STORES,
        *storage_hdfs.SCHEMES,
    ):
        raise OutputError(
            f"results cannot be saved at {redact_address(path)!r}, only in folders, at s3://, "
            "gs:// and hdfs://; save them in a folder, and copy it"
        )
    return InStore(path.rstrip("/"), encoded_options(options))


_FORMS = {
    "csv": ("csv", "csv-raw"),
    "json": ("jsonl",),
    "jsonl": ("jsonl",),
    "parquet": ("parquet",),
    "txt": ("text", "lines"),
}
"""The formats that the name of a file promises."""


def warn_of_name(folder: str | os.PathLike[str], format: str) -> None:
    """Warn if a folder has the name of a file in another format."""
    name = os.fspath(folder).rstrip("/")
    promised = _FORMS.get(name.rpartition(".")[2].lower(), ())
    if promised and split_format(format)[0] not in promised:
        warn(
            f"{name!r} becomes a folder, and the files in it have the format {format}; for "
            f"{promised[0]}, pass format={promised[0]!r} or --format {promised[0]}"
        )


def _not_empty(place: Destination, name: str) -> OutputError:
    return OutputError(
        f"{place} is not empty (there is {name}); name an empty folder, or one that does not "
        "exist yet"
    )


def _is_file(place: Destination) -> OutputError:
    return OutputError(f"{place} is a file, but results are saved in a folder; name a folder")


def _already(place: Destination) -> OutputError:
    return OutputError(f"results are already being saved in {place}")


def _names_in(note: bytes) -> set[str]:
    try:
        names = json.loads(note or b"[]")
    except ValueError:  # the note is incomplete, so no file has got its name
        return set()
    return {name for name in names if isinstance(name, str) and "/" not in name}


# ---------------------------------------------------------------------- a folder


_OF_A_SAVE = re.compile(r"part-\d{5,}(\.\w+)+|\..+\.unfinished", re.DOTALL)


class InFolder:
    """A folder of this machine; it is made if missing."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._names: list[str] = []
        self._is_published = False
        self._held = contextlib.ExitStack()

    def __str__(self) -> str:
        return str(self._path)

    def check(self) -> None:
        """See :class:`Destination`."""
        if self._path.is_file():
            raise _is_file(self)
        with self._errors():
            self._path.mkdir(parents=True, exist_ok=True)
            names = set(os.listdir(self._path))
            if NOTE in names:
                with self._locked() as note:
                    left = _names_in(note.read()) & names
                    left |= {name for name in names if _OF_A_SAVE.fullmatch(name)}
                    self._delete([*left, NOTE])
            elif any(name[0] == "." and _OF_A_SAVE.fullmatch(name) for name in names):
                self._delete(filter(_OF_A_SAVE.fullmatch, names))  # earlier releases wrote no note
            if left := set(os.listdir(self._path)):
                raise _not_empty(self, min(left))

    def __enter__(self) -> InFolder:
        self.check()
        with self._errors():
            self._note = self._held.enter_context(self._locked())
        return self

    def __exit__(self, *error: object) -> None:
        with self._errors(), self._held:
            if not self._is_published:
                self._delete(self._names)
                self._delete(self._unfinished(name).name for name in self._names)
            self._delete([NOTE])

    def new(self, name: str) -> Path:
        """See :class:`Destination`."""
        path = self._unfinished(name)
        with self._errors():
            try:
                path.touch(exist_ok=False)
            except FileExistsError:
                raise OutputError(
                    f"two files in {self} would be {name!r}, because its disk treats some letters "
                    "as equal, such as a and A; let by= return other names"
                ) from None
        self._names.append(name)
        return path

    def complete(self, name: str) -> None:
        """See :class:`Destination`; there is nothing to do."""

    def publish(self) -> list[Path]:
        """See :class:`Destination`."""
        with self._errors():
            self._note.write(json.dumps(self._names).encode())
            self._note.flush()
            for name in self._names:
                self._unfinished(name).rename(self._path / name)
        self._is_published = True
        return [self._path / name for name in self._names]

    def _unfinished(self, name: str) -> Path:
        return self._path / f".{name}.unfinished"

    def _delete(self, names: Iterable[str]) -> None:
        for name in names:
            (self._path / name).unlink(missing_ok=True)

    @contextlib.contextmanager
    def _locked(self) -> Iterator[BinaryIO]:
        """Lock the note and yield it. Raises OutputError if another program saves there."""
        with open(self._path / NOTE, "a+b") as note:
            try:
                fcntl.flock(note, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise _already(self) from None
            except OSError as error:
                log.info("%s has no file locks, like some network file systems: %s", self, error)
            note.seek(0)
            yield note

    @contextlib.contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise OutputError(f"cannot save results in {self}: {error.strerror}") from error


# ---------------------------------------------------------------------- a store


AT_ONCE = 8
PIECE_BYTES = 8 << 20

PIECES_MAX = 9_000
"""Of one upload; S3 allows a few more, and Google Cloud Storage has no such limit."""

STILL_S = 5.0
"""If files were getting their names, and nothing changes for this long, the program that saved them
has ended: giving a name takes one request."""


class InStore:
    """A place in a store. Uploaded files can be seen there only after they are published."""

    def __init__(self, address: str, options: str) -> None:
        self._address = address
        self._shown = redact_address(address)
        self._said = partial(
            store_errors.explained, storage=Storage(options=options), address=address
        )
        try:
            store = remote.store_of(address, Storage(options=options))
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
        self._held = contextlib.ExitStack()

    def __str__(self) -> str:
        return self._shown

    def check(self) -> None:
        """See :class:`Destination`."""
        with self._errors():
            found = self._sizes()
            if NOTE in found:
                time.sleep(STILL_S)  # there is no way to ask the program that saves there
                if self._sizes() != found:
                    raise _already(self)
                left = _names_in(self._files.cat_file(self._key(NOTE)))
                self._delete([*(left & found.keys()), NOTE])
                found = self._sizes()
            if found:
                raise _not_empty(self, min(found))

    def __enter__(self) -> InStore:
        self.check()
        folder = tempfile.TemporaryDirectory(prefix="map-reduce-save-")
        self._folder = Path(self._held.enter_context(folder))
        threads = futures.ThreadPoolExecutor(AT_ONCE, "map-reduce-save")
        self._threads = self._held.enter_context(threads)
        return self

    def __exit__(self, *error: object) -> None:
        with self._held:
            if self._is_published:
                return
            self._stopped.set()
            self._threads.shutdown(cancel_futures=True)
            try:
                for name, upload in self._uploads.items():
                    made = not upload.cancelled() and upload.exception() is None
                    if made and name not in self._committed:
                        upload.result().discard()
                if self._is_publishing:
                    self._delete(self._sizes().keys() & {*self._written, NOTE})
            except Exception as failed:  # noqa: BLE001  the next save there tries again
                log.warning(
                    "the incomplete results in %s could not be deleted: %s",
                    self,
                    self._said(failed),
                )

    def new(self, name: str) -> Path:
        """See :class:`Destination`."""
        path = self._folder / str(len(self._written))
        path.touch()
        self._written[name] = path
        return path

    def complete(self, name: str) -> None:
        """Begin to upload the file."""
        self._uploads[name] = self._threads.submit(self._uploaded, name)

    def publish(self) -> list[str]:
        """See :class:`Destination`."""
        with self._errors():
            for upload in self._uploads.values():
                upload.result()
            if self._sizes():  # since the first check
                raise _already(self)
            self._is_publishing = True
            self._files.pipe_file(self._key(NOTE), json.dumps([*self._uploads]).encode())
            for _ in self._threads.map(self._commit, self._uploads):
                pass
            self._is_published = True
            self._delete([NOTE, *filter(hdfs.is_unfinished, self._names())])
        return [f"{self._address}/{name}" for name in self._uploads]

    def _key(self, name: str) -> str:
        return f"{self._path}/{name}"

    def _uploaded(self, name: str) -> Any:
        """Upload an entire file and return it, to be committed or discarded."""
        path = self._written[name]
        size = max(PIECE_BYTES, -(-path.stat().st_size // PIECES_MAX))
        file = self._files.open(self._key(name), "wb", block_size=size, autocommit=False)
        self._files.transaction.files.remove(file)  # this class commits it
        try:
            with open(path, "rb") as source:
                while data := source.read(size):
                    self._go_on()
                    file.write(data)
            file.close()
        except BaseException:  # also after Ctrl-C, no incomplete file may appear
            file.discard()
            file.closed = True  # otherwise it would be written when it is garbage-collected
            raise
        path.unlink()
        return file

    def _commit(self, name: str) -> None:
        self._go_on()
        self._uploads[name].result().commit()
        self._committed.add(name)

    def _go_on(self) -> None:
        if self._stopped.is_set():
            raise OutputError(f"saving in {self} was interrupted")

    def _sizes(self) -> dict[str, int]:
        """Return the sizes of the files that are there, by name."""
        return {name: size for name, size in self._names().items() if not hdfs.is_unfinished(name)}

    def _names(self) -> dict[str, int]:
        """The same, with what killed programs have left."""
        try:
            found = self._store.ask("ls", self._path or "/", detail=True).wait()
        except FileNotFoundError as error:
            if error.__cause__ is None:
                return {}
            raise  # the bucket does not exist
        if any(info["name"].rstrip("/") == self._path and info["type"] == "file" for info in found):
            raise _is_file(self)
        names = {info["name"].removeprefix(f"{self._path}/"): info["size"] for info in found}
        return {name: size for name, size in names.items() if name}  # "" is the folder itself

    def _delete(self, names: Iterable[str]) -> None:
        for name in names:
            self._files.rm_file(self._key(name))

    @contextlib.contextmanager
    def _errors(self) -> Iterator[None]:
        """Raise OutputError without the error of fsspec, which can contain credentials."""
        try:
            yield
        except (MapReduceError, MemoryError):
            raise
        except Exception as error:  # noqa: BLE001  each store has its own errors
            said = self._said(error)
        else:
            return
        raise OutputError(f"cannot save results in {self}: {said}")
