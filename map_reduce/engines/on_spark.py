"""Runs batches of engine calls as Spark jobs, and stores their output in cached RDDs.

    calls ──▶ function ──▶ (number, error, reply, kept)  cached on disk
                                             │
    calls with slices: slice ◀───────────────┘
                          └─▶ partitionBy(number of the call) ──▶ function ──▶ as above

Data therefore moves between tasks through Spark's own shuffle, and only ``reply`` is sent to this
process. An argument that is too large for a task also goes through the shuffle, in chunks. A reply
that exceeds its quota of a job's result size is fetched in chunks, with one Spark job per chunk.

Output that must be replicated is cached on two executors as a local checkpoint, which Spark does
not recompute.
"""

from __future__ import annotations

import itertools
import os
import sys
import threading
import weakref
import zlib
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from py4j.protocol import Py4JError
from pyspark import SparkContext, StorageLevel
from pyspark.sql import SparkSession

from map_reduce.engines import SPARK_CONNECT, EngineCall, EngineFunction, Returned
from map_reduce.engines.stored_objects import keep
from map_reduce.errors import ClusterError, ConfigError, NoNodeError
from map_reduce.messages.local_files import SMALL_BYTES_MAX

QUEUED_CALLS_PER_SLOT = 8
"""Number of calls to submit per slot.

Fewer, larger Spark jobs are faster, because each job reads all of the data that it takes slices of.
"""

RESULT_BYTES_MAX = 128 << 20
"""Maximum size of one Spark job's results, which must fit into the driver's heap."""

LOCAL_MODE_SETTINGS = {
    "spark.driver.host": "127.0.0.1",
    "spark.driver.bindAddress": "127.0.0.1",
    "spark.ui.enabled": "false",
    "spark.ui.showConsoleProgress": "false",
}
"""Spark settings that make a local-mode session unreachable from other machines."""

SparkCall = tuple[EngineFunction, bytes]
SparkReply = bytes | tuple[int, int]  # the reply, or (size, checksum) if it is too large
Row = tuple[int, str, bytes, bytes]  # (call index, error message, reply, stored output)


