"""Classifies exceptions by their possible cause: the record, or the node that ran the task.

A record must not be skipped just because it ran on a broken node. An error's classification
determines how much evidence is needed before its record counts as bad.
"""

from __future__ import annotations

import errno
import os
import re
import sys
from collections.abc import Iterator
from enum import IntEnum
from types import ModuleType, TracebackType
from typing import TypeVar

from map_reduce.pickling import PROCESS
from map_reduce.util.job_local import is_in_script

CHAIN_LENGTH_MAX = 100

_REJECTED_ATTRIBUTE = "_map_reduce_rejected_result"

_Error = TypeVar("_Error", bound=BaseException)

_NODE_ERRNOS = frozenset(
    (errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EMFILE, errno.ENFILE, errno.ENOBUFS)
)

_NODE_MESSAGES = re.compile(
    r"cannot open shared object file|undefined symbol|invalid ELF header|wrong ELF class"
    r"|\.so[.\d]*: (file too short|failed to map|cannot )|version `\w+_[\d.]+' not found|dlopen\("
    r"|[Cc]annot load library|No space left on device|Disk quota exceeded|Too many open files"
    r"|database or disk is full|can't start new thread|No usable temporary directory"
    r"|\(or one of its dependencies\)"
)
"""Messages that indicate a broken node, for libraries that raise errors without an errno."""

_RESOURCE_ERRORS = (
    FileNotFoundError,
    FileExistsError,
    IsADirectoryError,
    NotADirectoryError,
    PermissionError,
)

_RESOURCE_CLASSES = re.compile(
    r"CalledProcessError|ZoneInfoNotFound|OperationalError|Credential|ExecutableNotFound"
)

_RESOURCE_MESSAGES = re.compile(
    r"No such file or directory|Permission denied|unsupported locale|unknown encoding|CUDA"
)

_ALLOCATION_FAILURES = re.compile(r"(?i)out.?of.?memory|ALLOC_FAILED|Failed to allocate|\bOOM\b")
"""Matches the classes and messages with which GPU libraries report that a device is full."""

_CONNECTION_CLASSES = re.compile(r"Connect|Proxy|URLError|gaierror")

_CONNECTION_ERRNOS = (errno.ENETDOWN, errno.ENETUNREACH, errno.EHOSTUNREACH, errno.ETIMEDOUT)

_DAMAGED_DATA_CLASSES = ("BadGzipFile", "UnidentifiedImageError")

_ACCESS_DENIED = (401, 403, 407)

_KILLED_STATUSES = (-9, 137)
"""The exit status after SIGKILL, as Python and as a shell report it."""

_STATUS_ATTRIBUTES = ("returncode", "exit_code", "retcode")
"""The attributes in which subprocess, sh and plumbum report an exit status."""


class Fault(IntEnum):
    """The possible cause of an error. A chain of exceptions is classified by its highest value."""

    RECORD = 0
    """An error that would occur on every node, such as a ValueError."""

    TEMPORARY = 1
    """An OSError that does not depend on the node, such as an HTTP 404 or 503, or corrupt data.

    A second attempt can succeed.
    """

    RESOURCE = 2
    """A missing file, program or setting, which another node might have."""

    ENVIRONMENT = 3
    """A MemoryError or an unclassified OSError. Another process or another node can succeed."""

    NODE = 4
    """A problem of the node: it is missing a package, credentials, disk space or descriptors."""

    @property
    def is_local(self) -> bool:
        """Whether the task must be tried on every node before it fails."""
        return self >= Fault.RESOURCE

    @property
    def is_temporary(self) -> bool:
        """Whether another attempt on the same node can succeed."""
        return self in (Fault.TEMPORARY, Fault.ENVIRONMENT)


class SetUpAborted(BaseException):
    """Aborts an inline attempt after a ``per_worker`` function has failed.

    A worker would be terminated in this case, so user code must not be able to catch the error.
    """

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.text = text


def reject_result(error: _Error, *, is_batch: bool = False) -> _Error:
    """Mark an error as being about the outcome of a call that has succeeded, and return it.

    Such a call is never repeated, because its effects, such as inserted rows, have happened.

    Args:
        is_batch: whether only further calls could find out which records to skip.
    """
    vars(error)[_REJECTED_ATTRIBUTE] = is_batch
    return error


