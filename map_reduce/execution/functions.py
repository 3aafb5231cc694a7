"""Loads the user's functions in a worker process.

Every process does this, so all that it needs is imported here, and thus in the template.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, BinaryIO, Literal, NamedTuple

from map_reduce import reducers
from map_reduce.counters import Begun, PerTask, PlainSum, nothing_more
from map_reduce.errors import FunctionError
from map_reduce.execution.failures import let_go, memory_advice
from map_reduce.execution.shuffle.disk_list import Values
from map_reduce.execution.shuffle.serialization import load, read_iterator
from map_reduce.messages.work import StartAttempt
from map_reduce.pickling import arrival
from map_reduce.util.ordering import IncomparableError, Key, Ranked, in_order, rank, ranks_of
from map_reduce.writers.formats import split_format
from map_reduce.writers.text import line_of

SEARCHED_BYTES_MAX = 16 << 20
"""If larger functions do not unpickle, there is no search for the variable that is the reason."""


class LoadedFunctions(NamedTuple):
    """The functions of a job. ``sorts``: whether results are sorted by key."""

    map: Callable[[Any, Any], Any]
    reduce: Callable[[Any, list[Any]], Any]
    combine: Callable[[Any, list[Any]], Any] | None
    sorts: bool = False


def load_functions(pickled: bytes | BinaryIO, memory_mb_max: int = 0) -> LoadedFunctions:
    """Unpickle (map, reduce, combine or None, sorts, sort_values, save_as).

    Args:
        memory_mb_max: the memory limit of this process in MiB, for messages; 0: no limit.

    Raises:
        FunctionError: the functions do not unpickle here, for example because a module is missing,
            or they do not fit in memory.
    """
    try:
        loaded = load(pickled, "the functions of the job")
    except FunctionError as error:
        if not isinstance(pickled, bytes):
            pickled.seek(0)
            pickled = pickled.read(SEARCHED_BYTES_MAX)
        name = arrival.variable_at_fault(pickled) if len(pickled) < SEARCHED_BYTES_MAX else ""
        if not name:
            raise
        is_missing = isinstance(error.__cause__, ImportError | AttributeError)
        advice = "" if is_missing else ": make it inside the function instead"
        raise FunctionError(
            f"{error}. That is the value of the variable {name!r}{advice}"
        ) from error.__cause__
    except MemoryError as error:
        let_go(error)
        raise FunctionError(
            "the functions of the job, the modules that they import and the objects that they use "
            f"do not fit in memory: {memory_advice(memory_mb_max)}"
        ) from None
    if not isinstance(loaded, tuple) or len(loaded) not in (3, 4, 5, 6):
        raise FunctionError("the functions of the job are not (map, reduce, combine, …)")
    return prepared(*loaded)


def start_job(order: StartAttempt, pickled: Path | None) -> LoadedFunctions:
    """Load the functions of the process's job.

    Called once in each process, in its main thread, before any user code runs. This is the place to
    set up what a job needs in its process.

    Args:
        order: the first attempt, which may also be a check of the functions.
        pickled: the file with the functions, or None if they are inline in the order.

    Raises:
        FunctionError: the functions do not unpickle.
        OSError: the file cannot be read.
    """
    if pickled is None:
        return load_functions(order.functions.inline, order.memory_mb_max)
    with open(pickled, "rb") as file:  # so that large data is in memory only once
        return load_functions(file, order.memory_mb_max)


def prepared(
    map: Any,
    reduce: Any,
    combine: Any,
    sorts: bool = False,
    sort_values: Any = False,
    save_as: Any = "",
) -> LoadedFunctions:
    """The functions as the engine calls them. A ready-made reducer adds its combiner. If the job
    asks for it, values are sorted for reduce, and its results are formatted as text."""
    functions = _combining(map, reduce, combine, sorts, sort_values)
    if save_as:
        return functions._replace(reduce=Formatted(functions.reduce, save_as))
    return functions


def _combining(
    map: Any, reduce: Any, combine: Any, sorts: bool, sort_values: Any
) -> LoadedFunctions:
    ready = isinstance(reduce, reducers.Reducer) and combine in (None, reduce)
    if ready and reduce is reducers.count:
        return LoadedFunctions(Ones(map), reducers.sum, reducers.sum.combine, sorts)
    if sort_values is not False:
        by = None if sort_values is True else sort_values
        return LoadedFunctions(map, InOrder(reduce, by), None if ready else combine, sorts)
    if ready:
        combine = reduce.combine if reduce.combines else None
    return LoadedFunctions(map, reduce, combine, sorts)


class InOrder:
    """A reduce function that gets each key's values sorted by ``key``, or by themselves if it is
    None. Equal values stay in the order of the sequential run."""

    def __init__(
        self, reduce: Callable[[Any, list[Any]], Any], key: Callable[[Any], Any] | None
    ) -> None:
        self.reduce = reduce
        self.key = key

    def __call__(self, key: Any, values: Sequence[Any]) -> Any:
        if len(values) > 1:
            try:
                if isinstance(values, Values):
                    self._sort_on_disk(values)
                else:
                    values = in_order(values, self.key)
            except IncomparableError as error:
                raise TypeError(
                    f"the values cannot be sorted, which sort_values requires: {error}"
                ) from None
        return self.reduce(key, values)  # type: ignore[arg-type]

    def _sort_on_disk(self, values: Values) -> None:
        """Sort values that do not fit in memory: parts are sorted and then merged."""
        by = self.key
        ranks: set[Key | None] = set()

        def sort(part: list[Any]) -> list[Any]:
            ranks.add(ranks_of(part if by is None else [by(value) for value in part]))
            return in_order(part, by)

        def merged_by() -> Key | None:
            """The fastest sort key that is right for all parts."""
            ranked = next((way for way in (Ranked, rank) if way in ranks), None)
            if by is None or ranked is None:
                return by or ranked
            return lambda value: ranked(by(value))

        values.sort_with(sort, merged_by)


def prepare(functions: LoadedFunctions, folder: Path) -> None:
    """Prepare the functions that have a start and an end in each task."""
    for function in (functions.map, functions.reduce):
        while isinstance(function, InOrder | Formatted):
            function = function.reduce
        if isinstance(function, PerTask):
            function.prepare(folder)


def begun(function: Any) -> Begun:
    """Start a map or reduce function for one task."""
    if isinstance(function, PerTask):
        return function.begin()
    if isinstance(function, InOrder):
        inner = begun(function.reduce)
        return Begun(InOrder(inner.call, function.key), inner.end)
    if isinstance(function, Formatted):
        inner = begun(function.reduce)
        formatted = Formatted(inner.call, function.form)

        def end() -> Iterable[tuple[Any, Any]]:
            return ((key, formatted.text(key, result)) for key, result in inner.end())

        return Begun(formatted, end)
    return Begun(function, nothing_more)


class Ones:
    """A map function that replaces all values by 1, so that adding them up counts them."""

    def __init__(self, map: Callable[[Any, Any], Any]) -> None:
        self.map = map

    def __call__(self, key: Any, value: Any) -> Any:
        pairs = self.map(key, value)
        try:
            return map(_with_one, pairs)
        except TypeError:
            return pairs  # not pairs: the caller reports that


def _with_one(pair: Any) -> Any:
    is_pair = isinstance(pair, tuple | list) and len(pair) == 2
    return (pair[0], 1) if is_pair else pair


# ----------------------------------------------------------------------
# Results as text, written by the reduce tasks.
#
# In a job with ``save_as``, the text of a key's result replaces the result at once, as if reduce
# had returned it. So if a result does not fit the format, reduce fails at that key, with the usual
# messages, retries and left-out records. The task's output is then the bytes of a file, which no
# process has to unpickle and encode again. It is committed like all results, so there is one file
# for each task, however many attempts it had.


Form = Literal["jsonl", "text", "csv", "csv-raw", "lines", "parquet"]
Packing = Literal["", "gz", "zst"]


class Formatted:
    """A reduce function that returns its result as text in this format; for Parquet, the result
    itself if it fits."""

    def __init__(self, reduce: Callable[[Any, Any], Any], format: str) -> None:
        self.reduce = reduce
        self.form: Form
        self.packing: Packing
        self.form, self.packing = split_format(format)  # type: ignore[assignment]
        self._line = _line_of(self.form)

    def __call__(self, key: Any, values: Any) -> Any:
        return self.text(key, self.reduce(key, values))

    def text(self, key: Any, result: Any) -> Any:
        """A result as it is written to the file."""
        return self._line(key, read_iterator(result))


def _line_of(form: str) -> Callable[[Any, Any], Any]:
    if form != "parquet":
        return line_of(form)
    from map_reduce.writers.arrow import fitting  # late: few jobs write Parquet

    return fitting


def format_of(reduce: Any) -> Form | None:
    """The text format of a function's results, or None if it has none."""
    return reduce.form if isinstance(reduce, Formatted) and reduce.form != "parquet" else None


def unformatted(function: Any) -> Any:
    """The user's own reduce function."""
    return function.reduce if isinstance(function, Formatted) else function


def adds_up(functions: LoadedFunctions) -> bool:
    """Whether values can be added as they come."""
    reduce = unformatted(functions.reduce)
    function = reduce if functions.combine is None else functions.combine
    return function == reducers.sum.combine or reduces_by_adding(function)


def reduces_by_adding(function: Any) -> bool:
    """Whether a reducer returns the sum if all values are ints."""
    return function is reducers.sum or isinstance(function, PlainSum)
