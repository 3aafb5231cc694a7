"""Collects the records of an attempt whose failures need confirmation by other attempts.

Some errors, such as an OSError, can be caused by the record, the process or the node. If there is
no other node, a second try of the record confirms the failure, provided that the process still
works afterwards. Otherwise the attempt continues without the record, so that one pass finds all
such records, and then reports their identifiers. They are reported along with the output if probes
can confirm them (``map/probe.py``), and otherwise as a failure of the attempt.

The master decides which of them can be skipped (``scheduling/jobs/bad_record_evidence.py``).

A weak guess that the worker is broken needs confirmation too, before it restarts a task. The
attempt skips such records for now, and restarts only if no later call succeeds.
"""

from __future__ import annotations

from map_reduce.errors import MapReduceError
from map_reduce.execution.diagnostics.error_causes import Fault, is_connection_error
from map_reduce.execution.diagnostics.worker_health import HEALTH
from map_reduce.execution.failures import UserCodeFailure, to_failure
from map_reduce.messages.tally import UNCONFIRMED_FAILURES_MAX, Skipping
from map_reduce.messages.work import AttemptId, Failed, Rest, Unconfirmed
from map_reduce.pickling import PROCESS
from map_reduce.util.job_local import is_in_script

STREAK_MAX = 4
"""Maximum number of consecutive records that can fail on both of their tries.

After more failures, the cause is assumed to be the process rather than the records. The process may
have lost a connection, for example. Another attempt then retries the records in a new process.
"""

POSTPONED_MAX = 16
"""Number of consecutive inconclusive failures that confirm a weak guess about the worker."""

PROBED_MAX = 10_000
"""Maximum number of unconfirmed failures for which the attempt's output is kept.

With more failures, the node is probably the cause.
"""


class UnconfirmedRecords(Exception):
    """Raised when an attempt's output is missing records whose failures are unconfirmed.

    Attributes:
        first: the error of the first such record.
        doubtful: the identifiers of all such records. Empty if there are too many.
        is_local: whether any of the errors can depend on the node.
        disconnected: the numbers of the last few consecutive records with connection errors.
    """

    def __init__(
        self,
        first: UserCodeFailure | MapReduceError,
        doubtful: tuple[int, ...],
        is_local: bool,
        disconnected: tuple[int, ...] = (),
    ) -> None:
        super().__init__(first, doubtful, is_local)
        self.first = first
        self.doubtful = doubtful
        self.is_local = is_local
        self.disconnected = disconnected

    def failed(self, attempt: AttemptId, node: str, rest: Rest | None) -> Failed:
        """Return the attempt's outcome. ``rest`` describes the records that it released."""
        if isinstance(self.first, UserCodeFailure):
            failure = self.first.failure(attempt, node)
        else:
            failure = to_failure(self.first, attempt, node)
        return Failed(
            failure,
            retry=True,
            is_local=self.is_local,
            doubtful=self.doubtful,
            rest=rest,
            disconnected=self.disconnected,
        )


