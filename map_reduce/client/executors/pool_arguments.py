"""Validates the arguments shared with ``ProcessPoolExecutor``, raising the same errors."""

from __future__ import annotations

import operator
import signal
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from map_reduce.util.user_warnings import warn

if TYPE_CHECKING:
    from map_reduce.workers.preparation import Preparation

CALLER_WAITS = ContextVar("caller waits", default=False)
"""Whether the current thread is inside a blocking ``Pool`` method, so errors reach the caller."""


class PoolArguments(NamedTuple):
    """The validated worker settings of an executor or pool.

    Attributes:
        preparation: the setup for each worker process, or None if none is needed.
        handles_ctrl_c: whether the initializer refers to ``SIGINT``, which is how programs let the
            calls of a standard pool survive Ctrl-C.
        prints_here: see ``LoopRun``.
    """

    workers_max: int | None = None
    preparation: Preparation | None = None
    handles_ctrl_c: bool = False
    prints_here: bool = False


def check_pool_arguments(
    max_workers: int | None,
    mp_context: Any,
    initializer: Callable[..., object] | None,
    initargs: Iterable[Any],
    max_tasks_per_child: int | None,
    threads: int | None = None,
) -> PoolArguments:
    """Validate an executor's arguments. Raise TypeError or ValueError if one is invalid."""
    if max_workers is not None and (max_workers := operator.index(max_workers)) <= 0:
        raise ValueError("max_workers must be greater than 0")
    if initializer is not None and not callable(initializer):
        raise TypeError("initializer must be a callable")
    if max_tasks_per_child is not None:
        if not isinstance(max_tasks_per_child, int):
            raise TypeError("max_tasks_per_child must be an integer")
        if max_tasks_per_child <= 0:
            raise ValueError("max_tasks_per_child must be >= 1")
    if mp_context is not None:
        _check_context(mp_context)
    if initializer is None and max_tasks_per_child is None and threads is None:
        return PoolArguments(max_workers)
    from map_reduce.workers.preparation import Preparation

    bound = None if initializer is None else partial(initializer, *initargs)
    preparation = Preparation(bound, max_tasks_per_child, threads)
    return PoolArguments(max_workers, preparation, bound is not None and _mentions_sigint(bound))


def _check_context(context: Any) -> None:
    """Validate ``mp_context``, whose start method is ignored.

    Workers already have the benefits of both methods. They see the script's globals, as with
    "fork", and inherit none of its threads and locks, as with "spawn".
    """
    if not hasattr(context, "get_start_method"):
        raise TypeError(
            "mp_context must be a context from multiprocessing.get_context(), "
            f"got {type(context).__name__}"
        )
    if not context.Process.__module__.startswith("multiprocessing."):
        warn(
            "the Process class of mp_context is not used, because the nodes start the workers; "
            "use initializer= to set them up"
        )


def _mentions_sigint(initializer: partial[object]) -> bool:
    names = getattr(getattr(initializer.func, "__code__", None), "co_names", ())
    return "SIGINT" in names or any(value is signal.SIGINT for value in initializer.args)


def check_map_arguments(chunksize: int, buffersize: int | None) -> int | None:
    """Validate ``map``'s arguments, and return the maximum number of calls to read ahead.

    None means that there is no limit.
    """
    if isinstance(chunksize, int) and chunksize < 1:
        raise ValueError("chunksize must be >= 1; you can omit it, since calls are batched anyway")
    if buffersize is None:
        return None
    if not isinstance(buffersize, int):
        raise TypeError("buffersize must be an integer or None")
    if buffersize < 1:
        raise ValueError("buffersize must be None or > 0")
    return buffersize * chunksize
