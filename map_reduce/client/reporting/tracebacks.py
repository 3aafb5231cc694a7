"""Removes the library's frames from the tracebacks of user errors.

Terminals, pytest, notebooks and debuggers all read ``__traceback__``. So the frames are removed
from the exception itself as it propagates out of the library, and no hook is needed. The remaining
frames are real, so a debugger can inspect them. Any other exception could be a bug in the library,
and keeps its full traceback.
"""

from __future__ import annotations

import linecache
import os
import sys
from collections.abc import Callable
from functools import wraps
from types import FunctionType, TracebackType
from typing import ParamSpec, TypeVar

from map_reduce.errors import CallLimitError, ConfigError, InputError, OutputError, UserCodeError
from map_reduce.util.environment import PACKAGE_FOLDER

P = ParamSpec("P")
T = TypeVar("T")

USER_ERRORS = (UserCodeError, InputError, OutputError, ConfigError, CallLimitError)

_RERAISING_FUNCTIONS = ("call_public", "call_with_hints", "_get_result")
"""Names of the library functions that re-raise a user function's exception.

The executor and ``Pool`` raise the user's original exception, which can have any type. Unlike a bug
in the library, it has no library frame below one of these functions.
"""


class WorkerTraceback(Exception):
    """The formatted traceback from a worker, attached as the cause of a future's exception."""


def wants_full_tracebacks() -> bool:
    """Return whether the user has requested full tracebacks, including nodes and attempts."""
    return os.environ.get("MAP_REDUCE_TRACEBACK") == "full"


def remove_library_frames(error: BaseException) -> None:
    """Remove all but the user's frames from the tracebacks of an exception and its causes."""
    # Imported lazily, because it is only needed after an error.
    from map_reduce.execution.diagnostics.error_text import exception_chain, user_frames

    if wants_full_tracebacks():
        return
    for link in exception_chain(error):
        kept = None
        for entry in reversed(user_frames(link.__traceback__)):
            kept = TracebackType(kept, entry.tb_frame, entry.tb_lasti, entry.tb_lineno)
        link.with_traceback(kept)


class ShortTraceback:
    """Context manager that removes the library's frames from user errors.

    Use it around the outermost library code, such as a generator that the user iterates over.
    """

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        # This variable hides the frame in pytest's tracebacks.
        __tracebackhide__ = True
        if error is None:
            return
        # Shorten Ctrl-C tracebacks too, or they would push the count of paid calls off the screen.
        is_user_error = isinstance(error, (*USER_ERRORS, KeyboardInterrupt))
        innermost = ""
        # Walk the frames by hand, because importing the traceback module would slow down worker
        # startup.
        entry = error.__traceback__
        while entry is not None:
            if entry.tb_frame.f_code.co_filename.startswith(PACKAGE_FOLDER):
                innermost = entry.tb_frame.f_code.co_name
            entry = entry.tb_next
        if is_user_error or innermost in _RERAISING_FUNCTIONS:
            remove_library_frames(error)
            # Before Python 3.11, the with statement would restore the original traceback.
            if sys.version_info < (3, 11):
                raise error


def with_short_tracebacks(cls: type[T]) -> type[T]:
    """Wrap each public method of a class in :class:`ShortTraceback`."""
    for name, member in vars(cls).items():
        if isinstance(member, FunctionType) and not name.startswith("_"):
            setattr(cls, name, with_short_traceback(member))
    return cls


def with_short_traceback(method: Callable[P, T]) -> Callable[P, T]:
    """Wrap a method in :class:`ShortTraceback`."""

    @wraps(method)
    def call_public(*arguments: P.args, **keywords: P.kwargs) -> T:
        with ShortTraceback():
            return method(*arguments, **keywords)

    return call_public


def replace_cell_file_names(text: str) -> str:
    """Replace IPython's generated file names for cells with names such as ``In[8]``.

    Use this only for messages. In a step's label, the name would change every time the cell is run,
    so workers could not reuse the functions that they have loaded.
    """
    try:
        find_name = sys.modules["IPython"].get_ipython().compile.format_code_name
    except (KeyError, AttributeError):
        # IPython is not running, or is too old.
        return text
    for file in [*linecache.cache]:
        if name := find_name(file):
            text = text.replace(f'File "{file}"', " ".join(name))
            text = text.replace(f" {os.path.basename(file)}:", f" {name[1]}:")
    return text
