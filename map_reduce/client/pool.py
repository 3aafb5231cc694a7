"""Defines ``map_reduce.Pool``, a process pool that owns its ``ServerInterface``."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from map_reduce.client.executors.pool import ServerPool, check_processes, check_standard_arguments
from map_reduce.client.reporting.tracebacks import ShortTraceback
from map_reduce.client.server_interface import ServerInterface

if TYPE_CHECKING:
    from multiprocessing.context import BaseContext

    from map_reduce.job import Options


class Pool(ServerPool):
    """A :class:`multiprocessing.pool.Pool` that runs on your cluster, or else on this machine.

    It has the methods and the result objects of the standard class. ``docs/reference/pool.md``
    lists the differences.

    For example::

        with Pool(4) as pool:
            squares = pool.map(lambda n: n * n, [1, 2, 3])

    Args:
        processes: the number of workers. Defaults to one per processor, or per slot of the cluster.
        initializer, initargs: each worker calls ``initializer(*initargs)`` before its first call.
            Without a cluster, a lock, a queue or shared memory in ``initargs`` makes the pool fall
            back to the standard implementation, with a warning.
        maxtasksperchild: the number of calls or chunks after which a worker is replaced.
        context: used only if the pool falls back to the standard implementation.
        options: as for :meth:`ServerInterface.executor`.

    Raises:
        FunctionError: the initializer or its arguments cannot be sent to workers.
    """

    def __init__(
        self,
        processes: int | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[Any] = (),
        maxtasksperchild: int | None = None,
        context: BaseContext | None = None,
        *,
        options: Options | None = None,
    ) -> None:
        slots = check_processes(processes)
        with ShortTraceback(), contextlib.ExitStack() as owned:
            server = ServerInterface(slots=slots, quiet=True)
            owned.callback(server.close)
            # This imports many modules, so the fork server is started first.
            arguments = check_standard_arguments(
                processes, initializer, initargs, maxtasksperchild, context
            )
            if not server.is_embedded:
                server._print_cluster_notice()
            super().__init__(server._loops(), arguments, options, context, owned)
