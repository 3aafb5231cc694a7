"""Writes the outcomes of calls to files, and finds them there again.

A repeated attempt finds an outcome by the number of its record. The node also copies successful
calls into the cache, where a later run finds them (``cached_results.py``).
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
from map_reduce.messages.call_cache import AnswerKey
from map_reduce.messages.entry_names import journal_name
from map_reduce.messages.identifiers import digest_of
from map_reduce.system import require_module
from map_reduce.system.files import DELETABLE, discard_file, replace_file
from map_reduce.util.secret_values import reveal

_LENGTH_BYTES = 8


class JournalRow(msgspec.Struct, frozen=True, array_like=True):
    """The outcome of a record's calls. The order of these fields is a format.

    Attributes:
        digest: of the record; b"" if the job has no cache.
        origin: a digest of where the record comes from.
        pickled: the function's result, or its exception if it ``has_failed``. Secrets in it
            are concealed (``util/secret_values.py``).
        answer_id: tells this outcome from all others (``shared_results.py``). Earlier releases have
            stored none, so their rows get one when they are read.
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


def make_answer_id(unique: bytes) -> int:
    """Return the id of an answer, from bytes that no other answer has."""
    return int.from_bytes(digest_of(unique)[:8], "big") >> 1


class _JournalFile(msgspec.Struct, frozen=True, array_like=True):
    tokens: ObjectTokens
    rows: list[JournalRow]


class JournalWriter:
    """Collects rows, and hands them to the node as files. Safe to use from many threads.

    Until then they are also in the *open* journal, a file that grows with each row. The node takes
    that if the process is stopped or dies. It has frames: the tokens, and then each row.

    Args:
        hand_over: takes the name of a file, and the file.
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

    def add(self, row: JournalRow) -> None:
        """Add a row. Raises OSError."""
        with self._lock:
            self._rows.append(row)
            self.size_bytes += len(row.pickled)
            if self._open is None and self._open_path is not None:
                self._open = open(self._open_path, "wb", opener=DELETABLE)  # noqa: SIM115
                self._open.write(_frame(self._tokens))
            if self._open is not None:
                self._open.write(_frame(row))
                self._open.flush()

    def flush(self) -> None:
        """Hand over the rows that have come since the last call. Raises OSError."""
        with self._lock:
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
    """Turn an open journal into a usual one. Returns its name; "" if it has no whole row.

    Raises:
        OSError, msgspec.DecodeError: the file cannot be read or written.
    """
    tokens, rows = read_open_journal(path)
    if not rows:
        return ""
    # A process that cleans up can still write to it. On Windows, it would also keep the name.
    replace_file(path, written := path.with_name(f"{path.name}.{os.urandom(4).hex()}"))
    discard_file(written)
    return _write(path, _JournalFile(tokens, rows))


def read_journal(path: Path) -> tuple[ObjectTokens, list[JournalRow]]:
    """Return the tokens and the rows of a journal. Raises as :func:`close_journal`."""
    journal = msgpack_decoder(_JournalFile).decode(path.read_bytes())
    return journal.tokens, journal.rows


def read_open_journal(path: Path) -> tuple[ObjectTokens, list[JournalRow]]:
    """Return the tokens and the whole rows of an open journal. Raises as :func:`close_journal`."""
    data = memoryview(path.read_bytes())
    frames = []
    while (end := _LENGTH_BYTES + int.from_bytes(data[:_LENGTH_BYTES], "big")) <= len(data):
        frames.append(data[_LENGTH_BYTES:end])
        data = data[end:]
    if not frames:
        return (), []
    tokens = msgpack_decoder(ObjectTokens).decode(frames[0])
    return tokens, [*map(msgpack_decoder(JournalRow).decode, frames[1:])]


def _frame(value: object) -> bytes:
    data = msgspec.msgpack.encode(value)
    return len(data).to_bytes(_LENGTH_BYTES, "big") + data


def _write(path: Path, journal: _JournalFile) -> str:
    """Write a journal, and return a new name for it."""
    path.write_bytes(msgspec.msgpack.encode(journal))
    numbers = [row.number for row in journal.rows]
    return journal_name(min(numbers), max(numbers) + 1, os.urandom(8).hex())


class JournalIndex:
    """The journals of earlier attempts, in a temporary database, as they need not fit in memory.

    Args:
        paths: the journals. One that cannot be read is left out.

    Raises:
        OSError: there is no room for the database.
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

    def find_item(self, key: AnswerKey) -> JournalRow | None:
        """Return a successful call for an item of a batch, which has no number of its own."""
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
    except (OSError, *NOT_DECODABLE):  # its records are called again
        return
    for index, row in enumerate(sorted(rows, key=lambda row: row.number)):
        is_free = not (row.has_failed or row.needs_origin)
        answer_id = row.answer_id or make_answer_id(f"{path.name} {index}".encode())
        try:
            encoded = msgspec.msgpack.encode(
                msgspec.structs.replace(row, pickled=reveal(row.pickled), answer_id=answer_id)
            )
        except ConfigError:  # its key was replaced since; another row can have the new one
            continue
        yield row.number, row.digest, row.origin, not row.has_failed, is_free, encoded
