"""Prepares files in a store, which nobody sees until they are committed.

All functions raise what the library of the store raises.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Protocol

from map_reduce.readers.storage import hdfs, time_limits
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
    """Upload an entire file, and start again if HDFS refuses one of its blocks.

    ``on_piece`` is called before each piece, and can raise an error.
    """
    for pause_s in time_limits.PAUSES_S:
        try:
            return _upload_once(files, path, key, on_piece, **options)
        except Exception as error:
            if not hdfs.is_block_refused(error):
                raise
        time.sleep(pause_s)
    return _upload_once(files, path, key, on_piece, **options)


def _upload_once(
    files: Any, path: Path, key: str, on_piece: Callable[[], object], **options: Any
) -> PendingFile:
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


def abort_uploads(files: Any, folder: str) -> None:
    """Delete the pieces that killed programs have uploaded to a folder of S3."""
    if isinstance(files, S3Corrections):
        s3: Any = files
        bucket, prefix, _ = s3.split_path(folder)
        found = s3.call_s3("list_multipart_uploads", Bucket=bucket, Prefix=f"{prefix}/")
        for one in found.get("Uploads", ()):
            _abort(s3, {"Bucket": bucket, "Key": one["Key"], "UploadId": one["UploadId"]})


def _abort(files: Any, where: dict[str, str]) -> None:
    files.call_s3("abort_multipart_upload", **where)


class _QuickMove:
    """One request renames a file in HDFS, or copies it inside a bucket of Google Cloud Storage."""

    def __init__(self, store: RemoteStore, source: str, key: str) -> None:
        self._files, self._source, self._key = store.files, source, key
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
        _abort(self._files, self._where)
