"""Opens an engine from the user's address or object, and runs an embedded node's attempts on it.

    submit ──▶ batch ──▶ Engine.submit ──▶ host.attempt on some worker
                             │
    ended(outcome) ◀── told ─┴─ kept: the output of a map, for the reduce tasks that read it

One thread talks to the engine and to the node. Requests of other threads are events for it.
Attempts that come shortly after one another are sent to the engine together, since some engines
work best with few large requests (Spark).

Input of reduce tasks, and data that several tasks read (large functions, datasets), stays in the
engine until its job is over.
"""

from __future__ import annotations

import dataclasses
import itertools
import logging
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import CancelledError, Executor, Future
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any, NamedTuple

import msgspec

from map_reduce._version import PYTHON, VERSION
from map_reduce.engines import Engine, EngineCall, ExecutorEngine, Returned, Slice, host
from map_reduce.engines.search import Search, Sites
from map_reduce.errors import ClusterError, ConfigError, Refused
from map_reduce.messages import (
    BlockItems,
    BlockText,
    Failed,
    Failure,
    FileStamp,
    MapOutput,
    MapWork,
    Outcome,
    ReduceWork,
    Running,
    WholeWork,
    names,
)
from map_reduce.messages.base import msgpack_decoder
from map_reduce.messages.identifiers import Address
from map_reduce.server.configs import ClusterConfig, NodeConfig
from map_reduce.server.worker_pool import Elsewhere, Workplace
from map_reduce.session.cluster import Access
from map_reduce.session.embedded import embed_with
from map_reduce.util.scratch import Scratch
from map_reduce.workers.protocol import Assignment, matches

GATHER_S = 0.003
GATHER_S_MAX = 0.03
"""Attempts are sent to the engine if none has followed for this time, or after the longer one."""

JOIN_WAIT_S = 10.0
LOOK_S_MAX = 60.0
_log = logging.getLogger(__name__)


class Kept(NamedTuple):
    """Bytes that the engine keeps."""

    kept: Any
    size_bytes: int

    def slice(self, offset: int = 0, length_bytes: int | None = None) -> Slice:
        end = self.size_bytes if length_bytes is None else offset + length_bytes
        return Slice(self.kept, offset, end)


class Lacking(Exception):
    """The engine needs some bytes before an attempt can begin."""

    def __init__(self, name: str, path: Path) -> None:
        super().__init__(name)
        self.name = name
        self.path = path


