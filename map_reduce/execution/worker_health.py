"""Tracks whether an error can have broken this worker process.

After a lost database connection, an aborted transaction or a CUDA error, every later call that uses
the same connection or device fails too. Such a later failure is *inconclusive*: it says nothing
about its record. A map attempt then ends before that record, and releases the remaining ones. If
that is impossible, the attempt fails, and ``scheduling/jobs/retries.py`` decides what follows.
Either way, the node replaces the worker.

A successful call does not prove that the worker has recovered, because it might not have used the
connection or device.
"""

from __future__ import annotations

import re

from map_reduce.execution.error_text import exception_chain
from map_reduce.pickling import PROCESS

_UNUSABLE = (
    r"transaction (is|was|has been) (aborted|rolled back)|aborted transaction|invalid transaction"
    r"|InFailedSqlTransaction|TransactionManagementError|PendingRollbackError"
    r"|(connection|cursor) (is |was |has been )?(already )?closed"
    r"|closed (database|connection|cursor)|database has been invalidated|Bad file descriptor"
)
"""Errors that report an unusable connection, which any earlier failure can have left behind."""

_BREAKING = (
    rf"{_UNUSABLE}|closed the connection|(lost|terminating) connection|server has gone away"
    r"|connection (is |was )?(lost|dropped|broken|reset|not open|not available)|not connected"
    r"|no connection to the server|SSL SYSCALL|Communication link failure|BrokenPipeError"
    r"|^InterfaceError\s*\Z|(CUDA|HIP|cuDNN|NCCL)[ _]?(runtime )?error(?!.*(out.of.memory|alloc))"
    r"|device-side assert|illegal memory access"
)
"""Errors that can persist for the rest of a process's life."""


def can_break_worker(error: BaseException | None) -> bool:
    """Return whether later calls in the same process can fail because of this error."""
    return _matches(_BREAKING, error)


def _matches(pattern: str, error: BaseException | None) -> bool:
    """Search the class names and messages in an exception's chain."""
    for cause in exception_chain(error):
        name = type(cause).__name__
        # These errors often quote the record, which can contain any text.
        if isinstance(cause, ValueError | LookupError) or name in ("IntegrityError", "DataError"):
            continue
        # Without a per_worker value, a socket rarely outlives its call.
        if isinstance(cause, OSError) and not PROCESS.holds_values:
            continue
        text = "\n".join(part for part in (name, *cause.args) if type(part) is str)
        if re.search(pattern, text, re.IGNORECASE):
            return True
    return False


class WorkerHealth:
    """The effect of failed calls on a process.

    Attributes:
        is_tracked: whether the attempt skips bad records, in a process that can be replaced.
        is_broken: whether an error that can break the process has occurred.
    """

    def __init__(self) -> None:
        self.is_tracked = False
        self.is_broken = False
        self._has_failed = False
        self._inconclusive: list[BaseException | None] = []

    def record_failure(self, error: BaseException | None, *, is_alone: bool = True) -> None:
        """Record a call's error. ``is_alone`` is False if other calls are in progress."""
        if self.is_tracked and can_break_worker(error):
            if self.is_broken or not is_alone or (self._has_failed and _matches(_UNUSABLE, error)):
                self._inconclusive.append(error)
            self.is_broken = True
        self._has_failed = True

    def is_inconclusive(self, error: BaseException | None) -> bool:
        """Return whether another record can have caused this recorded error."""
        return id(error) in map(id, self._inconclusive)


HEALTH = WorkerHealth()
