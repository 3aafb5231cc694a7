"""Tracks whether an error can have broken this worker process.

After a lost database connection, an aborted transaction or a CUDA error, every later call that uses
the same connection or device fails too. Such a later failure is *inconclusive*: it says nothing
about its record. A map attempt then ends before that record, and releases the remaining ones. If
that is impossible, the attempt fails, and ``scheduling/jobs/retries.py`` decides what follows.
Either way, the node replaces the worker.

    HEALTHY ──any failure──▶ TAINTED ──an ambiguous error──▶ SUSPECT ──a success──▶ TAINTED
    any of these ──an unusable connection or GPU──▶ BROKEN ──an observed rollback──▶ TAINTED
    any state ──a handover──▶ RETIRED

``symptoms.py`` guesses the events from errors, and ``_TRANSITIONS`` has the complete rules. An
inconclusive failure repeats a call, which can be paid. The loss of a connection is therefore not
enough: the function might reconnect, or open a connection for each call.

A record is *handed over* if its next call must run in a new process: either its function has
*declared* the worker broken by raising ``WorkerBrokenError``, or its last call has found its
connection unusable, and the record would otherwise be skipped or stop the run.

Each loop that calls user code passes a failure to :meth:`WorkerHealth.judge`, and matches on the
:class:`Verdict`. Code that only reports or forwards an error uses the read-only queries.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from map_reduce.execution.diagnostics.symptoms import (
    Diagnosis,
    Symptom,
    diagnose,
    diagnose_wrapped,
    find_declaration,
    is_aborted_transaction,
)
from map_reduce.messages.tally import Handover
from map_reduce.messages.work import LaneWork, MapWork, StartAttempt, WorkerChoice
from map_reduce.util.job_local import is_in_script

if TYPE_CHECKING:
    from map_reduce.execution.diagnostics.rollback_watch import RollbackWatch


class WorkerState(Enum):
    """How far a worker can be trusted. From ``SUSPECT`` on, it is replaced after its attempt."""

    HEALTHY = auto()

    TAINTED = auto()
    """A call has failed, and can have left a connection unusable."""

    SUSPECT = auto()
    """A connection was lost, and no call has succeeded since."""

    BROKEN = auto()
    """A connection or device is unusable. A call that succeeds might just not have used it."""

    RETIRED = auto()
    """The worker starts no further calls."""


class Verdict(Enum):
    """What follows from a failed call."""

    BLAME_RECORD = auto()
    """The failure counts against its record, which can be retried or skipped as usual."""

    REPEAT_ELSEWHERE = auto()
    """The failure is inconclusive, so the call runs again in another worker."""

    HAND_OVER = auto()
    """The record's next call needs a new process. The loop retires this one if the record moves."""

    FAIL = auto()
    """The attempt fails, because skipping the record would not help."""


class _Event(Enum):
    """An event other than a :class:`Symptom`."""

    SUCCESS = auto()
    ROLLBACK = auto()
    INCONCLUSIVE_FAILURE = auto()
    HANDOVER = auto()


class _Blame(Enum):
    """Whether a failure counts against its record, or against the worker."""

    RECORD = auto()
    WORKER = auto()

    RECORD_IF_ALONE = auto()
    """Against the worker if other calls are running, since any of them can be the cause."""

    WORKER_IF_CHEAP = auto()
    """Against the worker only if that neither restarts the task nor interrupts other calls."""


_HEALTHY, _TAINTED, _SUSPECT, _BROKEN, _RETIRED = WorkerState

