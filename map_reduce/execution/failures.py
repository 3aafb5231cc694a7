"""Describes errors in user code, for the author of the job.

User code can raise anything anywhere. So the inner code wraps every such error in one exception,
:class:`Stopped`, which says whose fault it is and at which record or key. Only
``attempt.run_attempt`` turns it into a :class:`~map_reduce.messages.Failure`::

    ZeroDivisionError: division by zero
      in map, at line 17 of /data/a.txt (counted from 0): 'a,b,c…'
      on node 127.0.0.1:9000, map task 3, attempt 1
      File "job.py", line 12, in map
        return 1 / 0

It shows only frames of user code and of libraries that user code calls, with source lines if the
file is on the node. The messages about attempts that did not end by themselves look alike: what
happened, and below it where.
"""

from __future__ import annotations

import io
import linecache
import os
import pickle
import sys
from collections.abc import Iterator
from traceback import clear_frames
from types import FrameType, NoneType, TracebackType
from typing import Any, NamedTuple

from map_reduce import errors
from map_reduce.errors import (
    CombineError,
    CounterError,
    FunctionError,
    InputMissingError,
    MapError,
    MapReduceError,
    ReduceError,
    shortened,
)
from map_reduce.execution.faults import Fault, classify
from map_reduce.messages.tally import BadRecord, Suspect
from map_reduce.messages.work import AttemptId, Failed, Failure
from map_reduce.pickling import HERE, PROTOCOL
from map_reduce.util.environment import PACKAGE_FOLDER
from map_reduce.util.lazy import Late
from map_reduce.util.redaction import redact

TYPE_CHECKING = False  # as in ``util/environment.py``

if TYPE_CHECKING:
    from map_reduce.pickling import exceptions, pickler
else:
    pickler = Late("map_reduce.pickling.pickler")
    exceptions = Late("map_reduce.pickling.exceptions")


# ------------------------------------------------------------------ errors of user code


RECORD_CHARACTERS_MAX = 200
WHERE_CHARACTERS_MAX = 300
ERROR_CHARACTERS_MAX = 500
FRAMES_MAX = 12
CERTAIN = (NameError, SyntaxError, CounterError)
_MESSAGE_CHARACTERS_MAX = 4000
_CAUSES_MAX = 3
_PARTS_MAX = 5
_HERE = os.path.join(os.path.dirname(__file__), "")
_MACHINERY = (
    PACKAGE_FOLDER,
    pickle.__file__,
)


class Spot(NamedTuple):
    """A record or key, so that it can be found again: see ``messages.Suspect``. ``call``: the
    arguments of the user's function, if known."""

    phase: str
    position: int
    where: str
    record: str
    call: tuple[Any, Any] | None = None


class Stopped(Exception):
    """The attempt ends because of user code or its results.

    Args:
        kind: whose fault it is.
        where: "in map, at line 17 of /data/a.txt: 'a,b,c…'", or "".
        headline: what happened; by default the text of ``original``.
        original: the exception that user code raised, if any.
        spot: the record or key at fault, if there is one.
        unpicklable: whether a result of user code does not pickle.
    """

    def __init__(
        self,
        kind: type[MapReduceError],
        where: str,
        headline: str = "",
        original: BaseException | None = None,
        *,
        spot: Spot | None = None,
        unpicklable: bool = False,
    ) -> None:
        super().__init__(kind, where, headline, original)
        self.kind = kind
        self.where = where
        self.headline = headline
        self.original = original
        self.spot = spot
        self.unpicklable = unpicklable

    @property
    def fault(self) -> Fault:
        """What can have caused the error: the record, or the node."""
        return classify(self.__cause__ if self.original is None else self.original)

    @property
    def is_out_of_memory(self) -> bool:
        """Whether user code needs more memory than its limit."""
        return any(isinstance(error, MemoryError) for error in _chain(self.original))

    @property
    def is_certain(self) -> bool:
        """Whether another try would certainly fail in the same way.

        True for invalid results of user code, for undefined names, and for exceptions that end
        programs.
        """
        error = self.original
        return bool(self.headline) or not isinstance(error, Exception) or isinstance(error, CERTAIN)

    @property
    def is_about_the_job(self) -> bool:
        """Whether leaving out a record or key would not help."""
        if isinstance(self.original, CounterError) or self.fault is Fault.NODE:
            return True
        if isinstance(self.original, FunctionError):  # it used a value that could not be sent
            return True
        return self.spot is None and not self.unpicklable and self.kind is not CombineError

    def bad_record(self) -> BadRecord:
        """Describe the record that is left out."""
        spot = self.spot or Spot("", -1, self.where, "")
        error = shortened(self.headline or said(self.original), ERROR_CHARACTERS_MAX)
        where = shortened(spot.where, WHERE_CHARACTERS_MAX)
        call = pickled_call(spot.phase, spot.call, SKIPPED_CALL_BYTES_MAX)
        return BadRecord(sendable(where), sendable(spot.record), sendable(error), call)

    def failed(self, attempt: AttemptId, node: str, advice: str = "") -> Failed:
        suspect, fault = None, self.fault
        if self.spot is not None:
            cause = "" if fault.is_temporary else type(self.original).__qualname__
            position = -1 if fault is Fault.NODE else self.spot.position
            suspect = Suspect(self.spot.phase, position, self.bad_record(), cause)
        failure = self.failure(attempt, node, advice)
        retry = fault is not Fault.RECORD or not self.is_certain
        return Failed(failure, retry=retry, suspect=suspect, is_local=fault.is_local)

    def failure(self, attempt: AttemptId, node: str, advice: str = "") -> Failure:
        """The failure as data, with everything that users need."""
        error = self.original
        lines = [self.headline or said(error)]
        if self.where:
            lines.append(f"  {self.where}")
        lines.append(f"  {on(node, attempt)}")
        lines += [f"  {told}" for told in (advice, HERE.explain(error)) if told]
        if error is not None:
            lines += _hint(self.kind, error)
            lines += _frames(error.__traceback__)
            lines += _parts(error)
            lines += _causes(error)
        shipped = b"" if error is None else _pickled(error)
        call = b""
        if self.spot is not None:
            call = pickled_call(self.spot.phase, self.spot.call, CALL_BYTES_MAX)
        return Failure(self.kind.__name__, sendable("\n".join(lines)), shipped, call=call)


