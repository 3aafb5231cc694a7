"""Metadata and version identifiers for files in remote stores.

A file is identified by its size and its *mark*, which is a checksum of its ETag or similar
metadata. Both are recorded at submission, and compared after each read.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import msgspec

from map_reduce.errors import InputError
from map_reduce.messages.identifiers import digest_of
from map_reduce.messages.splits import Storage, TextFormat
from map_reduce.readers.kinds import get_record_kind
from map_reduce.readers.storage import s3
from map_reduce.readers.storage.connections import decode_options
from map_reduce.readers.storage.content_encoding import needs_decoding, parse_encodings
from map_reduce.util.redaction import S3_SCHEMES

_STRONG_FIELDS = ("ETag", "etag", "generation", "md5Hash")


_HUGGING_FACE_FIELDS = ("blob_id", "xet_hash")


_CREDENTIALS = (
    *("key", "secret", "token", "password"),
    *("aws_access_key_id", "aws_secret_access_key", "aws_session_token"),
    *("account_key", "sas_token", "client_secret"),
)
"""Storage options that only affect access to a file, and not which file is read.

Headers can affect both.
"""


_VERSION_FIELDS = (*_STRONG_FIELDS, "Last-Modified", "LastModified")


_TIME_FIELDS = (
    "last_modified",
    "mtime",
    "modified",
    "modificationTime",
    "modification_time",
    "updated",
    "created",
)


class StoredFile(NamedTuple):
    """Metadata of a remote file.

    Attributes:
        size: the size in bytes, or None if the store does not know it.
        error: the reason why the file cannot be read, although a name or pattern matches it.
        encodings: the file's ``Content-Encoding``, if known.
        redirect: the URL to which a web server redirected the request.
        is_listed: whether the URL came from a listing rather than from the user.
        version: see :func:`strong_version`.
        modified_ns: a web server's ``Last-Modified`` time.
    """

    address: str
    size: int | None
    mark: int
    in_ranges: bool = True
    error: InputError | None = None
    encodings: tuple[str, ...] = ()
    redirect: str = ""
    is_listed: bool = False
    version: str = ""
    modified_ns: int = 0

    def is_encoded(self, format: TextFormat) -> bool:
        """Return whether reading the file in this format needs a full download and decoding."""
        return needs_decoding(self.encodings, self.address, is_text=get_record_kind(format).is_text)


def status_from_info(address: str, info: Mapping[str, Any]) -> StoredFile:
    """Build a :class:`StoredFile` from the metadata that a store returned."""
    if encodings := parse_encodings(info.get("contentEncoding")):
        # Google Cloud Storage reports the compressed size, but sends the whole decoded file.
        return StoredFile(
            address, None, version_checksum(info), in_ranges=False, encodings=encodings
        )
    encodings = parse_encodings(info.get("ContentEncoding"))
    mark = version_checksum(info)
    version = strong_version(info)
    return StoredFile(address, info["size"], mark, encodings=encodings, version=version)


def status_from_listing(address: str, info: Mapping[str, Any]) -> StoredFile:
    """Build a :class:`StoredFile` from an entry of :meth:`RemoteStore.listing`."""
    return status_from_info(address, info)._replace(is_listed=True)


def get_storage_options(file: StoredFile, storage: Storage) -> Storage:
    """Return the user's storage options, plus any options that this file needs."""
    is_s3 = file.address.partition("://")[0] in S3_SCHEMES
    if not (is_s3 and file.is_listed and s3.VERSION_MARK in file.address):
        return storage
    options = {**decode_options(storage), s3.LITERAL_KEYS: True}
    return Storage(storage.address, msgspec.json.encode(options).decode())


def strong_version(info: Mapping[str, Any]) -> str:
    """Return a string that changes whenever the file's contents do, or "" if the store has none.

    A weak ETag or a timestamp alone is not sufficient. HDFS assigns a new ID to a rewritten file.
    """
    for name in (*_STRONG_FIELDS, *_HUGGING_FACE_FIELDS):
        if value := info.get(name):
            return "" if str(value).startswith("W/") else str(value).strip('"')
    if info.get("fileId") and info.get("modificationTime"):
        return f"{info['fileId']} {info['modificationTime']}"
    return ""


def version_digest(file: StoredFile, storage: Storage) -> bytes:
    """Return the digest that identifies the contents of a versioned file.

    Different files can have the same ETag, so the digest covers everything that selects the file.
    It omits a redirect's query string, which is usually a signature that differs for each request.
    """
    options = _without_credentials(decode_options(storage))
    options["client_kwargs"] = _without_credentials(options.get("client_kwargs") or {})
    origin = file.address, options, file.redirect.partition("?")[0]
    return digest_of(ascii((origin, file.version, file.size, file.encodings)).encode())


def _without_credentials(options: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in options.items() if name not in _CREDENTIALS}


def version_checksum(info: Mapping[str, Any]) -> int:
    """Return a checksum of a file's ETag or similar metadata, or 0 if the store provides none."""
    from hashlib import blake2b

    for name in (*_VERSION_FIELDS, *_TIME_FIELDS, *_HUGGING_FACE_FIELDS):
        if value := info.get(name):
            version = str(value).removeprefix("W/").strip('"').encode("utf-8", "surrogatepass")
            return int.from_bytes(blake2b(version, digest_size=7).digest(), "big")
    return 0
