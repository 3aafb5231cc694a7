"""Types that let type checkers infer a job's result types from its input and functions.

Only type checkers import this module, so it has no cost at run time.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping, Sequence
from typing import Any, Protocol, TypeAlias, TypedDict

from typing_extensions import TypeVar

from map_reduce.calls import Retry
from map_reduce.client.inputs.dataset import Dataset, StoredInput
from map_reduce.client.jobs.handle import JobHandle
from map_reduce.files import Files
from map_reduce.job import Options, ReduceFunction
from map_reduce.source import Source

InKey = TypeVar("InKey")
InValue = TypeVar("InValue")
Key = TypeVar("Key", default=Any)
Value = TypeVar("Value", default=Any)
Result = TypeVar("Result", default=dict[str, Any])
"""The return type of the reduce function.

The default is used for a dict of reducers, whose result type cannot be inferred.
"""

Pair: TypeAlias = tuple[Key, Value] | list[Any]
"""A (key, value) pair. It can also be a list, in which case the element types are unknown."""

Map: TypeAlias = Callable[
    [InKey, InValue],
    Iterable[Pair[Key, Value]]
    | Coroutine[Any, Any, Iterable[Pair[Key, Value]]]
    | AsyncIterator[Pair[Key, Value]],
]
"""A map function, which can be ``async def``."""

Reduce: TypeAlias = Callable[[Key, list[Value]], Result] | Mapping[str, ReduceFunction]
"""A reduce function, or a mapping from names to reducers."""


class FrameLike(Protocol):
    """A data frame or pyarrow table. Iterating over such an object does not yield its records."""

    @property
    def columns(self) -> Any: ...

    # This method excludes ``Csv``, which also has a ``columns`` attribute.
    def __getitem__(self, key: Any, /) -> Any: ...


class ArrowStream(Protocol):
    """An object that exports its rows through Arrow's stream interface."""

    def __arrow_c_stream__(self) -> object: ...


Paths: TypeAlias = str | os.PathLike[str] | Sequence[os.PathLike[str]]
"""Paths of text files, which are mapped as ``map(line_number, line)``."""

Keyed: TypeAlias = Files[InKey, InValue] | JobHandle[InKey, InValue] | Mapping[InKey, InValue]
"""Inputs whose type parameters determine the types of both arguments of map."""

Untyped: TypeAlias = (
    Dataset | FrameLike | ArrowStream | Source[Any] | Sequence[StoredInput | Files | Source[Any]]
)
"""Inputs whose record types cannot be inferred statically."""

Mixed: TypeAlias = list[StoredInput | Files | Paths | Mapping[Any, Any] | list[Any]]
"""A list of inputs of different kinds."""


class JobKeywords(TypedDict, total=False):
    """The keyword arguments of ``startup``, which are the same for all kinds of input."""

    name: str
    options: Options | None
    sort: bool
    sort_values: bool | Callable[[Any], Any]
    save_as: str


class MapKeywords(TypedDict, total=False):
    """The keyword arguments of ``server.map``, which are the same for all kinds of function."""

    ordered: bool
    options: Options | None
    concurrency: int | None
    rate: str | None
    retry: Retry | int | None
    version: str | int | None
    dedupe: bool
    calls_max: int | None
    default: Any
    read_in_thread: bool
