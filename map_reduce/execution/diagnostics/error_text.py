"""Formats exceptions and user data for error messages.

A user's ``__str__`` or ``__repr__`` can raise anything, and can return a string of any length. The
functions in this module tolerate such errors, and truncate long strings. Tracebacks show only the
frames of user code and of the libraries that it calls.
"""

from __future__ import annotations

import linecache
import os
import re
from collections.abc import Iterator, Mapping
from types import CodeType, TracebackType
from typing import Any, TypeVar

from map_reduce import errors
from map_reduce.errors import (
    CombineError,
    MapError,
    MapReduceError,
    ReduceError,
    shortened,
)
from map_reduce.messages.work import AttemptId
from map_reduce.pickling.process_state import PROCESS
from map_reduce.util import hints
from map_reduce.util.environment import PACKAGE_FOLDER
from map_reduce.util.redaction import redact

_Error = TypeVar("_Error", bound=BaseException)

RECORD_CHARACTERS_MAX = 200
FRAMES_MAX = 12
_MESSAGE_CHARACTERS_MAX = 4000
_CAUSES_MAX = 3
_GROUP_MEMBERS_MAX = 5
_HINT_ATTRIBUTE = "_map_reduce_hint"
_EXECUTION_FOLDER = os.path.join(PACKAGE_FOLDER, "execution", "")
_STEP_FILES = {
    os.path.join(_EXECUTION_FOLDER, "operations", name)
    for name in ("fusion.py", "result_reader.py")
}
_FOLDING_FILES = {
    os.path.join(_EXECUTION_FOLDER, "pipeline", name) for name in ("folding.py", "associativity.py")
}
_RELAY_MODULES = (
    "pickle",
    "cloudpickle.cloudpickle",
    "contextlib",
    "concurrent.futures._base",
    "multiprocessing.pool",
)
"""Modules that only relay calls and data to user code, and are omitted from tracebacks."""
_TWO_VALUES = (
    r"a b|x y|p q|u v|v w|i j|m n|l r|xs ys|left right|lhs rhs|first second|old new"
    r"|(?:acc|accum|accumulator|prev) \w+|(\w+)[1aA] \1[2bB]"
    r"|s t|[ax] _|(?:total|best|result|running|merged) (?:n|x|num|number|value|item|cur|current)"
)
_SIGNATURE_HINTS: dict[type[MapReduceError], str] = {
    MapError: "map is called with two arguments, as in def map(number, item). For a list these "
    "are the index and the item, for a file the line number and the line, for a dict the key and "
    "the value",
    ReduceError: "reduce is called with two arguments, a key and the list of its values, as in "
    "lambda key, values: sum(values)",
    CombineError: "combine is called with two arguments, a key and a list of values, as in "
    "lambda key, values: sum(values)",
}


def has_operand_parameter_names(code: CodeType) -> bool:
    """Return whether a function's parameters are named like two operands, such as ``a, b``."""
    return re.fullmatch(_TWO_VALUES, " ".join(code.co_varnames[: code.co_argcount])) is not None


def call_hint(kind: type[MapReduceError], error: BaseException) -> Iterator[str]:
    """Yield a hint about the function's expected signature, if that is likely to help.

    It is likely to help if the call failed before the function's body ran, if reduce failed on the
    list of values (as ``a + b`` does), or if reduce has parameter names such as ``a, b``.
    """
    if type(error).__name__ == "BdbQuit":
        yield (
            '  functions run in processes without a terminal: with ServerInterface("inline") or '
            "MAP_REDUCE_ADDRESS=inline they run in your own process, where breakpoint() works. "
            "job.replay() repeats only the call that failed"
        )
    codes = [entry.tb_frame.f_code for entry in _walk_traceback(error.__traceback__)]
    files = [code.co_filename for code in codes]
    # A pipeline's steps have other signatures, so the hints do not apply to them.
    step_files = _STEP_FILES if kind is MapError else _STEP_FILES | _FOLDING_FILES
    is_step = not step_files.isdisjoint(files)
    if kind not in _SIGNATURE_HINTS or not files or is_step:
        return
    called = [code for code in codes if not code.co_filename.startswith(_EXECUTION_FOLDER)]
    hint = f"  {_SIGNATURE_HINTS[kind]}"
    if kind is not MapError:
        hint += (
            ". For a function of two values, write lambda key, values: "
            "functools.reduce(function, values), or use fold_by_key(function) in a pipeline"
        )
    if kind is not MapError and called and has_operand_parameter_names(called[0]):
        yield hint
    elif isinstance(error, TypeError):
        takes_a_value = kind is not MapError and len(called) == 1 and "list" in str(error)
        if files[-1].startswith(_EXECUTION_FOLDER) or takes_a_value:
            yield hint


def is_pair(item: Any) -> bool:
    return type(item) is tuple and len(item) == 2


def find_pair_hint(item: Any) -> str:
    """Return how to get rows instead of this pair, or "" if the item is not a pair.

    A worker does not know which step has made a pair, so the hint depends on the pair's shape.
    """
    if not is_pair(item):
        return ""
    if isinstance(item[1], list):
        return (
            "the item is a (key, items) pair, not a row. If it comes from group_by(key), replace "
            'that step with aggregate(key, total=("amount", reducers.sum)) or '
            "map_groups(key, lambda rows: rows[:2]), or continue with map_values(len)"
        )
    sides = [side for side in item if side is not None]
    if sides and all(isinstance(side, Mapping) for side in sides):
        return (
            "the item is a (left, right) pair, not a row. If it comes from a join, pass merge=True "
            "to join"
        )
    hint = (
        "the item is a (key, value) pair, not a row. Select its parts by position, as in "
        "sort(key=1) or map(lambda pair: pair[1])"
    )
    if type(item[1]) is int:
        hint += ". For rows of counts, write aggregate(key, count=reducers.count)"
    return hint


