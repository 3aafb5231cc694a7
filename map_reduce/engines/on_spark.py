"""Runs groups of calls as Spark jobs. Bytes that they keep are cached by Spark.

    calls ──▶ function ──▶ (number, error, reply, kept)  cached in memory and on disk
                                             │
    calls with slices:   cut ◀───────────────┘
                          └─▶ partitionBy(number of the call) ──▶ function ──▶ as above

So data between tasks goes through Spark's own shuffle, and only ``reply`` is sent to this process.
"""

from __future__ import annotations

import itertools
import os
import sys
import threading
import weakref
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, NamedTuple

from pyspark import SparkContext, StorageLevel
from pyspark.sql import SparkSession

from map_reduce.engines import EngineCall, EngineFunction, Returned
from map_reduce.errors import ClusterError, NoNodeError

PER_SLOT = 8
"""Calls sent at a time. Few Spark jobs are best, as each reads all data that it cuts."""

ON_THIS_MACHINE = {
    "spark.driver.host": "127.0.0.1",
    "spark.driver.bindAddress": "127.0.0.1",
    "spark.ui.enabled": "false",
    "spark.ui.showConsoleProgress": "false",
}
"""If Spark runs only in this process, other machines must not be able to reach it."""

SparkCall = tuple[EngineFunction, bytes]
Row = tuple[int, str, bytes, bytes]  # number of the call, error, reply, kept


class SparkEngine:
    """The application of a ``SparkContext`` (an ``Engine``).

    Args:
        context: the context; it stays open unless ``owned``.
    """

    def __init__(self, context: Any, *, owned: bool = False) -> None:
        self.context = context
        self._owned = owned
        self._closed = False
        self.slots: int = context.defaultParallelism
        self.at_once = PER_SLOT * self.slots
        self._batches = itertools.count()

    @classmethod
    def at(cls, address: str) -> SparkEngine:
        """Connect to a Spark master at ``HOST:PORT``, or to any other master that ``spark-submit``
        accepts, such as ``local[4]`` or ``yarn``. "": the open session, or the one that Spark's own
        settings describe.

        Raises:
            NoNodeError: Spark does not start, or no master answers there.
        """
        is_open = SparkContext._active_spark_context is not None
        builder = SparkSession.builder.appName("map-reduce")
        if address.startswith("local"):
            os.environ.setdefault("SPARK_LOCAL_IP", "127.0.0.1")  # read when Java starts
            for name, value in ON_THIS_MACHINE.items():
                builder = builder.config(name, value)
        if address:
            is_place = ":" in address and "://" not in address and "[" not in address
            builder = builder.master(f"spark://{address}" if is_place else address)
        try:
            context = builder.getOrCreate().sparkContext
            if address.startswith("local") and "PYSPARK_PYTHON" not in os.environ:
                context.pythonExec = sys.executable  # otherwise it uses the first on the PATH
            return cls(context, owned=not is_open)
        except Exception as error:  # of Java, or of Python if there is no Java
            raise NoNodeError(
                f"Spark could not be started: {type(error).__name__}: {error}"
            ) from error

    def submit(self, calls: Sequence[EngineCall]) -> Sequence[Future[Returned]]:
        batch = SparkBatch(self, f"map-reduce-{next(self._batches)}", calls)
        threading.Thread(target=batch.run, name=batch.name, daemon=True).start()
        return batch.futures

    def forget(self, rows: Any) -> None:
        """Drop rows that are no longer needed."""
        if not self._closed:
            rows.unpersist()

    def close(self) -> None:
        self._closed = True
        if self._owned:
            self.context.stop()


class CachedRows:
    """The results of a batch's calls, kept as long as there is a reference to them."""

    def __init__(self, engine: SparkEngine, rows: Any) -> None:
        self.rows = rows
        weakref.finalize(self, engine.forget, rows).atexit = False


class SparkKept(NamedTuple):
    """The bytes that one call has kept."""

    cached: CachedRows
    number: int


class SparkCut(NamedTuple):
    """Bytes that a call reads, by the number of the call that has kept them."""

    reader: int
    place: int
    first: int
    last: int


