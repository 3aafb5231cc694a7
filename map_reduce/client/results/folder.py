"""Publishes files of results in a local folder."""

from __future__ import annotations

import contextlib
import fcntl
import json
import logging
import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import BinaryIO

from map_reduce.client.results.publishing import (
    MANIFEST,
    already_saving_error,
    is_file_error,
    not_empty_error,
    parse_manifest,
)
from map_reduce.errors import OutputError

log = logging.getLogger(__name__)


_LEFTOVER = re.compile(r"part-\d{5,}(\.\w+)+|\..+\.unfinished", re.DOTALL)


class FolderDestination:
    """A folder of this machine; it is made if missing."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._names: list[str] = []
        self._is_published = False
        self._cleanup = contextlib.ExitStack()

    def __str__(self) -> str:
        return str(self._path)

    def check(self) -> None:
        """Check that the folder is empty, after deleting the files of an interrupted save."""
        if self._path.is_file():
            raise is_file_error(self)
        with self._translating_errors():
            self._path.mkdir(parents=True, exist_ok=True)
            names = set(os.listdir(self._path))
            if MANIFEST in names:
                with self._locked_manifest() as manifest:
                    leftovers = parse_manifest(manifest.read()) & names
                    leftovers |= {name for name in names if _LEFTOVER.fullmatch(name)}
                    self._delete([*leftovers, MANIFEST])
            elif any(name[0] == "." and _LEFTOVER.fullmatch(name) for name in names):
                self._delete(filter(_LEFTOVER.fullmatch, names))  # earlier releases had no manifest
            if leftovers := set(os.listdir(self._path)):
                raise not_empty_error(self, min(leftovers))

    def __enter__(self) -> FolderDestination:
        self.check()
        with self._translating_errors():
            self._manifest = self._cleanup.enter_context(self._locked_manifest())
        return self

    def __exit__(self, *error: object) -> None:
        with self._translating_errors(), self._cleanup:
            if not self._is_published:
                self._delete(self._names)
                self._delete(self._unfinished(name).name for name in self._names)
            self._delete([MANIFEST])

    def new(self, name: str) -> Path:
        """Create a hidden file that will get this name, and return its path."""
        path = self._unfinished(name)
        with self._translating_errors():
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
        """Do nothing: a local file needs no upload."""

    def publish(self) -> list[Path]:
        """Write the manifest, give all files their names, and return their paths."""
        with self._translating_errors():
            self._manifest.write(json.dumps(self._names).encode())
            self._manifest.flush()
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
    def _locked_manifest(self) -> Iterator[BinaryIO]:
        """Lock the manifest and yield it. Raises OutputError if another program saves there."""
        with open(self._path / MANIFEST, "a+b") as manifest:
            try:
                fcntl.flock(manifest, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise already_saving_error(self) from None
            except OSError as error:
                log.info("%s has no file locks, like some network file systems: %s", self, error)
            manifest.seek(0)
            yield manifest

    @contextlib.contextmanager
    def _translating_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise OutputError(f"cannot save results in {self}: {error.strerror}") from error