def exception_chain(error: BaseException | None) -> Iterator[BaseException]:
    """Yield the error, followed by a limited number of its chained causes or contexts."""
    for _ in range(_CAUSES_MAX + 1):
        if error is None:
            return
        yield error
        error = error.__cause__ or (None if error.__suppress_context__ else error.__context__)


def get_memory_hint(memory_mb_max: int) -> str:
    """Return a hint about what to do after a worker has run out of memory."""
    if memory_mb_max:
        return (
            f"the worker process can use {memory_mb_max} MiB; the limit is "
            "Options(memory_mb_max=…) or the node's MR_WORKER_MEMORY_MB_MAX, whichever is lower"
        )
    remedy = hints.more_memory_hint() or "use a machine with more memory"
    return f"{remedy}, or give the node fewer slots (MR_SLOTS)"


def explain_limit(error: BaseException | None) -> str:
    """Describe the limitation of workers that may have caused the error, or return ""."""
    for cause in exception_chain(error):
        if isinstance(cause, MemoryError):
            return get_memory_hint(PROCESS.memory_mb_max)
        if isinstance(cause, OSError) and type(number := getattr(cause, "errno", None)) is int:
            return PROCESS.file_limits.get(number, "")
        if PROCESS.is_lost_write(cause):
            from map_reduce.pickling.shared_views import SHARED_VIEW_HINT

            return SHARED_VIEW_HINT
    return ""


def format_attempt(node: str, attempt: AttemptId) -> str:
    return f"on node {node}, {attempt}"


def with_hint(error: _Error, hint: str) -> _Error:
    """Attach a hint to an error, which only :func:`format_error` shows.

    A traceback prints the original error as the cause of the job's error, so a hint in the original
    message would appear twice.
    """
    if hint:
        vars(error)[_HINT_ATTRIBUTE] = hint
    return error


def format_error(error: BaseException | None) -> str:
    """Format an error as ``ValueError: message``, even if its ``__str__`` raises."""
    kind = type(error)
    name = kind.__qualname__
    if kind.__module__ not in ("builtins", "__main__"):
        name = f"{kind.__module__}.{name}"
    try:
        text = str(error)
    except Exception as str_error:  # noqa: BLE001  a user's __str__ can raise anything
        text = f"(no message: __str__ raised {type(str_error).__name__})"
    if hint := getattr(error, "__dict__", {}).get(_HINT_ATTRIBUTE):
        text += f"; {hint}"
    notes = getattr(error, "__notes__", None)
    if isinstance(notes, list):
        text = "\n".join([text, *(note for note in notes if isinstance(note, str))])
    return shortened(f"{name}: {text}" if text else name, _MESSAGE_CHARACTERS_MAX)


def format_value(value: Any) -> str:
    """Return the truncated repr of a record, key or value, even if its ``__repr__`` raises."""
    return errors.shown(value, RECORD_CHARACTERS_MAX)


def describe_key(key: Any) -> str:
    """Describe a key for an error message, as in "key 'x'".

    The empty key of an ``aggregate`` without ``by`` gets a special description.
    """
    is_empty = type(key) is tuple and not key
    return "the group without a key" if is_empty else f"key {format_value(key)}"


def sanitize_text(text: str) -> str:
    """Redact secrets, and escape lone surrogates, which occur in names that are not valid UTF-8."""
    return redact(text).encode("utf-8", "backslashreplace").decode()


def user_frames(traceback: TracebackType | None) -> list[TracebackType]:
    """Return the traceback entries that are outside this library, outermost first."""
    return [
        entry
        for entry in _walk_traceback(traceback)
        if not entry.tb_frame.f_code.co_filename.startswith(PACKAGE_FOLDER)
        and entry.tb_frame.f_globals.get("__name__") not in _RELAY_MODULES
    ]


def format_frames(traceback: TracebackType | None) -> Iterator[str]:
    """Yield the lines of a traceback of user code, omitting the middle of a long traceback."""
    frames = user_frames(traceback)
    for index, entry in enumerate(frames):
        if FRAMES_MAX // 2 <= index < len(frames) - FRAMES_MAX // 2:
            if index == FRAMES_MAX // 2:
                yield f"  … {len(frames) - FRAMES_MAX} more frames …"
            continue
        code = entry.tb_frame.f_code
        line = entry.tb_lineno
        yield f'  File "{code.co_filename}", line {line}, in {code.co_name}'
        source = linecache.getline(code.co_filename, line, entry.tb_frame.f_globals).strip()
        if source:
            yield f"    {shortened(source, RECORD_CHARACTERS_MAX)}"


def _walk_traceback(traceback: TracebackType | None) -> Iterator[TracebackType]:
    while traceback is not None:
        yield traceback
        traceback = traceback.tb_next


def format_group_members(error: BaseException) -> Iterator[str]:
    """Yield a line for each of the first few exceptions in an exception group."""
    parts = getattr(error, "exceptions", ())
    if isinstance(parts, tuple):
        for part in parts[:_GROUP_MEMBERS_MAX]:
            if isinstance(part, BaseException):
                yield f"  one of them is {format_error(part)}"


def format_causes(error: BaseException) -> Iterator[str]:
    """Yield a line for each chained exception that led to ``error``."""
    seen = {id(error)}
    for _ in range(_CAUSES_MAX):
        cause = error.__cause__ or (None if error.__suppress_context__ else error.__context__)
        if cause is None or id(cause) in seen:
            return
        seen.add(id(cause))
        yield f"  {'caused by' if error.__cause__ else 'while handling'} {format_error(cause)}"
        error = cause
