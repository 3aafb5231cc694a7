"""Conditional writes and deletes for files in a remote store.

If a store does not support a condition, the request is sent again without it. All functions retry
their requests, and propagate the exceptions of the store's library.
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
"""Maximum number of files that S3 deletes in one request."""

_UNSUPPORTED_STATUSES = (400, 403, 405, 501)
"""HTTP statuses with which a store rejects an unsupported feature.

S3 also responds to ``If-Match`` with 403 if the user has no read permission.
"""


def write_if_version(store: RemoteStore, key: str, data: bytes, version: str | None) -> str:
    """Write a file if its current version is ``version``, and return the new version.

    If ``version`` is None, the file must not exist yet.

    Raises:
        FileExistsError: the condition does not hold.
    """
    write = partial(store.call, "pipe_file", key, data)
    if isinstance(store, S3Store):
        return strong_version(_send_if_version(write, version))
    # Older versions of fsspec have no ``mode`` argument.
    if version is None and "mode" in inspect.signature(store.files.pipe_file).parameters:
        write(mode="create")
    else:
        write()
    return ""


def delete_if_version(store: RemoteStore, key: str, version: str | None) -> None:
    """Delete a file; on S3, only if it has the given version. Raises like
    :func:`write_if_version`."""
    # An earlier try might have deleted the file, even though its response was lost.
    with contextlib.suppress(FileNotFoundError):
        if version and isinstance(store, S3Store):
            bucket, name, _ = store.files.split_path(key)
            send = partial(store.call, "call_s3", "delete_object", Bucket=bucket, Key=name)
            try:
                _send_if_version(send, version)
            except FileExistsError:
                # SeaweedFS also fails the condition if the file is missing. In that case, this call
                # raises FileNotFoundError.
                store.call("call_s3", "head_object", Bucket=bucket, Key=name)
                raise
        else:
            store.call("rm_file", key)


def _send_if_version(send: Callable[..., Any], version: str | None) -> Any:
    if version is None:
        return send_conditional_request(send, IfNoneMatch="*")
    try:
        return send_conditional_request(send, IfMatch=f'"{version}"')
    except FileExistsError:
        # Some stores compare ETags without their quotes.
        return send_conditional_request(send, IfMatch=version)


def send_conditional_request(send: Callable[..., Any], **condition: Any) -> Any:
    """Send a conditional request, and resend it unconditionally if the store rejects the feature.

    Returns the response. Raises the same errors as :func:`write_if_version`.
    """
    with suppress_unsupported():
        return send(**condition)
    return send()  # type: ignore[unreachable]


@contextlib.contextmanager
def suppress_unsupported() -> Iterator[None]:
    """Ignore errors in the ``with`` block that mean an S3 request is unsupported or forbidden.

    Raises FileExistsError if the request's condition does not hold.
    """
    try:
        yield
    except OSError as error:
        response = getattr(error.__cause__, "response", {})
        status = response.get("ResponseMetadata", {}).get("HTTPStatusCode")
        if status in (409, 412):
            raise FileExistsError("another program has just written there") from None
        if status not in _UNSUPPORTED_STATUSES:
            raise


def delete(
    store: RemoteStore,
    keys: Sequence[str],
    check: Callable[[], object] = bool,
    versions: Mapping[str, str] = {},
) -> None:
    """Delete the files that exist and match their ``versions``. Raises like
    :func:`write_if_version`.

    ``check`` is called before each batch, and can raise an exception to abort.
    """
    for start in range(0, len(keys), KEYS_MAX):
        check()
        batch = {key: versions.get(key) for key in keys[start : start + KEYS_MAX]}
        if not (isinstance(store, S3Store) and _delete_in_bulk(store, batch)):
            with ThreadPoolExecutor(THREADS, "map-reduce-save") as threads:
                list(threads.map(partial(delete_if_version, store), batch, batch.values()))


def _delete_in_bulk(store: RemoteStore, versions: Mapping[str, str | None]) -> bool:
    """Delete files with a single request, and return whether all were deleted.

    The ``rm`` method of s3fs is not used, because it ignores failures.
    """
    # Old versions of botocore raise this error for the ETag parameter.
    from botocore.exceptions import ParamValidationError

    objects = []
    for key, version in versions.items():
        bucket, name, _ = store.files.split_path(key)
        objects.append({"Key": name, "ETag": version} if version else {"Key": name})
    # If one ETag makes the whole request fail, the caller deletes the files one by one. That
    # fallback also tries each ETag in quotes.
    with contextlib.suppress(ParamValidationError, FileExistsError), suppress_unsupported():
        result = store.call("call_s3", "delete_objects", Bucket=bucket, Delete={"Objects": objects})
        return not result.get("Errors")
    return False
