"""Implements ``map_reduce.Pool`` (``docs/decisions/0070-pool-extends-the-standard-class.md``).

The standard class cuts the input into tasks, puts them into its ``_taskqueue``, and has the result
objects. This subclass replaces only that queue (``pool_tasks.py``), and the start and the end.
"""

from __future__ import annotations

import contextlib
import multiprocessing.pool
import os
import threading
import weakref
from collections.abc import Callable, Iterable
from multiprocessing.pool import CLOSE, INIT, RUN, TERMINATE
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from map_reduce.client.items.pool_arguments import check_pool_arguments
from map_reduce.client.server_interface import ServerInterface

if TYPE_CHECKING:
    from multiprocessing.context import BaseContext

    from map_reduce.job import Options

_WORKER = SimpleNamespace(is_alive=lambda: True, exitcode=None)
"""Programs watch ``_pool`` because a dead worker hangs the standard pool. Ours is replaced."""


class Pool(multiprocessing.pool.Pool):
    """A :class:`multiprocessing.pool.Pool` that runs on your cluster, or else on this machine.

    It has the methods and the result objects of the standard class. ``docs/reference/pool.md``
    lists the differences.

    For example::

        with Pool(4) as pool:
            squares = pool.map(lambda n: n * n, [1, 2, 3])

    Args:
        processes: the number of workers. Defaults to one per processor, or per slot of the cluster.
        initializer, initargs: each worker calls ``initializer(*initargs)`` before its first call.
        maxtasksperchild: the number of calls or chunks after which a worker is replaced.
        context: accepted for compatibility. The start method has no effect.
        server: the server whose workers are used. By default, the pool has its own.
        options: as for :meth:`ServerInterface.executor`.

    Raises:
        FunctionError: the initializer or its arguments cannot be sent to workers.
    """

    _state = INIT

    def __init__(
        self,
        processes: int | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[Any] = (),
        maxtasksperchild: int | None = None,
        context: BaseContext | None = None,
        *,
        server: ServerInterface | None = None,
        options: Options | None = None,
    ) -> None:
        if processes is not None and processes < 1:
            raise ValueError("Number of processes must be at least 1")
        if maxtasksperchild is not None and not (
            isinstance(maxtasksperchild, int) and maxtasksperchild > 0
        ):
            raise ValueError("maxtasksperchild must be a positive int or None")
        if initializer is None:  # nodes keep the processes that an initializer has set up
            initializer = os.getpid
            initargs = ()
        arguments = check_pool_arguments(
            processes, context, initializer, initargs, maxtasksperchild
        )
        with contextlib.ExitStack() as owned:
            if server is None:
                server = ServerInterface(slots=arguments.workers_max, quiet=True)
                owned.callback(server.close)
                if not server.is_embedded:
                    server._announce()
            from map_reduce.client.items.pool_tasks import PoolTasks  # late: workers start first

            self._taskqueue = tasks = PoolTasks(server._loops(), arguments, options)
            tasks.owned.push(owned.pop_all())
        server._has_executors = True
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