class EnginePool:
    """Runs attempts on an engine (the ``WorkerPool`` port); map outputs stay there.

    Args:
        engine: the engine, which is closed with the pool.
        hash_seed: the hash seed of the worker processes.
        scratch: an existing folder for results.
    """

    def __init__(self, engine: Engine, *, hash_seed: int, scratch: Path) -> None:
        self.slots = getattr(engine, "at_once", engine.slots)
        self._engine = engine
        self._sites = Sites(engine)
        self._hash_seed = hash_seed
        self._scratch = scratch
        self._numbers = itertools.count()
        self._lock = threading.Lock()  # guards the next two
        self._tasks: dict[Assignment, Future[Returned] | None] = {}  # not ended
        self._closed = False
        self._events: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        # Only the thread uses the rest.
        self._batch: list[Assignment] = []
        self._kept: dict[str, Kept] = {}
        self._lacking: dict[str, list[Assignment]] = {}  # tasks that wait for bytes under way
        self._thread = threading.Thread(target=self._run, name="map-reduce-engine", daemon=True)
        self._thread.start()

    # -------------------------------------------------------------- the port

    def submit(self, task: Assignment) -> None:
        """Queue an attempt; see :class:`map_reduce.workers.protocol.WorkerPool`. Returned records and
        printed lines arrive only with its end.
        """
        with self._lock:
            if self._closed:
                raise Refused("the node is stopping and accepts no more tasks")
            task.number = next(self._numbers)
            self._tasks[task] = None
        self._events.put(partial(self._batch.append, task))

    def expect(self) -> None:
        """Does nothing: the engine already has its workers."""

    def stop(self, job_id: str, *further: str | int) -> None:
        """See the port. If only the job is given, it is over, and the engine forgets its data."""
        with self._lock:
            stopped = {
                one: future
                for one, future in self._tasks.items()
                if matches(one.order.attempt, job_id, *further)
            }
            for one, future in stopped.items():
                one.stopped = True
                del self._tasks[one]
                if future is not None:
                    self._events.put(partial(_cancel, one, future))
        if not further:
            self._events.put(partial(self._forget, job_id))

    def running(self) -> tuple[Running, ...]:
        """All attempts that have not ended: only the engine knows which of them run."""
        with self._lock:
            return tuple(Running(t.order.attempt, 0, 0) for t in self._tasks if not t.is_check)

    def busy(self) -> int:
        with self._lock:
            return len(self._tasks)

    def close(self) -> None:
        """Cancel all attempts without reporting them, and close the engine.

        Raises:
            RuntimeError: the engine or a callback has blocked the pool's thread for 10 s.
        """
        with self._lock:
            first, self._closed = not self._closed, True
            left = {task: future for task, future in self._tasks.items() if future is not None}
            self._tasks.clear()
        if not first:
            return
        for task, future in left.items():
            self._events.put(partial(_cancel, task, future))
        self._events.put(None)
        self._thread.join(JOIN_WAIT_S)
        self._kept.clear()  # so that another party's cluster forgets the data too
        self._engine.close()
        host.HOST.leave()  # if the engine ran its calls in this process
        if self._thread.is_alive():
            raise RuntimeError("the engine does not answer")

    # -------------------------------------------------------------- not part of the port

    def sees(self, files: Sequence[FileStamp]) -> bool:
        """Whether the engine's workers see the same files. Asks as many workers as can answer at
        once. False if they do not answer."""
        call = EngineCall(host.look, msgspec.msgpack.encode(tuple(files)))
        try:
            looks = self._engine.submit([call] * min(self._engine.slots, 16))
            return all(look.result(LOOK_S_MAX).told for look in looks)
        except Exception as error:  # noqa: BLE001  an engine can raise anything
            _log.warning("the engine's workers could not be asked for files: %s", error)
            return False

    # -------------------------------------------------------------- the thread

    def _run(self) -> None:
        since_s = 0.0
        while True:
            try:
                event = self._events.get(timeout=GATHER_S if self._batch else None)
            except Empty:
                self._begin()
                continue
            if event is None:
                return
            if not self._batch:
                since_s = time.monotonic()
            try:
                event()
            except Exception:  # noqa: BLE001  the thread must continue
                _log.exception("an event of an engine could not be processed")
            if self._batch and time.monotonic() - since_s > GATHER_S_MAX:
                self._begin()

    def _begin(self) -> None:
        """Send the collected attempts to the engine."""
        tasks, calls = [], []
        batch, self._batch[:] = [*self._batch], []
        for task in batch:
            if task.stopped:
                continue
            try:
                calls.append(self._call_for(task))
                tasks.append(task)
            except Lacking as lacking:
                self._lend(lacking, task)
            except Exception as error:  # noqa: BLE001  the attempt needs an outcome
                self._failed(task, error)
        if not tasks:
            return
        try:
            futures = self._engine.submit(calls)
        except Exception as error:  # noqa: BLE001  an engine can raise anything
            for task in tasks:
                self._failed(task, error)
            return
        for task, call, future in zip(tasks, calls, futures, strict=True):
            self._follow(task, call, future)

    def _follow(self, task: Assignment, call: EngineCall | None, future: Future[Returned]) -> None:
        """Report the task when the future is done. ``call``: for a search on other workers, or None
        if this is the future of that search."""
        with self._lock:
            wanted = task in self._tasks
            if wanted:
                self._tasks[task] = future
        if wanted:
            future.add_done_callback(partial(self._note_end, task, call))
        else:
            _cancel(task, future)

    def _note_end(
        self, task: Assignment, call: EngineCall | None, future: Future[Returned]
    ) -> None:
        """Called by a thread of the engine."""
        self._events.put(partial(self._ended, task, call, future))

    def _call_for(self, task: Assignment) -> EngineCall:
        """Build the call for a task. Raises Lacking."""
        order, local, work = task.order, task.local, task.order.work
        slices: list[Slice] = []
        passed: tuple[bytes, ...] = ()
        if local.functions is not None:
            assert order.functions.ref is not None
            slices.append(self._lent(order.functions.ref.name, local.functions))
        if local.split is not None:
            assert isinstance(work, MapWork | WholeWork)
            split = work.split
            if isinstance(split, BlockItems | BlockText) and split.lasting:
                slices.append(self._lent(split.ref.name, local.split))
            else:
                passed = (local.split.read_bytes(),)
        if isinstance(work, ReduceWork):
            for source in work.sources:
                slices.append(self._kept[source.name].slice(source.offset, source.length_bytes))
        elif local.sources:
            passed = tuple(s.path.read_bytes() if s.path.name else b"" for s in local.sources)
        if order.skipping is not None:
            skipping = msgspec.structs.replace(order.skipping, has_other_nodes=True)
            order = msgspec.structs.replace(order, skipping=skipping)
        hosted = host.HostedAttempt(
            order,
            self._hash_seed,
            functions=local.functions is not None,
            split=local.split is not None,
            passed=passed,
        )
        stop = partial(host.stop, order.attempt)
        return EngineCall(host.attempt, msgspec.msgpack.encode(hosted), tuple(slices), stop)

    def _lent(self, name: str, path: Path) -> Slice:
        """Data that several attempts read."""
        if name not in self._kept:
            raise Lacking(name, path)
        return self._kept[name].slice()

    def _lend(self, lacking: Lacking, task: Assignment) -> None:
        """Let the task wait until the engine has the bytes."""
        waiting = self._lacking.setdefault(lacking.name, [])
        waiting.append(task)
        if len(waiting) > 1:
            return
        try:
            data = lacking.path.read_bytes()
            future = self._engine.submit([EngineCall(host.keep, data)])[0]
        except Exception as error:  # noqa: BLE001  as above
            self._lent_in_vain(lacking.name, error)
            return

        def arrived(future: Future[Returned]) -> None:
            self._events.put(partial(self._has_lent, lacking.name, len(data), future))

        future.add_done_callback(arrived)

    def _has_lent(self, name: str, size_bytes: int, future: Future[Returned]) -> None:
        try:
            self._kept[name] = Kept(future.result().kept, size_bytes)
        except (Exception, CancelledError) as error:  # noqa: BLE001  as above
            self._lent_in_vain(name, error)
        else:
            self._batch += self._lacking.pop(name, [])

    def _lent_in_vain(self, name: str, error: BaseException) -> None:
        for task in self._lacking.pop(name, []):
            self._failed(task, error)

    def _ended(self, task: Assignment, call: EngineCall | None, future: Future[Returned]) -> None:
        if task.stopped:
            return
        try:
            returned = future.result()
            hosted = msgpack_decoder(host.HostedOutcome).decode(returned.told)
        except (Exception, CancelledError) as error:  # noqa: BLE001  an engine can raise anything
            self._failed(task, error)
            return
        outcome, made = hosted.outcome, None
        self._sites.note(hosted.site)
        if call is not None and isinstance(outcome, Failed) and outcome.is_local:
            self._follow(task, None, Search(self._engine, self._sites, call, hosted).future)
            return
        if isinstance(outcome, MapOutput):
            name = names.map_output(task.order.attempt)
            self._kept[name] = Kept(returned.kept, sum(outcome.sizes))
            outcome = msgspec.structs.replace(outcome, name=name)
        elif hosted.result is not None:
            made = task.delivery(self._scratch)
            made.write_bytes(hosted.result)
        if hosted.lines:
            task.wrote(hosted.lines)
        self._report(task, outcome, made)

    def _failed(self, task: Assignment, error: BaseException) -> None:
        said = str(error) or "it was cancelled or lost"
        what = f"the engine could not run {task.order.attempt}: {type(error).__name__}: {said}"
        self._report(task, Failed(Failure(ClusterError.__name__, what), retry=True), None)

    def _report(self, task: Assignment, outcome: Outcome, made: Path | None) -> None:
        with self._lock:
            wanted = self._tasks.pop(task, self) is not self
        if wanted:
            task.ended(outcome, made)
        elif made is not None:
            made.unlink()

    def _forget(self, job_id: str) -> None:
        for name in [name for name in self._kept if names.job_of(name) == job_id]:
            del self._kept[name]


