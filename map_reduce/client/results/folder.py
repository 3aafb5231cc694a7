"""Publishes files of results in a local folder."""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import BinaryIO

from map_reduce.client.results.publishing import (
    NOTE,
    already_saving_error,
    is_file_error,
    not_empty_error,
    parse_manifest,
)
from map_reduce.errors import OutputError
from map_reduce.util.lazy import Log

log = Log(__name__)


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
            raise is_file_error(self)
        with self._errors():
            self._path.mkdir(parents=True, exist_ok=True)
            names = set(os.listdir(self._path))
            if NOTE in names:
                with self._locked() as note:
                    left = parse_manifest(note.read()) & names
                    left |= {name for name in names if _OF_A_SAVE.fullmatch(name)}
                    self._delete([*left, NOTE])
            elif any(name[0] == "." and _OF_A_SAVE.fullmatch(name) for name in names):
                self._delete(filter(_OF_A_SAVE.fullmatch, names))  # earlier releases wrote no note
            if left := set(os.listdir(self._path)):
                raise not_empty_error(self, min(left))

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
                raise already_saving_error(self) from None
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
