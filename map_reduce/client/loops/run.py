"""Runs a function on items that the script keeps adding while the run is in progress."""

from __future__ import annotations

import io
import math
import os
import time
import weakref
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from queue import Empty
from typing import Any, NamedTuple

from msgspec.structs import replace

from map_reduce.client.inputs.items.chunking import pickle_chunks
from map_reduce.client.jobs.task_settings import (
    check_placement,
    make_task_rules,
    place_gpu_functions,
)
from map_reduce.client.loops.dependencies import BatchDependencies, SharedBytes
from map_reduce.client.loops.driver import LoopDriver, RunUpdate
from map_reduce.client.loops.job_status import LoopIdentity, SubmittedItems
from map_reduce.client.reporting.titles import make_title
from map_reduce.execution.loops.function import LoopFunction
from map_reduce.job import Job
from map_reduce.messages.base import ObjectTokens
from map_reduce.messages.blocks import LARGE_BYTES_MIN
from map_reduce.messages.calls import CallLimits
from map_reduce.messages.history import PastJob
from map_reduce.messages.identifiers import Member
from map_reduce.messages.jobs import Progress
from map_reduce.messages.splits import BlockItems, InlineItems
from map_reduce.messages.timeouts import QUOTA_LEASE_S
from map_reduce.messages.work import Failure
from map_reduce.pickling.results import read_result_lists
from map_reduce.scheduling.loops.batches import BatchScheduler
from map_reduce.scheduling.loops.ledger import ItemOutcomes, LoopBatch
from map_reduce.scheduling.loops.scheduler import LoopScheduler, LoopSettings
from map_reduce.session.cluster import Session
from map_reduce.shipping.items import pickle_items, unpickle_next
from map_reduce.system.names import user_name

NEW_ARGUMENT_BYTES_MIN = 8 << 20
"""Minimum size at which nodes cache an array that first appears in the middle of a loop.

A smaller array is cached once a second batch needs it. If each call has its own array, caching them
would cost more round trips than simply sending them.
"""

INLINE_BYTES_MAX = 4 << 10
"""Maximum size of a batch sent inline in an order. A larger one is a file shared by attempts."""

AHEAD_BYTES_MAX = 128 << 20
"""Maximum size of the items in flight, unless more are needed to keep the workers busy."""

ID_BYTES = 32


class CallItem(NamedTuple):
    """An item of a loop with call limits. With a cache, ``digest`` is the key for its result."""

    number: int
    item: Any
    digest: bytes = b""


