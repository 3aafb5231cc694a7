"""Turns an error in user code into the failure that the author of the job reads.

User code can raise anything anywhere. So the inner code wraps every such error in one exception,
:class:`UserCodeFailure`, which says whose fault it is and at which record or key. Only
``attempt.run_attempt`` turns it into a :class:`~map_reduce.messages.Failure`::

    ZeroDivisionError: division by zero
      in map, at line 17 of /data/a.txt: 'a,b,c…'
      on node 127.0.0.1:9000, map task 3, attempt 1
      File "job.py", line 12, in map
        return 1 / 0

It shows only frames of user code and of libraries that user code calls, with source lines if the
file is on the node. The messages about attempts that did not end by themselves look alike: what
happened, and below it where.
"""

from __future__ import annotations

import pickle
from itertools import islice
from traceback import clear_frames
from types import NoneType
from typing import Any, NamedTuple

from msgspec.structs import replace

from map_reduce.errors import (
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
from map_reduce.execution.error_causes import (
    Fault,
    SetUpAborted,
    can_report_failure,
    classify,
    interrupts_script,
    is_rejection,
)
from map_reduce.execution.error_text import (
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
from map_reduce.execution.failed_calls import CALL_BYTES_MAX, SKIPPED_CALL_BYTES_MAX, pickle_call
from map_reduce.execution.step_failures import StepLabel
from map_reduce.messages.tally import BadRecord, Suspect
from map_reduce.messages.work import AttemptId, Failed, Failure
from map_reduce.pickling import PROCESS
from map_reduce.pickling.own_objects import link_error
from map_reduce.util.user_warnings import warnings_so_far

WHERE_CHARACTERS_MAX = 300
ERROR_CHARACTERS_MAX = 500
FRAME_LINES_MAX = 6
DETERMINISTIC_ERRORS = (NameError, SyntaxError, CounterError)


class RecordLocation(NamedTuple):
    """Identifies a record or key, so that another attempt finds it again (``messages.Suspect``).

    Attributes:
        call: the arguments of the user's function, if known.
    """

    phase: str
    position: int
    where: str
    record: str
    call: tuple[Any, Any] | None = None


class UserCodeFailure(Exception):
    """The attempt ends because of user code or its results.

    Args:
        kind: whose fault it is.
        where: "in map, at line 17 of /data/a.txt: 'a,b,c…'", or "".
        headline: what happened; by default the text of ``original``.
        original: the exception that user code raised, if any.
        location: the record or key at fault, if there is one.
        unpicklable: whether a result of user code does not pickle.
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
        super().__init__(kind, where, headline, original)
        self.kind = kind
        self.where = where
        self.headline = headline
        self.original = original
        self.location = location
        self.unpicklable = unpicklable
        self.step: StepLabel | None = None  # of a pipeline, if ``where`` names it
        self.items: tuple[Any, ...] = ()  # the item that this step got, if that is known
        self.items_lost = 0  # how many other items were made from the record, at least
        self.is_further_item = False  # another item of its record or key was skipped before it
        self.is_separated = False  # the good items of its record or key have gone on
        self.is_final = False  # the function was called for the record as often as the job wants

    def name_step(self, step: StepLabel | None) -> None:
        """Say in which step of a pipeline this has happened, unless that is known already."""
        if step is not None and self.step is None and self.kind is not BadRecordsError:
            detail = self.where.removeprefix("in reduce, ").removeprefix("from map, ")
            self.step, self.where = step, f"in {step.text}{', ' if detail else ''}{detail}"

    @property
    def fault(self) -> Fault:
        """What can have caused the error: the record, or the node."""
        return classify(self.__cause__ if self.original is None else self.original)

    @property
    def is_out_of_memory(self) -> bool:
        """Whether user code needs more memory than its limit."""
        return any(isinstance(error, MemoryError) for error in exception_chain(self.original))

    @property
    def is_certain(self) -> bool:
        """Whether another try would certainly fail in the same way.

        True for results that this library rejects, for undefined names, and for exceptions that
        end programs. A retry would only repeat the side effects of the user's function.
        """
        error = self.original
        # The rejected item can be an earlier step's report of a temporary failure.
        can_be_temporary = any(map(can_report_failure, self.items))
        return (
            bool(self.headline)
            or (is_rejection(error) and not can_be_temporary)
            or not isinstance(error, Exception)
            or isinstance(error, DETERMINISTIC_ERRORS)
        )

    @property
    def affects_whole_job(self) -> bool:
        """Whether skipping a record or key would not help."""
        if isinstance(self.original, CounterError) or self.fault is Fault.NODE:
            return True
        if isinstance(self.original, SetUpAborted) or interrupts_script(self.original):
            return True
        if isinstance(self.original, FunctionError):  # it used a value that could not be sent
            return True
        return self.location is None and not self.unpicklable and self.kind is not CombineError

    @property
    def frames(self) -> str:
        """The lines of the outermost frames, each after a newline. Those of libraries that the
        user's function calls come later."""
        lines = format_frames(getattr(self.original, "__traceback__", None))
        return sanitize_text("\n".join(["", *islice(lines, FRAME_LINES_MAX)]))

    def bad_record(self) -> BadRecord:
        """Describe the record that is skipped."""
        location = self.location or RecordLocation("", -1, self.where, "")
        error = shortened(self.headline or format_error(self.original), ERROR_CHARACTERS_MAX)
        where = shortened(location.where, WHERE_CHARACTERS_MAX)
        call = pickle_call(location.phase, location.call, SKIPPED_CALL_BYTES_MAX)
        return BadRecord(
            sanitize_text(where), sanitize_text(location.record), sanitize_text(error), call
        )

    def failed(self, attempt: AttemptId, node: str, advice: str = "") -> Failed:
        """Return the outcome of the attempt, which says whether and where to try again."""
        if isinstance(self.original, SetUpAborted):
            return describe_set_up_failure(attempt, node, self.original.text, is_local=False)
        suspect = None
        fault = self.fault
        if self.location is not None:
            cause = "" if fault.is_temporary else type(self.original).__qualname__
            position = -1 if fault is Fault.NODE else self.location.position
            suspect = Suspect(self.location.phase, position, self.bad_record(), cause)
        failure = self.failure(attempt, node, advice)
        retry = not self.is_final and (fault is not Fault.RECORD or not self.is_certain)
        return Failed(failure, retry=retry, suspect=suspect, is_local=fault.is_local)

    def failure(self, attempt: AttemptId, node: str, advice: str = "") -> Failure:
        """Return the failure as data, with everything that users need."""
        error = self.original
        lines = [self.headline or format_error(error)]
        if self.where:
            lines.append(f"  {self.where}")
        if self.kind is ReduceError and attempt.phase == "map":  # a small job has only this task
            attempt = replace(attempt, phase="map and reduce")
        lines.append(f"  {format_attempt(node, attempt)}")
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


class ItemsEscaped(Exception):
    """A record that could be skipped has failed after some of its items had gone on."""

    def __init__(self, failure: UserCodeFailure) -> None:
        super().__init__(failure)
        self.failure = failure


def _list_explanations(error: BaseException | None) -> list[str]:
    """Return what can explain an error: the warnings, which a failed job does not raise, and in
    what this process differs from the script."""
    texts = [text for _, text in warnings_so_far()]
    explanation = PROCESS.explain(error)
    return texts if any(explanation in text for text in texts) else [explanation, *texts]


def _pickle_error(error: BaseException) -> bytes:
    from map_reduce.pickling import exceptions

    try:
        return exceptions.pickle_exception(error)
    except (ImportError, OSError, MemoryError):  # for lack of files or memory, nothing is imported
        is_plain = type(error).__module__ == "builtins" and all(
            type(value) in (str, int, NoneType) for value in error.args
        )
        return pickle.dumps(error) if is_plain else b""


def release_frames(error: BaseException | None) -> None:
    """Free the variables of the functions that ended with this error, so that there is memory to
    report it."""
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        clear_frames(error.__traceback__)
        error = error.__cause__ or error.__context__


def to_failure(error: MapReduceError, attempt: AttemptId, node: str) -> Failure:
    """Turn one of this library's own errors into data."""
    return Failure(
        type(error).__name__, sanitize_text(f"{error}\n  {format_attempt(node, attempt)}")
    )


def describe_set_up_failure(attempt: AttemptId, node: str, text: str, is_local: bool) -> Failed:
    """The outcome of an attempt in which a ``per_worker`` function failed. It blames no record."""
    headline, newline, details = text.partition("\n")
    message = f"{headline}\n  {format_attempt(node, attempt)}{newline}{details}"
    return Failed(Failure(FunctionError.__name__, message), retry=is_local, is_local=is_local)


def to_failed_outcome(error: MapReduceError, attempt: AttemptId, node: str) -> Failed:
    """The outcome of an attempt that ended with one of this library's own errors."""
    is_local = classify_library_error(error).is_local
    return Failed(to_failure(error, attempt, node), retry=is_local, is_local=is_local)


def classify_library_error(error: MapReduceError) -> Fault:
    """Classify an error of reading input or of loading functions."""
    fault = classify(error)
    cause = error.__cause__
    if fault is Fault.NODE or isinstance(error, CredentialsError):
        return Fault.NODE
    if isinstance(cause, OSError) and cause.errno is not None:
        return Fault.ENVIRONMENT
    if isinstance(cause, AttributeError):  # in unpickling: another version of a package
        return Fault.NODE
    if isinstance(error, InputMissingError):
        return Fault.RESOURCE
    # An OSError without a number is how decompressors report a damaged file.
    return fault if fault is Fault.RESOURCE else Fault.RECORD
