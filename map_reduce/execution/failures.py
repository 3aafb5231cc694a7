"""Converts errors in user code into the failure reports that users see.

User code can raise any exception at any point. The execution code wraps all of these errors in
:class:`UserCodeFailure`, which identifies the function and the record or key that failed. Only
``attempt.run_attempt`` converts it into a :class:`~map_reduce.messages.Failure`::

    ZeroDivisionError: division by zero
      in map, at line 17 of /data/a.txt: 'a,b,c…'
      on node 127.0.0.1:9000, map task 3, attempt 1
      File "job.py", line 12, in map
        return 1 / 0

The traceback shows only the frames of user code and of the libraries that it calls, with source
lines if the file is on the node. Reports of attempts that crashed or were killed have the same
layout: first what happened, and then where.
"""

from __future__ import annotations

import pickle
from collections.abc import Sequence
from itertools import islice
from types import NoneType
from typing import Any, NamedTuple

from msgspec.structs import replace

from map_reduce.errors import (
    BadKeyError,
    BadRecordsError,
    CombineError,
    CounterError,
    CredentialsError,
    FunctionError,
    InputMissingError,
    MapReduceError,
    ReduceError,
    shortened,
)
from map_reduce.execution.diagnostics.error_causes import (
    Fault,
    SetUpAborted,
    classify,
    is_inline_interruption,
    is_rejected_batch,
    is_rejected_result,
)
from map_reduce.execution.diagnostics.error_frames import release_call_frames
from map_reduce.execution.diagnostics.error_text import (
    call_hint,
    exception_chain,
    explain_limit,
    format_attempt,
    format_causes,
    format_error,
    format_frames,
    format_group_members,
    sanitize_text,
)
from map_reduce.execution.diagnostics.failed_calls import (
    CALL_BYTES_MAX,
    SKIPPED_CALL_BYTES_MAX,
    pickle_call,
)
from map_reduce.execution.diagnostics.worker_health import HEALTH
from map_reduce.execution.step_failures import CallReport, KnownCrash
from map_reduce.messages.tally import BadRecord, Handover, Suspect
from map_reduce.messages.work import AttemptId, Cause, Failed, Failure
from map_reduce.pickling import PROCESS
from map_reduce.pickling.own_objects import link_error
from map_reduce.pickling.working_folder import restore_folder
from map_reduce.plan.labels import StepLabel
from map_reduce.util.job_local import is_in_script
from map_reduce.util.user_warnings import get_collected_warnings

WHERE_CHARACTERS_MAX = 300
ERROR_CHARACTERS_MAX = 500
FRAME_LINES_MAX = 6
DETERMINISTIC_ERRORS = (NameError, SyntaxError, CounterError)


class RecordLocation(NamedTuple):
    """Identifies a record or key, so that another attempt can find it (see ``messages.Suspect``).

    Attributes:
        call: the arguments of the user's function, if they are known.
    """

    phase: str
    position: int
    where: str
    record: str
    call: tuple[Any, Any] | None = None


class CallsMovedError(FunctionError):
    """Ends the calls for records that move to another node (``calls/held_calls.py``)."""

    def __init__(self, numbers: tuple[int, ...]) -> None:
        super().__init__("the calls cannot connect, and continue on another node")
        self.numbers = numbers


class OrderDependenceError(FunctionError):
    """A function's result provably depends on earlier items (``tracking/order_check.py``)."""


class CallsHandedOverError(FunctionError):
    """Ends the calls of a record whose next call needs a new worker.

    Args:
        postponed: the error that stops the run, unless the new worker succeeds.
        first_error: as in :class:`UserCodeFailure`, for that error.
    """

    def __init__(self, postponed: BaseException | None = None, first_error: str = "") -> None:
        super().__init__("the calls continue in a new worker")
        self.postponed = postponed
        self.first_error = first_error


