"""Translates errors from remote stores into this library's exceptions.

URLs and options can contain credentials. All messages therefore pass through
:mod:`map_reduce.util.redaction`, and fsspec's exceptions are never chained as causes.
"""

from __future__ import annotations

import asyncio
import errno
import re
from collections.abc import Iterator, Mapping
from typing import Any

from map_reduce.errors import (
    CredentialsError,
    InputError,
    InputMissingError,
    InputUnreadableError,
    shortened,
)
from map_reduce.messages.splits import Storage
from map_reduce.readers.storage import s3, timeouts
from map_reduce.readers.storage.connections import decode_options
from map_reduce.readers.storage.hdfs import plain_message
from map_reduce.util import hints
from map_reduce.util.redaction import redact_store_error, redact_url
from map_reduce.util.retry_after import read_retry_after_s

_PUBLIC_OPTIONS = frozenset(("endpoint_url", "region_name", "profile", "project", "host", "port"))
"""Storage options that are not secret, and can appear in messages."""

_DATABASE_URL = re.compile(r"(sqlite|postgres(ql)?|mysql|mariadb)(\+\w+)?://")

_REASON = re.compile(r"\[Errno -?\d+\] [^'\")]+")


def describe_store_error(error: BaseException, storage: Storage, address: str = "") -> str:
    """Return the message of a store's error, with secrets redacted."""
    if is_timeout(error):
        return f"no answer within {timeouts.RESPONSE_S_MAX:g} s"
    if type(error).__name__ == "TooManyRedirects":
        return "too many redirects"
    text = " ".join(plain_message(error).split()) or type(error).__name__
    # The requests library wraps the real reason in a long message.
    if "Max retries exceeded" in text and (reason := _REASON.search(text)):
        return reason[0]
    return shortened(
        redact_store_error(text, address, _iter_option_secrets(decode_options(storage))), 300
    )


def _iter_option_secrets(options: Any) -> Iterator[str]:
    if isinstance(options, str):
        yield options
        # Also redact the bare token of a header such as "Bearer …".
        yield options.rpartition(" ")[2]
    elif isinstance(options, Mapping):
        for name, value in options.items():
            if name not in _PUBLIC_OPTIONS:
                yield from _iter_option_secrets(value)
    elif isinstance(options, list):
        for value in options:
            yield from _iter_option_secrets(value)


class FolderError(InputUnreadableError):
    """Raised if a URL refers to a folder rather than a file."""


def _http_status(error: BaseException | None) -> Any:
    """Return the HTTP status code of an exception, if it has one."""
    # gcsfs stores the status in ``code``.
    status = getattr(error, "status" if hasattr(error, "status") else "code", None)
    return status or getattr(getattr(error, "response", None), "status_code", None)


def is_timeout(error: BaseException) -> bool:
    """Return whether an error is a timeout. Each library has its own exception class for that."""
    return isinstance(error, asyncio.TimeoutError | TimeoutError) or "ReadTimeout" in repr(
        type(error)
    )


def is_connection_refused(error: BaseException) -> bool:
    """Return whether an error means that the connection was refused."""
    return getattr(error, "errno", 0) == errno.ECONNREFUSED or "Connection refused" in str(error)


def is_permanent(error: BaseException) -> bool:
    """Return whether an error is permanent, so that retrying the request cannot help."""
    status = _http_status(error)
    if type(status) is int and 400 <= status < 500:
        return status not in (408, 425, 429)
    kinds = FileNotFoundError | PermissionError | IsADirectoryError | NotADirectoryError
    return (
        isinstance(error, kinds | ImportError | TypeError | ValueError | NotImplementedError)
        or getattr(error, "errno", None) == errno.EINVAL
        or re.search("Credential|Redirect", type(error).__name__) is not None
    )


def file_deleted_error(path: str) -> InputMissingError:
    """Return the error for a file that was deleted after the job was submitted."""
    return InputMissingError(f"there is no file {path}, but it existed when the job was submitted")


