"""Loads the user's functions in a worker process.

Every process does this, so all that it needs is imported here, and thus in the fork server.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, NamedTuple

from map_reduce import reducers
from map_reduce.counters import PlainSum
from map_reduce.errors import FunctionError
from map_reduce.execution import script_imports
from map_reduce.execution.error_text import memory_advice
from map_reduce.execution.failures import release_frames
from map_reduce.execution.map.counting import CountingMap
from map_reduce.execution.reduce.formatting import FormattingReduce, unwrap_reduce
from map_reduce.execution.reduce.output_writer import ResultWriter
from map_reduce.execution.reduce.secondary_sort import SortingReduce
from map_reduce.execution.shuffle.serialization import load
from map_reduce.execution.step_failures import BorderLabel, StepLabel
from map_reduce.messages.work import StartAttempt
from map_reduce.pickling import PROCESS, arrival, buffers
from map_reduce.pickling.cloudpickle_internals import find_lasting_classes
from map_reduce.pickling.job_functions import JobFunctions
from map_reduce.pickling.module_loader import find_endless_import
from map_reduce.util.environment import known_secrets, receive_secrets

if TYPE_CHECKING:
    from map_reduce.execution.batches import Batch
    from map_reduce.execution.calls.function import ManagedFunction
    from map_reduce.execution.skipping.record_steps import ItemSkipper
    from map_reduce.readers.columns.cells import FigureFields
    from map_reduce.util.key_type_warnings import GroupKeys

SEARCHED_BYTES_MAX = 16 << 20
"""If larger functions do not unpickle, there is no search for the variable that is the reason."""


class LoadedFunctions(NamedTuple):
    """The functions of a job, or of one task of a pipeline (``stages.py``).

    Attributes:
        sorts: whether results are sorted by key.
        bounds: returns the keys that cut the ranges, if the attempt's order does not have them.
        step: the step that takes the pairs of map, for messages.
        open_writer: creates the writer of the task's results, from a path and whether its digest is
            needed. A map task that has one shuffles nothing, and writes its pairs there.
        limit: such a task ends as soon as it has this many pairs.
        flattens: whether reduce returns any number of results for a key, as an iterable.
        growth_bytes_max: the task spills when its data takes this much memory, even if there is
            room for more.
        ready_made: a ready-made map that gives the same pairs as ``map``, if it raises no error;
            or the columns of which ``map`` makes the pairs of an ``aggregate``.
        managed: what ``map`` calls first, if its stage has limits for calls.
        converters: the functions in ``types=`` of the job's inputs, by their numbers.
        group_keys: gets the keys that are reduced, for a warning.
        unread: columns that the rows for ``map`` can lack, unless a bad one has to be shown.
        has_steps: whether a reduce that flattens runs functions of the user.
        skipper: that of the borders among these functions, if there are any.
        border: the first one among the steps of ``map``, if there are any.
        batch_records: how many records fill the first batch of ``map``; 1 if that is unknown.
        has_batches: whether ``map`` calls a function of the user with batches.
        shows_borders: whether results can depend on where map tasks end, as a job's parts do.
        combiner_shows_borders: whether they can because of the combiner.
        recut: turns the records that are read into those that ``map`` takes and a task counts.
        saving_input: the stage and its input that would only save the results of this reduce task.
    """

    map: Callable[[Any, Any], Any]
    reduce: Callable[[Any, list[Any]], Any]
    combine: Callable[[Any, list[Any]], Any] | None
    sorts: bool = False
    bounds: Callable[[], list[Any]] | None = None
    step: StepLabel | None = None
    open_writer: Callable[[Path, bool], ResultWriter] | None = None
    limit: int | None = None
    flattens: bool = False
    growth_bytes_max: int | None = None
    ready_made: Callable[[Any, Any], Any] | FigureFields | None = None
    managed: ManagedFunction | None = None
    converters: Mapping[int, Callable[[str], Any]] | None = None
    group_keys: GroupKeys | None = None
    unread: tuple[str, ...] = ()
    has_steps: bool = False
    skipper: ItemSkipper | None = None
    border: BorderLabel | None = None
    batch_records: int = 1
    has_batches: bool = False
    shows_borders: bool = True
    combiner_shows_borders: bool = True
    recut: Callable[[Iterator[Batch]], Iterator[Batch]] | None = None
    saving_input: tuple[int, int] | None = None


def load_functions(
    pickled: bytes | BinaryIO, memory_mb_max: int = 0, own_buffers: Sequence[memoryview] = ()
) -> LoadedFunctions:
    """Unpickle a job's :class:`JobFunctions`.

    Args:
        memory_mb_max: the memory limit of this process in MiB, for messages; 0: no limit.
        own_buffers: the memory of large arrays that the pickle has left out.

    Raises:
        FunctionError: the functions do not unpickle here, for example because a module is missing,
            or they do not fit in memory.
    """
    try:
        with script_imports.loading_functions():
            loaded = load(pickled, "the functions of the job", buffers=own_buffers)
    except FunctionError as error:
        if find_endless_import(str(error)):  # the search below would start the job once more
            raise
        if not isinstance(pickled, bytes):
            pickled.seek(0)
            pickled = pickled.read(SEARCHED_BYTES_MAX)
        is_small = len(pickled) < SEARCHED_BYTES_MAX
        name = arrival.find_unloadable_variable(pickled, own_buffers) if is_small else ""
        if not name:
            raise
        from map_reduce.pickling.shared_objects import MANAGER_OBJECT, is_from_manager

        if is_from_manager(error.__cause__):
            raise FunctionError(
                f"the variable {name!r} holds {MANAGER_OBJECT}"
            ) from error.__cause__
        is_missing = isinstance(error.__cause__, ImportError | AttributeError)
        advice = "" if is_missing else ": create it inside the function instead"
        raise FunctionError(
            f"{error}. That is the value of the variable {name!r}{advice}"
        ) from error.__cause__
    except MemoryError as error:
        release_frames(error)
        raise FunctionError(
            "the functions of the job, the modules that they import and the objects that they use "
            f"do not fit in memory: {memory_advice(memory_mb_max)}"
        ) from None
    if not isinstance(loaded, tuple) or not 3 <= len(loaded) <= len(JobFunctions._fields):
        raise FunctionError("the functions of the job are not (map, reduce, combine, …)")
    if PROCESS.is_worker:
        PROCESS.script_classes |= find_lasting_classes().intersection(PROCESS.filled)
    if PROCESS.generator_notes:
        from map_reduce.execution import random_warnings

        random_warnings.watch_unseeded_job(loaded, PROCESS.generator_notes)
    return assemble_functions(JobFunctions(*loaded))


def open_functions(path: Path | None) -> Path | memoryview | None:
    """Return the argument for :func:`start_job`: the mapped file if the functions have large
    arrays, otherwise the path.

    Call this before memory is limited. The mapping is shared, but the kernel's limit would count
    it as reserved memory.

    Raises:
        OSError: the file cannot be read.
    """
    return None if path is None else buffers.map_packed(path) or path


def start_job(order: StartAttempt, pickled: Path | memoryview | None) -> LoadedFunctions:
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
    receive_secrets(order.functions.secrets)
    script_imports.add_pending(order.functions.modules)
    if known_secrets():  # a failure needs this module, and can leave no file or memory to import it
        import_module("map_reduce.util.secret_values")
    if pickled is None:
        return load_functions(order.functions.inline, order.rules.memory_mb_max)
    if isinstance(pickled, memoryview):
        data, own_buffers = buffers.unpack(pickled)
        return load_functions(data, order.rules.memory_mb_max, own_buffers)
    with open(pickled, "rb") as file:  # so that large data is in memory only once
        return load_functions(file, order.rules.memory_mb_max)


def assemble_functions(given: JobFunctions) -> LoadedFunctions:
    """Return the functions as tasks call them. A ready-made reducer adds its combiner. If the job
    asks for it, values are sorted for reduce, and its results are formatted as text."""
    functions = _add_combiner(given)._replace(
        converters=given.converters,
        combiner_shows_borders=reducers_show_borders(given.reduce, given.combine),
    )
    if given.save_as:
        return functions._replace(reduce=FormattingReduce(functions.reduce, given.save_as))
    return functions


def reducers_show_borders(reduce: Any, combine: Any) -> bool:
    """Whether results can depend on which values are combined first, as a sum of floats does.
    The combiners that ready-made reducers add are exact."""
    if isinstance(reduce, reducers.Reducer) and combine in (None, reduce):
        return reduce.combines and reduce.has_user_code
    return combine is not None


def _add_combiner(given: JobFunctions) -> LoadedFunctions:
    map = given.map
    reduce = given.reduce
    combine = given.combine
    sorts = given.sort
    is_builtin = isinstance(reduce, reducers.Reducer) and combine in (None, reduce)
    if is_builtin and reduce is reducers.count:
        return LoadedFunctions(CountingMap(map), reducers.sum, reducers.sum.combine, sorts)
    if given.sort_values is not False:
        sort_key = None if given.sort_values is True else given.sort_values
        return LoadedFunctions(
            map, SortingReduce(reduce, sort_key), None if is_builtin else combine, sorts
        )
    if is_builtin:
        combine = reduce.combine if reduce.combines else None
    return LoadedFunctions(map, reduce, combine, sorts)


def adds_up(functions: LoadedFunctions) -> bool:
    """Whether values can be added as they come."""
    reduce = unwrap_reduce(functions.reduce)
    function = reduce if functions.combine is None else functions.combine
    return function == reducers.sum.combine or reduces_by_adding(function)


def has_optional_combiner(functions: LoadedFunctions) -> bool:
    """Whether the combiner is the one that a ready-made reducer has added."""
    reduce = unwrap_reduce(functions.reduce)
    return isinstance(reduce, reducers.Reducer) and functions.combine == reduce.combine


def reduces_by_adding(function: Any) -> bool:
    """Whether a reducer returns the sum if all values are ints."""
    return function is reducers.sum or isinstance(function, PlainSum)