class UserCodeFailure(Exception):
    """Raised when an attempt fails because of user code or the values that it returns.

    Args:
        kind: the error class to report, which identifies the function that failed.
        where: a location such as "in map, at line 17 of /data/a.txt: 'a,b,c…'", or "".
        headline: what happened. Defaults to the message of ``original``.
        original: the exception that user code raised, if any.
        location: the record or key that failed, if any.
        unpicklable: whether the failure is about a result that cannot be pickled.

    Attributes:
        step: the pipeline step that failed, if ``where`` names a step.
        items: a tuple with the item that this step received, or () if the item is unknown.
        level: the level of that item (``operations/record_steps.py``).
        is_whole: as in ``StepFailure``.
        is_additional_item: whether another item of the same batch of calls was skipped earlier.
        is_separated: whether the other items of the same record or key were kept.
        is_value: whether that item is a value of a fold or an aggregate.
        is_final: whether the record has used up the retries that the job allows.
        culprit: if the failure is inconclusive, the earlier one that can have broken the worker.
        call: the ``Suspect.call`` of the failure, once the attempt has determined it.
        record_number: the number in its split of the failed record, or of a batch's first record.
        handovers: in a step with call limits, the records whose calls continue in a new worker.
        first_error: the error of the record's first call, if a retry has raised another one.
        report: set if a fused step has found the failure itself.
        is_forbidden: whether the job skips only the failures of another step, which has a default.
    """

    def __init__(
        self,
        kind: type[MapReduceError],
        where: str,
        headline: str = "",
        original: BaseException | None = None,
        *,
        location: RecordLocation | None = None,
        unpicklable: bool = False,
    ) -> None:
        if getattr(type(original), "_is_about_column", False):
            # No record or key is to blame for an ``AmbiguousKeysError``.
            kind, where, headline, original, location = BadKeyError, "", str(original), None, None
        super().__init__(kind, where, headline, original)
        # Errors are wrapped as soon as they are caught, so this precedes the next call.
        restore_folder(original)
        # In inline mode, a debugger can need the variables, unless the run skips this failure.
        if not is_in_script():
            release_call_frames(original)
        self.kind = kind
        self.where = where
        self.headline = original.error if isinstance(original, KnownCrash) else headline
        is_own = isinstance(original, FunctionError) and is_rejected_result(original)
        if is_own or isinstance(original, OrderDependenceError):
            self.headline = str(original)
        self.original = original
        self.location = location
        self.unpicklable = unpicklable
        self.step: StepLabel | None = None
        self.items: tuple[Any, ...] = ()
        self.level = 0
        self.is_whole = False
        self.is_additional_item = False
        self.is_separated = False
        self.is_value = False
        # A retry could miss the proof of an order dependence.
        self.is_final = isinstance(original, KnownCrash | OrderDependenceError)
        self.culprit: UserCodeFailure | None = None
        self.call = ""
        self.record_number = -1
        self.handovers: Sequence[Handover] = ()
        self.first_error = ""
        self.report: CallReport | None = None
        self.is_forbidden = False

    def attribute_to_step(self, step: StepLabel | None) -> None:
        """Attribute the failure to a pipeline step, unless it already has a step."""
        if step is not None and self.step is None and self.kind is not BadRecordsError:
            detail = self.where.removeprefix("in reduce, ").removeprefix("from map, ")
            self.step = step
            self.where = f"in {step.text}{', ' if detail else ''}{detail}"

    @property
    def fault(self) -> Fault:
        """The possible cause of the error, such as the record or the node."""
        return classify(self.__cause__ if self.original is None else self.original)

    @property
    def is_out_of_memory(self) -> bool:
        """Whether user code failed with a MemoryError, directly or as a chained cause."""
        return any(isinstance(error, MemoryError) for error in exception_chain(self.original))

    @property
    def is_retried(self) -> bool:
        """Whether the task gets another attempt.

        That would be futile for errors with a headline, such as an invalid pair, for undefined
        names, and for exceptions such as SystemExit. After a rejected result, it would repeat the
        effects of a successful call.
        """
        error = self.original
        is_deterministic = (
            bool(self.headline)
            or not isinstance(error, Exception)
            or isinstance(error, DETERMINISTIC_ERRORS)
            or is_rejected_result(error)
            or PROCESS.is_lost_write(error)
        )
        return not self.is_final and (self.fault is not Fault.RECORD or not is_deterministic)

    @property
    def affects_whole_job(self) -> bool:
        """Whether skipping a record or key would not help."""
        if isinstance(self.original, CounterError) or self.fault is Fault.NODE or self.is_forbidden:
            return True
        if isinstance(self.original, SetUpAborted) or is_inline_interruption(self.original):
            return True
        # The function used a value that could not be sent to the worker.
        if isinstance(self.original, FunctionError) or PROCESS.is_lost_write(self.original):
            return True
        if HEALTH.is_declared(self.original) or is_rejected_batch(self.original):
            return True
        return self.location is None and not self.unpicklable and self.kind is not CombineError

    @property
    def is_skippable(self) -> bool:
        """Whether the attempt can continue without the failed record or key."""
        return not (self.is_out_of_memory or self.affects_whole_job)

    @property
    def frames(self) -> str:
        """The outermost frames of the traceback, with a newline before each line.

        The user's own function comes first, so only the libraries that it calls can be truncated.
        """
        lines = format_frames(getattr(self.original, "__traceback__", None))
        return sanitize_text("\n".join(["", *islice(lines, FRAME_LINES_MAX)]))

    def bad_record(self) -> BadRecord:
        """Return the description of the skipped record or key for the attempt's tally."""
        location = self.location or RecordLocation("", -1, self.where, "")
        error = shortened(self.headline or format_error(self.original), ERROR_CHARACTERS_MAX)
        where = shortened(location.where, WHERE_CHARACTERS_MAX)
        call = pickle_call(location.phase, location.call, SKIPPED_CALL_BYTES_MAX)
        return BadRecord(
            sanitize_text(where), sanitize_text(location.record), sanitize_text(error), call
        )

    def failed(self, attempt: AttemptId, node: str, advice: str = "") -> Failed:
        """Return the attempt's outcome, which specifies whether and where to retry the task."""
        if isinstance(self.original, SetUpAborted):
            return describe_set_up_failure(attempt, node, self.original.text, is_local=False)
        if HEALTH.is_inconclusive(self.original):
            return self._describe_broken_worker(attempt, node)
        if isinstance(self.original, CallsHandedOverError):
            return self._describe_handover(self.original, attempt, node)
        suspect = None
        fault = self.fault
        if self.location is not None:
            cause = "" if fault.is_temporary else type(self.original).__qualname__
            # The scheduler skips a record that fails twice, unless it has no position.
            can_blame = HEALTH.is_declared(self.original) or not self.affects_whole_job
            position = self.location.position if can_blame and fault is not Fault.NODE else -1
            suspect = Suspect(
                self.location.phase, position, self.bad_record(), cause, call=self.call
            )
        failure = self.failure(attempt, node, advice)
        if isinstance(self.original, CallsMovedError):
            failure = replace(failure, exception=b"")
            return Failed(
                failure, retry=True, disconnected=self.original.numbers, cause=Cause.DISCONNECTED
            )
        if HEALTH.is_declared(self.original):
            return self._describe_declaration(failure, suspect)
        return Failed(failure, retry=self.is_retried, suspect=suspect, is_local=fault.is_local)

    def _describe_handover(
        self, error: CallsHandedOverError, attempt: AttemptId, node: str
    ) -> Failed:
        """Return the outcome of a handover. It has an exception only if a failure is postponed."""
        if error.postponed is None:
            failure = replace(self.failure(attempt, node), exception=b"")
        else:
            stop = UserCodeFailure(
                self.kind, self.where, "", error.postponed, location=self.location
            )
            stop.first_error = error.first_error
            failure = stop.failure(attempt, node)
        return Failed(failure, retry=True, cause=Cause.HANDOVER, handovers=tuple(self.handovers))

    def _describe_declaration(self, failure: Failure, suspect: Suspect | None) -> Failed:
        """Return the outcome for a ``WorkerBrokenError``, which hands the record over."""
        number = self.record_number
        if suspect is not None:
            number = suspect.position if suspect.phase == "reduce" else number
            suspect = replace(suspect, cause=type(self.original).__name__)
        handovers = (HEALTH.describe_handover(number),)
        return Failed(
            failure, retry=True, suspect=suspect, cause=Cause.DECLARED_BROKEN, handovers=handovers
        )

    def _describe_broken_worker(self, attempt: AttemptId, node: str) -> Failed:
        """Return an outcome that blames the culprit, if it is known, as if it had crashed."""
        failed = Failed(self.failure(attempt, node), retry=True, cause=Cause.BROKEN_WORKER)
        culprit = self.culprit
        if culprit is None or (location := culprit.location) is None:
            return failed
        cause = type(culprit.original).__name__
        # A record that has declared its worker broken is owed a call in a new worker.
        sure = not (culprit.fault.is_temporary or HEALTH.is_declared(culprit.original))
        bad = culprit.bad_record()
        suspect = Suspect(location.phase, location.position, bad, cause, sure, culprit.call)
        return replace(failed, suspect=suspect, is_local=culprit.fault.is_local)

    def failure(self, attempt: AttemptId, node: str, advice: str = "") -> Failure:
        """Return a serializable report with the location, hints and traceback of the failure."""
        error = self.original
        lines = [self.headline or format_error(error)]
        if self.where:
            lines.append(f"  {self.where}")
        # A small job runs both phases in a single map task.
        if self.kind is ReduceError and attempt.phase == "map":
            attempt = replace(attempt, phase="map and reduce")
        lines.append(f"  {format_attempt(node, attempt)}")
        if self.first_error:
            lines.append(f"  this was a retry; an earlier call raised {self.first_error}")
        advice = advice or explain_limit(error)
        lines += [f"  {text}" for text in (advice, *_list_explanations(error)) if text]
        if error is not None:
            lines += call_hint(self.kind, error)
            lines += format_frames(error.__traceback__)
            lines += format_group_members(error)
            lines += format_causes(error)
        pickled_error = b"" if error is None else link_error(error, _pickle_error(error))
        call = b""
        if self.location is not None:
            call = pickle_call(self.location.phase, self.location.call, CALL_BYTES_MAX)
        return Failure(
            self.kind.__name__, sanitize_text("\n".join(lines)), pickled_error, call=call
        )


