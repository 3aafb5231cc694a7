"""Runs a pipeline of one stage on items that this process adds while it runs.

The run is an *open* job (``jobs/scheduling/streaming.py``). Each batch of items becomes a split.
This process keeps a batch until it has all its results, since a master that takes the job over
knows nothing of it. The items without results are then sent again, so no result comes twice.

A job holds its input and its results until its end. So after much of them, a new job takes the
further items, and the full one is deleted when its results have arrived.
"""

from __future__ import annotations

import itertools
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from msgspec.structs import astuple

from map_reduce.client.cluster.outage import despite_outage
from map_reduce.client.inputs.items.chunking import pickle_chunks
from map_reduce.client.items.split_needs import ItemNeeds, NeededBlocks
from map_reduce.client.pipeline.handle import PipelineHandle
from map_reduce.client.progress_bar import ProgressBar
from map_reduce.client.results.ready_parts import take_ready
from map_reduce.errors import JobTimeoutError
from map_reduce.messages import (
    ENDED,
    BadRecord,
    FeedJob,
    InlineItems,
    JobStatus,
    OutputPart,
    Split,
    SplitNeeds,
    StreamPosition,
    names,
)
from map_reduce.shipping.items import unpickle

INLINE_BYTES_MAX = 4 << 10
"""Larger batches are stored as blocks: the master keeps all splits in its memory."""

SPLITS_PER_JOB = 1 << 15

BYTES_PER_JOB = 1 << 30

LOOK_AGAIN_S = 0.05
"""The longest wait for one job while there is something else to look after."""

_NO_BAR = ProgressBar("", shown=False)


class ItemResults(NamedTuple):
    """What the items number first … end - 1 have given, and how long they have taken.

    ``left_out``: the job's first bad records, if items with needs of their own lack results.
    """

    first: int
    end: int
    values: list[Any]
    size_bytes: int
    wall_s: float
    left_out: Sequence[BadRecord] = ()


class _SentBatch(NamedTuple):
    """A batch, and the ranges of its items whose results have arrived."""

    chunk: InlineItems
    needs: ItemNeeds | None
    answered: list[range]

    @property
    def is_answered(self) -> bool:
        return sum(map(len, self.answered)) == self.chunk.count

    def unanswered(self) -> Iterator[InlineItems]:
        """Yield the other items as batches."""
        chunk, start = self.chunk, 0
        if not self.answered:
            yield chunk
            return
        items = unpickle(chunk.data)
        for done in (*sorted(self.answered, key=min), range(chunk.count, chunk.count)):
            if start < done.start:
                yield from pickle_chunks(
                    items[start : done.start], chunk.first_index + start, False
                )
            start = done.stop


class _OpenJob:
    """One job of a run, as its client knows it."""

    def __init__(self, handle: PipelineHandle[Any]) -> None:
        self.handle = handle
        self.position = StreamPosition(epoch=1)
        self.batches: dict[int, _SentBatch] = {}  # by the numbers of their splits
        # The last splits, until the master has them
        self.undelivered: list[tuple[Split, SplitNeeds | None]] = []
        self.splits = 0  # under this master
        self.size_bytes = 0
        self._block_numbers = itertools.count()
        self._needed = NeededBlocks(handle._session, handle.id)

    @property
    def is_reachable(self) -> bool:
        return self.handle._session.is_open

    def is_full(self, needs: ItemNeeds | None) -> bool:
        """The needs of the next batch do not count, since a new job would have them too."""
        size_bytes = self.size_bytes + self._needed.size_bytes - (needs.size_bytes if needs else 0)
        return self.splits >= SPLITS_PER_JOB or size_bytes >= BYTES_PER_JOB

    def add(self, chunk: InlineItems, needs: ItemNeeds | None) -> None:
        split: Split = chunk
        if len(chunk.data) > INLINE_BYTES_MAX:
            name = names.input_block(self.handle.id, next(self._block_numbers))
            session = self.handle._session
            ref = despite_outage(session, lambda: session.blocks.put(name, chunk.data))
            split = chunk.in_block(ref)
        self.undelivered.append((split, None if needs is None else self._needed.store(needs)))
        self.batches[self.splits] = _SentBatch(chunk, needs, [])
        self.splits += 1
        self.size_bytes += len(chunk.data)

    def deliver(self, *, is_last: bool = False) -> bool:
        """Send the splits that the master may not have. Returns whether it has all."""
        splits, needs = zip(*self.undelivered, strict=True) if self.undelivered else ((), ())
        first, epoch, received = self.splits - len(splits), self.position.epoch, self.position.parts
        message = FeedJob(self.handle.id, epoch, first, splits, is_last, received, needs)
        if (splits or is_last) and not self.handle._monitor.feed(message):
            return False
        self.undelivered.clear()
        return True

    def advance(self, status: JobStatus) -> tuple[OutputPart, ...]:
        """Return the new parts of a status. A new master gets the items that lack results."""
        if status.failure is not None:
            return tuple(filter(self._lacks, self.handle._reader.parts(status)))
        is_new_master = status.epoch > self.position.epoch
        self.position, parts = take_ready(status, self.position)
        if is_new_master:
            for chunk, needs in self.take_back():
                self.add(chunk, needs)
        return parts

    def _lacks(self, part: OutputPart) -> bool:
        assert part.span is not None
        batch = self.batches.get(part.span.split)
        return batch is not None and not any(part.span.first in done for done in batch.answered)

    def take_back(self) -> list[tuple[InlineItems, ItemNeeds | None]]:
        """Forget all splits, and return their items that have no results."""
        chunks = [
            (chunk, sent.needs) for sent in self.batches.values() for chunk in sent.unanswered()
        ]
        self.batches, self.undelivered, self.splits = {}, [], 0
        return chunks

    def read(self, part: OutputPart) -> ItemResults:
        """Fetch a ready part."""
        assert part.span is not None
        split, first, end, wall_s = astuple(part.span)
        batch = self.batches[split]
        values = [*itertools.chain.from_iterable(self.handle._read_batches([part]))]
        batch.answered.append(done := range(first, end or batch.chunk.count))
        if batch.is_answered:
            del self.batches[split]
        self.size_bytes += part.size_bytes
        first, end = (batch.chunk.first_index + place for place in (done.start, done.stop))
        results = ItemResults(first, end, values, part.size_bytes, wall_s)
        if batch.needs is None or len(values) == len(done):
            return results
        return results._replace(left_out=self.handle._monitor.status(tally=True).tally.skipped)


