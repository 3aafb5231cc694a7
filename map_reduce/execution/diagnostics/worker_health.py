"""Tracks whether an error can have broken this worker process.

After a lost database connection, an aborted transaction or a CUDA error, every later call that uses
the same connection or device fails too. Such a later failure is *inconclusive*: it says nothing
about its record. A map attempt then ends before that record, and releases the remaining ones. If
that is impossible, the attempt fails, and ``scheduling/jobs/retries.py`` decides what follows.
Either way, the node replaces the worker.

An inconclusive failure repeats calls, which can be paid. The loss of a connection is therefore not
enough: the function might reconnect, or open a connection for each call. Repeated errors that
do not say when the connection was lost can move a failed record, but never restart a task.
"""

from __future__ import annotations

import re

from map_reduce.execution.diagnostics.error_text import exception_chain
from map_reduce.pickling import PROCESS

_UNUSABLE = (
    r"transaction (is|was|has been) (aborted|rolled back)|aborted transaction"
    r"|InFailedSqlTransaction|TransactionManagementError|PendingRollbackError"
    r"|(connection|cursor) (is |already )+closed|the connection is lost|connection not available"
    r"|closed (database|connection|cursor)|database has been invalidated|Bad file descriptor"
    r"|no connection to the server|server has gone away|Communication link failure"
    r"|DP[IY]-\d+: not connected|^InterfaceError\s*\Z"
)
"""Errors that report an unusable connection, which any earlier failure can have left behind."""

_STICKY = (
    r"(CUDA|HIP|cuDNN|NCCL)[ _]?(runtime )?error"
    r"(?!.*(out.of.memory|alloc|invalid.(conf|arg|value)|not.supported|bad.param))"
    r"|device-side assert\b|illegal memory access"
)
"""GPU errors that persist for the rest of a process's life."""

_JUST_LOST = (
    r"terminating connection|server terminated abnormally|SSL (SYSCALL|connection)|reset by peer"
    r"|server during query|closed in the middle"
)
"""Errors that occur once per connection. They show that the call had a usable connection."""

_AMBIGUOUS = (
    r"closed the connection|lost connection|^not connected|BrokenPipeError"
    r"|connection (is |was |has been )?(closed|lost|dropped|broken|reset|not open)"
)
"""Errors that do not say when the connection was lost. They count only until a call succeeds."""

_RECONNECTING = r"(aiohttp|botocore|grpc|http|httpcore|httpx|pymongo|redis|requests|urllib)\d?\b"
"""Packages whose clients replace their lost connections."""

_DATA_ERRORS = {"AssertionError", "DataError", "IntegrityError", "LookupError", "ValueError"}
"""Base classes of errors that often quote the record, which can contain any text."""


def can_break_worker(error: BaseException | None) -> bool:
    """Return whether later calls in the same process can fail because of this error.

    An ambiguous error does not count, because it does not justify restarting a task.
    """
    return _find_pattern(error) not in (None, _AMBIGUOUS)


def _find_pattern(error: BaseException | None) -> str | None:
    """Return the pattern that matches the earliest recognized error in an exception's chain."""
    found = None
    for cause in exception_chain(error):
        kind = type(cause)
        if re.match(_RECONNECTING, str(kind.__module__)):
            break
        if any(base.__name__ in _DATA_ERRORS for base in kind.__mro__):
            continue
        text = "\n".join(part for part in (kind.__name__, *cause.args) if type(part) is str)
        for pattern in (_UNUSABLE, _STICKY, _JUST_LOST, _AMBIGUOUS):
            # Without a per_worker value, a connection rarely outlives its call.
            if (pattern is _AMBIGUOUS or isinstance(cause, OSError)) and not PROCESS.holds_values:
                break
            if re.search(pattern, text, re.IGNORECASE | re.MULTILINE):
                found = pattern
                break
    return found


class WorkerHealth:
    """The effect of failed calls on a process.

    Attributes:
        is_tracked: whether the attempt skips bad records, in a process that can be replaced.
        is_broken: whether an error can have broken the process.
        failures: the number of recorded failures.
    """

    def __init__(self) -> None:
        self.is_tracked = False
        self.is_broken = False
        self.failures = 0
        self._can_recover = True
        self._inconclusive: list[BaseException | None] = []

    def record_failure(
        self, error: BaseException | None, *, is_alone: bool = True, can_move: bool = True
    ) -> None:
        """Record a call's error.

        Args:
            is_alone: False if other calls are in progress.
            can_move: whether another worker can take the record without restarting the task.
        """
        pattern = _find_pattern(error) if self.is_tracked else None
        if pattern is _AMBIGUOUS and self._can_recover:
            if self.is_broken and is_alone and can_move:
                self._inconclusive.append(error)
            self.is_broken = True
        elif pattern not in (None, _JUST_LOST):
            is_explained = self.failures and pattern is _UNUSABLE
            if self.is_broken or is_explained or not is_alone:
                self.mark_inconclusive(error)
            self.is_broken = True
            self._can_recover = False
        self.failures += 1

    def mark_inconclusive(self, error: BaseException | None) -> None:
        """Make a failed call run again in another worker."""
        self._inconclusive.append(error)
        self.is_broken = True
        self._can_recover = False

    def record_success(self, earlier_failures: int) -> None:
        """Record a successful call, given the value of ``failures`` when it started.

        This refutes only ambiguous errors, because the call might not have used the
        connection or device.
        """
        if self._can_recover and earlier_failures == self.failures:
            self.is_broken = False

    def is_inconclusive(self, error: BaseException | None) -> bool:
        """Return whether another record can have caused this recorded error."""
        return id(error) in map(id, self._inconclusive)


HEALTH = WorkerHealth()
