"""Runs one attempt at one task, from its order to its outcome.

Every error inside becomes an outcome here, and nowhere else. The worker sees an exception only if
this code itself has a defect.

    order ── MapWork ────▶ read ─▶ map ─▶ group ─▶ combine ─▶ segments in the output file
          ── ReduceWork ─▶ segments ─▶ group ─▶ reduce ─▶ results, inline or in the output file
          ── WholeWork ──▶ both, with the segment in memory; or, if some records were given to
                           others, as MapWork
          ── SampleWork ─▶ read ─▶ map ─▶ keys that define the ranges of a sorted job

A whole job in one task uses the same segments as any other. So a function that works on three lines
also works on three million: keys and values must pickle, and reduce gets copies.
"""

from __future__ import annotations

import gc
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from itertools import groupby
from operator import itemgetter
from pathlib import Path

from map_reduce.counters import counting, telling
from map_reduce.errors import ClusterError, InputError, MapError, MapReduceError, ReduceError
from map_reduce.execution.bad_records import Guard
from map_reduce.execution.batches import Batch, batches_of, origin_of
from map_reduce.execution.doubts import UnconfirmedRecords
from map_reduce.execution.error_text import memory_advice, on
from map_reduce.execution.failures import Stopped, classify_own, failed_with, failure_of, let_go
from map_reduce.execution.faults import Fault
from map_reduce.execution.functions import LoadedFunctions
from map_reduce.execution.key_origins import origins
from map_reduce.execution.lifecycle import prepare
from map_reduce.execution.map.output import MapOutputWriter
from map_reduce.execution.map.sort_sample import sample_bounds
from map_reduce.execution.map.task import MappedSplit, MapTask
from map_reduce.execution.progress import Tracker
from map_reduce.execution.reduce.output import writer_for
from map_reduce.execution.reduce.reducer import ReduceTask
from map_reduce.execution.shuffle.key_errors import KeyFault, fault_of
from map_reduce.execution.shuffle.memory import Gauge, MemoryGauge, bound_of
from map_reduce.execution.shuffle.ranges import RangePartitioner, Unsortable
from map_reduce.execution.shuffle.runs import Runs, decoded_whole
from map_reduce.execution.shuffle.sources import Sources, UselessSources, source_names
from map_reduce.execution.shuffle.spill import Spiller
from map_reduce.execution.work_stealing import Extent
from map_reduce.messages.local_files import LocalInput
from map_reduce.messages.splits import size_bytes_of
from map_reduce.messages.tally import Tally
from map_reduce.messages.work import (
    Checked,
    CheckWork,
    Counts,
    Failed,
    Failure,
    MapOutput,
    MapWork,
    Outcome,
    ReduceOutput,
    ReduceWork,
    SampleWork,
    StartAttempt,
    WholeWork,
    Work,
)
from map_reduce.util.record_clock import pausing

GC_THRESHOLD = (200_000, 20, 100)
"""Container objects between two garbage collections. With Python's own 700, these take 10 to 25 %
of the time of typical jobs."""


def run_attempt(
    order: StartAttempt,
    local: LocalInput,
    output: Path,
    tracker: Tracker,
    functions: LoadedFunctions,
    node: str,
    gauge: Gauge | None = None,
    small: bytearray | None = None,
) -> tuple[Outcome, Path | None]:
    """Carry out an order.

    The user's functions run in the calling thread. Other threads can read ``tracker`` meanwhile.

    Args:
        local: the files with the attempt's fetched input.
        output: the file to create if the output does not fit into the outcome.
        node: this node's address, for messages.
        gauge: decides when to write data in memory to disk. The default is the limit for a single
            process on the machine.
        small: receives the output of a map instead of the file, if it is small.

    Returns:
        The outcome, and ``output`` if it was created: for a map always, unless ``small`` has the
        output; for others if the results are large. The name of a MapOutput, and of the BlockRef of
        large results, is empty: the node adds it. After a failure there is no file.
    """
    attempt = order.attempt
    tracker.extent = extent_of(order.work)
    advice = memory_advice(order.memory_mb_max)
    try:
        with (
            _rare_garbage_collection(),
            counting() as counters,
            telling(lambda: tracker.origin()),
            pausing(tracker.extent.paused),
        ):
            prepare(functions, output.parent)
            gauge = gauge or MemoryGauge(bound_of(order.memory_mb_max, slots=1))
            return _Attempt(order, local, output, tracker, functions, counters, gauge, small).run()
    except Stopped as failure:
        is_out_of_memory = failure.is_out_of_memory
        if is_out_of_memory:
            let_go(failure)
        failed = failure.failed(attempt, node, advice if is_out_of_memory else "")
    except UnconfirmedRecords as doubts:
        failed = doubts.failed(attempt, node, tracker.extent.rest)
    except UselessSources as unusable:
        assert isinstance(order.work, ReduceWork)
        sources = order.work.sources
        lost = tuple(sources[number] for number in unusable.numbers)
        failed = Failed(failure_of(unusable.error, attempt, node), retry=True, lost_sources=lost)
    except MapReduceError as error:
        failed = failed_with(error, attempt, node)
    except MemoryError as error:
        let_go(error)
        kind = ReduceError if isinstance(order.work, ReduceWork) else MapError
        headline = "MemoryError: the task's data does not fit in memory"
        failed = Stopped(kind, "", headline, error).failed(attempt, node, advice)
    except OSError as error:
        text = f"cannot read or write a file of the task: {error}\n  {on(node, attempt)}"
        failed = Failed(Failure(ClusterError.__name__, text), retry=True, is_local=True)
    output.unlink(missing_ok=True)
    return failed, None


