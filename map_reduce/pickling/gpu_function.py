"""Defines the :func:`on_gpu` decorator. ``workers/gpu/`` runs the calls."""

from __future__ import annotations

import functools
import inspect
import os
import sys
from collections.abc import Callable
from types import MethodType
from typing import Any, ParamSpec, TypeVar

from map_reduce.errors import FunctionError, shown
from map_reduce.pickling.ownership import PER_WORKER_MODULE, TransparentWrapper
from map_reduce.pickling.process_state import PROCESS

P = ParamSpec("P")
T = TypeVar("T")


class GpuFunction(TransparentWrapper):
    """A function decorated with :func:`on_gpu`.

    Its ``__dict__`` has nothing of its own, because an outer decorator would copy that into a
    function whose attributes are part of cache keys.

    Attributes:
        token: identifies the function in all processes that load it with the job's functions.
    """

    __slots__ = ("token",)

    is_used = False
    """Whether the decorator has been applied in this process."""

    def __init__(self, function: Callable[..., Any]) -> None:
        if inspect.isfunction(function):
            vars(self).update(vars(function))
        self.__wrapped__ = function
        self.token = os.urandom(8).hex()

    def __getattribute__(self, name: str) -> Any:
        if name not in functools.WRAPPER_ASSIGNMENTS:
            return super().__getattribute__(name)
        function = self.__wrapped__
        return getattr(function if hasattr(function, name) else type(function), name)

    def __call__(self, /, *arguments: Any, **keywords: Any) -> Any:
        if PROCESS.call_on_gpu is None:
            return self.__wrapped__(*arguments, **keywords)
        return PROCESS.call_on_gpu(self, arguments, keywords, sys._getframe(1))

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        if instance is None or not hasattr(type(self.__wrapped__), "__get__"):
            return self
        return MethodType(self, instance)

    def __reduce__(self) -> str:
        # Pickle by name, like a function. The library's picklers send the script's own by value.
        return str(self.__qualname__)

    def __getstate__(self) -> tuple[dict[str, Any], str]:
        return vars(self), self.token

    def __setstate__(self, state: tuple[dict[str, Any], str]) -> None:
        attributes, self.token = state
        vars(self).update(attributes)
        if PROCESS.is_loading_functions:
            PROCESS.gpu_functions.setdefault(self.token, self)

    def __repr__(self) -> str:
        return f"<on_gpu function {self.__qualname__}>"


def on_gpu(function: Callable[P, T], /) -> Callable[P, T]:
    """Decorate a function so that its calls run in one process for each GPU of the worker's node.

    All workers run the remaining code, such as decoding, and share these processes. Load the model
    with :func:`per_worker`. See ``docs/reference/workers-and-gpus.md``.

    >>> @on_gpu
    ... def predict(batch):
    ...     return [2 * number for number in batch]
    >>> predict([1, 2])
    [2, 4]

    The arguments and the result are copied, and CUDA tensors in the result are moved to the host.
    A change inside an array reaches the caller, and other changes to an argument are an error.
    In the script itself, the function is called directly.

    Raises:
        FunctionError: ``function`` is not callable, is ``async``, or is a ``per_worker`` function.
    """
    if not callable(function) or isinstance(function, type):
        raise FunctionError(
            f"on_gpu takes a function, not {shown(function)}: write @on_gpu above a function or "
            "a method"
        )
    if inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function):
        raise FunctionError(
            "on_gpu cannot mark an async function, because a GPU process runs one call at a time. "
            "Define it with def"
        )
    if type(function).__module__ == PER_WORKER_MODULE:
        raise FunctionError(
            "on_gpu cannot mark a per_worker function, because each call would copy its value. "
            "Mark the function that uses the value"
        )
    GpuFunction.is_used = True
    return function if isinstance(function, GpuFunction) else GpuFunction(function)
