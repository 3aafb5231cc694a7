"""Stores a function's call results in the cache as they are produced, and merges small files."""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from msgspec.structs import replace

from map_reduce.cache.call_results.file_format import (
    NEEDS_ORIGIN,
    AnswerRow,
    IndexRow,
    build_index_row,
    encode_row,
    hash_item,
    hash_origin,
    to_row,
    token_set_id,
)
from map_reduce.cache.call_results.files import FileBuilder, list_files, max_result_file_size
from map_reduce.cache.call_results.merging import FAN_IN, Merger
from map_reduce.cache.store import CacheStore, EntryOwner
from map_reduce.execution.calls.journal import JournalRow, make_result_id, read_journal
from map_reduce.messages.base import NOT_DECODABLE, ObjectTokens
from map_reduce.messages.cache import CacheEntry
from map_reduce.messages.entry_names import (
    NEW_RESULTS_MARK,
    ResultFileName,
    holds_automatic_results,
)

log = logging.getLogger(__name__)

_EncodedRow = tuple[IndexRow, bytes]


class CallResultWriter:
    """Stores call results under a cache key.

    A full or unreachable cache is not an error. This class is thread-safe.

    Args:
        scratch: a folder for temporary files.
        is_automatic: whether to mark the files as automatic (see ``ResultFileName``).
    """

    def __init__(
        self,
        store: CacheStore,
        key: str,
        owner: EntryOwner,
        scratch: Path,
        *,
        is_automatic: bool = False,
    ) -> None:
        self._store = store
        self._key = key
        self._owner = owner
        self._scratch = scratch
        self._is_automatic = is_automatic
        self._merger = Merger(store, scratch)
        self._merging = threading.Lock()
        self._has_stored = False

    def add(self, tokens: ObjectTokens, rows: Sequence[JournalRow]) -> None:
        """Store the successful calls in ``rows``. After this returns, they survive a kill."""
        self._store_rows(tokens, _encode_journal_rows(rows, token_set_id(tokens)))

    def add_rows(self, tokens: ObjectTokens, rows: Sequence[AnswerRow]) -> None:
        """Store rows that already have their ids. Their ``token_set`` is set from ``tokens``."""
        self._store_rows(tokens, _encode_answer_rows(rows, token_set_id(tokens)))

    def _store_rows(self, tokens: ObjectTokens, rows: Iterable[_EncodedRow]) -> None:
        files = [*map(self._put, self._pack_rows_into_files(tokens, rows))]
        # Merge at random instead of after a fixed count. This keeps the number of files low even if
        # there are many writers that each add only a few.
        is_due = any(is_stored and os.urandom(1)[0] % FAN_IN == 0 for is_stored in files)
        if is_due and self._merging.acquire(blocking=False):
            try:
                self._merge()
            finally:
                self._merging.release()

    def add_journal(self, path: Path) -> None:
        """Store the successful calls from a ``JournalWriter``'s file, without deleting the file."""
        try:
            tokens, rows = read_journal(path)
        except (OSError, *NOT_DECODABLE) as error:
            log.info("cannot cache the call results in a journal: %s", error)
            return
        self.add(tokens, rows)

    def close(self) -> None:
        """Merge the remaining small files, so that the next run has fewer files to read."""
        with self._merging:
            if self._has_stored:
                self._has_stored = False
                self._merge()

    def _merge(self) -> None:
        # Repeat, because a merge can fill the next tier.
        while self._merger.merge_tiers(self._list_own_kind()):
            log.debug("merged small files of call results")

    def _list_own_kind(self) -> list[CacheEntry]:
        entries = list_files(self._store, self._key, is_automatic=self._is_automatic)
        return [one for one in entries if holds_automatic_results(one.name) == self._is_automatic]

    def _pack_rows_into_files(
        self, tokens: ObjectTokens, rows: Iterable[_EncodedRow]
    ) -> list[FileBuilder]:
        token_set = token_set_id(tokens)
        bytes_max = max_result_file_size(self._store)
        builders: list[FileBuilder] = []
        for described, data in rows:
            if not builders or builders[-1].size_bytes + len(data) > bytes_max:
                builders.append(FileBuilder())
                builders[-1].add_token_sets({token_set: tokens})
            builders[-1].add(described, data)
        return builders

    def _put(self, builder: FileBuilder) -> bool:
        try:
            path, index_bytes = builder.write(self._scratch)
        except OSError as error:
            log.warning("results of %s cannot be stored in the cache: %s", self._owner.label, error)
            self._store.last_failure.record(f"cannot write to {self._scratch}: {error.strerror}")
            return False
        now_us = time.time_ns() // 1000
        unique = NEW_RESULTS_MARK + os.urandom(5).hex()
        name = ResultFileName(
            now_us, len(builder), index_bytes, unique, is_automatic=self._is_automatic
        )
        is_stored = self._store.put(self._key, str(name), path, self._owner)
        if is_stored:
            self._has_stored = True
        return is_stored


def _encode_journal_rows(rows: Iterable[JournalRow], token_set: int) -> Iterator[_EncodedRow]:
    for row in rows:
        if not row.has_failed:
            answer_id = row.answer_id or make_result_id(os.urandom(16))
            data = encode_row(to_row(row, answer_id, token_set))
            yield build_index_row(row, answer_id, len(data)), data


def _encode_answer_rows(rows: Iterable[AnswerRow], token_set: int) -> Iterator[_EncodedRow]:
    for row in rows:
        data = encode_row(replace(row, token_set=token_set))
        item_hash = NEEDS_ORIGIN if row.needs_origin else hash_item(row.digest)
        yield IndexRow(hash_origin(row.digest, row.origin), item_hash, row.id, 0, len(data)), data
