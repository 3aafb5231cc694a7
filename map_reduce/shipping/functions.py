"""Pickles a job's functions, and produces a helpful error if they cannot be pickled."""

from __future__ import annotations

import builtins
import functools
import sys
import types
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from map_reduce.errors import FunctionError, MapReduceWarning
from map_reduce.job import Job
from map_reduce.pickling import markers
from map_reduce.pickling.job_functions import JobFunctions
from map_reduce.shipping.bundle import list_own_modules, pickle_with_bundle
from map_reduce.shipping.items import pickle_by_value
from map_reduce.shipping.modules import UsedModules

if TYPE_CHECKING:
    from map_reduce.shipping.large_values import SeparateBuffers
from map_reduce.analysis.bytecode import is_same_function

FUNCTIONS_BYTES_MAX = 4 << 30
"""Maximum pickled size of a job's functions. The script holds them in memory during submission."""


def pickle_functions(
    job: Job,
    *,
    private: bool = False,
    chained: bool = False,
    used: UsedModules | None = None,
    converters: Mapping[int, Any] | None = None,
    separate: SeparateBuffers | None = None,
    has_arguments: bool = True,
) -> bytes:
    """Pickle a job's :class:`JobFunctions` with everything they need from the user's modules.

    Args:
        private: whether only this user's own workers on this machine will see the pickle. If so, it
            can contain all environment variables, including secrets.
        chained: whether the input is already in the cluster, as a job's results or as a dataset.
        used: collects the modules that the job uses.
        converters: the functions of the job's inputs, as in :class:`JobFunctions`.
        separate: collects the out-of-band buffers, which are then omitted from the result.
        has_arguments: whether to include the script's arguments in ``sys.argv``.

    Raises:
        FunctionError: the functions are too large, or one of them cannot be pickled. In the latter
            case, the message names the offending object and the path to it.
    """
    return _pickle_with_diagnostics(
        functions_of(job)._replace(converters=converters),
        functools.partial(
            pickle_with_bundle,
            bytes_max=FUNCTIONS_BYTES_MAX,
            private=private,
            chained=chained,
            used=used,
            has_seed=job.options.seed is not None,
            separate=separate,
            has_arguments=has_arguments,
        ),
    )


def gather_functions(job: Job, converters: Mapping[int, Any] | None = None) -> JobFunctions:
    """Return the job's original, unpickled function objects, for attempts in this process."""
    # Input items can contain the script's markers.
    markers.register_members(sys.modules["__main__"])
    # Skip this if the job uses the cache. Fingerprinting then registers the same markers as a
    # worker would.
    if not job.options.cache:
        registrar = markers.MarkerRegistrar()
        for module in list_own_modules():
            for _, value in markers.iter_members(module):
                registrar.register_if_marker(value)
    return mark_sums(functions_of(job)._replace(converters=converters))


def pickle_functions_by_value(job: Job) -> bytes:
    """Pickle a job's functions by value, for use in this process.

    Each unpickled copy has its own global variables.
    """
    return _pickle_with_diagnostics(functions_of(job), pickle_by_value)


def _pickle_with_diagnostics(functions: JobFunctions, dumps: Callable[[Any], bytes]) -> bytes:
    try:
        return dumps(tuple(mark_sums(functions)))
    except (MemoryError, FunctionError, MapReduceWarning):
        raise
    except Exception as error:  # a user's __reduce__ can raise anything
        from map_reduce.shipping.unpicklable import (
            find_unpicklable,
            hint_for_function,
            pickling_error,
        )
        from map_reduce.shipping.unused_attributes import drop_unused_attributes

        bare = drop_unused_attributes(functions, lambda value: pickling_error(value, dumps) is None)
        if bare is not None:
            functions = JobFunctions(*bare)
            if pickling_error(bare, dumps) is None:
                return dumps(tuple(mark_sums(functions)))
        for role, function in functions._asdict().items():
            explanation = find_unpicklable(function, dumps)
            if explanation is not None:
                advice = hint_for_function(explanation)
                what = "a function in types= or Source()" if role == "converters" else role
                raise FunctionError(
                    f"{what} cannot be sent to workers: {explanation} {advice}"
                ) from error
        raise FunctionError(f"the functions cannot be pickled: {error}") from error


def functions_of(job: Job) -> JobFunctions:
    """Return the job's functions, which are the part of the job that workers need."""
    return JobFunctions(*(getattr(job, role) for role in JobFunctions._fields[:-1]))


def mark_sums(functions: JobFunctions) -> JobFunctions:
    """Return the functions, with :func:`recognise_sum` applied to reduce and combine."""
    reduce = recognise_sum(functions.reduce)
    combine = recognise_sum(functions.combine)
    return functions._replace(reduce=reduce, combine=combine)


def recognise_sum(function: Any) -> Any:
    """Wrap a function in ``PlainSum`` if it is ``def f(key, values): return sum(values)``.

    Other functions are returned unchanged. The names do not matter, but the bytecode must be
    identical to the template's, and ``sum`` must be the built-in. An equivalent function that is
    written differently is not recognised.
    """
    if type(function) is not types.FunctionType or function.__globals__.get("sum", sum) is not sum:
        return function
    own = function.__globals__.get("__builtins__", builtins)
    if (own if isinstance(own, dict) else vars(own)).get("sum") is not sum:
        return function
    # Imported lazily, because loops do not need it.
    from map_reduce.counters import PlainSum

    is_sum = is_same_function(function.__code__, _plain_sum.__code__)
    return PlainSum(function) if is_sum else function


def _plain_sum(key: Any, values: Any) -> Any:
    return sum(values)
