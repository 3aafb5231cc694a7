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


def wrap_results_generator(
    results: Generator[T, None, None], iterables: Sequence[Iterable[Any]], *, can_skip: bool
) -> Generator[T, None, None]:
    """Wrap the results of ``server.map`` in a generator whose repr is helpful in a notebook.

    The generator supports ``len`` if the number of items is known and every item is guaranteed to
    produce a result.
    """
    unread = [*iterables]
    generator = _release_input_and_yield(results, unread)
    generator.__qualname__ = _NAME  # type: ignore[attr-defined]
    is_counted = all(map(has_exact_length, iterables))
    # Do not warn if the input is empty, because zip([], results) legitimately reads no results.
    if not is_counted or count_items(iterables):
        weakref.finalize(generator, _warn_if_unread, weakref.ref(results), prepare_warning())
    if can_skip or not is_counted:
        return generator
    return cast("Generator[T, None, None]", _GeneratorWithLength(generator, unread))


def _warn_if_unread(find_results: Callable[[], Any], warn: Callable[[str], None]) -> None:
    """Warn if the results were never iterated over.

    This runs when the user's generator is garbage collected, or at exit. Only that generator
    references the results, so the weak reference is dead if the generator was closed explicitly.
    """
    results = find_results()
    if results is not None and inspect.getgeneratorstate(results) == inspect.GEN_CREATED:
        warn(_NEVER_READ)


def _release_input_and_yield(results: Iterator[T], unread: list[Any]) -> Generator[T, None, None]:
    """Yield the results, after releasing the references to the input in ``unread``.

    A variable that still holds the generator must not keep the input in memory.
    """
    unread.clear()
    with ShortTraceback():
        yield from results


class _GeneratorLookalikeMeta(type):
    """A metaclass that makes a class look like a generator to ABCs such as ``Sized``.

    These ABCs search ``__mro__`` for their methods.
    """

    @property
    def __mro__(cls) -> tuple[type, ...]:
        return GeneratorType.__mro__


class _GeneratorWithLength(itertools.compress, metaclass=_GeneratorLookalikeMeta):  # type: ignore[type-arg]
    """A proxy for a generator that adds ``len``. Its base class forwards the items at C speed."""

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


# Make error messages name the generator type instead of this class.
_GeneratorWithLength.__module__ = GeneratorType.__module__
_GeneratorWithLength.__name__ = _GeneratorWithLength.__qualname__ = GeneratorType.__name__