class LoopRun:
    """One run of a loop. It accepts items, numbered from 0, and returns outcomes as they complete.

    One thread can add items while another receives outcomes.

    Args:
        job: provides the loop's name and options, and the function to store for a replay.
        limits: the call limits, if any. With limits, items must be added with :meth:`add_calls`.
        has_answers: whether the cache has results of earlier runs for call streams to look up.
        has_default: whether the loop yields a default value for each skipped item.
        length: the number of items, or None if it is unknown.
        avoided: the nodes that must not receive items.
        workers_max: the maximum number of concurrently running batches across all nodes.
        untaken_bytes_max: the maximum size of the outcomes not yet reported to
            :meth:`record_taken`. At this limit, only items that precede those outcomes are started.
        prints_here: whether to treat printed lines as the script's own output. They are then
            unlabelled, and are forwarded even from a cluster.
        sends_early_results: see :class:`LoopSettings`. Use it only for an executor's calls.
        joins_gpu_group: whether the loop can share a GPU with this thread's other loops.
        takes_any_function: whether the items are calls, whose functions are not part of ``job``.
        submitted: the counts that users see, if the loop's items are an executor's calls.

    Attributes:
        is_running: whether :meth:`close` has not been called yet.
        latest: the latest update from the loop's scheduler.
        last_state: the loop's final state, which is set by :meth:`finish` or :meth:`fail`.
    """

    def __init__(
        self,
        session: Session,
        job: Job,
        *,
        limits: CallLimits | None = None,
        has_answers: bool = False,
        has_default: bool = False,
        length: int | None = None,
        avoided: Collection[Member] = (),
        workers_max: int | None = None,
        untaken_bytes_max: float = math.inf,
        prints_here: bool = False,
        sends_early_results: bool = False,
        joins_gpu_group: bool = False,
        takes_any_function: bool = False,
        submitted: SubmittedItems | None = None,
    ) -> None:
        session.check_usable()
        check_placement(session, job.options)
        self.id = os.urandom(ID_BYTES).hex()
        self.is_running = True
        self.items_added = 0
        self.last_state: PastJob | None = None
        self.session = session
        self._job = job
        self._batches_added = 0
        self._bytes_added = 0
        self._outcomes_received = 0
        self._concurrency = 0 if limits is None else limits.concurrency
        self._error: BaseException | None = None
        # The references are weak, because each batch keeps its data alive until it is done. When an
        # entry disappears, the links order their nodes to delete the data.
        self._data: weakref.WeakValueDictionary[str, SharedBytes] = weakref.WeakValueDictionary()
        rules = make_task_rules(job.options, tuple(sorted(avoided)), is_inline=self.is_inline)
        rules = replace(rules, timeout_s=rules.timeout_s or session.cluster.task_timeout_s_max)
        rules = place_gpu_functions(rules, session, None if takes_any_function else job)
        if joins_gpu_group and rules.gpus_per_worker:
            # Imported lazily, because few runs use GPUs.
            from map_reduce.client.jobs.gpu_groups import CURRENT_THREAD

            rules = replace(rules, gpu_group=CURRENT_THREAD.gpu_group.choose_name())
            CURRENT_THREAD.gpu_group.add(self)
        if prints_here:
            session.plain_loops.add(self.id)
            rules = replace(rules, sends_lines=not session.is_embedded)
        # An embedded node cannot be disconnected from the script, so its quota need not expire.
        lease_s = math.inf if session.is_embedded else QUOTA_LEASE_S
        settings = LoopSettings(
            job_id=self.id,
            rules=rules,
            attempts_max=session.cluster.attempts_max,
            lease_s=lease_s,
            length=length,
            workers_max=1 if self.is_inline else workers_max,
            label=job.name,
            untaken_bytes_max=untaken_bytes_max,
            is_inline=self.is_inline,
            sends_early_results=sends_early_results,
        )
        self._scheduler = _create_scheduler(settings, limits, has_answers)
        if session.is_embedded and self._scheduler.has_cache:
            # Imported lazily, because few loops use the cache.
            from map_reduce.client.jobs import sigterm

            sigterm.save_call_results_on_sigterm(session)
        self.latest = RunUpdate(batches_wanted=self._scheduler.batches_wanted)
        owner = session.certificate_name or user_name()
        title = make_title(job.name, ())
        assert isinstance(job.map, LoopFunction)
        step = job.map.label.text.removeprefix("step 1, ")
        identity = LoopIdentity(
            self.id, job.name, title, owner, time.time(), length, step, has_default, submitted
        )
        self._driver = LoopDriver(session, identity, self._scheduler, self._data)

    @property
    def is_inline(self) -> bool:
        """Whether the run is in inline mode, where calls execute inside :meth:`receive`."""
        return self.session.inline is not None

    @property
    def progress(self) -> Progress:
        return self._driver.progress

    @property
    def batches_in_flight(self) -> int:
        """The number of batches for which some outcomes have not been received yet."""
        return self._batches_added - self.latest.batches_done

    @property
    def has_memory_for_items(self) -> bool:
        """Whether the memory limit allows more items to be sent.

        The limit is ignored while there are too few batches to have one queued behind each running
        call.
        """
        is_small = self._bytes_added - self.latest.bytes_done < AHEAD_BYTES_MAX
        return is_small or self.batches_in_flight < 2 * (self._concurrency or self.latest.slots)

    @property
    def has_outcomes(self) -> bool:
        """Whether outcomes are waiting to be received. Read this from a :meth:`watch` callback."""
        return self._scheduler.ledger.tasks_done > self._outcomes_received

    def get_warning(self, subject: str) -> str | None:
        """Return the run's warning about a subject, if it has one so far. Thread-safe."""
        return dict(self._scheduler.ledger.tally.warnings).get(subject)

    def watch(self, action: Callable[[], None]) -> None:
        """Register a callback that the driver's thread calls several times per second.

        An exception from the callback aborts the run.
        """
        self._driver.on_tick = action

    def wake(self) -> None:
        """Make the current or next :meth:`receive` return immediately. Thread-safe."""
        self._driver.updates.put(None)

    def lost_contact_before(self, time_s: float) -> bool:
        """Return whether contact with the nodes was lost before ``time_s``.

        This is the case if nodes have accepted earlier orders, but none that were sent since then.
        """
        return 0 < self._driver.last_contact_s < time_s

    def add(self, items: Sequence[Any], needs: BatchDependencies, item_s: float = 0.0) -> int:
        """Send a batch of items, and return their pickled size in bytes.

        Args:
            item_s: the expected processing time per item.

        Raises:
            InputTypeError: an item cannot be pickled. No items were sent.
        """
        chunks = [*pickle_chunks(items, self.items_added, keyed=False)]
        self._send(chunks, [b""] * len(chunks), needs, item_s)
        return sum(len(chunk.data) for chunk in chunks)

    def add_calls(
        self, calls: Sequence[CallItem], needs: BatchDependencies, tokens: ObjectTokens = ()
    ) -> int:
        """Send items of a loop with call limits, and return their pickled size in bytes.

        The item numbers must increase, but can have gaps. Each item counts as one batch.

        Args:
            tokens: the object tokens of the function and of all items so far. They are stored with
                the call results.

        Raises:
            InputTypeError: an item cannot be pickled. No items were sent.
        """
        chunks = [
            InlineItems(pickle_items([item], number), 1, number, keyed=False)
            for number, item, _ in calls
        ]
        self._send(chunks, [call.digest for call in calls], needs, tokens=tokens)
        return sum(len(chunk.data) for chunk in chunks)

    def record_taken(self, firsts: Sequence[int]) -> None:
        """Record that the outcomes starting at the item numbers ``firsts`` have been consumed."""
        self._driver.call_soon(partial(self._scheduler.ledger.record_taken, firsts))

    def record_reused(self, count: int, counters: Mapping[str, int]) -> None:
        """Record ``count`` items that needed no call, and the counters of their cached results."""
        self._driver.call_soon(partial(self._scheduler.ledger.record_reused, count, dict(counters)))

    def end_call_range(self) -> None:
        """End the current range of consecutive calls, because the next item is cached.

        See ``scheduling/loops/outages.py``.
        """
        self._driver.call_soon(self._scheduler.end_call_range)

    def record_copies(self, copies: Sequence[ItemOutcomes]) -> None:
        """Record the duplicate items that received a copy of an equal item's outcome."""
        skipped = [bad for copy in copies for bad in copy.bad]
        self._driver.call_soon(partial(self._scheduler.ledger.record_copies, len(copies), skipped))

    def _send(
        self,
        chunks: Sequence[InlineItems],
        digests: Sequence[bytes],
        needs: BatchDependencies,
        item_s: float = 0.0,
        tokens: ObjectTokens = (),
    ) -> None:
        """Pass each chunk to the scheduler as a batch, with the data that it must keep alive."""
        functions, side_inputs = needs.make_reference(self.id)
        common = (needs.code, *needs.shared)
        avoided = frozenset(member for shared in common for member in shared.avoided)
        batches = []
        for shared in common:
            if shared.give is None and not self.session.is_embedded:
                self._share_large_data(shared, is_code=shared is needs.code)
            self._data.setdefault(shared.name, shared)
        for chunk, digest in zip(chunks, digests, strict=True):
            split: InlineItems | BlockItems = chunk
            data = common
            if len(chunk.data) > INLINE_BYTES_MAX:
                own = SharedBytes(chunk.data)
                self._data[own.name] = own
                split = chunk.in_block(own.make_reference(self.id))
                data = (*common, own)
            batches.append(
                LoopBatch(split, functions, side_inputs, item_s, data, digest, tokens, avoided)
            )
            self.items_added += chunk.count
            self._bytes_added += len(chunk.data)
        self._batches_added += len(batches)
        self._driver.call_soon(partial(self._scheduler.add, *batches))

    def _share_large_data(self, shared: SharedBytes, *, is_code: bool) -> None:
        """If the data is large, let the nodes cache it and forward it to each other."""
        is_new_argument = self._batches_added and not is_code and shared.name not in self._data
        kept_bytes_min = NEW_ARGUMENT_BYTES_MIN if is_new_argument else LARGE_BYTES_MIN
        if len(shared.data) >= kept_bytes_min:
            shared.give = self.session.uploads.make_upload_callback(
                shared.data, are_functions=is_code
            )

    def receive(self, timeout_s: float | None) -> list[ItemOutcomes]:
        """Wait for an update, and return the new outcomes.

        The list is empty if the timeout expires or the update contains no outcomes.

        Raises:
            MapReduceError: as for :meth:`JobHandle.result`, once the outcomes before the bad item
                have been returned.
        """
        self.session.check_usable()
        if self.latest.failure is not None:
            raise self.fail(self.latest.failure)
        if self._error is not None:
            raise self._error
        outcomes: list[ItemOutcomes] = []
        updates = self._driver.updates
        # Wait for one update, and then drain the queue. An error is deferred to the next call, so
        # that the caller first gets the outcomes that precede it.
        with suppress(Empty):
            latest = self._await_update(timeout_s)
            while not isinstance(latest, BaseException):
                if latest is not None:
                    outcomes += latest.outcomes
                    self.latest = latest._replace(outcomes=())
                latest = updates.get_nowait()
            self._error = latest
        self._outcomes_received += len(outcomes)
        return outcomes

    def _await_update(self, timeout_s: float | None) -> RunUpdate | BaseException | None:
        """Return the driver's next update, or raise Empty after the timeout.

        In inline mode, first run the next call, unless an outcome is already waiting. The scheduler
        starts one attempt at a time, so no call is made before its result is needed.
        """
        updates = self._driver.updates
        if (pool := self.session.inline) is None:
            return updates.get(timeout=timeout_s)
        with pool.subscribe(self.id, self.wake):
            pool.run_next(self.id, unless=lambda: self.has_outcomes)
            return updates.get(timeout=timeout_s)

    def unpickle(self, outcomes: ItemOutcomes) -> list[Any]:
        """Unpickle the results in ``outcomes``. Raise UserCodeError if that fails."""
        values: list[Any] = []
        for _, part in read_result_lists(io.BytesIO(outcomes.results), self.id, unpickle_next):
            values += part
        del values[: outcomes.repeated]
        return values

    def fail(self, failure: Failure) -> Exception:
        """Mark the loop as failed, and return the exception to raise.

        With a cache, calls in flight are first given a short time to finish.
        """
        from map_reduce.client.reporting.failures import to_exception

        self._end("failed", failure)
        return to_exception(failure)

    def finish(self) -> PastJob | None:
        """Mark the loop as done and return its final state, or None if it had already stopped.

        Like :meth:`fail`, this method waits until the call results are cached. It also waits
        for the workers' clean-ups, and raises FunctionError if one has failed.
        """
        state = self._end("done", None)
        if state is None or state.failure is not None:
            return state
        if state.tally.clean_ups or self.is_inline:
            from map_reduce.client.cluster.clean_ups import await_clean_ups

            await_clean_ups(self.session, self.id, state.tally, is_loop=True)
        return state

    def close(self) -> None:
        """Cancel the loop, unless it has already stopped.

        This method never blocks. Instead, the next use of the cache and the script's exit wait
        until the call results are stored.
        """
        self.is_running = False
        # Drop the callback, so that its owner and the loop's input can be freed immediately.
        self.watch(lambda: None)
        self._driver.close()
        if self.session.inline is not None:
            self.session.inline.clean_up(self.id)

    def _end(self, phase: str, failure: Failure | None) -> PastJob | None:
        if self._driver.is_closing or not self.session.is_open:
            return None
        self._driver.close(phase, failure)
        state = self._driver.last_state.get()
        self.last_state = state
        if state is not None and (state.failure is not None or state.tally.skipped):
            from map_reduce.client.history import replay

            calls = replay.list_failed_calls(state.failure, state.tally)
            replay.store_for_replay(self.id, self._job, calls)
        return state


def _create_scheduler(
    settings: LoopSettings, limits: CallLimits | None, has_answers: bool
) -> LoopScheduler:
    if limits is None:
        return BatchScheduler(settings, time.monotonic)
    from map_reduce.scheduling.loops.call_streams import CallStreamScheduler

    return CallStreamScheduler(settings, limits, time.monotonic, has_answers=has_answers)
