"""Writes the outcomes of calls to journal files, and looks them up in later attempts.

A retried attempt finds an outcome by its record's number. The node also copies the results of
successful calls into the cache, where later runs find them (``cached_results.py``).
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import BinaryIO

import msgspec

from map_reduce.errors import ConfigError
from map_reduce.messages.base import NOT_DECODABLE, ObjectTokens, msgpack_decoder
from map_reduce.messages.call_cache import CallResultKey, FileState
from map_reduce.messages.entry_names import journal_name
from map_reduce.messages.identifiers import digest_of
from map_reduce.messages.length_prefixes import add_length_prefix, iter_complete_frames
from map_reduce.system import require_module
from map_reduce.system.files import DELETABLE, discard_file, replace_file
from map_reduce.util.secret_values import reveal


class JournalRow(msgspec.Struct, frozen=True, array_like=True):
    """The outcome of a record's calls. The field order is part of the stored format.

    Attributes:
        digest: the record's digest, or b"" if the job has no cache.
        origin: the digest of the record's origin.
        pickled: the function's result, or its exception if ``has_failed`` is set. Any secrets in it
            are concealed (``util/secret_values.py``).
        answer_id: the unique id of this call result (``shared_results.py``).
        changes_item: the columns that the call has changed, or True if they are unknown.
        files, stored_at_ms: as in ``CachedCallResult``.
    """

    number: int
    digest: bytes
    origin: bytes
    needs_origin: bool
    has_failed: bool
    pickled: bytes
    counters: dict[str, int]
    printed: list[tuple[str, bytes]]
    answer_id: int = 0
    changes_item: bool | tuple[str, ...] = False
    files: tuple[FileState, ...] = ()
    stored_at_ms: int = 0


def make_result_id(unique: bytes) -> int:
    """Derive the 63-bit id of a call result from bytes that are unique to that result."""
    return int.from_bytes(digest_of(unique)[:8], "big") >> 1


class _JournalFile(msgspec.Struct, frozen=True, array_like=True):
    tokens: ObjectTokens
    rows: list[JournalRow]


class JournalWriter:
    """Collects journal rows, and passes them to the node as files. This class is thread-safe.

    Each row is also appended immediately to the *open* journal, a file that the node recovers if
    the process is stopped or dies. That file consists of length-prefixed frames: first the tokens,
    and then one frame per row.

    Args:
        hand_over: receives the name and the path of each finished journal.
    """

    def __init__(
        self,
        path: Path,
        tokens: ObjectTokens,
        hand_over: Callable[[str, Path], None],
        open_path: Path | None = None,
    ) -> None:
        self.size_bytes = 0
        self._lock = threading.Lock()
        self._path = path
        self._tokens = tokens
        self._hand_over = hand_over
        self._open_path = open_path
        self._open: BinaryIO | None = None
        self._rows: list[JournalRow] = []

    def set_tokens(self, tokens: ObjectTokens) -> None:
        """Set the tokens for the rows that are added from now on. Raises OSError."""
        with self._lock:
            if tokens != self._tokens:
                self._flush()
                self._tokens = tokens

    def add(self, row: JournalRow) -> None:
        """Add a row. Raises OSError."""
        with self._lock:
            self._rows.append(row)
            self.size_bytes += len(row.pickled)
            if self._open is None and self._open_path is not None:
                self._open = open(self._open_path, "wb", opener=DELETABLE)  # noqa: SIM115
                self._open.write(add_length_prefix(self._tokens))
            if self._open is not None:
                self._open.write(add_length_prefix(row))
                self._open.flush()

    def flush(self) -> None:
        """Pass the rows that were added since the last flush to the node. Raises OSError."""
        with self._lock:
            self._flush()

    def _flush(self) -> None:
        rows = self._rows
        self._rows = []
        self.size_bytes = 0
        if rows:
            self._hand_over(_write(self._path, _JournalFile(self._tokens, rows)), self._path)
        if self._open is not None and self._open_path is not None:
            file = self._open
            self._open = None
            discard_file(self._open_path)
            file.close()


def close_journal(path: Path) -> str:
    """Convert an open journal into a regular one. Return its name, or "" if it has no complete row.

    Raises:
        OSError, msgspec.DecodeError: the file cannot be read or written.
    """
    tokens, rows = read_open_journal(path)
    if not rows:
        return ""
    # Move the old file away first, because an exiting process can still write to it. On Windows,
    # that process would also keep the name in use.
    replace_file(path, written := path.with_name(f"{path.name}.{os.urandom(4).hex()}"))
    discard_file(written)
    return _write(path, _JournalFile(tokens, rows))


def read_journal(path: Path) -> tuple[ObjectTokens, list[JournalRow]]:
    """Return a journal's tokens and rows. Raises OSError or msgspec.DecodeError."""
    journal = msgpack_decoder(_JournalFile).decode(path.read_bytes())
    return journal.tokens, journal.rows


