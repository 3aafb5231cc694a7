"""Classifies exceptions by what can have caused them: the record, or the node that ran the task.

A record must not be skipped because of the node that it happened to run on. The class
of an error decides how much evidence is needed before its record counts as bad.
"""

from __future__ import annotations

import errno
import os
import re
import sys
from collections.abc import Iterator
from enum import IntEnum
from types import ModuleType, TracebackType

from map_reduce.errors import BadKeyError, InputTypeError, OutputError
from map_reduce.execution.error_text import user_frames
from map_reduce.pickling import PROCESS
from map_reduce.util.environment import PACKAGE_FOLDER
from map_reduce.util.job_local import is_in_script

CHAIN_LENGTH_MAX = 100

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
"""For libraries that report these faults without an error number."""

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

_DAMAGED_DATA_CLASSES = ("BadGzipFile", "UnidentifiedImageError")

_ACCESS_DENIED = (401, 403, 407)

_REJECTION_CLASSES = (TypeError, ValueError, BadKeyError, InputTypeError, OutputError)
"""KeyError is omitted, because a row without a column can be a service's error response."""


class Fault(IntEnum):
    """The possible cause of an error. In a chain of exceptions, the highest value counts."""

    RECORD = 0
    """The error would be the same everywhere, such as a ValueError."""

    TEMPORARY = 1
    """An OSError that does not depend on the node, such as a server's answer 404 or 503, or data
    that is damaged. A second attempt can succeed."""

    RESOURCE = 2
    """A file, program or setting is missing. Another node can have it."""

    ENVIRONMENT = 3
    """Any other OSError, or a MemoryError. Another process or another node can succeed."""

    NODE = 4
    """The node lacks a package, credentials, disk space or descriptors. No record is at fault."""

    @property
    def is_local(self) -> bool:
        """Whether the task must be tried on every node before it fails."""
        return self >= Fault.RESOURCE

    @property
    def is_temporary(self) -> bool:
        """Whether another attempt on the same node can succeed."""
        return self in (Fault.TEMPORARY, Fault.ENVIRONMENT)


class SetUpAborted(BaseException):
    """A ``per_worker`` function has failed in an attempt in the script. A worker would be ended, so
    user code must not catch this."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.text = text


def interrupts_script(error: BaseException | None) -> bool:
    """Whether this attempt runs in the script, and has to end because of an interruption."""
    return error is not None and is_in_script() and is_interruption(error)


def is_interruption(error: BaseException) -> bool:
    """Whether an exception is Ctrl-C, the debugger's ``quit``, or the verdict of a test runner."""
    if isinstance(error, Exception):
        return "bdb" in sys.modules and isinstance(error, sys.modules["bdb"].BdbQuit)
    is_cancelled = type(error).__name__ == "CancelledError"  # by name: few jobs load asyncio
    return not (is_cancelled or isinstance(error, SystemExit | GeneratorExit | SetUpAborted))


def is_rejection(error: BaseException | None) -> bool:
    """Whether this library raised the error because it cannot use a result, item or key.

    No user code is in the traceback of such an error. That is also true if the user's function is
    written in C, such as ``int``, but then the traceback ends at a call instead of a ``raise``.
    Errors that were passed to :func:`allow_retry` do not count.
    """
    from map_reduce.util.bytecode import is_raise  # late: few tasks fail

    if not isinstance(error, _REJECTION_CLASSES) or user_frames(error.__traceback__):
        return False
    if getattr(error, "_allows_retry", False) or (last := _innermost(error.__traceback__)) is None:
        return False
    code = last.tb_frame.f_code
    return code.co_filename.startswith(PACKAGE_FOLDER) and is_raise(code, last.tb_lasti)


def can_report_failure(result: object) -> bool:
    """Whether functions commonly return such a value to report a temporary failure."""
    is_empty = result is None or result is False or (type(result) is list and not result)
    return is_empty or isinstance(result, str | bytes | BaseException)