class OpenRun:
    """Takes items, numbered from 0, and returns their results as they become ready.

    One thread can add items while another one receives.

    Args:
        start: submits an open job.
    """

    def __init__(self, start: Callable[[], PipelineHandle[Any]]) -> None:
        self._start = start
        self._lock = threading.Lock()
        self._jobs: deque[_OpenJob] = deque()
        self.items_added = 0

    @property
    def batches_in_flight(self) -> int:
        """How many batches lack results."""
        with self._lock:
            return sum(len(job.batches) for job in self._jobs)

    def add(self, items: Sequence[Any], needs: ItemNeeds | None = None) -> int:
        """Send a batch of items, and return their size in bytes. Raises as ``startup``."""
        chunks = [*pickle_chunks(items, self.items_added, False)]
        with self._lock:
            self.items_added += len(items)  # also if only some of them can be sent
            self._send([(chunk, needs) for chunk in chunks])
        return sum(len(chunk.data) for chunk in chunks)

    def receive(self, timeout_s: float | None) -> list[ItemResults]:
        """Return the new results; none if the time is over, or there was other news.

        Raises:
            MapReduceError: as :meth:`JobHandle.result`, after the results before the bad item.
        """
        with self._lock:
            jobs = [*self._jobs]
            are_delivered = [job.deliver() for job in jobs]
        if len(jobs) > 1 or not all(are_delivered):
            timeout_s = LOOK_AGAIN_S if timeout_s is None else min(timeout_s, LOOK_AGAIN_S)
        results: list[ItemResults] = []
        for job in jobs:
            if job is not jobs[-1] and not job.batches:
                self._end(job)
            elif status := self._await_news(job, timeout_s if job is jobs[-1] else 0.0):
                results += self._take_news(job, status, may_fail=job is jobs[0])
        return results

    def close(self) -> None:
        """End the run: as done if all results were received, else as cancelled."""
        try:
            while self._jobs and self._jobs[0].is_reachable and not self.batches_in_flight:
                self._end(self._jobs[0])
        finally:
            while self._jobs:
                self._jobs.pop().handle.release()

    def _send(self, chunks: Sequence[tuple[InlineItems, ItemNeeds | None]]) -> None:
        """Call with the lock held."""
        if not self._jobs or self._jobs[-1].is_full(chunks[0][1]):
            self._jobs.append(_OpenJob(self._start()))
        for chunk, needs in chunks:
            self._jobs[-1].add(chunk, needs)
        self._jobs[-1].deliver()

    def _await_news(self, job: _OpenJob, timeout_s: float | None) -> JobStatus | None:
        monitor = job.handle._monitor
        try:
            return monitor.wait_for_news(
                time.monotonic(), timeout_s, _NO_BAR, position=job.position
            )
        except JobTimeoutError:
            return None

    def _take_news(self, job: _OpenJob, status: JobStatus, *, may_fail: bool) -> list[ItemResults]:
        with self._lock:
            parts = job.advance(status)
        if parts or status.progress.phase not in ENDED:
            return [job.read(part) for part in parts]
        if status.failure is None:  # it has waited too long for items
            self._end(job)
        elif may_fail:
            job.handle.wait()  # raises the failure
        return []

    def _end(self, job: _OpenJob) -> None:
        """Let a job end, raise its warnings, and delete it. Another job gets the items it lacks."""
        with self._lock:
            self._jobs.remove(job)
            if job.batches:
                self._send(job.take_back())
        try:
            while job.handle.is_running:
                job.deliver(is_last=True)
                if status := self._await_news(job, LOOK_AGAIN_S):
                    job.advance(status)
            job.handle.wait()
            job.handle._finish()
        finally:
            job.handle.release()
