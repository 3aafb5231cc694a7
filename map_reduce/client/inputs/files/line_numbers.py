"""Decides whether a job needs the line numbers of its input."""

from __future__ import annotations

from types import FunctionType, MethodType

from map_reduce.analysis.bytecode import uses_argument
from map_reduce.job import Job

_INTROSPECTING = {"locals", "vars", "dir", "eval", "exec", "_getframe", "currentframe", "stack"}
"""Names of functions that can read variables without naming them."""


_ORIGIN = b"\x06origin"
"""The name ``origin`` with the length prefix that pickle and marshal write.

The prefix avoids matches inside longer strings.
"""


def uses_origins(job: Job, pickled: bytes) -> bool:
    """Return whether a job reports skipped records, or its pickled functions mention ``origin``."""
    return job.options.skip is not None or _ORIGIN in pickled


def needs_line_numbers(job: Job, pickled: bytes) -> bool:
    """Return whether a job needs line numbers. Computing them means reading a large file twice.

    Line numbers are needed if the map function's code may use its first argument, if the script's
    functions mention ``origin``, or if skipped records are reported. If any other code requests the
    origin, the worker counts the lines on demand.

    Args:
        pickled: the job's pickled functions, including everything that they use.
    """
    return uses_origins(job, pickled) or uses_key(job.map)


def uses_key(function: object) -> bool:
    """Return whether a map function may use its first argument, judging by its bytecode."""
    key_index = 0
    if isinstance(function, MethodType):
        function = function.__func__
        key_index = 1
    elif type(function).__module__ == "map_reduce.maps":
        function = type(function).__call__
        key_index = 1
    if not isinstance(function, FunctionType):
        return True
    code = function.__code__
    if code.co_argcount <= key_index or not _INTROSPECTING.isdisjoint(code.co_names):
        return True
    return uses_argument(code, code.co_varnames[key_index])