_TRANSITIONS: dict[WorkerState, dict[Symptom | _Event, tuple[WorkerState, _Blame]]] = {
    _HEALTHY: {
        Symptom.NONE: (_TAINTED, _Blame.RECORD),
        Symptom.JUST_LOST: (_TAINTED, _Blame.RECORD),
        Symptom.AMBIGUOUS: (_SUSPECT, _Blame.RECORD),
        Symptom.UNUSABLE: (_BROKEN, _Blame.RECORD_IF_ALONE),
        Symptom.GPU: (_BROKEN, _Blame.RECORD_IF_ALONE),
        _Event.INCONCLUSIVE_FAILURE: (_BROKEN, _Blame.WORKER),
        _Event.HANDOVER: (_RETIRED, _Blame.WORKER),
    },
    _TAINTED: {
        Symptom.AMBIGUOUS: (_SUSPECT, _Blame.RECORD),
        Symptom.UNUSABLE: (_BROKEN, _Blame.WORKER),
        Symptom.GPU: (_BROKEN, _Blame.RECORD_IF_ALONE),
        _Event.INCONCLUSIVE_FAILURE: (_BROKEN, _Blame.WORKER),
        _Event.HANDOVER: (_RETIRED, _Blame.WORKER),
    },
    _SUSPECT: {
        Symptom.AMBIGUOUS: (_SUSPECT, _Blame.WORKER_IF_CHEAP),
        Symptom.UNUSABLE: (_BROKEN, _Blame.WORKER),
        Symptom.GPU: (_BROKEN, _Blame.WORKER),
        _Event.SUCCESS: (_TAINTED, _Blame.RECORD),
        _Event.INCONCLUSIVE_FAILURE: (_BROKEN, _Blame.WORKER),
        _Event.HANDOVER: (_RETIRED, _Blame.WORKER),
    },
    _BROKEN: {
        Symptom.AMBIGUOUS: (_BROKEN, _Blame.WORKER),
        Symptom.UNUSABLE: (_BROKEN, _Blame.WORKER),
        Symptom.GPU: (_BROKEN, _Blame.WORKER),
        _Event.ROLLBACK: (_TAINTED, _Blame.RECORD),
        _Event.HANDOVER: (_RETIRED, _Blame.WORKER),
    },
    _RETIRED: {
        Symptom.AMBIGUOUS: (_RETIRED, _Blame.WORKER),
        Symptom.UNUSABLE: (_RETIRED, _Blame.WORKER),
        Symptom.GPU: (_RETIRED, _Blame.WORKER),
    },
}
"""The next state and the blame for each event. Any other event changes nothing."""


