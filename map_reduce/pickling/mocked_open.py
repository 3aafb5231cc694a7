"""Makes ``open`` fail for a job's functions if the script has replaced it with a mock.

A worker needs the real function, so the mock is not sent. Without this guard, a test would read or
overwrite real files.
"""

from __future__ import annotations

import builtins
import functools
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

from map_reduce.pickling.file_calls import reads_source
from map_reduce.pickling.ownership import THIS_LIBRARY
from map_reduce.pickling.unsent import UnsentValueError

_CALLERS_OF_FUNCTIONS = ("map_reduce.execution.", "map_reduce.workers.pool_calls")


@functools.cache
def guard_open() -> None:
    """Permanently replace this process's built-in ``open``."""
    builtins.open = _GuardedOpen(builtins.open)


class _GuardedOpen:
    """A wrapper of ``open``. Like a built-in function, it is pickled by name."""

    __wrapped__: Callable[..., Any]

    def __init__(self, function: Callable[..., Any]) -> None:
        functools.update_wrapper(self, function)

    def __call__(self, /, *arguments: Any, **keywords: Any) -> Any:
        caller = sys._getframe().f_back
        if _is_in_function(caller) and not reads_source(caller):
            raise UnsentValueError(
                "builtins.open is a mock, which cannot be sent to workers, so the function would "
                'open a real file. To use the mock, run it with ServerInterface("inline")'
            )
        return self.__wrapped__(*arguments, **keywords)

    def __reduce__(self) -> str:
        return "open"


def _is_in_function(frame: FrameType | None) -> bool:
    """Return whether a frame runs on behalf of a job's function, rather than of this library."""
    has_other_code = False
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        package = module.partition(".")[0]
        if package == THIS_LIBRARY:
            return has_other_code and module.startswith(_CALLERS_OF_FUNCTIONS)
        has_other_code |= package not in sys.stdlib_module_names
        frame = frame.f_back
    return has_other_code