def read_open_journal(path: Path) -> tuple[ObjectTokens, list[JournalRow]]:
    """Return an open journal's tokens and complete rows. Raises OSError or msgspec.DecodeError."""
    frames = [*iter_complete_frames(path.read_bytes())]
    if not frames:
        return (), []
    tokens = msgpack_decoder(ObjectTokens).decode(frames[0])
    return tokens, [*map(msgpack_decoder(JournalRow).decode, frames[1:])]


def _write(path: Path, journal: _JournalFile) -> str:
    """Write a journal to ``path``, and return a unique name for it."""
    path.write_bytes(msgspec.msgpack.encode(journal))
    numbers = [row.number for row in journal.rows]
    return journal_name(min(numbers), max(numbers) + 1, os.urandom(8).hex())


class JournalIndex:
    """Indexes the journals of earlier attempts in a temporary database, as they can exceed memory.

    Args:
        paths: the journal files. Unreadable files are ignored.

    Raises:
        OSError: there is not enough space for the database.
        ConfigError: Python was built without SQLite.
    """

    def __init__(self, paths: Iterable[Path]) -> None:
        require_module("sqlite3", "repeating a task without repeating its finished calls")
        import sqlite3

        self._database = database = sqlite3.connect("", check_same_thread=False)
        try:
            database.execute(
                "CREATE TABLE calls (number, digest, origin, is_reusable, is_free, row)"
            )
            for path in paths:
                database.executemany("INSERT INTO calls VALUES (?,?,?,?,?,?)", _read(path))
            database.execute("CREATE INDEX by_number ON calls (number)")
            database.execute("CREATE INDEX by_origin ON calls (digest, origin) WHERE is_reusable")
            database.execute("CREATE INDEX by_digest ON calls (digest) WHERE is_free")
        except sqlite3.Error as error:
            database.close()
            raise OSError(f"the outcomes of earlier calls cannot be indexed: {error}") from error

    def find_by_number(self, number: int) -> JournalRow | None:
        return self._select("number = ?", (number, 0))

    def find_item(self, key: CallResultKey) -> JournalRow | None:
        """Find a successful outcome for an item of a batch, which has no record number."""
        own = self._select(
            "is_reusable AND digest = ? AND origin = ?", (key.digest, key.origin, key.occurrence)
        )
        return own or self._select("is_free AND digest = ?", (key.digest, 0))

    def _select(self, condition: str, values: tuple[object, ...]) -> JournalRow | None:
        query = f"SELECT row FROM calls WHERE {condition} LIMIT 1 OFFSET ?"
        found = self._database.execute(query, values).fetchone()
        return None if found is None else msgpack_decoder(JournalRow).decode(found[0])

    def close(self) -> None:
        self._database.close()


def _read(path: Path) -> Iterable[tuple[object, ...]]:
    try:
        _, rows = read_journal(path)
    except (OSError, *NOT_DECODABLE):
        # Skip an unreadable journal. The function is then called again for its records.
        return
    for row in sorted(rows, key=lambda row: row.number):
        is_free = not (row.has_failed or row.needs_origin)
        try:
            encoded = msgspec.msgpack.encode(
                msgspec.structs.replace(row, pickled=reveal(row.pickled))
            )
        except ConfigError:
            # A secret in the row has changed since. Another row may have the current secret.
            continue
        yield row.number, row.digest, row.origin, not row.has_failed, is_free, encoded
