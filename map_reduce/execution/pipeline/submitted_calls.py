"""Runs the calls of ``server.executor`` in a worker. ``client/items/packing.py`` makes them.

Each call and each outcome is a pickle of its own. So a call that raises, or that cannot be
unpickled, does not affect the others in its batch.
"""

from __future__ import annotations

import io
import mmap
import pickle
import traceback
from collections.abc import Hashable, Mapping
from typing import Any

from map_reduce import pickling
from map_reduce.errors import UserCodeError
from map_reduce.execution.error_text import format_error
from map_reduce.pickling.exceptions import pickle_exception
from map_reduce.pickling.shared_objects import MANAGER_OBJECT, is_from_manager
from map_reduce.util.running_task import running_task

PackedCall = tuple[bytes, list[bytes | str]]
"""The pickle of a function with its arguments, and its buffers or the names of their blocks."""

CallOutcome = tuple[int, bytes, str]
"""The number of a call, its pickled result or exception, and the traceback of an exception."""


def find_definition(token: Hashable) -> Any:
    """Stands in pickles for a function, class or module that has come with the job's functions."""
    raise pickle.UnpicklingError("only the worker of an executor can load this call")


def run_call(definitions: Mapping[Hashable, Any], item: tuple[int, PackedCall]) -> CallOutcome:
    """Make one call. Whatever goes wrong is part of the outcome."""
    number, (data, buffers) = item
    try:
        function, arguments, keywords = _CallUnpickler(data, buffers, definitions).load()
    except Exception as error:  # noqa: BLE001  a user's __setstate__ can raise anything
        problem = f"has {MANAGER_OBJECT}" if is_from_manager(error) else "cannot be unpickled"
        return _failed(number, error, f"in the worker, an argument of the call {problem}")
    try:
        result = function(*arguments, **keywords)
    except BaseException as error:  # noqa: BLE001  it belongs to the call's future
        return _failed(number, error)
    try:
        return number, pickling.dumps(result), ""
    except Exception as error:  # noqa: BLE001  a user's __reduce__ can raise anything
        return _failed(number, error, "the result of the call cannot be pickled")


class _CallUnpickler(pickle.Unpickler):
    def __init__(
        self, data: bytes, buffers: list[bytes | str], definitions: Mapping[Hashable, Any]
    ) -> None:
        super().__init__(io.BytesIO(data), buffers=map(_open_buffer, buffers))
        self._definitions = definitions

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        return self._definitions.__getitem__ if found is find_definition else found


def _open_buffer(buffer: bytes | str) -> Any:
    """Return memory that only this call can change: a block is mapped copy-on-write."""
    if isinstance(buffer, bytes):
        return bytearray(buffer)
    with open(running_task().shared_files[buffer], "rb") as file:
        return mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)


def _failed(number: int, error: BaseException, problem: str = "") -> CallOutcome:
    """``problem``: what has gone wrong, unless the function itself has raised the error."""
    assert error.__traceback__ is not None
    text = "".join(traceback.format_exception(type(error), error, error.__traceback__.tb_next))
    if problem:
        data = pickle.dumps(UserCodeError(f"{problem} ({format_error(error)})"))
    elif isinstance(error, SystemExit):
        is_plain = isinstance(error.code, int | None)
        data = pickle.dumps(SystemExit(error.code if is_plain else str(error)))
    else:
        data = pickle_exception(error) or pickle.dumps(UserCodeError(format_error(error)))
    return number, data, text
