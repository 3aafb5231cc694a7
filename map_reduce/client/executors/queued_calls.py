"""Defines an executor's queued calls, and delivers their outcomes to the callers."""

from __future__ import annotations

import builtins
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent import futures
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from map_reduce.client.loops.job_status import SubmittedItems
from map_reduce.client.reporting.tracebacks import (
    USER_ERRORS,
    ShortTraceback,
    WorkerTraceback,
    remove_library_frames,
    replace_cell_file_names,
    with_short_traceback,
)
from map_reduce.errors import FunctionError, UserCodeError
from map_reduce.execution.loops.submitted_calls import PLAIN_TYPES, CallOutcome, SerializedCall
from map_reduce.shipping.items import unpickle
from map_reduce.system import signals

if TYPE_CHECKING:
    from map_reduce.client.loops.run import LoopRun
    from map_reduce.messages.history import PastJob


class BaseDispatcher:
    """Base class for dispatchers, which accept an executor's calls until closed or broken."""

    is_open = True
    serves_pool = False
    """Whether this dispatcher belongs to a ``Pool``, which handles Ctrl-C and script exit itself.
    """
    _threads: Sequence[threading.Thread] = ()
    _broken: Exception | None = None
    _clean_up_error: FunctionError | None = None

    def __init__(self) -> None:
        self.submitted = SubmittedItems()

    def check_clean_up(self) -> None:
        """Raise FunctionError, once, if the clean-up of a worker has failed."""
        if (error := self._clean_up_error) is not None:
            self._clean_up_error = None
            raise error

    def _finish(self, run: LoopRun) -> PastJob | None:
        """Finish a run, and keep the error of a clean-up for :meth:`check_clean_up`."""
        try:
            return run.finish()
        except FunctionError as error:
            self._clean_up_error = error
            return None

    @property
    def in_dispatcher_thread(self) -> bool:
        return threading.current_thread() in self._threads

    def check_open(self) -> None:
        if self._broken is not None:
            raise type(self._broken)(*self._broken.args)
        if not self.is_open:
            raise RuntimeError("cannot schedule new futures after shutdown")


class Recipient(Protocol):
    """Interface for an object, such as a future, that receives the outcomes of numbered calls.

    Attributes:
        allows_long_batches: False if each call should complete, or be cancellable, individually.
        waits_for_all: whether the outcomes are useful only once all have been received. Only then
            is even a small number of calls batched, since a slow call briefly delays its batch.
    """

    allows_long_batches: bool
    waits_for_all: bool

    def mark_running(self) -> bool:
        """Record that calls are about to be sent. Return False if they have been cancelled."""

    def cancel(self, first: int, count: int) -> None:
        """Record that ``count`` calls, starting at number ``first``, will never be sent."""

    def take(self, first: int, outcomes: Sequence[CallOutcome | BaseException]) -> None:
        """Accept the outcomes of consecutive calls, starting at number ``first``."""


class CallRange(NamedTuple):
    """Consecutive calls for one recipient, starting at its call number ``first``.

    ``chunk_length`` is the number of the user's items in each call.
    """

    recipient: Recipient
    first: int
    calls: Sequence[SerializedCall]
    chunk_length: int = 1

    @property
    def items(self) -> int:
        return len(self.calls) * self.chunk_length

    def slice(self, start: int, end: int | None = None) -> CallRange:
        return CallRange(
            self.recipient, self.first + start, self.calls[start:end], self.chunk_length
        )

    def fail(self, error: BaseException) -> None:
        self.recipient.take(self.first, [error] * len(self.calls))


