"""Stages files in a remote store, where they stay invisible until they are committed.

All functions propagate the exceptions of the store's library. After an error, a file can be staged
again (``RemoteStore.call_with_retries``).
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from map_reduce.readers.storage import conditional_writes, hdfs
from map_reduce.readers.storage.s3 import S3Mixin
from map_reduce.readers.storage.store import RemoteStore

CHUNK_BYTES = 8 << 20

CHUNKS_MAX = 9_000
"""Maximum number of parts per upload. S3 allows slightly more, and GCS has no limit."""

COPY_PART_BYTES = 512 << 20
"""Part size for a server-side copy. S3 copies this amount in a few seconds."""


class PendingFile(Protocol):
    """A staged file, which appears under its final name only when it is committed."""

    def commit(self) -> None: ...

    def discard(self) -> None: ...


def upload(
    files: Any, path: Path, key: str, on_part: Callable[[], object], **options: Any
) -> PendingFile:
    """Stage the upload of a file. ``on_part`` runs before each part, and can raise to abort."""
    size = max(CHUNK_BYTES, -(-path.stat().st_size // CHUNKS_MAX))
    file = files.open(key, "wb", block_size=size, autocommit=False, **options)
    # Remove the file from fsspec's transaction, because the caller commits it.
    files.transaction.files.remove(file)
    try:
        with open(path, "rb") as source:
            while data := source.read(size):
                on_part()
                file.write(data)
        file.close()
    except BaseException:
        # An incomplete file must never appear, even after Ctrl-C.
        file.discard()
        # Otherwise, the file would be written when it is garbage-collected.
        file.closed = True
        raise
    pending: PendingFile = file
    return pending


def move(
    store: RemoteStore,
    source: str,
    key: str,
    size_bytes: int,
    on_part: Callable[[], object],
    **options: Any,
) -> PendingFile:
    """Stage a server-side move or copy of a file to a new key. The source might remain.

    ``options`` are the same as for an S3 upload.
    """
    if isinstance(store.files, S3Mixin):
        return _S3Copy(store.files, source, key, size_bytes, on_part, **options)
    return _SingleRequestMove(store, source, key)


def abort_uploads(
    store: RemoteStore, folder: str, should_abort: Callable[[str], bool] = bool
) -> None:
    """Abort the multipart uploads in an S3 folder, so that they can no longer be committed.

    ``should_abort`` receives each upload's name, and returns whether to abort it.
    """
    if not isinstance(store.files, S3Mixin):
        return
    bucket, prefix, _ = store.files.split_path(f"{folder}/")
    send = partial(store.call, "call_s3", Bucket=bucket)
    page: Any = {"IsTruncated": True, "NextKeyMarker": ""}
    # These requests need separate permissions, which the user might not have.
    with conditional_writes.suppress_unsupported():
        while page.get("IsTruncated"):
            page = send("list_multipart_uploads", Prefix=prefix, KeyMarker=page["NextKeyMarker"])
            for one in page.get("Uploads", ()):
                if should_abort(one["Key"].removeprefix(prefix)):
                    # The upload might have finished in the meantime.
                    with contextlib.suppress(FileNotFoundError):
                        send("abort_multipart_upload", Key=one["Key"], UploadId=one["UploadId"])


class _SingleRequestMove:
    """A move that takes one request: a rename in HDFS, or a copy within a Google Cloud bucket."""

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
        """Do nothing, because the file has not been moved yet."""


class _S3Copy:
    """A server-side copy in S3. Copying is slow, so it is staged as a multipart upload."""

    def __init__(
        self,
        files: Any,
        source: str,
        key: str,
        size_bytes: int,
        on_part: Callable[[], object],
        **options: Any,
    ) -> None:
        self._files = files
        bucket, name, _ = files.split_path(key)
        started = files.call_s3("create_multipart_upload", Bucket=bucket, Key=name, **options)
        self._where = {"Bucket": bucket, "Key": name, "UploadId": started["UploadId"]}
        self._parts: list[dict[str, Any]] = []
        copied = {"Bucket": bucket, "Key": files.split_path(source)[1]}
        try:
            for number, start in enumerate(range(0, size_bytes, COPY_PART_BYTES), 1):
                on_part()
                part = {"CopySource": copied, "PartNumber": number}
                # S3 rejects a copy range if the source object is small.
                if size_bytes > COPY_PART_BYTES:
                    end = min(start + COPY_PART_BYTES, size_bytes)
                    part["CopySourceRange"] = f"bytes={start}-{end - 1}"
                result = files.call_s3("upload_part_copy", **self._where, **part)["CopyPartResult"]
                self._parts.append({"PartNumber": number, "ETag": result["ETag"]})
        except BaseException:
            self.discard()
            raise

    def commit(self) -> None:
        parts = {"Parts": self._parts}
        self._files.call_s3("complete_multipart_upload", **self._where, MultipartUpload=parts)

    def discard(self) -> None:
        self._files.call_s3("abort_multipart_upload", **self._where)