def extent_of(work: Work) -> Extent:
    """Return the window of the records that an attempt maps."""
    if isinstance(work, MapWork):
        size_bytes = size_bytes_of(work.split)
        return Extent(work.first, work.last, work.patience_s, size_bytes)
    if isinstance(work, WholeWork):
        return Extent(patience_s=work.patience_s, size_bytes=size_bytes_of(work.split))
    return Extent()


class _Attempt:
    """Carries out one order. The arguments are those of :func:`run_attempt`."""

    def __init__(
        self,
        order: StartAttempt,
        local: LocalInput,
        output: Path,
        tracker: Tracker,
        functions: LoadedFunctions,
        counters: dict[str, int],
        gauge: Gauge,
        small: bytearray | None,
    ) -> None:
        self._buffer = small
        self._counters = counters
        self._gauge = gauge
        self._skipping = order.skipping
        self._traces_records = order.careful
        self._guard: Guard | None = None
        self._work = order.work
        self._local = local
        self._output = output
        self._tracker = tracker
        self._functions = functions
        self._note = tracker.note if order.careful else None
        self._start_s = time.process_time()

    def run(self) -> tuple[Outcome, Path | None]:
        try:
            return self._run_with_skipping()
        except (Unsortable, KeyFault) as failure:
            origins_text = origins(self._work, self._local, self._functions, failure.keys)
            raise (
                failure.told_from(origins_text) if origins_text else failure
            ) from failure.__cause__

    def _run_with_skipping(self) -> tuple[Outcome, Path | None]:
        """Run the work, and start over with a filter if a record fails and may be skipped."""
        skipping = self._skipping
        if skipping is None:
            return self._run()
        pickling = False
        if not self._traces_records:
            try:
                return self._run()
            except Stopped as failure:
                affects_whole_job = failure.is_about_the_job and not isinstance(failure, Unsortable)
                if failure.is_out_of_memory or affects_whole_job:
                    raise
                # If two keys have no order, one may be from a bad record.
                pickling = failure.unpicklable
            except InputError as error:
                if classify_own(error) is Fault.NODE:
                    raise  # otherwise everything readable is mapped
        try:
            return self._run_filtered(Guard(skipping, self._counters, pickling=pickling))
        except Stopped as failure:
            if pickling or not failure.unpicklable or failure.is_about_the_job:
                raise
        return self._run_filtered(Guard(skipping, self._counters, pickling=True))

    def _run_filtered(self, guard: Guard) -> tuple[Outcome, Path | None]:
        """Start over, and leave out what cannot be processed."""
        self._restart()
        self._output.unlink(missing_ok=True)  # from the failed run
        self._guard = guard
        output = self._run()
        guard.doubts.check()
        return output

    def _run(self) -> tuple[Outcome, Path | None]:
        try:
            return self._run_work()
        except Exception as error:
            kind = ReduceError if isinstance(self._work, ReduceWork) else MapError
            fault = fault_of(error, kind)
            if fault is None:
                raise
            raise fault from error

    def _run_work(self) -> tuple[Outcome, Path | None]:
        work = self._work
        if isinstance(work, MapWork):
            return self._map(work)
        if isinstance(work, ReduceWork):
            return self._reduce(work)
        if isinstance(work, WholeWork):
            return self._map_and_reduce(work)
        if isinstance(work, SampleWork):
            paths = [source.path for source in self._local.sources] or [Path()] * len(work.splits)
            inputs = [*map(batches_of, work.splits, paths)]
            return sample_bounds(
                inputs, self._functions, work.ranges, self._begin_sampled_record
            ), None
        assert isinstance(work, CheckWork)
        return Checked(), None

    def _begin_sampled_record(self, number: int, batch: Batch, index: int) -> None:
        """Note that a record of the sample is being mapped."""
        assert isinstance(self._work, SampleWork)
        split = self._work.splits[number]
        self._tracker.origin = lambda: origin_of(split, batch, index)

    def _map(self, work: MapWork) -> tuple[MapOutput, Path | None]:
        ranges = RangePartitioner.loaded(work.bounds) if self._functions.sorts else None
        with self._spiller(work.partitions, ranges) as spiller:
            return self._write_map_output(self._map_split(work, spiller), spiller, work.partitions)

    def _write_map_output(
        self,
        mapped: MappedSplit,
        spiller: Spiller,
        partitions: int,
    ) -> tuple[MapOutput, Path | None]:
        """Write the output of a map task."""
        sizes = [0] * partitions
        with closing(MapOutputWriter(self._output, self._buffer)) as output:
            for partition, data in mapped.segments:
                output.write(data)
                sizes[partition] += len(data)
            path = output.finish()
        spilled = spiller.runs.bytes
        counts = self._counts(mapped.records, mapped.bytes_in, spiller.values, sum(sizes), spilled)
        rest = self._tracker.extent.rest
        return MapOutput("", tuple(sizes), counts, self._tally(), rest), path

    @contextmanager
    def _spiller(
        self, partitions: int, ranges: RangePartitioner | None = None
    ) -> Iterator[Spiller]:
        with closing(Runs(self._output.with_name("mapped"), partitions)) as runs:
            yield Spiller(self._gauge, runs, ranges)

    def _map_split(self, work: MapWork | WholeWork, spiller: Spiller) -> MappedSplit:
        functions, tracker, block = self._functions, self._tracker, self._local.split
        task = MapTask(work, block, functions, tracker, spiller, self._note, self._guard)
        return task.run(on_restart=self._restart)

    def _restart(self) -> None:
        """Forget the side effects of the user's functions so far, which are called again."""
        self._counters.clear()
        self._tracker.begins_anew()

    def _reduce(self, work: ReduceWork) -> tuple[ReduceOutput, Path | None]:
        partitions = range(work.first_partition, work.last_partition)
        names = source_names(work)
        sources = Sources(self._local.sources, names, partitions)
        with self._reduce_task() as task:
            self._tracker.partitions_left = sources.filled
            for partition in partitions:
                self._tracker.partitions_left -= sources.has(partition)
                task.add(sources.segments(partition))
            return self._finish_reduce(task, task.values_in, task.bytes_in, 0)

    def _map_and_reduce(self, work: WholeWork) -> tuple[MapOutput | ReduceOutput, Path | None]:
        with self._spiller(work.partitions) as spiller:
            mapped = self._map_split(work, spiller)
            segments = mapped.segments
            if self._tracker.extent.rest is not None:  # other attempts have some of the same keys
                return self._write_map_output(mapped, spiller, work.partitions)
            if not spiller.runs.runs:  # there are few: make all of them, and then their copies
                spiller.runs.partitions = 1
                in_memory = [data for _, data in segments]
                segments = ((0, data) for data in in_memory)
            with self._reduce_task() as task:
                for _, partition_segments in groupby(segments, itemgetter(0)):
                    task.add(decoded_whole(data) for _, data in partition_segments)
                spilled = spiller.runs.bytes
                return self._finish_reduce(task, mapped.records, mapped.bytes_in, spilled)

    @contextmanager
    def _reduce_task(self) -> Iterator[ReduceTask]:
        writer = writer_for(self._functions.reduce, self._output, digests=self._local.digests)
        with closing(writer) as results:
            functions, tracker, folder = self._functions, self._tracker, self._output.parent
            yield ReduceTask(
                functions, tracker, results, self._gauge, folder, self._note, self._guard
            )

    def _finish_reduce(
        self, task: ReduceTask, records_in: int, bytes_in: int, spilled_bytes: int
    ) -> tuple[ReduceOutput, Path | None]:
        task.end()
        part = task.results.finish()
        spilled_bytes += task.spilled_bytes
        out = part.records, task.results.bytes
        counts = self._counts(records_in, bytes_in, *out, spilled_bytes)
        return ReduceOutput(part, counts, self._tally()), self._output if part.ref else None

    def _tally(self) -> Tally:
        counters = tuple(sorted(self._counters.items()))
        return Tally(counters) if self._guard is None else self._guard.tally(counters)

    def _counts(
        self, records_in: int, bytes_in: int, records_out: int, bytes_out: int, spilled_bytes: int
    ) -> Counts:
        return Counts(
            records_in,
            bytes_in,
            records_out,
            bytes_out,
            user_s=time.process_time() - self._start_s,
            spilled_bytes=spilled_bytes,
        )


@contextmanager
def _rare_garbage_collection() -> Iterator[None]:
    """Collect garbage less often, and only among the attempt's own objects.

    It is not switched off, since reference cycles of user code could fill the memory. The setting
    is for the whole process, so it is not changed if attempts run in threads.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = gc.get_threshold()
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLD)
    try:
        yield
    finally:
        gc.set_threshold(*before)
        gc.unfreeze()