class ItemsAlreadyEmitted(Exception):
    """Raised when a skippable record fails after some of its items have already been emitted."""

    def __init__(self, failure: UserCodeFailure) -> None:
        super().__init__(failure)
        self.failure = failure


def _list_explanations(error: BaseException | None) -> list[str]:
    """Return messages that might explain an error.

    These are the ways in which this process differs from the script, and the attempt's warnings,
    which a failed job would otherwise not show.
    """
    texts = [text for _, text in get_collected_warnings()]
    explanation = PROCESS.explain(error)
    return texts if any(explanation in text for text in texts) else [explanation, *texts]


def _pickle_error(error: BaseException) -> bytes:
    from map_reduce.pickling import exceptions

    try:
        return exceptions.pickle_exception(error)
    except (ImportError, OSError, MemoryError):
        # Imports fail if the process is out of memory or file descriptors, so use plain pickle.
        is_plain = type(error).__module__ == "builtins" and all(
            type(value) in (str, int, NoneType) for value in error.args
        )
        return pickle.dumps(error) if is_plain else b""


def to_failure(error: MapReduceError, attempt: AttemptId, node: str) -> Failure:
    """Convert one of the library's own errors into a serializable failure."""
    return Failure(
        type(error).__name__, sanitize_text(f"{error}\n  {format_attempt(node, attempt)}")
    )