def _pickled(error: BaseException) -> bytes:
    try:
        return exceptions.pickled(error)
    except (ImportError, OSError, MemoryError):  # for lack of files or memory, nothing is imported
        is_plain = type(error).__module__ == "builtins" and all(
            type(value) in (str, int, NoneType) for value in error.args
        )
        return pickle.dumps(error) if is_plain else b""


_CALLS: dict[type[MapReduceError], str] = {
    MapError: "map is called with two arguments, as in def map(number, item). For a list these "
    "are the index and the item, for a file the line number and the line, for a dict the key and "
    "the value",
    ReduceError: "reduce is called with two arguments, a key and the list of its values, as in "
    "lambda key, values: sum(values)",
    CombineError: "combine is called with two arguments, a key and a list of values, as in "
    "lambda key, values: sum(values)",
}


def _hint(kind: type[MapReduceError], error: BaseException) -> Iterator[str]:
    """Say how the function is called, if the call itself failed and nothing in the function ran; or
    if reduce failed on the list of values, as ``a + b`` does."""
    if type(error).__name__ == "BdbQuit":
        yield (
            "  functions run in processes without a terminal: job.replay() calls them in your "
            "process"
        )
    if isinstance(error, TypeError) and kind in _CALLS:
        files = [frame.f_code.co_filename for frame, _ in _walk(error.__traceback__)]
        own = [file for file in files if not file.startswith(_HERE)]
        takes_a_value = kind is not MapError and len(own) == 1 and "list" in str(error)
        if files and (files[-1].startswith(_HERE) or takes_a_value):
            yield f"  {_CALLS[kind]}"


def _chain(error: BaseException | None) -> Iterator[BaseException]:
    """The error, its cause or context, and so on."""
    for _ in range(_CAUSES_MAX + 1):
        if error is None:
            return
        yield error
        error = error.__cause__ or (None if error.__suppress_context__ else error.__context__)


def memory_advice(memory_mb_max: int) -> str:
    """Say what to do if memory has run out."""
    if memory_mb_max:
        return (
            f"the worker process can use {memory_mb_max} MiB; the limit is "
            "Options(memory_mb_max=…) or the node's MR_WORKER_MEMORY_MB_MAX, whichever is lower"
        )
    return "use a machine with more memory, or give its node fewer slots (MR_SLOTS)"


def let_go(error: BaseException | None) -> None:
    """Free the variables of the functions that ended with this error, so that there is memory to
    report it."""
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        clear_frames(error.__traceback__)
        error = error.__cause__ or error.__context__


def failure_of(error: MapReduceError, attempt: AttemptId, node: str) -> Failure:
    """Turn one of this library's own errors into data."""
    return Failure(type(error).__name__, sendable(f"{error}\n  {on(node, attempt)}"))


def failed_with(error: MapReduceError, attempt: AttemptId, node: str) -> Failed:
    """The outcome of an attempt that ended with one of this library's own errors."""
    is_local = classify_own(error).is_local
    return Failed(failure_of(error, attempt, node), retry=is_local, is_local=is_local)


