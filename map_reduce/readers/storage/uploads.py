"""Prepares files in a store, which nobody sees until they are committed.

All functions raise what the library of the store raises. After an error, a file can be prepared
again (``RemoteStore.repeat``).
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from map_reduce.readers.storage import conditional_writes, hdfs
from map_reduce.readers.storage.s3 import S3Corrections
from map_reduce.readers.storage.store import RemoteStore

PIECE_BYTES = 8 << 20

PIECES_MAX = 9_000
"""The most pieces of one upload. S3 allows a few more; Google Cloud Storage has no limit."""

COPIED_PIECE_BYTES = 512 << 20
"""S3 copies so much in a few seconds."""


class PendingFile(Protocol):
    """A file that has yet to get its name."""

    def commit(self) -> None: ...

    def discard(self) -> None: ...


def upload(
    files: Any, path: Path, key: str, on_piece: Callable[[], object], **options: Any
) -> PendingFile:
    """Upload an entire file. ``on_piece`` is called before each piece, and can raise an error."""
    size = max(PIECE_BYTES, -(-path.stat().st_size // PIECES_MAX))
    file = files.open(key, "wb", block_size=size, autocommit=False, **options)
    files.transaction.files.remove(file)  # the caller commits it
    try:
        with open(path, "rb") as source:
            while data := source.read(size):
                on_piece()
                file.write(data)
        file.close()
    except BaseException:  # also after Ctrl-C, no incomplete file may appear
        file.discard()
        file.closed = True  # otherwise it would be written when it is garbage-collected
        raise
    pending: PendingFile = file
    return pending


def move(
    store: RemoteStore,
    source: str,
    key: str,
    size_bytes: int,
    on_piece: Callable[[], object],
    **options: Any,
) -> PendingFile:
    """Prepare another name for a file. Its bytes stay in the store, and the old name can stay.

    ``options`` are those of an upload to S3.
    """
    if isinstance(store.files, S3Corrections):
        return _S3Copy(store.files, source, key, size_bytes, on_piece, **options)
    return _QuickMove(store, source, key)


def abort_uploads(store: RemoteStore, folder: str, is_meant: Callable[[str], bool] = bool) -> None:
    """End the uploads to a folder of S3, so that nobody can commit them. ``is_meant`` gets their
    names."""
    if not isinstance(store.files, S3Corrections):
        return
    bucket, prefix, _ = store.files.split_path(f"{folder}/")
    send = partial(store.call, "call_s3", Bucket=bucket)
    page: Any = {"IsTruncated": True, "NextKeyMarker": ""}
    with conditional_writes.if_accepted():  # this needs rights of its own
        while page.get("IsTruncated"):
            page = send("list_multipart_uploads", Prefix=prefix, KeyMarker=page["NextKeyMarker"])
            for one in page.get("Uploads", ()):
                if is_meant(one["Key"].removeprefix(prefix)):
                    with contextlib.suppress(FileNotFoundError):  # it has just ended
                        send("abort_multipart_upload", Key=one["Key"], UploadId=one["UploadId"])


class _QuickMove:
    """One request renames a file in HDFS, or copies it inside a bucket of Google Cloud Storage."""

    def __init__(self, store: RemoteStore, source: str, key: str) -> None:
        self._files = store.files
        self._source = source
        self._key = key
        self._renames = store.address.partition("://")[0] in hdfs.SCHEMES

    def commit(self) -> None:
        if self._renames:
            self._files.makedirs(self._key.rpartition("/")[0], exist_ok=True)
            self._files.mv(self._source, self._key)
        else:
            self._files.cp_file(self._source, self._key)

    def discard(self) -> None:
        """Do nothing: the file still has only its old name."""


class _S3Copy:
    """A copy takes long in S3, so it is made as the pieces of an upload."""

    def __init__(
        self,
        files: Any,
        source: str,
        key: str,
        size_bytes: int,
        on_piece: Callable[[], object],
        **options: Any,
    ) -> None:
        self._files = files
        bucket, name, _ = files.split_path(key)
        started = files.call_s3("create_multipart_upload", Bucket=bucket, Key=name, **options)
        self._where = {"Bucket": bucket, "Key": name, "UploadId": started["UploadId"]}
        self._pieces: list[dict[str, Any]] = []
        copied = {"Bucket": bucket, "Key": files.split_path(source)[1]}
        try:
            for number, start in enumerate(range(0, size_bytes, COPIED_PIECE_BYTES), 1):
                on_piece()
                piece = {"CopySource": copied, "PartNumber": number}
                if size_bytes > COPIED_PIECE_BYTES:  # S3 refuses ranges of small objects
                    end = min(start + COPIED_PIECE_BYTES, size_bytes)
                    piece["CopySourceRange"] = f"bytes={start}-{end - 1}"
                result = files.call_s3("upload_part_copy", **self._where, **piece)["CopyPartResult"]
                self._pieces.append({"PartNumber": number, "ETag": result["ETag"]})
        except BaseException:
            self.discard()
            raise

    def commit(self) -> None:
        pieces = {"Parts": self._pieces}
        self._files.call_s3("complete_multipart_upload", **self._where, MultipartUpload=pieces)

    def discard(self) -> None:
        self._files.call_s3("abort_multipart_upload", **self._where)