def is_rejected_result(error: BaseException | None) -> bool:
    """Return whether :func:`reject_result` has marked an error."""
    return _REJECTED_ATTRIBUTE in getattr(error, "__dict__", ())


def is_rejected_batch(error: BaseException | None) -> bool:
    """Return whether :func:`reject_result` has marked an error as being about a batch."""
    return bool(getattr(error, "__dict__", {}).get(_REJECTED_ATTRIBUTE))


def is_inline_interruption(error: BaseException | None) -> bool:
    """Return whether the error is an interruption, such as Ctrl-C, of an inline attempt."""
    return error is not None and is_in_script() and is_interruption(error)


def is_interruption(error: BaseException) -> bool:
    """Return whether an exception is Ctrl-C, a debugger's ``quit``, or a test's fail or skip."""
    if isinstance(error, Exception):
        return "bdb" in sys.modules and isinstance(error, sys.modules["bdb"].BdbQuit)
    # Compare the class by name to avoid importing asyncio, which few jobs need.
    is_cancelled = type(error).__name__ == "CancelledError"
    return not (is_cancelled or isinstance(error, SystemExit | GeneratorExit | SetUpAborted))


def classify(error: BaseException | None) -> Fault:
    """Classify an exception, taking its causes and the members of exception groups into account."""
    fault = Fault.RECORD
    for current, is_cause in _related_errors(error):
        current_fault = _classify_one(current)
        if current_fault is Fault.NODE and not is_cause:
            # User code caught the node's error and then raised another error, which the record
            # might have caused.
            current_fault = Fault.RESOURCE
        fault = max(fault, current_fault)
    return fault


def is_connection_error(error: BaseException | None) -> bool:
    """Return whether an error or one of its causes shows that a service was unreachable."""
    return any(
        _CONNECTION_CLASSES.search(type(cause).__name__)
        or (isinstance(cause, OSError) and cause.errno in _CONNECTION_ERRNOS)
        for cause, is_cause in _related_errors(error)
        if is_cause
    )


def is_allocation_failure(error: BaseException | None) -> bool:
    """Return whether an error or one of its causes reports too little main or GPU memory."""
    causes = [one for one, is_cause in _related_errors(error) if is_cause]
    # The messages of these errors often quote the record.
    return any(
        isinstance(one, MemoryError)
        or _ALLOCATION_FAILURES.search(f"{type(one).__name__} {_join_text_arguments(one)}")
        for one in causes
        if not (isinstance(one, ValueError | KeyError) or is_rejected_result(one))
    )


def is_file_error(error: BaseException) -> bool:
    """Return whether an error is an OSError about one file, which is missing or damaged."""
    if isinstance(error, _RESOURCE_ERRORS) or type(error).__name__ in _DAMAGED_DATA_CLASSES:
        return True
    # Pillow reports a truncated image as a plain OSError.
    last = _get_innermost_traceback(error.__traceback__)
    is_from_pillow = last is not None and last.tb_frame.f_globals.get("__package__") == "PIL"
    return is_from_pillow and isinstance(error, OSError)


def is_killed_child(error: BaseException | None) -> bool:
    """Return whether an error reports a child process's SIGKILL, and no timeout explains it."""
    related = [one for one, _ in _related_errors(error)]
    statuses = (vars(one).get(name) for one in related for name in _STATUS_ATTRIBUTES)
    if not any(type(status) is int and status in _KILLED_STATUSES for status in statuses):
        return False
    return not any("Timeout" in type(one).__name__ for one in related)