def classify_own(error: MapReduceError) -> Fault:
    """Classify an error of reading input or of loading functions."""
    fault, cause = classify(error), error.__cause__
    if fault is Fault.NODE:
        return fault
    if isinstance(cause, OSError) and cause.errno is not None:
        return Fault.ENVIRONMENT
    if isinstance(cause, AttributeError):  # in unpickling: another version of a package
        return Fault.NODE
    if isinstance(error, InputMissingError) or str(error).startswith("no access to"):
        return Fault.RESOURCE
    # An OSError without a number is how decompressors report a damaged file.
    return fault if fault is Fault.RESOURCE else Fault.RECORD


def on(node: str, attempt: AttemptId) -> str:
    return f"on node {node}, {attempt}"


def said(error: BaseException | None) -> str:
    """``ValueError: its text``, as at the end of a traceback, even if its ``__str__`` fails."""
    kind = type(error)
    name = kind.__qualname__
    if kind.__module__ not in ("builtins", "__main__"):
        name = f"{kind.__module__}.{name}"
    try:
        text = str(error)
    except Exception as broken:  # noqa: BLE001  a user's __str__ can raise anything
        text = f"(it has no text: __str__ raised {type(broken).__name__})"
    notes = getattr(error, "__notes__", None)
    if isinstance(notes, list):
        text = "\n".join([text, *(note for note in notes if isinstance(note, str))])
    return shortened(f"{name}: {text}" if text else name, _MESSAGE_CHARACTERS_MAX)


def shown(value: Any) -> str:
    """The shortened repr of a record, key or value, even if its ``__repr__`` fails."""
    return errors.shown(value, RECORD_CHARACTERS_MAX)


def sendable(text: str) -> str:
    """Remove secrets, and replace lone surrogates, which occur in names that are not UTF-8."""
    return redact(text).encode("utf-8", "backslashreplace").decode()


def frames_of(traceback: TracebackType | None) -> list[tuple[FrameType, int]]:
    """The frames that are not this library's, outermost first, each with its line."""
    cloudpickle = getattr(sys.modules.get("cloudpickle.cloudpickle"), "__file__", "")
    return [
        (frame, line)
        for frame, line in _walk(traceback)
        if not frame.f_code.co_filename.startswith(_MACHINERY)
        and frame.f_code.co_filename != cloudpickle
    ]


def _frames(traceback: TracebackType | None) -> Iterator[str]:
    told = frames_of(traceback)
    for index, (frame, line) in enumerate(told):
        if FRAMES_MAX // 2 <= index < len(told) - FRAMES_MAX // 2:
            if index == FRAMES_MAX // 2:
                yield f"  … {len(told) - FRAMES_MAX} more frames …"
            continue
        code = frame.f_code
        yield f'  File "{code.co_filename}", line {line}, in {code.co_name}'
        source = linecache.getline(code.co_filename, line, frame.f_globals).strip()
        if source:
            yield f"    {shortened(source, RECORD_CHARACTERS_MAX)}"


def _walk(traceback: TracebackType | None) -> Iterator[tuple[FrameType, int]]:
    while traceback is not None:
        yield traceback.tb_frame, traceback.tb_lineno
        traceback = traceback.tb_next


def _parts(error: BaseException) -> Iterator[str]:
    """Yield the exceptions in an exception group."""
    parts = getattr(error, "exceptions", ())
    if isinstance(parts, tuple):
        for part in parts[:_PARTS_MAX]:
            if isinstance(part, BaseException):
                yield f"  one of them is {said(part)}"


def _causes(error: BaseException) -> Iterator[str]:
    seen = {id(error)}
    for _ in range(_CAUSES_MAX):
        cause = error.__cause__ or (None if error.__suppress_context__ else error.__context__)
        if cause is None or id(cause) in seen:
            return
        seen.add(id(cause))
        yield f"  {'caused by' if error.__cause__ else 'while handling'} {said(cause)}"
        error = cause


# ----------------------------------------------------------------------
# Failed calls of the user's functions, pickled so that they can be repeated elsewhere.


CALL_BYTES_MAX = 16 << 10
"""The limit for a call that ends its task. Longer ones are not sent."""

SKIPPED_CALL_BYTES_MAX = 1 << 10
"""The limit for a call whose record is left out: a job can have a hundred of these."""


class _BoundedFile(io.BytesIO):
    def __init__(self, bytes_max: int) -> None:
        super().__init__()
        self._bytes_max = bytes_max

    def write(self, data: Any, /) -> int:
        if self.tell() + len(data) > self._bytes_max:
            raise OverflowError
        return super().write(data)


def pickled_call(phase: str, arguments: tuple[Any, Any] | None, bytes_max: int) -> bytes:
    """Pickle ("map" or "reduce", arguments). Returns b"" if they are too long or do not pickle."""
    if arguments is None:
        return b""
    with _BoundedFile(bytes_max) as file:
        try:
            pickler.DataPickler(file, protocol=PROTOCOL).dump((phase, arguments))
        except Exception:  # noqa: BLE001  a user's __reduce__ can raise anything
            return b""
        return file.getvalue()
