"""Formats exceptions and user data for error messages.

A user's ``__str__`` or ``__repr__`` can raise anything, and can return a text of any length. The
functions here work all the same, and limit the length. Tracebacks show only the frames of user code
and of the libraries that it calls.
"""

from __future__ import annotations

import linecache
import os
import re
from collections.abc import Iterator
from types import CodeType, TracebackType
from typing import Any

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

RECORD_CHARACTERS_MAX = 200
FRAMES_MAX = 12
_MESSAGE_CHARACTERS_MAX = 4000
_CAUSES_MAX = 3
_GROUP_MEMBERS_MAX = 5
_EXECUTION_FOLDER = os.path.join(os.path.dirname(__file__), "")
_FUSION_FILE = os.path.join(_EXECUTION_FOLDER, "pipeline", "fusion.py")
_FOLDING_FILE = os.path.join(_EXECUTION_FOLDER, "pipeline", "folding.py")
_HELPING_MODULES = (
    "pickle",
    "cloudpickle.cloudpickle",
    "contextlib",
    "concurrent.futures._base",
    "multiprocessing.pool",
)
"""Their frames only pass calls and data between the library and the user's code."""
_TWO_VALUES = r"a b|x y|left right|acc \w+|(\w+)1 \1[2]"
_SIGNATURE_HINTS: dict[type[MapReduceError], str] = {
    MapError: "map is called with two arguments, as in def map(number, item). For a list these "
    "are the index and the item, for a file the line number and the line, for a dict the key and "
    "the value",
    ReduceError: "reduce is called with two arguments, a key and the list of its values, as in "
    "lambda key, values: sum(values)",
    CombineError: "combine is called with two arguments, a key and a list of values, as in "
    "lambda key, values: sum(values)",
}


def names_two_values(code: CodeType) -> bool:
    """Whether a function's arguments are named as people name two values of one kind."""
    return re.fullmatch(_TWO_VALUES, " ".join(code.co_varnames[: code.co_argcount])) is not None


def call_hint(kind: type[MapReduceError], error: BaseException) -> Iterator[str]:
    """Explain how the function is called, if that is likely to help.

    It is if the call itself failed and nothing in the function ran, or if reduce failed on the list
    of values, as ``a + b`` does, or if its arguments have such names.
    """
    if type(error).__name__ == "BdbQuit":
        yield (
            '  functions run in processes without a terminal: with ServerInterface("inline") or '
            "MAP_REDUCE_ADDRESS=inline they run in your own process, where breakpoint() works. "
            "job.replay() repeats only the call that failed"
        )
    codes = [entry.tb_frame.f_code for entry in _walk_traceback(error.__traceback__)]
    files = [code.co_filename for code in codes]
    is_step = (_FUSION_FILE if kind is MapError else _FOLDING_FILE) in files  # other arguments
    if kind not in _SIGNATURE_HINTS or not files or is_step:
        return
    called = [code for code in codes if not code.co_filename.startswith(_EXECUTION_FOLDER)]
    if kind is not MapError and called and names_two_values(called[0]):
        yield (
            f"  {_SIGNATURE_HINTS[kind]}. For a function of two values, write lambda key, values: "
            "functools.reduce(function, values)"
        )
    elif isinstance(error, TypeError):
        takes_a_value = kind is not MapError and len(called) == 1 and "list" in str(error)
        if files[-1].startswith(_EXECUTION_FOLDER) or takes_a_value:
            yield f"  {_SIGNATURE_HINTS[kind]}"


def exception_chain(error: BaseException | None) -> Iterator[BaseException]:
    """The error, its cause or context, and so on."""
    for _ in range(_CAUSES_MAX + 1):
        if error is None:
            return
        yield error
        error = error.__cause__ or (None if error.__suppress_context__ else error.__context__)


def memory_advice(memory_mb_max: int) -> str:
    """Explain what to do if memory has run out."""
    if memory_mb_max:
        return (
            f"the worker process can use {memory_mb_max} MiB; the limit is "
            "Options(memory_mb_max=…) or the node's MR_WORKER_MEMORY_MB_MAX, whichever is lower"
        )
    cure = hints.raise_memory() or "use a machine with more memory"
    return f"{cure}, or give the node fewer slots (MR_SLOTS)"


def explain_limit(error: BaseException | None) -> str:
    """Name the limit of this worker process that can have caused the error; "" if there is none."""
    for cause in exception_chain(error):
        if isinstance(cause, MemoryError):
            return memory_advice(PROCESS.memory_mb_max)
        if isinstance(cause, OSError) and type(number := getattr(cause, "errno", None)) is int:
            return PROCESS.file_limits.get(number, "")
    return ""


def format_attempt(node: str, attempt: AttemptId) -> str:
    return f"on node {node}, {attempt}"


def format_error(error: BaseException | None) -> str:
    """``ValueError: its text``, as at the end of a traceback, even if its ``__str__`` fails."""
    kind = type(error)
    name = kind.__qualname__
    if kind.__module__ not in ("builtins", "__main__"):
        name = f"{kind.__module__}.{name}"
    try:
        text = str(error)
    except Exception as str_error:  # noqa: BLE001  a user's __str__ can raise anything
        text = f"(no message: __str__ raised {type(str_error).__name__})"
    notes = getattr(error, "__notes__", None)
    if isinstance(notes, list):
        text = "\n".join([text, *(note for note in notes if isinstance(note, str))])
    return shortened(f"{name}: {text}" if text else name, _MESSAGE_CHARACTERS_MAX)


def format_value(value: Any) -> str:
    """The shortened repr of a record, key or value, even if its ``__repr__`` fails."""
    return errors.shown(value, RECORD_CHARACTERS_MAX)


def describe_key(key: Any) -> str:
    """Name a group, such as "key 'x'". The key of an ``aggregate`` without ``by`` is empty."""
    is_empty = type(key) is tuple and not key
    return "the group without a key" if is_empty else f"key {format_value(key)}"


def sanitize_text(text: str) -> str:
    """Remove secrets, and replace lone surrogates, which occur in names that are not UTF-8."""
    return redact(text).encode("utf-8", "backslashreplace").decode()


def user_frames(traceback: TracebackType | None) -> list[TracebackType]:
    """The entries of a traceback that are not this library's, outermost first."""
    return [
        entry
        for entry in _walk_traceback(traceback)
        if not entry.tb_frame.f_code.co_filename.startswith(PACKAGE_FOLDER)
        and entry.tb_frame.f_globals.get("__name__") not in _HELPING_MODULES
    ]


def format_frames(traceback: TracebackType | None) -> Iterator[str]:
    """Yield the lines of a traceback of user code. Of a long one, the middle is left out."""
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
    """Yield the exceptions in an exception group."""
    parts = getattr(error, "exceptions", ())
    if isinstance(parts, tuple):
        for part in parts[:_GROUP_MEMBERS_MAX]:
            if isinstance(part, BaseException):
                yield f"  one of them is {format_error(part)}"


def format_causes(error: BaseException) -> Iterator[str]:
    """Yield a line for each exception that led to this one."""
    seen = {id(error)}
    for _ in range(_CAUSES_MAX):
        cause = error.__cause__ or (None if error.__suppress_context__ else error.__context__)
        if cause is None or id(cause) in seen:
            return
        seen.add(id(cause))
        yield f"  {'caused by' if error.__cause__ else 'while handling'} {format_error(cause)}"
        error = cause