def describe_set_up_failure(attempt: AttemptId, node: str, text: str, is_local: bool) -> Failed:
    """Return the outcome for a failed ``per_worker`` function, which blames no record."""
    error, separator, frames = text.partition('\n  File "')
    message = f"{error}\n  {format_attempt(node, attempt)}{separator}{frames}"
    return Failed(Failure(FunctionError.__name__, message), retry=is_local, is_local=is_local)


def to_failed_outcome(error: MapReduceError, attempt: AttemptId, node: str) -> Failed:
    """Return the outcome of an attempt that raised one of the library's own errors."""
    is_local = classify_library_error(error).is_local
    return Failed(to_failure(error, attempt, node), retry=is_local, is_local=is_local)


def classify_library_error(error: MapReduceError) -> Fault:
    """Classify an error that occurred while reading input or loading functions."""
    fault = classify(error)
    cause = error.__cause__
    if fault is Fault.NODE or isinstance(error, CredentialsError):
        return Fault.NODE
    if isinstance(cause, OSError) and cause.errno is not None:
        return Fault.ENVIRONMENT
    # During unpickling, an AttributeError means that the node has another version of a package.
    if isinstance(cause, AttributeError):
        return Fault.NODE
    if isinstance(error, InputMissingError):
        return Fault.RESOURCE
    # Decompressors report a corrupt file with an OSError that has no errno.
    return fault if fault is Fault.RESOURCE else Fault.RECORD
