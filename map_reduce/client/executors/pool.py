"""Implements ``server.pool`` (``docs/decisions/0070-pool-extends-the-standard-class.md``).

The standard class splits the input into tasks, puts them into its ``_taskqueue``, and provides the
result objects. This subclass replaces only that queue (``pool_tasks.py``), startup and shutdown.

Locks, queues and shared values work only in child processes of the script, which our workers are
not. If ``initargs`` contain one and there is no cluster, the pool falls back to the standard
implementation.
"""

from __future__ import annotations

import contextlib
import functools
import multiprocessing.pool
import operator
import os
import sys
import threading
import weakref
from collections.abc import Callable, Iterable
from multiprocessing.pool import CLOSE, INIT, RUN, TERMINATE
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from map_reduce.client.executors.pool_arguments import (
    CALLER_WAITS,
    PoolArguments,
    check_pool_arguments,
)
from map_reduce.client.reporting.tracebacks import with_short_traceback
from map_reduce.errors import FunctionError
from map_reduce.util.deferred_signals import deferred_signals
from map_reduce.util.user_warnings import warn

if TYPE_CHECKING:
    from multiprocessing.context import BaseContext

    from map_reduce.client.loops.context import LoopContext
    from map_reduce.job import Options

P = ParamSpec("P")
T = TypeVar("T")

_STANDARD_FALLBACK = (
    "initargs contain a lock, a queue or shared memory of multiprocessing, so the standard "
    "multiprocessing.Pool runs this pool. It has no fault tolerance (it hangs if a worker dies), "
    "cannot call lambdas, and ignores options=. To avoid this, use the objects of a "
    "multiprocessing.Manager, or make an array that nothing writes to read-only"
)

_WORKER = SimpleNamespace(is_alive=lambda: True, exitcode=None)
"""A placeholder for the entries of ``_pool`` that always appears to be alive.

Programs monitor ``_pool`` because a dead worker hangs the standard pool. Our workers are replaced
automatically.
"""


def check_processes(processes: int | None) -> int | None:
    """Validate and return a pool's number of processes."""
    if processes is not None and processes < 1:
        raise ValueError("Number of processes must be at least 1")
    return None if processes is None else operator.index(processes)


def check_standard_arguments(
    processes: int | None,
    initializer: Callable[..., object] | None,
    initargs: Iterable[Any],
    maxtasksperchild: int | None,
    context: object = None,
) -> PoolArguments:
    """Validate a pool's arguments, raising the same errors as ``multiprocessing.Pool``."""
    check_processes(processes)
    if maxtasksperchild is not None and not (
        isinstance(maxtasksperchild, int) and maxtasksperchild > 0
    ):
        raise ValueError("maxtasksperchild must be a positive int or None")
    # Always pass an initializer, because nodes retain the processes that an initializer has set up.
    if initializer is None:
        initializer = os.getpid
        initargs = ()
    return check_pool_arguments(processes, context, initializer, initargs, maxtasksperchild)


def _needs_fork(
    context: LoopContext, arguments: PoolArguments, mp_context: BaseContext | None
) -> bool:
    """Return whether the standard class would share a NumPy view in ``initargs`` with workers."""
    if "numpy" not in sys.modules or context.session.inline is not None:
        return False
    from map_reduce.pickling.shared_views import holds_shared_view

    # Asking for the default method would prevent the script from setting another one later.
    method = (mp_context or multiprocessing).get_start_method(allow_none=True)
    is_forked = (method or multiprocessing.get_all_start_methods()[0]) == "fork"
    return is_forked and holds_shared_view(arguments.preparation)


def _wrap_blocking_method(method: Callable[P, T]) -> Callable[P, T]:
    """Wrap a blocking pool method, so that its errors are raised instead of issued as warnings."""

    @functools.wraps(method)
    def call_public(*arguments: P.args, **keywords: P.kwargs) -> T:
        token = CALLER_WAITS.set(True)
        try:
            return method(*arguments, **keywords)
        finally:
            CALLER_WAITS.reset(token)

    return with_short_traceback(call_public)


