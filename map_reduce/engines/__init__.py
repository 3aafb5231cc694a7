"""Defines the interface through which jobs run on another cluster, such as Dask, Ray or Spark.

    your script                                          the engine's workers
    ServerInterface ── embedded node ── EnginePool ── submit ──▶ host.py ── worker processes
                       master, results      ◀── outcomes ───────┘   └── output stored
                                                                        for later calls

An engine only runs functions and transfers the bytes that they return (:class:`Engine`). The
simplest engine uses a ``concurrent.futures`` executor, such as those of MPI, loky or parsl.

Everything else is the same code as on a ring: an embedded node splits and schedules the job, and
the attempts run in child processes of the engine's workers. Key equality, ordering, counters, bad
records and errors therefore behave the same everywhere. For the rationale, see
docs/decisions/0032-engines-run-functions.md

``host.py`` runs on the engine's workers, and the rest runs in the script. Start with
:class:`Engine`, then read ``pool.py``.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from concurrent.futures import Executor, Future
from typing import Any, NamedTuple, Protocol

SPARK_CONNECT = (
    "Spark Connect cannot run map-reduce jobs: it has no RDDs and no SparkContext. Pass a "
    "classic SparkSession or spark://HOST:7077; on Databricks, use a dedicated cluster"
)

EngineFunction = Callable[[bytes, Sequence[bytes]], tuple[bytes, bytes]]


class Slice(NamedTuple):
    """The byte range ``[first:last]`` of the output that an earlier call stored in the engine.

    ``kept`` is the engine's reference to that output (:attr:`Returned.kept`).
    """

    kept: Any
    first: int
    last: int


class EngineCall(NamedTuple):
    """A function call that can run on any of the engine's workers.

    The function receives ``argument`` and a list with the bytes of each slice.

    The function returns two ``bytes`` objects: a reply that is sent to this process, and output
    that is stored in the engine for later calls. It is importable wherever map-reduce is installed.
    """

    function: EngineFunction
    argument: bytes
    slices: tuple[Slice, ...] = ()
    stop: Callable[[], None] = lambda: None
    """A function that aborts the call. It works only in the process that is running the call.

    This is for engines that can run a function in that process during the call.
    """
    is_replicated: bool = False
    """Whether the engine will be asked to ``replicate`` the call's stored output."""


class Returned(NamedTuple):
    """The result of an engine call.

    Attributes:
        told: the reply that is sent to this process.
        kept: a reference to the output that is stored in the engine. The engine can delete the
            output once no reference to it remains.
    """

    told: bytes
    kept: Any


class Engine(Protocol):
    """The interface of a backend that runs functions in parallel. It must be thread-safe.

    If an engine also has a ``replicate(kept)`` method, the output of a pipeline's stages is stored
    in the engine. The method ensures that two workers have the stored output, if there are two, and
    may block until they do. It returns a reference to data that the engine never recomputes. It is
    called again with that reference whenever workers join or leave, and can raise
    ``BlockMissingError`` if no worker has the data.
    """

    @property
    def slots(self) -> int:
        """Number of calls that can run concurrently. It is polled every second, and can be 0.

        The number can change over time. Three related attributes are optional:

        - ``at_once``: the number of calls to keep submitted, if that should exceed ``slots``.
        - ``slots_per_process``: the number of slots per process, if no process has all of them.
        - ``workers``: the set of worker names, which reveals when a worker has been replaced.
        """

    def submit(self, calls: Sequence[EngineCall]) -> Sequence[Future[Returned]]:
        """Start the calls in any order, and return a future for each without blocking.

        If a call fails, the engine can retry it or set the exception on its future. Cancelling a
        future signals that the call is no longer needed. Lost output must either be recomputed, or
        cause the calls that read it to fail.
        """

    def close(self) -> None:
        """Shut down any resources that were started solely for this engine."""


class ExecutorEngine:
    """An :class:`Engine` that runs calls on an executor, and stores their output in this process.

    Args:
        executor: the executor, which is not shut down with the engine.
        slots: the number of concurrent calls. It defaults to the executor's number of workers or,
            if that is unknown, to this machine's number of CPUs.
    """

    def __init__(self, executor: Executor, slots: int | None = None) -> None:
        workers = getattr(executor, "_max_workers", None)
        self.slots: int = slots or workers or os.cpu_count() or 1
        self._executor = executor

    def submit(self, calls: Sequence[EngineCall]) -> Sequence[Future[Returned]]:
        return [self._submit(call) for call in calls]

    def _submit(self, call: EngineCall) -> Future[Returned]:
        data = [kept[first:last] for kept, first, last in call.slices]
        return self._executor.submit(_execute, call.function, call.argument, data)

    def close(self) -> None:
        """Do nothing, because the executor belongs to the user."""


def _execute(function: EngineFunction, argument: bytes, data: Sequence[bytes]) -> Returned:
    return Returned(*function(argument, data))
