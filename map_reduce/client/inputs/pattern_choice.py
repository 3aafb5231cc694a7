"""Leaves out the matches of a pattern that are of another kind, such as a README among tables."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import TYPE_CHECKING

from map_reduce.errors import InputError
from map_reduce.messages import Storage, TextFormat
from map_reduce.readers.file_choice import HEAD_BYTES, FileChoice
from map_reduce.readers.storage import local
from map_reduce.readers.table_kinds import format_of_name, is_document
from map_reduce.util.redaction import public_name, redact_argument

if TYPE_CHECKING:
    from map_reduce.readers.storage.file_status import StoredFile


class _Match:
    def __init__(self, file: str | StoredFile, storage: Storage) -> None:
        self.file = file
        self.name = file if isinstance(file, str) else public_name(file.address).partition("?")[0]
        self._storage = storage
        self._head: bytes | None = None

    def head(self) -> bytes:
        if self._head is None:
            try:
                self._head = self._read_head()
            except (InputError, OSError):  # the job reports it when it reads the file
                self._head = b""
        return self._head

    def _read_head(self) -> bytes:
        if not isinstance(self.file, str):
            from map_reduce.readers.storage.file_search import read_head  # few jobs need it

            return read_head(self.file, self._storage, HEAD_BYTES) if self.file.size else b""
        if not os.path.isfile(self.file):  # a pipe can be read only once
            return b""
        with local.open_file(self.file) as file:
            return file.read_at(0, HEAD_BYTES)


def choose_matches(
    pattern: str, files: Sequence[str | StoredFile], format: TextFormat, storage: Storage
) -> Sequence[str | StoredFile]:
    """Return the files that can have records of the format's kind, and warn of the others."""
    matches = [_Match(file, storage) for file in files]
    if len({(format_of_name(match.name), is_document(match.name)) for match in matches}) < 2:
        return files
    choice = FileChoice(format)
    chosen = [match.file for match in choice.of_kind(matches)]
    if not chosen:
        return files
    choice.warn(
        f"the pattern {redact_argument(pattern)!r}",
        "To choose the files yourself, end the pattern with their ending, or name them in full",
    )
    return chosen
