"""Finds the files that an address names in a remote store.

An address can name one file, the matches of a pattern, or the folder of a table.
"""

from __future__ import annotations

from collections.abc import Sequence

from map_reduce.client.inputs.finding.store_search import (
    FoundFiles,
    StoreSearch,
    in_threads,
)
from map_reduce.client.inputs.finding.web_search import WebSearch
from map_reduce.errors import InputError, InputMissingError, InputUnreadableError
from map_reduce.messages.splits import Storage
from map_reduce.readers.storage.file_status import StoredFile
from map_reduce.readers.storage.remote import open_store
from map_reduce.readers.storage.store_errors import FolderError
from map_reduce.readers.storage.web_store import WebStore
from map_reduce.util.redaction import redact_address


def find_all_files(
    addresses: Sequence[str], storage: Storage, *, as_tables: bool = False
) -> dict[str, FoundFiles]:
    """Call :func:`find_files` for several addresses at once. Errors are returned, not raised."""

    def find_or_error(address: str) -> FoundFiles:
        try:
            return find_files(address, storage, as_tables=as_tables)
        except InputError as error:
            return FoundFiles([StoredFile(address, None, 0, error=error)])

    distinct = list(dict.fromkeys(addresses))
    return dict(zip(distinct, in_threads(find_or_error, distinct), strict=True))


def find_files(address: str, storage: Storage, *, as_tables: bool = False) -> FoundFiles:
    """Return the file at an address, or the files that match it as a pattern, sorted by name.

    Args:
        as_tables: the files are tables, so the address can also be that of a table's folder.

    Raises:
        InputMissingError: there is no such file, or no match.
        InputUnreadableError: the store cannot be read or listed.
    """
    store = open_store(address, storage)
    store.fails_fast = True
    if isinstance(store, WebStore) and store.is_pattern():
        return WebSearch(store).matches(as_tables=as_tables)
    try:
        if file := store.stat():
            if file.size == 0 or address.endswith("/"):
                store.check_not_folder()
            return FoundFiles([file])
    except FolderError as error:
        if not as_tables:
            raise InputUnreadableError(str(error)) from None
        return StoreSearch(store, is_folder=True).table()
    if not store.is_pattern():
        raise InputMissingError(f"no file {redact_address(address)!r}")
    return StoreSearch(store).matches(as_tables=as_tables)
