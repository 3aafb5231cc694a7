"""Gives the results of ``server.map`` a length, so that ``tqdm(server.map(...))`` shows a total.

The results are a generator, and programs rely on that. NumPy recognises a generator by its class.
Polars and pandas treat anything that is ``Sized`` or has ``__len__`` as a collection, which they
may index or read twice. tqdm, however, just calls ``len``. The object defined here therefore
supports ``len``, and looks like its generator in every other respect.
"""

from __future__ import annotations

import inspect
import itertools
import weakref
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from types import GeneratorType
from typing import Any, TypeVar, cast

from map_reduce.client.inputs.items.lengths import count_items, has_exact_length
from map_reduce.client.reporting.tracebacks import ShortTraceback
from map_reduce.util.user_warnings import prepare_warning

T = TypeVar("T")

_NAME = "server.map (the calls run when you loop over it, as in list(server.map(...)))"

_NEVER_READ = (
    "this server.map made no calls, because its results were never read. Write "
    "list(server.map(...)), or use the map of server.pool(), which makes its calls at once"
)


def present_results(
    results: Generator[T, None, None], iterables: Sequence[Iterable[Any]], *, can_skip: bool
) -> Generator[T, None, None]:
    """Return the results as a generator that says in a notebook what it is. It has a length if
    each item is sure to give a result, and the number of items is known."""
    unread = [*iterables]
    generator = _release_at_start(results, unread)
    generator.__qualname__ = _NAME  # type: ignore[attr-defined]
    is_counted = all(map(has_exact_length, iterables))
    if not is_counted or count_items(iterables):  # zip([], results) rightly reads nothing
        weakref.finalize(generator, _warn_if_unread, weakref.ref(results), prepare_warning())
    if can_skip or not is_counted:
        return generator
    return cast("Generator[T, None, None]", _GeneratorWithLength(generator, unread))


def _warn_if_unread(find_results: Callable[[], Any], warn: Callable[[str], None]) -> None:
    """Run when the user's generator is dropped, or at exit. Only that generator holds the results,
    so they are gone if it was closed."""
    results = find_results()
    if results is not None and inspect.getgeneratorstate(results) == inspect.GEN_CREATED:
        warn(_NEVER_READ)


def _release_at_start(results: Iterator[T], unread: list[Any]) -> Generator[T, None, None]:
    """Yield the results. A variable that still holds them must not keep the input in memory."""
    unread.clear()
    with ShortTraceback():
        yield from results


class _PassesForGenerator(type):
    """Abstract classes such as ``Sized`` look for their methods in ``__mro__``."""

    @property
    def __mro__(cls) -> tuple[type, ...]:
        return GeneratorType.__mro__


class _GeneratorWithLength(itertools.compress, metaclass=_PassesForGenerator):  # type: ignore[type-arg]
    """A proxy of a generator. Its base class hands the items on without running Python code."""

    __slots__ = ("__weakref__", "_generator", "_unread")

    def __new__(cls, generator: Iterator[Any], unread: list[Any]) -> _GeneratorWithLength:
        return super().__new__(cls, generator, itertools.repeat(True))

    def __init__(self, generator: Iterator[Any], unread: list[Any]) -> None:
        self._generator = generator
        self._unread = unread

    def __getattribute__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_generator"), name)

    def __repr__(self) -> str:
        return repr(object.__getattribute__(self, "_generator"))

    def __bool__(self) -> bool:
        return True

    def __len__(self) -> int:
        is_unused = inspect.getgeneratorstate(self) == inspect.GEN_CREATED
        length = count_items(object.__getattribute__(self, "_unread")) if is_unused else None
        if length is None:
            raise TypeError("the results of server.map have no length once iteration has started")
        return length


# Error messages show these names.
_GeneratorWithLength.__module__ = GeneratorType.__module__
_GeneratorWithLength.__name__ = _GeneratorWithLength.__qualname__ = GeneratorType.__name__