def _cancel(task: Assignment, future: Future[Returned]) -> None:
    future.cancel()
    host.stop(task.order.attempt)  # if the engine runs its calls in this process


# ------------------------------------------------------------------ opening an engine


GREETED_S_MAX = 120.0
"""An engine may have to start workers first."""


def engine_of(given: Any) -> Engine:
    """The engine at an address, or for an object of a cluster's library.

    Raises:
        ConfigError: this kind of engine is unknown, or its package is not installed.
        NoNodeError: no cluster answers.
    """
    if isinstance(given, str):
        kind, _, address = given.partition("://")
        if kind == "dask" or (kind == "ray" and address):
            Address.parse(address)  # raises a clear error if it is no address
        return _opener(kind)(address)
    if hasattr(given, "submit") and hasattr(given, "slots") and hasattr(given, "close"):
        engine: Engine = given
        return engine
    if isinstance(given, Executor):
        return ExecutorEngine(given)
    family = type(given).__module__.partition(".")[0]
    if family == "distributed":
        from map_reduce.engines.on_dask import DaskEngine

        return DaskEngine(given)
    if family == "pyspark":
        from map_reduce.engines.on_spark import SparkEngine

        return SparkEngine(getattr(given, "sparkContext", given))
    if getattr(given, "__name__", "") == "ray":
        return _opener("ray")("")
    raise ConfigError(
        f"a {type(given).__name__} is not a cluster: pass an address, a Dask client, a Spark "
        "session, the module ray, an executor, or your own engine"
    )