class SparkBatch:
    """Calls that form one Spark job."""

    def __init__(self, engine: SparkEngine, name: str, calls: Sequence[EngineCall]) -> None:
        self.name = name
        self._engine = engine
        self._calls = calls
        self._cancelling = threading.Lock()
        self.futures = [SparkFuture(self) for _ in calls]

    def run(self) -> None:
        """Run the batch in Spark, in its own thread."""
        context = self._engine.context
        try:
            context.setJobGroup(self.name, "map-reduce", interruptOnCancel=True)
            rows = self._rows().persist(StorageLevel.MEMORY_AND_DISK)
            cached = CachedRows(self._engine, rows)
            reply = rows.map(_without_kept).collect()
        except BaseException as error:  # noqa: BLE001  raised by the futures
            for future in self.futures:
                future.end(error)
            return
        for number, problem, answer in reply:
            if problem:
                self.futures[number].end(ClusterError(problem))
            else:
                self.futures[number].end(Returned(answer, SparkKept(cached, number)))

    def _rows(self) -> Any:
        context, calls = self._engine.context, self._calls
        numbered = [(number, (call.function, call.argument)) for number, call in enumerate(calls)]
        wanted: dict[CachedRows, dict[int, list[SparkCut]]] = {}
        for reader, call in enumerate(calls):
            for place, ((cached, number), first, last) in enumerate(call.slices):
                cuts = wanted.setdefault(cached, {}).setdefault(number, [])
                cuts.append(SparkCut(reader, place, first, last))
        call_rdd = context.parallelize(numbered, len(numbered))
        if not wanted:
            return call_rdd.map(_call)
        pieces = [cached.rows.flatMap(partial(_cut, cuts)) for cached, cuts in wanted.items()]
        sent = context.union([call_rdd.map(_as_piece), *pieces])
        return sent.partitionBy(len(calls), int).mapPartitions(_call_with_pieces)

    def cancel(self) -> None:
        """Cancel the Spark job if none of its calls is needed any more."""
        with self._cancelling:
            if all(future.done() for future in self.futures):
                self._engine.context.cancelJobGroup(self.name)


class SparkFuture(Future[Returned]):
    """The future of one call of a batch."""

    def __init__(self, batch: SparkBatch) -> None:
        super().__init__()
        self._batch = batch

    def end(self, outcome: Returned | BaseException) -> None:
        """Set the call's result or error."""
        if not self.set_running_or_notify_cancel():
            return
        if isinstance(outcome, BaseException):
            self.set_exception(outcome)
        else:
            self.set_result(outcome)

    def cancel(self) -> bool:
        """Cancel the call. The Spark job ends when all calls of its batch are cancelled."""
        cancelled = super().cancel()
        if cancelled:
            self._batch.cancel()
        return cancelled


def _call(call: tuple[int, SparkCall], data: Sequence[bytes] = ()) -> Row:
    number, (function, argument) = call
    try:
        reply, kept = function(argument, data)
    except Exception as error:  # noqa: BLE001  otherwise Spark would repeat the other calls too
        return number, f"{type(error).__name__}: {error}", b"", b""
    return number, "", reply, kept


def _without_kept(row: Row) -> tuple[int, str, bytes]:
    return row[:3]


def _cut(wanted: dict[int, list[SparkCut]], row: Row) -> Iterator[tuple[int, tuple[int, bytes]]]:
    """Cut kept bytes into the pieces that later calls read."""
    for reader, place, first, last in wanted.get(row[0], ()):
        yield reader, (place, row[3][first:last])


def _as_piece(call: tuple[int, SparkCall]) -> tuple[int, tuple[int, SparkCall]]:
    """The call itself, which comes before its input."""
    return call[0], (-1, call[1])


def _call_with_pieces(sent: Iterable[tuple[int, tuple[int, Any]]]) -> Iterator[Row]:
    """Run calls with their pieces. These are numbered, since Spark keeps no order."""
    calls: dict[int, dict[int, Any]] = {}
    for number, (place, piece) in sent:
        calls.setdefault(number, {})[place] = piece
    for number, pieces in calls.items():
        call = pieces.pop(-1)
        yield _call((number, call), [pieces[place] for place in sorted(pieces)])