class SparkEngine:
    """An ``Engine`` for the application of a ``SparkContext``.

    Args:
        context: the Spark context. It is stopped with the engine only if ``owned`` is true.
    """

    slots_per_process = 1

    batch_pause_s = 0.05
    """Time that the pool waits for further calls. A second Spark job would cost much more."""

    def __init__(self, context: Any, *, owned: bool = False) -> None:
        self.context = context
        self._owned = owned
        self.persisted: set[Any] = set()
        self._batches = itertools.count()
        # Both limits stay well below Spark's own, to allow for its overhead.
        settings = context.getConf()
        self.argument_bytes_max = int(settings.get("spark.rpc.message.maxSize", "128")) << 18
        as_bytes = context._jvm.org.apache.spark.network.util.JavaUtils.byteStringAsBytes
        allowed = as_bytes(settings.get("spark.driver.maxResultSize", "1g"))  # 0 means unlimited
        self.result_bytes_max: int = min(allowed // 2 or RESULT_BYTES_MAX, RESULT_BYTES_MAX)

    @property
    def slots(self) -> int:
        """Number of tasks that the executors can run concurrently.

        ``defaultParallelism`` is only a fallback, because it is at least 2, or whatever the user
        has configured.
        """
        try:
            scala = self.context._jsc.sc()
            profile = scala.resourceProfileManager().defaultResourceProfile()
            return int(scala.maxNumConcurrentTasks(profile))
        except Py4JError:  # Some Spark distributions hide these methods.
            return int(self.context.defaultParallelism)

    @property
    def workers(self) -> frozenset[str]:
        """The addresses of the executors and of the driver."""
        try:
            executors = self.context._jsc.sc().statusTracker().getExecutorInfos()
            return frozenset(f"{each.host()}:{each.port()}" for each in executors)
        except Py4JError:  # Some Spark distributions hide these methods.
            return frozenset()

    @property
    def at_once(self) -> int:
        return QUEUED_CALLS_PER_SLOT * max(1, self.slots)

    @classmethod
    def at(cls, address: str) -> SparkEngine:
        """Connect to a Spark master at ``HOST:PORT``, or to any ``spark-submit`` master.

        Examples are ``local[4]`` and ``yarn``. An empty address selects the active session, or else
        the one that Spark's own settings describe.

        Raises:
            NoNodeError: Spark fails to start, or the master does not respond.
            ConfigError: the environment is configured for Spark Connect.
        """
        if "SPARK_REMOTE" in os.environ or "SPARK_CONNECT_MODE_ENABLED" in os.environ:
            raise ConfigError(SPARK_CONNECT)
        is_open = SparkContext._active_spark_context is not None
        builder = SparkSession.builder.appName("map-reduce")
        if address.startswith("local"):
            # The JVM reads this variable at startup.
            os.environ.setdefault("SPARK_LOCAL_IP", "127.0.0.1")
            for name, value in LOCAL_MODE_SETTINGS.items():
                builder = builder.config(name, value)
        if address:
            is_host_port = ":" in address and "://" not in address and "[" not in address
            builder = builder.master(f"spark://{address}" if is_host_port else address)
        try:
            context = builder.getOrCreate().sparkContext
            if address.startswith("local") and "PYSPARK_PYTHON" not in os.environ:
                # By default, Spark would use the first Python on the PATH.
                context.pythonExec = sys.executable
            return cls(context, owned=not is_open)
        except Exception as error:  # This is a Java error, or a Python error if Java is missing.
            raise NoNodeError(
                f"Spark could not be started: {type(error).__name__}: {error}"
            ) from error

    def submit(self, calls: Sequence[EngineCall]) -> Sequence[Future[Returned]]:
        futures = {
            kind: iter(self._start([call for call in calls if call.is_replicated == kind]))
            for kind in {call.is_replicated for call in calls}
        }
        return [next(futures[call.is_replicated]) for call in calls]

    def _start(self, calls: Sequence[EngineCall]) -> Sequence[Future[Returned]]:
        batch = SparkBatch(self, f"map-reduce-{next(self._batches)}", calls)
        futures = batch.futures
        threading.Thread(target=batch.run, name=batch.name, daemon=True).start()
        return futures

    def replicate(self, kept: SparkOutputRef) -> SparkOutputRef:
        """Return the reference unchanged.

        Spark has already replicated the data during the call, and cannot add copies later.
        """
        return kept

    def is_busy(self) -> bool:
        """Return whether other work occupies all slots."""
        tracker = self.context.statusTracker()
        stages = set(tracker.getActiveStageIds())
        # A running batch's job group has the same name as its thread.
        for thread in threading.enumerate():
            for job in tracker.getJobIdsForGroup(thread.name):
                stages.difference_update(tracker.getJobInfo(job).stageIds)
        tasks: int = sum(tracker.getStageInfo(stage).numActiveTasks for stage in stages)
        return tasks >= self.slots

    def forget(self, rows: Any) -> None:
        """Unpersist an RDD that is no longer needed."""
        self.persisted.discard(rows)
        # A stopped context has no Java object.
        if rows.is_cached and self.context._jsc:
            # If Java has died, the data is gone too, and closing must still succeed.
            with suppress(Py4JError, ConnectionError):
                rows.unpersist()

    def close(self) -> None:
        if self._owned:
            # If Java has died, there is nothing left to stop.
            with suppress(ConnectionError):
                self.context.stop()
        # A failed batch's exception can keep its RDD alive, in a session that keeps running.
        for rows in [*self.persisted]:
            self.forget(rows)


class CachedRows:
    """The cached RDD with a batch's results. It is unpersisted when this object is collected."""

    def __init__(self, engine: SparkEngine, rows: Any) -> None:
        self.rows = rows
        engine.persisted.add(rows)
        weakref.finalize(self, engine.forget, rows).atexit = False


class SparkOutputRef(NamedTuple):
    """A reference to one call's output in a cached RDD."""

    cached: CachedRows
    number: int


class SparkSlice(NamedTuple):
    """A byte range of stored output that a later call reads.

    ``reader`` is the index of that call, and ``place`` is the position among the call's inputs.
    """

    reader: int
    place: int
    first: int
    last: int


class SparkBatch:
    """A batch of engine calls that run as one Spark job."""

    def __init__(self, engine: SparkEngine, name: str, calls: Sequence[EngineCall]) -> None:
        self.name = name
        self._engine = engine
        self._calls = calls
        self.futures = [SparkFuture() for _ in calls]
        for future in self.futures:
            future.add_done_callback(self._cancel_if_unneeded)

    def run(self) -> None:
        """Run the batch in Spark and resolve its futures. Each batch has its own thread."""
        try:
            self._engine.context.setJobGroup(self.name, "map-reduce", interruptOnCancel=True)
            rows = self._cache(self._rows())
            cached = CachedRows(self._engine, rows)
            quota_bytes = self._engine.result_bytes_max // len(self._calls)
            for number, problem, reply in rows.map(partial(_reply, quota_bytes)).collect():
                if problem:
                    self.futures[number].end(ClusterError(problem))
                elif not self.futures[number].done():
                    data = self._fetch(rows, number, reply)
                    self.futures[number].end(Returned(data, SparkOutputRef(cached, number)))
        except BaseException as error:  # noqa: BLE001  the futures re-raise it
            for future in self.futures:
                future.end(error)
        finally:
            # The futures refer to this batch, so it must not keep any data alive in Spark.
            self._calls = ()
            self.futures = []

    def _cache(self, rows: Any) -> Any:
        """Persist the rows on disk. In the heap, they would leave too little space for tasks."""
        call = self._calls[0]
        # Without a checkpoint, the driver would send an upload again with each task that reads it.
        is_upload = call.function is keep and len(call.argument) > SMALL_BYTES_MAX
        if not (call.is_replicated or is_upload) or self._engine.context._jsc.sc().isLocal():
            return rows.persist(StorageLevel.DISK_ONLY)
        rows.persist(StorageLevel.DISK_ONLY_2).localCheckpoint()
        return rows

    def _fetch(self, rows: Any, number: int, reply: SparkReply) -> bytes:
        """Return a call's complete reply, fetching it in chunks from its partition if necessary."""
        if isinstance(reply, bytes):
            return reply
        size_bytes, checksum = reply
        step = self._engine.result_bytes_max
        parts = []
        for first in range(0, size_bytes, step):
            part = partial(_slice_reply, first, first + step)
            parts += self._engine.context.runJob(rows, part, [number])
        data = b"".join(parts)
        if zlib.crc32(data) != checksum:
            raise ClusterError("Spark lost the result of a task while it was being fetched")
        return data

    def _rows(self) -> Any:
        context = self._engine.context
        calls = self._calls
        step = self._engine.argument_bytes_max
        numbered = [(n, (call.function, call.argument[:step])) for n, call in enumerate(calls)]
        overflow = [
            (number, (-1 - first, call.argument[first : first + step]))
            for number, call in enumerate(calls)
            for first in range(step, len(call.argument), step)
        ]
        wanted: dict[CachedRows, dict[int, list[SparkSlice]]] = {}
        for reader, call in enumerate(calls):
            for position, ((cached, number), first, last) in enumerate(call.slices):
                ranges = wanted.setdefault(cached, {}).setdefault(number, [])
                ranges.append(SparkSlice(reader, position, first, last))
        if not wanted and not overflow:
            return context.parallelize(numbered, len(calls)).map(_call)
        chunks = [
            cached.rows.flatMap(partial(_read_slices, spans)) for cached, spans in wanted.items()
        ]
        if overflow:
            chunks.append(context.parallelize(overflow, len(overflow)))
        # Spark tasks are costly, so a single task shuffles all calls if they fit into it.
        is_small = sum(len(call.argument) for call in calls) <= step
        records = [(number, (-1, call)) for number, call in numbered]
        chunks.append(context.parallelize(records, 1 if is_small else len(calls)))
        # A union of equally partitioned RDDs merges their partitions. A union before the shuffle
        # would pass all data through a second Python process.
        sent = context.union([chunk.partitionBy(len(calls), int) for chunk in chunks])
        return sent.mapPartitionsWithIndex(_call_with_chunks)

    def _cancel_if_unneeded(self, latest: Future[Returned]) -> None:
        """Cancel the Spark job if its last pending call has been cancelled."""
        if latest.cancelled() and all(future.done() for future in self.futures):
            self._engine.context.cancelJobGroup(self.name)


class SparkFuture(Future[Returned]):
    """The future of one call in a Spark batch."""

    def end(self, outcome: Returned | BaseException) -> None:
        """Set the future's result or exception, unless it is already done."""
        if self.done() or not self.set_running_or_notify_cancel():
            return
        if isinstance(outcome, BaseException):
            self.set_exception(outcome)
        else:
            self.set_result(outcome)


def _call(call: tuple[int, SparkCall], data: Sequence[bytes] = ()) -> Row:
    number, (function, argument) = call
    try:
        reply, kept = function(argument, data)
    except Exception as error:  # noqa: BLE001  otherwise Spark would retry the other calls too
        return number, f"{type(error).__name__}: {error}", b"", b""
    return number, "", reply, kept


def _reply(bytes_max: int, row: Row) -> tuple[int, str, SparkReply]:
    number, problem, reply, _ = row
    return number, problem, reply if len(reply) <= bytes_max else (len(reply), zlib.crc32(reply))


def _slice_reply(first: int, last: int, rows: Iterable[Row]) -> list[bytes]:
    return [row[2][first:last] for row in rows]


def _read_slices(
    wanted: dict[int, list[SparkSlice]], row: Row
) -> Iterator[tuple[int, tuple[int, bytes]]]:
    """Yield the slices of a row's stored output that later calls read, keyed by reader."""
    for reader, position, first, last in wanted.get(row[0], ()):
        yield reader, (position, row[3][first:last])


def _call_with_chunks(number: int, sent: Iterable[tuple[int, tuple[int, Any]]]) -> Iterator[Row]:
    """Reassemble a partition's only call from its shuffled chunks, and run it.

    Spark does not preserve order, so each chunk has a position. The call itself is at -1, the
    remaining chunks of its argument count down from there, and its inputs count up from 0.
    """
    chunks = dict(chunk for _, chunk in sent)
    function, start = chunks.pop(-1)
    overflow = [chunks.pop(position) for position in sorted(chunks, reverse=True) if position < 0]
    call = function, b"".join([start, *overflow])
    yield _call((number, call), [chunks[position] for position in sorted(chunks)])