class WorkerHealth:
    """The state of this process. Only a node's workers call :meth:`begin_attempt`.

    Attributes:
        is_tracked: whether the attempt skips bad records, in a process that can be replaced.
        handover: as in ``StartAttempt``.
        outgoing: the handover of a record that declares this worker broken, without its number.
        failures: the number of recorded failures.
        per_worker_values: this worker's ``per_worker`` values (``workers/values.py``).
    """

    def __init__(self) -> None:
        self.is_tracked = False
        self.handover: Handover | None = None
        self.outgoing = Handover(-1, is_declared=True)
        self.failures = 0
        self.per_worker_values: dict[Any, Any] = {}
        self._state = WorkerState.HEALTHY
        self._is_replaceable = False
        self._has_spare_calls = True
        self._has_call_limits = self._is_searching = False
        self._has_succeeded = self._has_attempt_succeeded = False
        # The class name of the last call's error, or "" if that call has succeeded. The class
        # itself would keep an inline script's objects from being finalized.
        self._last_error_name = ""
        self._inconclusive: list[BaseException | None] = []
        self._rollback_watch: RollbackWatch | None = None

    def begin_attempt(self, order: StartAttempt) -> None:
        """Adopt the rules of the worker's next attempt."""
        calls = order.work.calls if isinstance(order.work, MapWork | LaneWork) else None
        self._is_replaceable = order.worker is not WorkerChoice.FINAL
        self._has_spare_calls = calls is None or calls.has_spare_calls
        self.is_tracked = self._is_replaceable and order.skipping is not None
        self.handover = order.handover
        self._has_call_limits = calls is not None
        self._is_searching = order.skipping is not None and order.skipping.broken_workers > 0
        self._has_attempt_succeeded = False

    @property
    def needs_replacement(self) -> bool:
        return self._state not in (WorkerState.HEALTHY, WorkerState.TAINTED)

    @property
    def is_retired(self) -> bool:
        return self._state is WorkerState.RETIRED

    def _advance(self, event: Symptom | _Event) -> _Blame:
        self._state, blame = _TRANSITIONS[self._state].get(event, (self._state, _Blame.RECORD))
        return blame

    def judge(
        self,
        error: BaseException | None,
        *,
        counts: bool = True,
        is_fatal: bool = False,
        is_alone: bool = True,
        can_move: bool = True,
        is_last_chance: bool = False,
        calls_failed_here: int = 0,
    ) -> Verdict:
        """Return the verdict on a failed call, and update the worker's state.

        Args:
            counts: whether to record the failure. Each failure is recorded at most once, when it
                has become its record's outcome.
            is_fatal: whether the error would fail the attempt in any worker.
            is_alone: False if other calls are in progress.
            can_move: whether another worker can take the record without restarting the task.
            is_last_chance: whether the record has already declared a worker broken, and has no
                retry left.
            calls_failed_here: the number of the record's calls, if they have all failed in this
                worker, and the record may have one more in a new worker.
        """
        if self.is_declared(error):
            if not is_last_chance:
                return Verdict.HAND_OVER
            self._accept_declaration(error)
        elif calls_failed_here and self._needs_new_worker(error, calls_failed_here > 1):
            return Verdict.HAND_OVER
        if is_fatal:
            return Verdict.FAIL
        if counts:
            self._record_failure(error, is_alone=is_alone, can_move=can_move)
        return Verdict.REPEAT_ELSEWHERE if self.is_inconclusive(error) else Verdict.BLAME_RECORD

    def _record_failure(
        self, error: BaseException | None, *, is_alone: bool, can_move: bool
    ) -> None:
        has_rolled_back = self._stop_rollback_watch()
        symptom = self._diagnose(error).symptom
        aborted = self._find_aborted(error) if symptom is Symptom.UNUSABLE else []
        # A transaction that has started since the previous failure was not aborted by that failure.
        if aborted and has_rolled_back and self._state is _TAINTED:
            self._state = _HEALTHY
        blame = self._advance(symptom)
        if _is_closed(error, symptom) and self._can_be_stale(can_move):
            blame = _Blame.WORKER
        self.failures += 1
        self._last_error_name = type(error).__qualname__
        is_inconclusive = {
            _Blame.RECORD: False,
            _Blame.RECORD_IF_ALONE: not is_alone,
            _Blame.WORKER_IF_CHEAP: is_alone and can_move,
            _Blame.WORKER: True,
        }[blame]
        if is_inconclusive:
            self._inconclusive.append(error)
        elif aborted:
            # Imported lazily, because few errors abort a transaction.
            from map_reduce.execution.diagnostics.rollback_watch import RollbackWatch

            self._rollback_watch = RollbackWatch(aborted, partial(self._advance, _Event.ROLLBACK))

    def _can_be_stale(self, can_move: bool) -> bool:
        """Return whether to repeat a call that a failover can have failed in a healthy worker.

        The repeats end in a worker without an earlier success. With call limits, the record is
        handed over instead.
        """
        if self._has_call_limits or not self._has_succeeded:
            return False
        # Restarting a task would repeat its successful calls.
        return not self._has_attempt_succeeded or (can_move and not self._is_searching)

    def _find_aborted(self, error: BaseException | None) -> list[Callable[[], bool]]:
        # Imported lazily, because few errors concern a connection.
        from map_reduce.execution.diagnostics.connection_states import find_aborted

        return find_aborted(error, self.per_worker_values)

    def watch_thread(self) -> None:
        """Prepare for a call in the current thread, which is not the thread that judges it."""
        if (watch := self._rollback_watch) is not None:
            watch.watch_thread()

    def _stop_rollback_watch(self) -> bool:
        """Return whether the transaction that the last failure left aborted was rolled back."""
        watch, self._rollback_watch = self._rollback_watch, None
        if watch is None:
            return False
        watch.stop()
        return watch.has_rolled_back

    def _diagnose(self, error: BaseException | None) -> Diagnosis:
        # A function that raises WorkerBrokenError leaves nothing to guess.
        if not self.is_tracked or find_declaration(error):
            return Diagnosis(Symptom.NONE)
        diagnosis = diagnose_wrapped(error, self.per_worker_values)
        # Without a spare call, a false alarm would fail the run, so the error has to recur first.
        is_confirmed = self._has_spare_calls or type(error).__qualname__ == self._last_error_name
        if diagnosis.is_weak and not is_confirmed:
            return Diagnosis(Symptom.NONE)
        return diagnosis

    def mark_inconclusive(self, error: BaseException | None) -> None:
        """Make a failed call run again in another worker."""
        self._stop_rollback_watch()
        self._advance(_Event.INCONCLUSIVE_FAILURE)
        self._inconclusive.append(error)

    def record_success(self, earlier_failures: int) -> None:
        """Record a successful call, given the value of ``failures`` when it started."""
        self._has_succeeded = self._has_attempt_succeeded = True
        if earlier_failures and earlier_failures == self.failures:
            self._advance(_Event.SUCCESS)
            self._last_error_name = ""

    def is_inconclusive(self, error: BaseException | None) -> bool:
        """Return whether another record can have caused this recorded error."""
        return id(error) in map(id, self._inconclusive)

    def is_weak_guess(self, error: BaseException | None) -> bool:
        """Return whether only its text and a ``per_worker`` value implicate the worker."""
        return self._diagnose(error).is_weak

    def can_break_worker(self, error: BaseException | None) -> bool:
        """Return whether an error shows that later calls in this process can fail too.

        An ambiguous error does not count, because it does not justify restarting a task.
        """
        return self._diagnose(error).symptom in (Symptom.UNUSABLE, Symptom.GPU, Symptom.JUST_LOST)

    def is_declared(self, error: BaseException | None) -> bool:
        """Return whether an error declares this worker broken, and is not its record's outcome."""
        if not self._is_replaceable or is_in_script():
            return False
        declaration = find_declaration(error)
        return declaration is not None and not declaration._is_final

    def describe_handover(self, number: int) -> Handover:
        """Return the handover of the record that has declared this worker broken."""
        return replace(self.outgoing, number=number)

    def _accept_declaration(self, error: BaseException | None) -> None:
        """Let a ``WorkerBrokenError`` count against its record, and retire the worker."""
        declaration = find_declaration(error)
        assert declaration is not None
        # The mark is on the error, because a later attempt can restore it from a journal.
        declaration._is_final = True
        self.retire()

    def retire(self) -> None:
        """Record that a record is handed over to a new worker."""
        self._advance(_Event.HANDOVER)

    def _needs_new_worker(self, error: BaseException | None, was_retried: bool) -> bool:
        """Return whether the error of a record's last call can be due to this worker."""
        if not self._is_replaceable or is_in_script():
            return False
        if self.is_tracked:
            symptom = self._diagnose(error).symptom
            # An inconclusive failure is repeated anyway.
            _, blame = _TRANSITIONS[self._state].get(symptom, (None, _Blame.RECORD))
            is_lost = symptom is Symptom.AMBIGUOUS and was_retried
            return (_is_closed(error, symptom) or is_lost) and blame is not _Blame.WORKER
        symptom, is_weak = diagnose(error)
        return symptom not in (Symptom.NONE, Symptom.JUST_LOST) and not is_weak


def _is_closed(error: BaseException | None, symptom: Symptom) -> bool:
    """Return whether a call has found its connection closed, which no bad data explains."""
    return symptom is Symptom.UNUSABLE and not is_aborted_transaction(error)


HEALTH = WorkerHealth()