def allow_retry(error: Exception) -> Exception:
    """Mark and return the error for an unusable result that another call can correct."""
    vars(error)["_allows_retry"] = True
    return error


def classify(error: BaseException | None) -> Fault:
    """Classify an exception together with its causes and the members of its groups."""
    fault = Fault.RECORD
    for current, is_cause in _related_errors(error):
        current_fault = _classify_one(current)
        if current_fault is Fault.NODE and not is_cause:
            current_fault = Fault.RESOURCE  # a fallback failed, perhaps because of the record
        fault = max(fault, current_fault)
    return fault


def _classify_one(error: BaseException) -> Fault:
    if isinstance(error, ImportError) or _is_incomplete_module(error):
        return Fault.NODE
    # These messages often quote the record, which can contain any text.
    quotes_record = isinstance(error, ValueError | KeyError) or is_rejection(error)
    message = "" if quotes_record else _join_text_arguments(error)
    if isinstance(error, OSError) and error.errno is not None:
        message = str(error.strerror)  # without the file's name
        if error.errno in _NODE_ERRNOS:
            return Fault.NODE
    if _reports_os_errors(error) and _NODE_MESSAGES.search(message):
        return Fault.NODE
    if isinstance(error, _RESOURCE_ERRORS):
        return Fault.RESOURCE
    if isinstance(error, OSError):
        status = _http_status(error)
        is_answer = status is not None and status not in _ACCESS_DENIED
        is_damaged = type(error).__name__ in _DAMAGED_DATA_CLASSES
        return Fault.TEMPORARY if is_answer or is_damaged else Fault.ENVIRONMENT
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


def _reports_os_errors(error: BaseException) -> bool:
    """Whether libraries use this class to report errors of the operating system."""
    return isinstance(error, OSError | RuntimeError) or type(error).__name__ == "OperationalError"


def _is_incomplete_module(error: BaseException) -> bool:
    """Whether a name is missing because a module of the script could not be imported here."""
    return isinstance(error, NameError) and bool(PROCESS.problems)


def _is_missing_variable(error: BaseException) -> bool:
    """Whether ``os.environ`` raised the error."""
    last = _innermost(error.__traceback__)
    is_from_os = last is not None and last.tb_frame.f_globals is vars(os)
    return isinstance(error, KeyError) and is_from_os


def _join_text_arguments(error: BaseException) -> str:
    return " ".join(part for part in error.args if type(part) is str)


def _http_status(error: OSError) -> int | None:
    """The status in an HTTPError of urllib or requests."""
    attributes = vars(error)
    status = attributes.get("code") or getattr(attributes.get("response"), "status_code", None)
    return status if isinstance(status, int) else None


def _related_errors(error: BaseException | None) -> Iterator[tuple[BaseException, bool]]:
    """Yield the error and those that led to it, each with whether it is a cause of the error, and
    not only one that was being handled."""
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
                pending.append((context, is_cause and _replaces(current, context)))
            elif _classify_one(context) in (Fault.RESOURCE, Fault.NODE):  # raise … from None
                pending.append((context, is_cause))
        if any(kind.__name__ == "BaseExceptionGroup" for kind in type(current).__mro__):
            pending += [(member, is_cause) for member in getattr(current, "exceptions", ())]


def _replaces(error: BaseException, handled: BaseException) -> bool:
    """Whether the ``except`` block that caught ``handled`` raised the error with its own ``raise``
    statement, or ended the program."""
    from map_reduce.util.bytecode import is_raise  # late: few errors have a context

    last = _innermost(error.__traceback__)
    caught = handled.__traceback__
    if isinstance(error, SystemExit) or last is None or caught is None:
        return True
    return last.tb_frame is caught.tb_frame and is_raise(last.tb_frame.f_code, last.tb_lasti)


def _innermost(traceback: TracebackType | None) -> TracebackType | None:
    while traceback is not None and traceback.tb_next is not None:
        traceback = traceback.tb_next
    return traceback
