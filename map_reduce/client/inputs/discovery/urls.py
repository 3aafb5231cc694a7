"""Finds the remote files that a URL refers to.

A URL can be a single file, a pattern, or a folder that contains a table or the output of ``save``.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import groupby
from types import MappingProxyType
from typing import NamedTuple

from map_reduce.client.inputs.discovery.store_search import (
    RemoteSearch,
    StoreSearch,
    map_in_threads,
)
from map_reduce.client.inputs.discovery.web_search import WebSearch
from map_reduce.errors import InputError, InputMissingError, InputUnreadableError
from map_reduce.messages import Rows
from map_reduce.messages.splits import Storage
from map_reduce.readers.storage.file_status import StoredFile
from map_reduce.readers.storage.remote import open_store
from map_reduce.readers.storage.store_errors import FolderError
from map_reduce.readers.storage.web_store import WebStore
from map_reduce.util.redaction import redact_url

_SCHEMES_WITHOUT_LOGS = ("http:", "https:", "hf:")
"""Schemes that are not searched for Delta logs, since a URL's parent may not be a listable folder.
"""


class FoundFiles(NamedTuple):
    """The files that a URL expands to.

    ``is_listed`` is true if the URL is a pattern or a folder, and false if it names a single file.
    """

    files: list[StoredFile]
    is_listed: bool = False
    warnings: Sequence[str] = ()
    partition_types: Mapping[str, str] = MappingProxyType({})


def find_all_files(
    addresses: Sequence[str], storage: Storage, table: Rows | None = None
) -> dict[str, FoundFiles]:
    """Call :func:`find_files` for several URLs concurrently.

    An InputError is stored in the result instead of being raised, unless it is unskippable.
    """

    def find_files_or_record_error(address: str) -> FoundFiles:
        try:
            return find_files(address, storage, table)
        except InputError as error:
            if error._is_unskippable:
                raise
            return FoundFiles([StoredFile(address, None, 0, error=error)])

    distinct = list(dict.fromkeys(addresses))
    found = dict(zip(distinct, map_in_threads(find_files_or_record_error, distinct), strict=True))
    if table:
        named = sorted(
            address for address, one in found.items() if not (one.is_listed or one.files[0].error)
        )
        for (scheme, *_), (*files,) in groupby(named, lambda address: address.split("/")[:3]):
            if scheme.lower() not in _SCHEMES_WITHOUT_LOGS:
                try:
                    search = StoreSearch(open_store(files[0], storage), is_folder=True)
                    search.check_delta_logs(files)
                except InputError as error:
                    if error._is_unskippable:
                        raise
                    # The files can be readable even if their Delta log is not.
                    continue
                found[files[0]] = found[files[0]]._replace(partition_types=search.partition_types)
    return found


def find_files(address: str, storage: Storage, table: Rows | None = None) -> FoundFiles:
    """Return the file at a URL, or the files of a remote pattern or saved folder in order.

    Args:
        table: the read options, if the files are tables. In that case the URL can be their folder.

    Raises:
        InputMissingError: the file does not exist, or the pattern matches nothing.
        InputUnreadableError: the store cannot be read or listed.
    """
    store = open_store(address, storage)
    store.fails_fast = True
    search: RemoteSearch
    if isinstance(store, WebStore) and store.is_pattern():
        search = WebSearch(store)
    else:
        try:
            if file := store.stat():
                if file.size == 0 or address.endswith("/"):
                    store.check_not_folder()
                return FoundFiles([file])
        except FolderError as error:
            search = StoreSearch(store, is_folder=True)
            if files := search.table() if table else search.saved_parts():
                return _to_listing(files, search)
            raise InputUnreadableError(str(error)) from None
        if not store.is_pattern():
            raise InputMissingError(f"no file {redact_url(address)!r}")
        search = StoreSearch(store)
    return _to_listing(search.matches(table), search)


def _to_listing(files: list[StoredFile], search: RemoteSearch) -> FoundFiles:
    return FoundFiles(
        files, is_listed=True, warnings=search.warnings, partition_types=search.partition_types
    )
