"""Connects to the store for a URL such as ``s3://bucket/a.csv`` or ``hdfs://host/a.csv``.

A *store* is a server or service that hosts files and that fsspec can access. This module also
downloads whole files. Splits are read with range requests instead (``range_reader.py``).
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from map_reduce.errors import InputUnreadableError
from map_reduce.messages.splits import FileText, Rows, Storage, TextFormat
from map_reduce.readers.kinds import get_record_kind
from map_reduce.readers.storage.connections import get_connections
from map_reduce.readers.storage.content_encoding import CHUNK_BYTES, decode_content, needs_decoding
from map_reduce.readers.storage.hdfs import NATIVE_SCHEMES
from map_reduce.readers.storage.local import OpenFile
from map_reduce.readers.storage.s3 import KEY_VARIABLES
from map_reduce.readers.storage.store import RemoteStore, S3Store
from map_reduce.readers.storage.store_errors import read_error
from map_reduce.readers.storage.web_store import WebStore
from map_reduce.util import hints
from map_reduce.util.redaction import S3_SCHEMES, WEB_SCHEMES, redact_url, split_url
from map_reduce.util.scratch import temporary_path

_PACKAGES = {
    **{scheme: {"gcsfs": "gcsfs"} for scheme in ("gs", "gcs")},
    **{scheme: {"fsspec": "fsspec", "aiohttp": "aiohttp"} for scheme in WEB_SCHEMES},
    # fsspec can also access HDFS through pyarrow, so only fsspec itself is strictly required.
    **{scheme: {"fsspec": "hdfs-native"} for scheme in NATIVE_SCHEMES},
    **{scheme: {"s3fs": "s3fs"} for scheme in S3_SCHEMES},
}


def list_packages(scheme: str) -> dict[str, str]:
    """Map each module that a URL scheme requires to the package that provides it."""
    return _PACKAGES.get(scheme, {"fsspec": "fsspec"})


def open_store(address: str, storage: Storage) -> RemoteStore:
    """Connect to a URL's store. Raises InputUnreadableError if fsspec cannot connect."""
    scheme = address.partition("://")[0].lower()
    address = f"{scheme}{address[len(scheme) :]}"
    credentials = split_url(address)[1]
    name = redact_url(address)
    if credentials and scheme in S3_SCHEMES:
        raise InputUnreadableError(
            f"the address {name!r} cannot contain keys; pass them as storage_options="
            f"{{'key': …, 'secret': …}}, or {hints.set_variable_hint(*KEY_VARIABLES)}"
        )
    if re.search("[/?#]", credentials):
        raise InputUnreadableError(
            f"the password for {name!r} contains /, ? or #; write them as %2F, %3F and %23"
        )
    if scheme == "memory":
        raise InputUnreadableError(
            f"{name!r} is in the memory of this process, which workers cannot read; pass its "
            "content, such as a list of lines"
        )
    try:
        connections = get_connections(scheme, address, storage)
    except ImportError as error:
        raise InputUnreadableError(_install_hint(scheme, address, error)) from None
    except Exception as error:  # noqa: BLE001  error types vary by store
        if scheme in NATIVE_SCHEMES and re.search("libhdfs|libjvm", str(error)):
            raise InputUnreadableError(_install_hint(scheme, address, error)) from None
        failure = error
    else:
        if scheme in S3_SCHEMES:
            return S3Store(connections, address, storage)
        return (WebStore if scheme in WEB_SCHEMES else RemoteStore)(connections, address, storage)
    raise read_error(address, failure, storage, tries=1)


def open_store_for_file(split: FileText) -> RemoteStore:
    """Connect to the store of a file that is known to exist. Raises like :func:`open_store`."""
    store = open_store(split.storage.address or split.path, split.storage)
    store.was_found = True
    return store


def _install_hint(scheme: str, address: str, error: Exception) -> str:
    remedy = hints.install(*list_packages(scheme).values())
    more = (
        "" if scheme in _PACKAGES else f", and the package that it needs for {scheme}:// ({error})"
    )
    return f"to use {redact_url(address)!r}, {remedy}{more}"


def download_file(split: FileText) -> OpenFile:
    """Download a whole file to an anonymous temporary file, which is deleted when it is closed.

    Raises:
        InputMissingError: the file does not exist.
        InputUnreadableError: the file cannot be downloaded or decoded.
    """
    store = open_store_for_file(split)
    with temporary_path() as path:
        encodings = store.download(path)
        if not needs_decoding(
            encodings, store.address, is_text=get_record_kind(split.format).is_text
        ):
            return OpenFile(path)
        with temporary_path() as decoded:
            with open(path, "rb") as file, open(decoded, "wb") as plain:
                plain.writelines(decode_content(file, encodings, split.path))
            return OpenFile(decoded)


def read_remote_file(address: str) -> Iterator[bytes]:
    """Yield a whole remote file in chunks. Raises the same errors as :func:`download_file`."""
    as_bytes = TextFormat(rows=Rows(kind="bytes"))
    split = FileText(redact_url(address), 0, 0, 0, 0, 0, as_bytes, storage=Storage(address))
    with download_file(split) as file:
        while chunk := file.read(CHUNK_BYTES):
            yield chunk
