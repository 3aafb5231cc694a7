"""Decides whether a job needs the numbers of its input lines."""

from __future__ import annotations

from types import FunctionType, MethodType

from map_reduce.job import Job
from map_reduce.util.bytecode import uses_argument

_INTROSPECTING = {"locals", "vars", "dir", "eval", "exec", "_getframe", "currentframe", "stack"}
"""Names of functions that can read variables without naming them."""


_ORIGIN = b"\x06origin"
"""That name as pickle and marshal write it, after its length; not as a part of any text."""


def asks_for_origins(job: Job, pickled: bytes) -> bool:
    """Whether a job lists its bad records, or its pickled functions name ``origin``."""
    return job.options.skip is not None or _ORIGIN in pickled


def needs_line_numbers(job: Job, pickled: bytes) -> bool:
    """Whether the numbers of lines matter to a job. To count them, a large file is read twice.

    They do if its map function uses its first argument, as far as its code tells, if the script's
    functions name ``origin``, and if bad records are listed. If other code asks for the origin, the
    worker counts the lines then.

    Args:
        pickled: the job's functions, with everything that they use.
    """
    return asks_for_origins(job, pickled) or uses_key(job.map)


def uses_key(function: object) -> bool:
    """Whether a map function can depend on its first argument, as far as its code tells."""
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
