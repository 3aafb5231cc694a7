"""Defines the interface through which jobs run on another cluster, such as Dask, Ray or Spark.

    your script                                          the engine's workers
    ServerInterface ── embedded node ── EnginePool ── submit ──▶ host.py ── worker processes
                       master, results      ◀── outcomes ───────┘   └── bytes that stay,
                                                                        for later calls

The engine only runs functions and passes on the bytes that they return (:class:`Engine`). The
simplest engine runs them on executors of the standard library, and similar ones: MPI, loky, parsl.

The rest is the same code as on a ring: an embedded node splits and schedules the job, and worker
processes beside the engine's own run the attempts. So equal keys, order, counters, bad records and
errors work in the same way everywhere. For the reasons see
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
    """Bytes ``first`` … ``last`` - 1 of those that an earlier call has kept in the engine.

    ``kept`` is the engine's reference to them (:attr:`Returned.kept`).
    """

    kept: Any
    first: int
    last: int


class EngineCall(NamedTuple):
    """A call of ``function(argument, [the bytes of each slice])`` on any worker.

    The function returns two ``bytes``: the first is sent to this process, and the second stays in
    the engine for later calls. It can be imported wherever map-reduce is installed.
    """

    function: EngineFunction
    argument: bytes
    slices: tuple[Slice, ...] = ()
    stop: Callable[[], None] = lambda: None
    """Ends the call early if it is called in the process that runs it. For engines that can call a
    function there meanwhile."""
    is_replicated: bool = False
    """Whether the engine will be asked to ``replicate`` the bytes that the call keeps."""


class Returned(NamedTuple):
    """The result of a call. ``told`` is the reply that is sent to this process. ``kept`` refers to
    the bytes that stay in the engine, which can delete them when no reference is left."""

    told: bytes
    kept: Any


class Engine(Protocol):
    """Runs functions on many processors. Safe to use from many threads.

    The output of a pipeline's stages stays in an engine that also has the method
    ``replicate(kept)``. It sees to it that two workers have the kept bytes, if there are two, and
    can wait for that. It returns a reference to bytes that the engine never computes again. It is
    called again with that reference when workers have come or gone, and can raise
    ``BlockMissingError`` if no worker has the bytes.
    """

    @property
    def slots(self) -> int:
        """How many calls run at the same time. It is read every second, can change, and can be 0.

        Three more attributes are optional: ``at_once``, if the engine should get more calls at a
        time; ``slots_per_process``, if one process never runs all of them; and ``workers``, the
        set of their names, which shows that one was replaced.
        """

    def submit(self, calls: Sequence[EngineCall]) -> Sequence[Future[Returned]]:
        """Start calls, in any order. Returns a future for each without waiting.

        The engine can repeat a call that fails, or put the exception in its future. ``cancel()`` of
        a future means that the call is no longer needed. Bytes that are lost can be computed
        again; or else the calls that read them must fail.
        """

    def close(self) -> None:
        """End everything that was started for this engine alone."""


class ExecutorEngine:
    """An :class:`Engine` that runs calls on an executor. Bytes that they keep stay in this process.

    Args:
        executor: the executor; it stays open.
        slots: how many calls run at once; by default the executor's number of workers or, if
            unknown, of this machine's processors.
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
        """Does nothing: the executor belongs to the user."""


def _execute(function: EngineFunction, argument: bytes, data: Sequence[bytes]) -> Returned:
    return Returned(*function(argument, data))
