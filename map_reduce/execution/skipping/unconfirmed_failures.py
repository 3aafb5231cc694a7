"""Collects the records of one attempt whose errors need confirmation by other attempts.

If a record raises an OSError, for example, the cause can be the record, the process or the node.
If there is no other node, a second try of the record confirms the error, provided that the process
still works afterwards. Otherwise the attempt continues without the record, so that one pass finds
all such records, and reports their identifiers: with its output if probes can confirm them
(``probe.py``), and else as a failure.
The master decides which of them can be skipped (``scheduling/jobs/bad_record_evidence.py``).
"""

from __future__ import annotations

from map_reduce.errors import MapReduceError
from map_reduce.execution.error_causes import Fault
from map_reduce.execution.failures import UserCodeFailure, to_failure
from map_reduce.messages.tally import DOUBTFUL_MAX, Skipping
from map_reduce.messages.work import AttemptId, Failed, Rest, Unconfirmed
from map_reduce.pickling import PROCESS
from map_reduce.util.job_local import is_in_script

STREAK_MAX = 4
"""If more neighbouring records fail twice, their process can be at fault, as with a connection that
it has lost. Then another attempt tries them in a new process."""

PROBED_MAX = 10_000
"""With more doubtful records, the node is probably at fault, so the output is not kept."""


class UnconfirmedRecords(Exception):
    """The attempt's output lacks records that are not known to be bad.

    Attributes:
        first: the error of the first such record.
        doubtful: the identifiers of all doubtful records; empty if there are too many.
        is_local: whether any of the errors can depend on the node.
    """

    def __init__(
        self, first: UserCodeFailure | MapReduceError, doubtful: tuple[int, ...], is_local: bool
    ) -> None:
        super().__init__(first, doubtful, is_local)
        self.first = first
        self.doubtful = doubtful
        self.is_local = is_local

    def failed(self, attempt: AttemptId, node: str, rest: Rest | None) -> Failed:
        """The attempt's outcome. ``rest``: the records that it has given back."""
        if isinstance(self.first, UserCodeFailure):
            failure = self.first.failure(attempt, node)
        else:
            failure = to_failure(self.first, attempt, node)
        return Failed(failure, True, is_local=self.is_local, doubtful=self.doubtful, rest=rest)


class DoubtfulRecords:
    """The doubtful records of one attempt.

    Attributes:
        has_bad_file: whether a file was not read for a reason that can pass.
        keeps_output: whether the output is of use if probes confirm the doubtful records.
    """

    def __init__(self, skipping: Skipping) -> None:
        self._confirmed = frozenset(skipping.confirmed)
        self._has_other_nodes = skipping.has_other_nodes
        self._doubtful: dict[int, None] = {}
        self._numbers: set[int] = set()  # of the doubtful records, while the output is kept
        self._first: UserCodeFailure | MapReduceError | None = None
        self._is_local = False
        self._streak = range(0)  # the latest neighbouring records that have failed twice
        # By phase, the first records that have failed twice since the last result.
        self._trailing: dict[str, list[tuple[int | str, UserCodeFailure, int]]] = {}
        self._has_results = False
        self.has_bad_file = False
        self.keeps_output = skipping.keeps_output

    def needs_second_try(self, record: tuple[str, int | str], fault: Fault) -> bool:
        """Whether a second try in this attempt can confirm the error of a record."""
        # Other errors get none: it would repeat the bill and the side effects of a bad record.
        is_open = fault.is_temporary and hash(record) not in self._confirmed
        return is_open and not (self._has_other_nodes or is_in_script())

    def note_result(self, phase: str) -> None:
        """Note that the process still works, so that it has not caused the failures so far."""
        self._has_results = True
        self._trailing.pop(phase, None)

    def confirms(
        self, phase: str, record: int | str, failure: UserCodeFailure, number: int
    ) -> bool:
        """Whether it is proof enough that the record or key of this number has failed twice."""
        fault = failure.fault
        if self._has_other_nodes or fault is not Fault.ENVIRONMENT:
            return fault is Fault.TEMPORARY and not self._has_other_nodes
        if len(trailing := self._trailing.setdefault(phase, [])) < STREAK_MAX:
            trailing.append((record, failure, number))
        first = self._streak.start if number == self._streak.stop else number
        self._streak = range(first, number + 1)
        return len(self._streak) <= STREAK_MAX

    def is_bad(
        self,
        record: tuple[str, int | str],
        fault: Fault,
        error: UserCodeFailure | MapReduceError,
        number: int | None = None,
    ) -> bool:
        """Whether a record that has failed counts as bad. If not, it needs confirmation.

        Args:
            record: identifies the record in every attempt, on every node.
            number: the record's number in its split; None for a key or a file.

        Raises:
            UserCodeFailure, MapReduceError: ``error``, if the node is at fault.
            UnconfirmedRecords: there are too many doubtful records.
        """
        if fault is Fault.NODE:
            raise error
        if is_in_script():  # there is no other process to try
            return True
        if fault is Fault.RECORD or (fault is Fault.RESOURCE and not self._has_other_nodes):
            return True
        identifier = hash(record)  # all worker processes have the same hash seed
        self._doubtful[identifier] = None
        if number is None or len(self._doubtful) > PROBED_MAX:
            self.keeps_output = False
        elif self.keeps_output:
            self._numbers.add(number)
        if identifier in self._confirmed:
            return True
        self._first = self._first or error
        self._is_local = self._is_local or fault.is_local
        if len(self._doubtful) > DOUBTFUL_MAX:
            raise UnconfirmedRecords(self._first, (), is_local=True)
        return False

    @property
    def are_confirmed(self) -> bool:
        """Whether all records that were passed over count as bad."""
        return self._first is None

    def check(self) -> None:
        """Raise UnconfirmedRecords if a record was passed over that does not count as bad."""
        if self._first is not None:
            raise UnconfirmedRecords(self._first, tuple(self._doubtful), self._is_local)

    def conclude(self, attempt: AttemptId, node: str) -> Unconfirmed | None:
        """Return what probes must confirm before the attempt's output counts, if anything.

        Raises:
            UnconfirmedRecords: probes cannot confirm it.
        """
        for phase, trailing in self._trailing.items():
            can_probe = self.keeps_output and phase == "map"
            # Without probes, good records run again. Only a value that can break is worth that.
            if can_probe or not self._has_results or PROCESS.holds_values:
                for record, failure, number in trailing:
                    self.is_bad(
                        (phase, record), failure.fault, failure, number if can_probe else None
                    )
        try:
            self.check()
        except UnconfirmedRecords as doubts:
            if not self.keeps_output:
                raise
            return Unconfirmed(tuple(sorted(self._numbers)), doubts.failed(attempt, node, None))
        return None