class FutureRecipient:
    """A recipient that completes the future of a single call."""

    allows_long_batches = False
    waits_for_all = False

    def __init__(self, future: futures.Future[Any]) -> None:
        self._future = future
        self._short_result = None
        # Wrap ``result`` to hide its frames, for which IPython would print 16 lines. Subclassing
        # the future would change its type, and marking the exception would change the exception's
        # attributes.
        if hasattr(builtins, "__IPYTHON__"):
            self._short_result = with_short_traceback(future.result)
            future.result = self._short_result  # type: ignore[method-assign]

    def mark_running(self) -> bool:
        return self._future.set_running_or_notify_cancel()

    def cancel(self, first: int, count: int) -> None:
        self._future.cancel()
        # Despite its name, this call wakes any threads that are waiting for the cancelled future.
        self._future.set_running_or_notify_cancel()

    def take(self, first: int, outcomes: Sequence[CallOutcome | BaseException]) -> None:
        value, is_error = unpickle_outcome(outcomes[0])
        if is_error:
            self._future.set_exception(value)
        else:
            if self._future.result is self._short_result:
                # Remove the wrapper, because its reference cycle would keep the value alive.
                del self._future.result
            self._future.set_result(value)


class MapRecipient:
    """A recipient that collects the results of an executor's ``map``, without a future per call.

    Attributes:
        count: the number of calls submitted so far.
        classes: the classes of the calls' ``CodeBytes``. They are kept alive here, because results
            can be unpickled after the executor has shut down.
    """

    allows_long_batches = True
    waits_for_all = False

    def __init__(self) -> None:
        self.count = 0
        self.classes: set[type] = set()
        self._changed = signals.Condition()
        self._outcomes: dict[int, Sequence[CallOutcome | BaseException]] = {}
        self._is_abandoned = False

    def mark_running(self) -> bool:
        return not self._is_abandoned

    def cancel(self, first: int, count: int) -> None:
        self.take(first, [futures.CancelledError()] * count)

    def take(self, first: int, outcomes: Sequence[CallOutcome | BaseException]) -> None:
        with self._changed:
            if not self._is_abandoned:
                self._outcomes[first] = outcomes
                self._changed.notify()

    def results(self, deadline_s: float | None) -> Iterator[Any]:
        """Yield the results in order. If iteration stops early, the queued calls are cancelled."""
        wanted = 0
        try:
            while wanted < self.count:
                outcomes = self._await_outcomes(wanted, deadline_s)
                wanted += len(outcomes)
                if PLAIN_TYPES.issuperset(map(type, outcomes)):
                    yield from outcomes
                    continue
                with ShortTraceback():
                    for outcome in outcomes:
                        # Yield the result directly, so that no local variable keeps it alive.
                        yield _get_result(outcome)
        finally:
            with self._changed:
                self._is_abandoned = True
                self._outcomes = {}

    def _await_outcomes(
        self, first: int, deadline_s: float | None
    ) -> Sequence[CallOutcome | BaseException]:
        left_s = None if deadline_s is None else deadline_s - time.monotonic()
        with self._changed:
            if not self._changed.wait_for(lambda: first in self._outcomes, left_s):
                raise futures.TimeoutError
            return self._outcomes.pop(first)


def _get_result(outcome: CallOutcome | BaseException) -> Any:
    value, is_error = unpickle_outcome(outcome)
    if is_error:
        raise value
    return value


def unpickle_outcome(outcome: CallOutcome | BaseException) -> tuple[Any, bool]:
    """Unpickle a call's outcome, and return its value and whether that is a raised exception."""
    if type(outcome) is not tuple:
        if isinstance(outcome, USER_ERRORS):
            remove_library_frames(outcome)
        return outcome, isinstance(outcome, BaseException)
    data, traceback = outcome
    try:
        value, is_error = unpickle(data), bool(traceback)
    except (Exception, SystemExit) as error:  # noqa: BLE001  a user's class can raise anything
        value = UserCodeError(f"the outcome of the call cannot be unpickled here: {error!r}")
        value.__cause__ = error
        is_error = True
    if traceback:
        object.__setattr__(
            value, "__cause__", WorkerTraceback(replace_cell_file_names(traceback.rstrip()))
        )
    return value, is_error
