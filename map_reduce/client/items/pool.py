"""Implements ``server.pool`` (``docs/decisions/0070-pool-extends-the-standard-class.md``).

The standard class cuts the input into tasks, puts them into its ``_taskqueue``, and has the result
objects. This subclass replaces only that queue (``pool_tasks.py``), and the start and the end.
"""

from __future__ import annotations

import multiprocessing.pool
import os
import threading
import weakref
from collections.abc import Callable, Iterable
from multiprocessing.pool import CLOSE, INIT, RUN, TERMINATE
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from map_reduce.client.items.pool_arguments import PoolArguments, check_pool_arguments
from map_reduce.client.tracebacks import with_short_traceback

if TYPE_CHECKING:
    from map_reduce.client.items.context import LoopContext
    from map_reduce.job import Options

_WORKER = SimpleNamespace(is_alive=lambda: True, exitcode=None)
"""Programs watch ``_pool`` because a dead worker hangs the standard pool. Ours is replaced."""


def check_standard_arguments(
    processes: int | None,
    initializer: Callable[..., object] | None,
    initargs: Iterable[Any],
    maxtasksperchild: int | None,
    context: object = None,
) -> PoolArguments:
    """Return the arguments of a pool. Raises the same errors as the standard class."""
    if processes is not None and processes < 1:
        raise ValueError("Number of processes must be at least 1")
    if maxtasksperchild is not None and not (
        isinstance(maxtasksperchild, int) and maxtasksperchild > 0
    ):
        raise ValueError("maxtasksperchild must be a positive int or None")
    if initializer is None:  # nodes keep the processes that an initializer has set up
        initializer = os.getpid
        initargs = ()
    return check_pool_arguments(processes, context, initializer, initargs, maxtasksperchild)


class ServerPool(multiprocessing.pool.Pool):
    """A pool on the workers of a server. Create one with :meth:`ServerInterface.pool`."""

    _state = INIT

    apply = with_short_traceback(multiprocessing.pool.Pool.apply)
    map = with_short_traceback(multiprocessing.pool.Pool.map)
    starmap = with_short_traceback(multiprocessing.pool.Pool.starmap)

    def __init__(
        self, context: LoopContext, arguments: PoolArguments, options: Options | None
    ) -> None:
        from map_reduce.client.items.pool_tasks import PoolTasks  # late: the workers start first

        self._taskqueue = tasks = PoolTasks(context, arguments, options)
        self._cache = tasks.results
        self._processes = tasks.workers
        self._pool = [_WORKER] * tasks.workers
        self._state = RUN
        # Unfinished results keep the pool alive. Any thread can run the garbage collector, even one
        # that holds the dispatcher's lock.
        ending = threading.Thread(target=tasks.terminate, name="map-reduce-close")
        finalizer = weakref.finalize(self, ending.start)
        finalizer.atexit = False
        tasks.owned.callback(finalizer.detach)

    def close(self) -> None:
        """Take no more calls. This neither waits for the earlier ones nor cancels them.

        For example::

            pool.close()
        """
        if self._state == RUN:
            self._state = CLOSE
            self._taskqueue.close()

    def terminate(self) -> None:
        """Stop all calls and the workers. The end of a ``with`` block does this too.

        For example::

            pool.terminate()
        """
        self._state = TERMINATE
        self._taskqueue.terminate()

    def join(self) -> None:
        """Wait for all calls and their callbacks, after :meth:`close` or :meth:`terminate`.

        For example::

            pool.close()
            pool.join()
        """
        if self._state == RUN:
            raise ValueError("Pool is still running")
        self._taskqueue.join()
