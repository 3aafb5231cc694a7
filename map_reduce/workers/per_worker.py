"""Defines the :func:`per_worker` decorator. ``values.py`` creates and caches the values."""

from __future__ import annotations

import functools
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any, Protocol, TypeVar, overload

from map_reduce.errors import ConfigError, FunctionError, shown
from map_reduce.workers import values

T = TypeVar("T")

TIMEOUT_S = 1800.0
TIMEOUT_S_MAX = 7 * 86400.0


class PerWorker:
    """A function decorated with :func:`per_worker`.

    The value is stored in ``values.py``, so that it never becomes part of a pickle or fingerprint.
    """

    __wrapped__: Callable[[], Any]

    is_used = False
    """Whether the decorator has been applied in this process.

    It is not enough to check that this module is loaded, because ``import *`` also loads it.
    """

    def __init__(self, function: Callable[[], Any], timeout_s: float) -> None:
        # This name is the fallback for callables that have no __qualname__.
        self.__qualname__ = type(function).__name__
        functools.update_wrapper(self, function, updated=())
        self.timeout_s = timeout_s

    def __call__(self) -> Any:
        return values.get(self)

    def __reduce__(self) -> str:
        # Pickle by name, like a function, so that a module and its importers share one value.
        return self.__qualname__

    def __repr__(self) -> str:
        return f"<per_worker function {self.__qualname__}>"


class _Decorator(Protocol):
    @overload
    def __call__(self, function: Callable[[], Iterator[T]], /) -> Callable[[], T]: ...
    @overload
    def __call__(
        self, function: Callable[[], AsyncIterator[T]], /
    ) -> Callable[[], Awaitable[T]]: ...
    @overload
    def __call__(self, function: Callable[[], T], /) -> Callable[[], T]: ...


@overload
def per_worker(
    function: Callable[[], Iterator[T]], /, *, timeout_s: float = ...
) -> Callable[[], T]: ...
@overload
def per_worker(
    function: Callable[[], AsyncIterator[T]], /, *, timeout_s: float = ...
) -> Callable[[], Awaitable[T]]: ...
@overload
def per_worker(function: Callable[[], T], /, *, timeout_s: float = ...) -> Callable[[], T]: ...
@overload
def per_worker(*, timeout_s: float = ...) -> _Decorator: ...
def per_worker(function: Any = None, /, *, timeout_s: float = TIMEOUT_S) -> Any:
    """Decorate a function so that each worker calls it once, on first use, and caches the result.

    See ``docs/guides/run-a-model.md``.

    >>> @per_worker
    ... def squares():
    ...     return [n * n for n in range(1000)]
    >>> squares() is squares()
    True

    A generator function yields the value, and can clean up after the ``yield``. For an
    ``async def`` function, await the value, as in ``await client()``. If the function raises an
    exception, the job fails with a FunctionError.

    Args:
        function: a function that takes no arguments.
        timeout_s: the time limit for the function in a worker, in seconds. This time does not count
            towards any record's timeout.

    Raises:
        FunctionError: ``function`` is not callable, or requires arguments.
        ConfigError: ``timeout_s`` is out of range.
    """
    if type(timeout_s) not in (int, float) or not 0 < timeout_s <= TIMEOUT_S_MAX:
        raise ConfigError(
            f"timeout_s of per_worker must be greater than 0 and at most {TIMEOUT_S_MAX:g} "
            f"seconds, got {shown(timeout_s)}"
        )
    if function is None:
        return functools.partial(per_worker, timeout_s=timeout_s)
    if not callable(function):
        raise FunctionError(
            f"per_worker takes a function, not {shown(function)}: write @per_worker or "
            "@per_worker(timeout_s=600) above it"
        )
    decorated = PerWorker(function, float(timeout_s))
    if inspect.isfunction(function):
        try:
            inspect.signature(function, follow_wrapped=False).bind()
        except TypeError as error:
            raise FunctionError(
                f"{decorated.__qualname__} cannot be a per_worker function, which is called "
                f"without arguments ({error}). Write one function for each value"
            ) from None
    PerWorker.is_used = True
    return decorated
