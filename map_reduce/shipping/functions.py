"""Pickle functions and items for nodes that do not have the user's modules.

Objects that the script defines are sent by value; nodes import its other modules (see
``pickling/arrival.py``). While the functions are pickled, :func:`pickle_with_cargo` finds these
modules::

    functions ──▶ modules whose objects they use, and that their code imports
    modules   ──▶ modules that they import                                    (shipping/modules.py)
              ──▶ their whole state, and the modules that it refers to        (shipping/snapshot.py)

Jobs and programs without these modules can also read items and results, so classes in them are sent
with their definitions (``map_reduce/pickling``).

Both ends know a class that was sent by value by an identifier. So instances that come back are of
the client's own class (:func:`unpickle`), and ``isinstance`` and ``is`` hold.

If pickling has failed, the smallest part that does not pickle is searched for, from the whole
object to the first part that does not pickle by itself, and so on. The search ends at an object
whose parts all pickle while the object itself does not: the message names this one.
"""

from __future__ import annotations

import builtins
import functools
import types
from collections.abc import Callable
from typing import Any

from map_reduce.counters import PlainSum
from map_reduce.errors import FunctionError
from map_reduce.job import Job
from map_reduce.shipping.bundle import pickle_with_cargo
from map_reduce.shipping.items import by_value
from map_reduce.shipping.unpicklable import (
    _failure,
    advice_for_function,
    find_unpicklable,
    without_unused,
)

# ------------------------------------------------------------------ pickling functions and items


FUNCTIONS_BYTES_MAX = 1 << 30
"""Largest size of the functions, which every worker process holds in memory."""


def pickle_functions(job: Job, *, private: bool = False, chained: bool = False) -> bytes:
    """Return the pickled tuple (map, reduce, combine or None, sort, sort_values, save_as), with
    everything that the functions need of the user's modules.

    Args:
        private: only this user's own workers on this machine see the pickle, so it can contain all
            environment variables, secrets included.
        chained: the input is in the cluster already, as the results of a job or as a dataset.

    Raises:
        FunctionError: a function does not pickle; the message names the object and the path to it.
            Or the functions are too large.
    """
    return _pickled(
        job,
        functools.partial(
            pickle_with_cargo, bytes_max=FUNCTIONS_BYTES_MAX, private=private, chained=chained
        ),
    )


def pickle_functions_by_value(job: Job) -> bytes:
    """Return the same tuple, for this process: each unpickling gives functions that share no global
    with others."""
    return _pickled(job, by_value)


_ROLES = ("map", "reduce", "combine", "sort", "sort_values", "save_as")


def _pickled(job: Job, pickled: Callable[[Any], bytes]) -> bytes:
    functions: tuple[Any, ...] = tuple(getattr(job, role) for role in _ROLES)
    try:
        return pickled(_with_sums(*functions))
    except (MemoryError, FunctionError):
        raise
    except Exception as error:  # a user's __reduce__ can raise anything
        bare = without_unused(functions, lambda value: _failure(value, pickled) is None)
        if bare is not None:
            functions = bare
            if _failure(bare, pickled) is None:
                return pickled(_with_sums(*bare))
        for role, function in zip(_ROLES, functions, strict=True):
            found = find_unpicklable(function, pickled)
            if found is not None:
                advice = advice_for_function(found)
                raise FunctionError(
                    f"{role} cannot be sent to workers: {found} {advice}"
                ) from error
        raise FunctionError(f"the functions cannot be pickled: {error}") from error


def _with_sums(map: Any, reduce: Any, combine: Any, *others: Any) -> tuple[Any, ...]:
    return map, recognised(reduce), recognised(combine), *others


def recognised(function: Any) -> Any:
    """Return the function; as a PlainSum if it is ``def f(key, values): return sum(values)``, with
    any names.

    Its bytecode must be identical to the template's, and ``sum`` must be the built-in one. A
    function that does the same in another way is not recognised.
    """
    if type(function) is not types.FunctionType or function.__globals__.get("sum", sum) is not sum:
        return function
    own = function.__globals__.get("__builtins__", builtins)
    if (own if isinstance(own, dict) else vars(own)).get("sum") is not sum:
        return function
    return PlainSum(function) if _shape(function.__code__) == _SHAPE_OF_SUM else function


def _plain_sum(key: Any, values: Any) -> Any:
    return sum(values)


_NESTED = 0x10  # ``inspect.CO_NESTED``, without the import


def _shape(code: types.CodeType) -> tuple[object, ...]:
    """What a function does, without the names in it."""
    return (
        code.co_code,
        code.co_names,
        code.co_argcount,
        code.co_kwonlyargcount,
        code.co_freevars,
        code.co_cellvars,
        # ignore postponed annotations, a docstring (a flag since Python 3.14), and whether it is
        # defined inside a function
        code.co_flags & ~(0x1000000 | 0x4000000 | _NESTED),
    )


_SHAPE_OF_SUM = _shape(_plain_sum.__code__)