def _classify_one(error: BaseException) -> Fault:
    # The message quotes the result, which can contain any text.
    if is_rejected_result(error):
        return Fault.RECORD
    if isinstance(error, ImportError) or _is_incomplete_module(error):
        return Fault.NODE
    # The library's own functions set this mark if a record's call fails for a reason that would
    # affect every record, such as a lost database.
    if getattr(type(error), "_is_unskippable", False):
        return Fault.NODE
    # Ignore the messages of these errors, because they often quote the record, which can contain
    # any text.
    message = "" if isinstance(error, ValueError | KeyError) else _join_text_arguments(error)
    if isinstance(error, OSError) and error.errno is not None:
        # Unlike str(error), strerror does not include the file name.
        message = str(error.strerror)
        if error.errno in _NODE_ERRNOS:
            return Fault.NODE
    if _can_wrap_os_error(error) and _NODE_MESSAGES.search(message):
        return Fault.NODE
    if isinstance(error, _RESOURCE_ERRORS):
        return Fault.RESOURCE
    if isinstance(error, OSError):
        status = _http_status(error)
        is_response = status is not None and status not in _ACCESS_DENIED
        is_damaged = type(error).__name__ in _DAMAGED_DATA_CLASSES
        return Fault.TEMPORARY if is_response or is_damaged else Fault.ENVIRONMENT
    if isinstance(error, MemoryError):
        return Fault.ENVIRONMENT
    is_missing = (
        _RESOURCE_CLASSES.search(type(error).__name__)
        or _RESOURCE_MESSAGES.search(message)
        or _NODE_MESSAGES.search(message)
        or _is_missing_variable(error)
        or (isinstance(error, AttributeError) and isinstance(error.obj, ModuleType))
    )
    return Fault.RESOURCE if is_missing else Fault.RECORD


def _can_wrap_os_error(error: BaseException) -> bool:
    """Return whether libraries use this error's class to report operating system errors."""
    return isinstance(error, OSError | RuntimeError) or type(error).__name__ == "OperationalError"


def _is_incomplete_module(error: BaseException) -> bool:
    """Return whether a NameError can be due to a script module that failed to import here."""
    return isinstance(error, NameError) and bool(PROCESS.problems)


def _is_missing_variable(error: BaseException) -> bool:
    """Return whether the error is a KeyError for a missing environment variable."""
    last = _get_innermost_traceback(error.__traceback__)
    is_from_os = last is not None and last.tb_frame.f_globals is vars(os)
    return isinstance(error, KeyError) and is_from_os


def _join_text_arguments(error: BaseException) -> str:
    return " ".join(part for part in error.args if type(part) is str)


def _http_status(error: OSError) -> int | None:
    """Return the status code of an HTTPError from urllib or requests, or None for other errors."""
    attributes = vars(error)
    status = attributes.get("code") or getattr(attributes.get("response"), "status_code", None)
    return status if isinstance(status, int) else None


def _related_errors(error: BaseException | None) -> Iterator[tuple[BaseException, bool]]:
    """Yield ``(exception, is_cause)`` for the error and for each exception that led to it.

    ``is_cause`` is False for an exception that was merely being handled when the error occurred.
    """
    pending = [] if error is None else [(error, True)]
    seen: set[int] = set()
    while pending and len(seen) < CHAIN_LENGTH_MAX:
        current, is_cause = pending.pop()
        if id(current) in seen:
            continue
        seen.add(id(current))
        yield current, is_cause
        if current.__cause__ is not None:
            pending.append((current.__cause__, is_cause))
        elif (context := current.__context__) is not None:
            if not current.__suppress_context__:
                pending.append((context, is_cause and _is_reraised_as(current, context)))
            elif _classify_one(context) in (Fault.RESOURCE, Fault.NODE):
                # `raise … from None` must not hide that the node is missing something.
                pending.append((context, is_cause))
        if any(kind.__name__ == "BaseExceptionGroup" for kind in type(current).__mro__):
            pending += [(member, is_cause) for member in getattr(current, "exceptions", ())]


def _is_reraised_as(error: BaseException, handled: BaseException) -> bool:
    """Return whether ``error`` was raised deliberately in place of ``handled``.

    That is the case if the ``except`` block that caught ``handled`` raised the error with its own
    ``raise`` statement, or exited the program.
    """
    # Imported lazily, because few errors have a context.
    from map_reduce.analysis.bytecode import is_raise

    last = _get_innermost_traceback(error.__traceback__)
    caught = handled.__traceback__
    if isinstance(error, SystemExit) or last is None or caught is None:
        return True
    return last.tb_frame is caught.tb_frame and is_raise(last.tb_frame.f_code, last.tb_lasti)


def _get_innermost_traceback(traceback: TracebackType | None) -> TracebackType | None:
    while traceback is not None and traceback.tb_next is not None:
        traceback = traceback.tb_next
    return traceback