def _wrap_lazy_method(method: Callable[P, T]) -> Callable[P, T]:
    """Wrap a lazy pool method, such as ``imap``, whose calls are submitted by another thread."""

    @functools.wraps(method)
    def call_public(*arguments: P.args, **keywords: P.kwargs) -> T:
        pool: Any = arguments[0]
        if pool._state == RUN and not pool._is_standard:
            pool._taskqueue.prepare_imap(arguments[1] if arguments[1:] else keywords.get("func"))
        return method(*arguments, **keywords)

    return with_short_traceback(call_public)


class ServerPool(multiprocessing.pool.Pool):
    """A pool that uses a server's workers. Create one with :meth:`ServerInterface.pool`."""

    _state = INIT
    _is_standard = False

    apply = _wrap_blocking_method(multiprocessing.pool.Pool.apply)
    map = _wrap_blocking_method(multiprocessing.pool.Pool.map)
    starmap = _wrap_blocking_method(multiprocessing.pool.Pool.starmap)
    imap = _wrap_lazy_method(multiprocessing.pool.Pool.imap)
    imap_unordered = _wrap_lazy_method(multiprocessing.pool.Pool.imap_unordered)

    def __init__(
        self,
        context: LoopContext,
        arguments: PoolArguments,
        options: Options | None,
        mp_context: BaseContext | None = None,
        owned: contextlib.ExitStack | None = None,
    ) -> None:
        """Start the pool, which closes ``owned`` once it no longer needs the server."""
        # These modules are imported lazily, so that the workers start first.
        from map_reduce.client.executors.pool_tasks import PoolTasks
        from map_reduce.pickling.shared_objects import holds_shared_object

        owned = owned or contextlib.ExitStack()
        is_private = context.session.is_private
        tasks = None
        if not (is_private and _needs_fork(context, arguments, mp_context)):
            try:
                tasks = PoolTasks(context, arguments, options)
            except FunctionError:
                if not (is_private and holds_shared_object(arguments.preparation)):
                    raise
        if tasks is None:
            processes = arguments.workers_max or context.session.count_slots()
            # Stop the server's threads before the standard class forks.
            owned.close()
            self._init_standard_pool(processes, arguments, mp_context)
            return
        tasks.owned.push(owned.pop_all())
        self._taskqueue = tasks
        self._cache = tasks.results
        self._processes = tasks.workers
        self._pool = [_WORKER] * tasks.workers
        self._state = RUN
        # Unfinished results keep the pool alive. The finalizer uses a new thread, because the
        # garbage collector can run in a thread that holds the dispatcher's lock.
        terminator = threading.Thread(target=tasks.terminate, name="map-reduce-close")
        finalizer = weakref.finalize(self, terminator.start)
        finalizer.atexit = False
        tasks.owned.callback(finalizer.detach)

    def _init_standard_pool(
        self, processes: int, arguments: PoolArguments, mp_context: BaseContext | None
    ) -> None:
        assert arguments.preparation is not None
        initializer, calls_max, _ = arguments.preparation
        warn(_STANDARD_FALLBACK)
        self._is_standard = True
        super().__init__(processes, initializer, (), calls_max, mp_context)

    def close(self) -> None:
        """Stop accepting calls. Pending calls are neither awaited nor cancelled.

        For example::

            pool.close()
        """
        if self._is_standard:
            super().close()
        elif self._state == RUN:
            with deferred_signals:
                self._state = CLOSE
                self._taskqueue.close()

    def terminate(self) -> None:
        """Stop all calls and the workers. Leaving a ``with`` block also does this.

        For example::

            pool.terminate()
        """
        if self._is_standard:
            super().terminate()
        else:
            self._state = TERMINATE
            self._taskqueue.terminate()
            self._taskqueue.check_clean_up()

    def join(self) -> None:
        """Wait for all calls and their callbacks, after :meth:`close` or :meth:`terminate`.

        For example::

            pool.close()
            pool.join()
        """
        if self._is_standard:
            super().join()
        elif self._state == RUN:
            raise ValueError("Pool is still running")
        elif self._state == TERMINATE:
            # Repeat the termination, because Ctrl-C may have interrupted it.
            self._taskqueue.terminate()
        else:
            self._taskqueue.join()
            self._taskqueue.check_clean_up()