def _access_hint(name: str) -> str:
    scheme = name.partition("://")[0].lower()
    machines = hints.describe_target_machines()
    if scheme == "hdfs":
        return f"Run kinit {machines}, or {hints.set_variable_hint('HADOOP_USER_NAME')}"
    passing = f"Pass credentials, as in Files({name!r}, storage_options={{…}})"
    if scheme.startswith("http"):
        return f"{passing}, or put a user name and password in ~/.netrc {machines}"
    hint = f"{passing}, or put them in the store's configuration {machines}"
    if scheme.startswith("s3"):
        return (
            f"{hint}, or {hints.set_variable_hint(*s3.KEY_VARIABLES)}; for public data pass "
            "storage_options={'anon': True}, or set FSSPEC_S3_ANON=true"
        )
    return (
        f"{hint}; if the store reads them from a variable NAME, {hints.set_variable_hint('NAME')}"
    )


def read_error(
    address: str,
    error: BaseException,
    storage: Storage,
    tries: int,
    expiry_statuses: tuple[int, ...] = (),
) -> InputError:
    """Return the error for a remote file that cannot be read.

    Args:
        expiry_statuses: the HTTP statuses that mean that the credentials have expired.
    """
    name = redact_url(address)
    status = _http_status(error)
    reason = describe_store_error(error, storage, address)
    code = s3.get_error_code(error)
    # Hugging Face's client converts a 401 response to FileNotFoundError.
    http_error = error.__cause__ if isinstance(error, FileNotFoundError) else error
    has_expired = _http_status(http_error) in expiry_statuses
    if has_expired or code in s3.BAD_CREDENTIALS or "Credential" in type(error).__name__:
        return CredentialsError(
            f"no access to {name!r}: {reason}. The credentials are missing, wrong or expired. "
            f"{_access_hint(name)}"
        )
    if isinstance(error, FileNotFoundError) or status in (404, 410):
        return InputMissingError(f"no file {name!r}")
    if code == "InvalidObjectState":
        return _permanent_error(
            f"{name!r} is archived, for example in Glacier. Restore it first, for example with "
            "aws s3api restore-object, or pass a pattern that does not match it"
        )
    if status == 407 or "Proxy" in type(error).__name__:
        return transient_error(
            f"cannot read {name!r} through the proxy: {reason}. Correct http_proxy or https_proxy, "
            "as in http://user:password@host:port, "  # pragma: allowlist secret
            "or add the server to no_proxy",
            reason,
        )
    if isinstance(error, PermissionError) or status in (401, 403):
        return _permanent_error(f"no access to {name!r}: {reason}. {_access_hint(name)}")
    if _DATABASE_URL.match(address):
        return _permanent_error(
            f"{name!r} is a database, not a file. For its rows, pass Sql(url, query)"
        )
    if is_permanent(error):
        return _permanent_error(
            f"cannot read {name!r}: {reason}. Correct the address, or its storage_options"
        )
    if wanted_s := read_retry_after_s(error):
        return transient_error(
            f"cannot read {name!r}: {reason}. The server asked to wait another {wanted_s:.0f} s, "
            f"but requests are retried for only {timeouts.TRIES_S_MAX:g} s; submit the job "
            "later",
            reason,
        )
    several = ", after several tries" if tries > 1 else ""
    return transient_error(
        f"cannot read {name!r}{several}: {reason}. Check the server, then submit the job again",
        reason,
    )


def _permanent_error(message: str) -> InputError:
    """Return the error for a file that a store permanently declines to send.

    The error's ``__cause__`` prevents the failure from being cached.
    """
    error = InputUnreadableError(message)
    error.__cause__ = PermissionError("the store has not sent the file")
    return error


def transient_error(
    message: str, reason: str = "the store's response was incomplete"
) -> InputError:
    """Return the error for a transient failure. Its ``__cause__`` lets another node retry."""
    error = InputUnreadableError(message)
    error.__cause__ = OSError(errno.EIO, reason)
    return error


def is_transient_error(error: InputError) -> bool:
    """Return whether an error concerns the store or the credentials rather than the file."""
    return isinstance(error, CredentialsError) or type(error.__cause__) is OSError