def _opener(kind: str) -> Callable[[str], Engine]:
    try:
        if kind == "dask":
            from map_reduce.engines.on_dask import DaskEngine

            return DaskEngine.at
        if kind == "ray":
            from map_reduce.engines.on_ray import RayEngine

            return RayEngine.at
        if kind == "spark":
            from map_reduce.engines.on_spark import SparkEngine

            return SparkEngine.at
    except ImportError as error:
        raise ConfigError(
            f"{kind}:// needs a package that is not installed ({error}): "
            f"pip install 'map-reduce[{kind}]'"
        ) from error
    raise ConfigError(f"there is no engine {kind!r}; use dask, ray or spark")


def open_engine(given: Any) -> tuple[Access, str]:
    """Start a node in this process whose tasks run on an engine. Also returns a description.

    Raises:
        ConfigError, NoNodeError: see :func:`engine_of`; or the engine's workers run another version
            of Python or map-reduce.
    """
    engine = engine_of(given)
    with ExitStack() as undo:
        undo.callback(engine.close)
        _greet(engine)
        cluster, config = ClusterConfig.from_environment(), NodeConfig.from_environment()
        scratch = Scratch()
        undo.callback(scratch.close)
        pool = EnginePool(engine, hash_seed=cluster.hash_seed, scratch=scratch.folder("workers"))
        undo.pop_all()  # from now on the pool and its node close them
    workers = Workplace(scratch, pool, Elsewhere(engine.slots, pool.sees))
    where = given if isinstance(given, str) else type(engine).__name__
    config = dataclasses.replace(config, slots=pool.slots)
    access = embed_with(workers, cluster, config)
    return access, f"using {where}, {engine.slots} slots"


def _greet(engine: Engine) -> None:
    """Check that a worker runs the same versions as this process."""
    advice = f"install map-reduce {VERSION} for Python {PYTHON} on the engine's workers"
    try:
        told = engine.submit([EngineCall(host.greet, b"")])[0].result(GREETED_S_MAX).told
    except Exception as error:  # engines can raise anything
        raise ClusterError(
            f"the engine's workers do not answer: {type(error).__name__}: {error}; {advice}"
        ) from error
    worker = msgpack_decoder(host.EngineWorker).decode(told)
    if (worker.version, worker.python) != (VERSION, PYTHON):
        raise ConfigError(
            f"the engine's workers run map-reduce {worker.version} and Python {worker.python}, "
            f"but this process runs {VERSION} and {PYTHON}; {advice}"
        )
