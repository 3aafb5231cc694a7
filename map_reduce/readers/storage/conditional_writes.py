"""Writes and deletes files of a store on a condition.

A store that does not accept a condition gets the request again without it. All functions repeat
their requests, and raise what the library of the store raises.
"""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from map_reduce.readers.storage.file_status import strong_version
from map_reduce.readers.storage.store import RemoteStore, S3Store

THREADS = 8

KEYS_MAX = 1000
"""The most files that S3 deletes with one request."""

_NOT_ACCEPTED = (400, 403, 405, 501)
"""The answers to a feature that a store lacks. S3 answers ``If-Match`` with 403 if the user may not
read."""


def write_if(store: RemoteStore, key: str, data: bytes, version: str | None) -> str:
    """Write a file if it has this version, or for None if it is missing. Return its new version.

    Raises:
        FileExistsError: the condition does not hold.
    """
    write = partial(store.call, "pipe_file", key, data)
    if isinstance(store, S3Store):
        return strong_version(_send_if_version(write, version))
    if version is None and "mode" in inspect.signature(store.files.pipe_file).parameters:
        write(mode="create")  # older versions of fsspec lack it
    else:
        write()
    return ""


def delete_if(store: RemoteStore, key: str, version: str | None) -> None:
    """Delete a file, in S3 only if it has the given version. Raises as :func:`write_if`."""
    with contextlib.suppress(FileNotFoundError):  # the first answer can have been lost
        if version and isinstance(store, S3Store):
            bucket, name, _ = store.files.split_path(key)
            send = partial(store.call, "call_s3", "delete_object", Bucket=bucket, Key=name)
            try:
                _send_if_version(send, version)
            except FileExistsError:
                # SeaweedFS fails the condition for a missing file too. This call tells them apart.
                store.call("call_s3", "head_object", Bucket=bucket, Key=name)
                raise
        else:
            store.call("rm_file", key)


def _send_if_version(send: Callable[..., Any], version: str | None) -> Any:
    if version is None:
        return send_if(send, IfNoneMatch="*")
    try:
        return send_if(send, IfMatch=f'"{version}"')
    except FileExistsError:  # some stores compare an ETag without its quotes
        return send_if(send, IfMatch=version)


def send_if(send: Callable[..., Any], **condition: Any) -> Any:
    """Return the answer to a request with a condition. Raises as :func:`write_if`."""
    with if_accepted():
        return send(**condition)
    return send()  # type: ignore[unreachable]


@contextlib.contextmanager
def if_accepted() -> Iterator[None]:
    """Leave the block if S3 lacks or forbids its request. Raises as :func:`write_if`."""
    try:
        yield
    except OSError as error:
        response = getattr(error.__cause__, "response", {})
        status = response.get("ResponseMetadata", {}).get("HTTPStatusCode")
        if status in (409, 412):
            raise FileExistsError("another program has just written there") from None
        if status not in _NOT_ACCEPTED:
            raise


def delete(
    store: RemoteStore,
    keys: Sequence[str],
    check: Callable[[], object] = bool,
    versions: Mapping[str, str] = {},
) -> None:
    """Delete files, if they exist and have their ``versions``. Raises as :func:`write_if`.

    ``check`` is called before each batch, and can raise an error.
    """
    for start in range(0, len(keys), KEYS_MAX):
        check()
        batch = {key: versions.get(key) for key in keys[start : start + KEYS_MAX]}
        if not (isinstance(store, S3Store) and _delete_together(store, batch)):
            with ThreadPoolExecutor(THREADS, "map-reduce-save") as threads:
                list(threads.map(partial(delete_if, store), batch, batch.values()))


def _delete_together(store: RemoteStore, versions: Mapping[str, str | None]) -> bool:
    """Return whether one request has deleted all files. The ``rm`` of s3fs ignores failures."""
    from botocore.exceptions import ParamValidationError  # an old botocore knows no ETag here

    objects = []
    for key, version in versions.items():
        bucket, name, _ = store.files.split_path(key)
        objects.append({"Key": name, "ETag": version} if version else {"Key": name})
    # If the store fails the whole request for an ETag, single deletes also try it with quotes.
    with contextlib.suppress(ParamValidationError, FileExistsError), if_accepted():
        answer = store.call("call_s3", "delete_objects", Bucket=bucket, Delete={"Objects": objects})
        return not answer.get("Errors")
    return False
