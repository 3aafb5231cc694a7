"""Shows the user's errors without the library's frames.

Terminals, pytest, notebooks and debuggers all read ``__traceback__``. So the frames are removed
from the exception itself when it leaves the library, and no hook is needed. The frames that remain
are the real ones, which a debugger can enter. Any other exception can be a fault of the library,
and keeps all its frames.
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

_PASSING_FUNCTIONS = ("call_public", "_get_result")
"""The executor and ``Pool`` raise the function's own exception, which can have any type. It differs
from a fault of the library in that it has no frame of the library below one of these."""


class WorkerTraceback(Exception):
    """The cause of a future's exception: its traceback in the worker, as text."""


def shows_everything() -> bool:
    """Whether the user wants all frames, nodes and attempts."""
    return os.environ.get("MAP_REDUCE_TRACEBACK") == "full"


def remove_library_frames(error: BaseException) -> None:
    """Leave only the user's frames in an error and its causes."""
    from map_reduce.execution.error_text import exception_chain, user_frames  # late: for errors

    if shows_everything():
        return
    for link in exception_chain(error):
        kept = None
        for entry in reversed(user_frames(link.__traceback__)):
            kept = TracebackType(kept, entry.tb_frame, entry.tb_lasti, entry.tb_lineno)
        link.with_traceback(kept)


class ShortTraceback:
    """Surrounds the outermost code of the library, such as a generator that the user reads."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        __tracebackhide__ = True  # for pytest
        if error is None:
            return
        # After Ctrl-C, the frames would push what the run has paid off the screen.
        is_of_user = isinstance(error, (*USER_ERRORS, KeyboardInterrupt))
        innermost = ""
        entry = error.__traceback__  # importing ``traceback`` would delay the start of workers
        while entry is not None:
            if entry.tb_frame.f_code.co_filename.startswith(PACKAGE_FOLDER):
                innermost = entry.tb_frame.f_code.co_name
            entry = entry.tb_next
        if is_of_user or innermost in _PASSING_FUNCTIONS:
            remove_library_frames(error)
            if sys.version_info < (3, 11):  # it would put the former traceback back
                raise error


def with_short_tracebacks(cls: type[T]) -> type[T]:
    """Surround each public method of a class with :class:`ShortTraceback`."""
    for name, member in vars(cls).items():
        if isinstance(member, FunctionType) and not name.startswith("_"):
            setattr(cls, name, with_short_traceback(member))
    return cls


def with_short_traceback(method: Callable[P, T]) -> Callable[P, T]:
    """Surround one method with :class:`ShortTraceback`."""

    @wraps(method)
    def call_public(*arguments: P.args, **keywords: P.kwargs) -> T:
        with ShortTraceback():
            return method(*arguments, **keywords)

    return call_public


def name_cells(text: str) -> str:
    """Write ``In[8]`` for the file that IPython has made up for a cell.

    Only messages get these names. In a step's label, they would change with each run of the cell,
    and workers could not keep the functions that they have loaded.
    """
    try:
        find_name = sys.modules["IPython"].get_ipython().compile.format_code_name
    except (KeyError, AttributeError):  # no IPython is running, or an old one
        return text
    for file in [*linecache.cache]:
        if name := find_name(file):
            text = text.replace(f'File "{file}"', " ".join(name))
            text = text.replace(f" {os.path.basename(file)}:", f" {name[1]}:")
    return text