class UnconfirmedFailureTracker:
    """Tracks the unconfirmed failures of one attempt.

    Attributes:
        has_bad_file: whether a file was unreadable for a reason that can be transient.
        keeps_output: whether the output can be used if probes confirm the failures.
        culprit: the failure that is most likely to have broken the worker, should it be broken.
    """

    def __init__(self, skipping: Skipping) -> None:
        self._confirmed = frozenset(skipping.confirmed)
        self._has_other_nodes = skipping.has_other_nodes
        self._doubtful: dict[int, None] = {}
        # The numbers of the records to probe. They are collected only while the output is kept.
        self._numbers: set[int] = set()
        self._first: UserCodeFailure | MapReduceError | None = None
        self._is_local = False
        # The latest run of consecutive records with connection errors.
        self._disconnected = range(0)
        # The latest run of consecutive records that have failed twice.
        self._streak = range(0)
        # For each phase, the first few records that have failed twice since the last success.
        self._trailing: dict[str, list[tuple[int | str, UserCodeFailure, int]]] = {}
        self._has_results = False
        # The inconclusive failures that have been skipped since the last success.
        self._postponed: list[UserCodeFailure] = []
        # Whether a call has succeeded although the worker appeared to be broken.
        self._is_guess_refuted = False
        self.has_bad_file = False
        self.culprit: UserCodeFailure | None = None
        self.keeps_output = skipping.keeps_output

    def needs_second_try(self, record: tuple[str, int | str], fault: Fault) -> bool:
        """Return whether a second try within this attempt can confirm a record's failure."""
        # Only temporary errors are retried, because a retry repeats the cost and the side effects
        # of a bad record.
        is_unconfirmed = fault.is_temporary and hash(record) not in self._confirmed
        return is_unconfirmed and not (self._has_other_nodes or is_in_script())

    def record_success(self, phase: str) -> None:
        """Record a success, which shows that the process did not cause the earlier failures."""
        self._has_results = True
        self._trailing.pop(phase, None)

    def record_working_process(self) -> None:
        """Record that all of the user's functions have succeeded for a record or key."""
        self._has_results = True
        self._postponed.clear()
        self._is_guess_refuted |= HEALTH.needs_replacement

    def postpone_restart(self, failure: UserCodeFailure) -> bool:
        """Return whether to skip an inconclusive failure's record instead of restarting the task.

        Raises:
            UserCodeFailure: the first such failure, if too many have followed it.
        """
        if not (self._has_results and HEALTH.is_weak_guess(failure.original)):
            return False
        if not self._is_guess_refuted:
            self._postponed.append(failure)
        if len(self._postponed) >= POSTPONED_MAX:
            self.check_worker()
        return True

    def check_worker(self) -> None:
        """Raise the first postponed failure, unless a later success has refuted it."""
        if self._postponed:
            raise self._postponed[0]

    def is_confirmed_by_retry(
        self, phase: str, record: int | str, failure: UserCodeFailure, number: int
    ) -> bool:
        """Return whether a second failure of this record or key is enough to confirm it as bad."""
        fault = failure.fault
        if self._has_other_nodes or fault is not Fault.ENVIRONMENT:
            return fault is Fault.TEMPORARY and not self._has_other_nodes
        if len(trailing := self._trailing.setdefault(phase, [])) < STREAK_MAX:
            trailing.append((record, failure, number))
        first = self._streak.start if number == self._streak.stop else number
        self._streak = range(first, number + 1)
        return len(self._streak) <= STREAK_MAX

    def needs_other_process(self, fault: Fault) -> bool:
        """Return whether another process has to confirm a failure that no retry has confirmed."""
        # In inline mode, there is no other process that could confirm the failure.
        if is_in_script() or fault is Fault.RECORD:
            return False
        return fault is not Fault.RESOURCE or self._has_other_nodes

    def is_bad(
        self,
        record: tuple[str, int | str],
        fault: Fault,
        error: UserCodeFailure | MapReduceError,
        number: int | None = None,
    ) -> bool:
        """Return True if a failed record counts as bad, or False if it needs confirmation.

        Args:
            record: identifies the record in every attempt and on every node.
            number: the record's number within its split, or None for a key or a file.

        Raises:
            UserCodeFailure, MapReduceError: ``error`` itself, if the node has caused it.
            UnconfirmedRecords: there are too many unconfirmed failures.
        """
        if fault is Fault.NODE:
            raise error
        if not self.needs_other_process(fault):
            return True
        # The hash is stable across attempts, because all workers use the same hash seed.
        identifier = hash(record)
        self._doubtful[identifier] = None
        if number is None or len(self._doubtful) > PROBED_MAX:
            self.keeps_output = False
        elif self.keeps_output:
            self._numbers.add(number)
        if identifier in self._confirmed:
            return True
        self._first = self._first or error
        self._is_local = self._is_local or fault.is_local
        cause = error.original if isinstance(error, UserCodeFailure) else None
        if number is not None and is_connection_error(cause):
            first = self._disconnected.start if number == self._disconnected.stop else number
            self._disconnected = range(first, number + 1)[-STREAK_MAX:]
        if len(self._doubtful) > UNCONFIRMED_FAILURES_MAX:
            raise UnconfirmedRecords(self._first, (), is_local=True)
        return False

    @property
    def are_confirmed(self) -> bool:
        """Whether all records that the attempt has omitted are confirmed to be bad."""
        return self._first is None

    def check(self) -> None:
        """Raise UnconfirmedRecords if any omitted record is not confirmed to be bad."""
        if self._first is not None:
            raise UnconfirmedRecords(
                self._first, tuple(self._doubtful), self._is_local, tuple(self._disconnected)
            )

    def conclude(self, attempt: AttemptId, node: str) -> Unconfirmed | None:
        """Return the failures that probes must confirm before the output counts, or None.

        Raises:
            UnconfirmedRecords: there are unconfirmed failures that probes cannot confirm.
            UserCodeFailure: the attempt's last calls have failed in a worker that appears broken.
        """
        self.check_worker()
        for phase, trailing in self._trailing.items():
            can_probe = self.keeps_output and phase == "map"
            # Without probes, confirming a failure also reruns the good records. If some calls have
            # succeeded, a rerun is only worthwhile if a per-worker value might have broken since.
            if can_probe or not self._has_results or PROCESS.holds_values:
                for record, failure, number in trailing:
                    self.is_bad(
                        (phase, record), failure.fault, failure, number if can_probe else None
                    )
        try:
            self.check()
        except UnconfirmedRecords as error:
            if not self.keeps_output:
                raise
            return Unconfirmed(tuple(sorted(self._numbers)), error.failed(attempt, node, None))
        return None
