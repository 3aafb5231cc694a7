"""Runs a function on items that this process keeps adding during the run."""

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
from map_reduce.client.jobs.task_settings import check_placement, make_task_rules
from map_reduce.client.loops.dependencies import ItemNeeds, SharedBytes
from map_reduce.client.loops.driver import LoopDriver, RunUpdate
from map_reduce.client.loops.job_status import LoopIdentity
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
from map_reduce.messages.timeouts import ALLOWANCE_LEASE_S
from map_reduce.messages.work import Failure
from map_reduce.pickling.results import read_result_lists
from map_reduce.scheduling.loops.batches import BatchScheduler
from map_reduce.scheduling.loops.ledger import ItemOutcomes, LoopBatch
from map_reduce.scheduling.loops.scheduler import LoopScheduler, LoopSettings
from map_reduce.session.cluster import Session
from map_reduce.shipping.items import pickle_items, unpickle_next
from map_reduce.system.names import user_name

NEW_ARGUMENT_BYTES_MIN = 8 << 20
"""Minimum size at which nodes keep an array that first appears during a loop.

A smaller one is kept once a second batch needs it. If each call has its own array, keeping them
would cost more round trips than sending them.
"""

INLINE_BYTES_MAX = 4 << 10
"""Maximum size of a batch inside an order. A larger one is a file, which its attempts share."""

AHEAD_BYTES_MAX = 128 << 20
"""Items in flight exceed this size only if they are needed to keep the workers busy."""

ID_BYTES = 32


class CallItem(NamedTuple):
    """An item of a loop with limits. With a cache, its ``digest`` leads to its answer."""

    number: int
    item: Any
    digest: bytes = b""


class LoopRun:
    """Takes items, numbered from 0, and returns their outcomes as they become ready.

    One thread can add items while another one receives.

    Args:
        job: has the loop's name and options, and the function for a replay.
        limits: for its calls, if it has any. Then items come by :meth:`add_calls`.
        has_answers: whether the cache has answers of earlier runs, which lanes can look up.
        has_default: whether the loop puts a default in the place of a skipped item.
        length: the number of items, if it is known.
        avoided: nodes that get no items.
        workers_max: how many batches can run at a time on all nodes together.
        untaken_bytes_max: once this many bytes of outcomes are waiting for :meth:`note_taken`, only
            the items before them are started.
        prints_here: whether printed lines count as the script's own output. They get no labels,
            and come from a cluster too.
        sends_early_results: as in :class:`LoopSettings`. Only for an executor's calls.

    Attributes:
        latest: the latest update from the loop's scheduler.
        last_state: its state at the end, after :meth:`finish` or :meth:`fail`.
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
    ) -> None:
        session.check_usable()
        check_placement(session, job.options)
        self.id = os.urandom(ID_BYTES).hex()
        self.items_added = 0
        self.last_state: PastJob | None = None
        self._session = session
        self._job = job
        self._batches_added = 0
        self._bytes_added = 0
        self._outcomes_received = 0
        self._concurrency = 0 if limits is None else limits.concurrency
        self._error: BaseException | None = None
        # The references are weak: batches keep their data alive until they are done. When an entry
        # disappears, the links tell their nodes to delete it.
        self._data: weakref.WeakValueDictionary[str, SharedBytes] = weakref.WeakValueDictionary()
        rules = make_task_rules(job.options, tuple(sorted(avoided)), is_inline=self.is_inline)
        rules = replace(rules, timeout_s=rules.timeout_s or session.cluster.task_timeout_s_max)
        if prints_here:
            session.plain_loops.add(self.id)
            rules = replace(rules, sends_lines=not session.is_embedded)
        # A node in this process cannot be cut off, so its share of the limits need not expire.
        lease_s = math.inf if session.is_embedded else ALLOWANCE_LEASE_S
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
            from map_reduce.client.jobs import sigterm  # late: few loops have a cache

            sigterm.keep_answers_at_sigterm(session)
        self.latest = RunUpdate(batches_wanted=self._scheduler.batches_wanted)
        owner = session.certificate_name or user_name()
        title = make_title(job.name, ())
        assert isinstance(job.map, LoopFunction)
        step = job.map.label.text.removeprefix("step 1, ")
        identity = LoopIdentity(
            self.id, job.name, title, owner, time.time(), length, step, has_default
        )
        self._driver = LoopDriver(session, identity, self._scheduler, self._data)

    @property
    def is_inline(self) -> bool:
        """Whether the thread that receives makes the calls."""
        return self._session.inline is not None

    @property
    def progress(self) -> Progress:
        return self._driver.progress

    @property
    def batches_in_flight(self) -> int:
        """How many batches have items whose outcomes were not received."""
        return self._batches_added - self.latest.batches_done

    @property
    def has_memory_for_items(self) -> bool:
        """Whether the items in flight are small, or too few for each call to have a next one."""
        is_small = self._bytes_added - self.latest.bytes_done < AHEAD_BYTES_MAX
        return is_small or self.batches_in_flight < 2 * (self._concurrency or self.latest.slots)

    @property
    def has_outcomes(self) -> bool:
        """Whether outcomes wait to be received. Ask this in the action of :meth:`watch`."""
        return self._scheduler.ledger.tasks_done > self._outcomes_received

    def watch(self, action: Callable[[], None]) -> None:
        """Let the run's own thread call this several times a second. Its error ends the run."""
        self._driver.on_tick = action

    def wake(self) -> None:
        """Let the current or next :meth:`receive` return at once. For any thread."""
        self._driver.updates.put(None)

    def was_cut_off_before(self, time_s: float) -> bool:
        """Whether nodes have accepted its orders, but none that were sent since that time."""
        return 0 < self._driver.reached_s < time_s

    def add(self, items: Sequence[Any], needs: ItemNeeds, item_s: float = 0.0) -> int:
        """Send a batch whose items take about so long each, and return their size in bytes.

        Raises:
            InputTypeError: an item cannot be pickled. None was sent.
        """
        chunks = [*pickle_chunks(items, self.items_added, False)]
        self._send(chunks, [b""] * len(chunks), needs, item_s)
        return sum(len(chunk.data) for chunk in chunks)

    def add_calls(
        self, calls: Sequence[CallItem], needs: ItemNeeds, tokens: ObjectTokens = ()
    ) -> int:
        """Send items of a loop with limits, and return their size in bytes. Their numbers rise,
        but can have gaps. Each item counts as a batch.

        Args:
            tokens: those of the function and of all items so far. They are stored with the answers.

        Raises:
            InputTypeError: an item cannot be pickled. None was sent.
        """
        chunks = [
            InlineItems(pickle_items([item], number), 1, number, False) for number, item, _ in calls
        ]
        self._send(chunks, [call.digest for call in calls], needs, tokens=tokens)
        return sum(len(chunk.data) for chunk in chunks)

    def note_taken(self, firsts: Sequence[int]) -> None:
        """Note that the outcomes which begin with these items no longer wait."""
        self._driver.call_soon(partial(self._scheduler.ledger.note_taken, firsts))

    def note_reused(self, count: int, counters: Mapping[str, int]) -> None:
        """Count items that have needed no call, and the counters of their stored answers."""
        self._driver.call_soon(partial(self._scheduler.ledger.note_reused, count, dict(counters)))

    def end_call_range(self) -> None:
        """Record that a cached item follows the calls sent so far
        (``scheduling/loops/outages.py``)."""
        self._driver.call_soon(self._scheduler.end_call_range)

    def note_copies(self, copies: Sequence[ItemOutcomes]) -> None:
        """Count items that received the outcome of an equal item."""
        skipped = [bad for copy in copies for bad in copy.bad]
        self._driver.call_soon(partial(self._scheduler.ledger.note_copies, len(copies), skipped))

    def _send(
        self,
        chunks: Sequence[InlineItems],
        digests: Sequence[bytes],
        needs: ItemNeeds,
        item_s: float = 0.0,
        tokens: ObjectTokens = (),
    ) -> None:
        """Hand each chunk to the scheduler as a batch, with the data that it has to keep alive."""
        functions, side_inputs = needs.refer(self.id)
        common = (needs.code, *needs.shared)
        avoided = frozenset(member for shared in common for member in shared.avoided)
        batches = []
        for shared in common:
            if shared.give is None and not self._session.is_embedded:
                self._offer(shared, is_code=shared is needs.code)
            self._data.setdefault(shared.name, shared)
        for chunk, digest in zip(chunks, digests, strict=True):
            split: InlineItems | BlockItems = chunk
            data = common
            if len(chunk.data) > INLINE_BYTES_MAX:
                own = SharedBytes(chunk.data)
                self._data[own.name] = own
                split = chunk.in_block(own.refer(self.id))
                data = (*common, own)
            batches.append(
                LoopBatch(split, functions, side_inputs, item_s, data, digest, tokens, avoided)
            )
            self.items_added += chunk.count
            self._bytes_added += len(chunk.data)
        self._batches_added += len(batches)
        self._driver.call_soon(partial(self._scheduler.add, *batches))

    def _offer(self, shared: SharedBytes, *, is_code: bool) -> None:
        """Let the nodes keep large data, and pass it on to each other."""
        is_new_argument = self._batches_added and not is_code and shared.name not in self._data
        kept_bytes_min = NEW_ARGUMENT_BYTES_MIN if is_new_argument else LARGE_BYTES_MIN
        if len(shared.data) >= (kept_bytes_min):
            shared.give = self._session.uploads.offer(shared.data, are_functions=is_code)

    def receive(self, timeout_s: float | None) -> list[ItemOutcomes]:
        """Return the new outcomes; none if the time is over, or the update had none.

        Raises:
            MapReduceError: as :meth:`JobHandle.result`, after the outcomes before the bad item.
        """
        self._session.check_usable()
        if self.latest.failure is not None:
            raise self.fail(self.latest.failure)
        if self._error is not None:
            raise self._error
        outcomes: list[ItemOutcomes] = []
        updates = self._driver.updates
        # Wait for one update, and then empty the queue. An error is kept for the next call, so that
        # the caller first gets the outcomes before it.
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
        """Return the driver's next update. Raises Empty after the timeout.

        In inline mode, make the next call meanwhile, unless an outcome waits. The scheduler orders
        one attempt at a time, so no call is made before its result is wanted.
        """
        updates = self._driver.updates
        if (pool := self._session.inline) is None:
            return updates.get(timeout=timeout_s)
        with pool.hearing(self.id, self.wake):
            pool.run_next(self.id, unless=lambda: self.has_outcomes)
            return updates.get(timeout=timeout_s)

    def unpickle(self, outcomes: ItemOutcomes) -> list[Any]:
        """Return the results. Raises UserCodeError if they do not unpickle here."""
        values: list[Any] = []
        for _, part in read_result_lists(io.BytesIO(outcomes.results), self.id, unpickle_next):
            values += part
        del values[: outcomes.repeated]
        return values

    def fail(self, failure: Failure) -> Exception:
        """End the loop as failed, and return the exception for that. With a cache, the calls in
        flight get a moment to end first."""
        from map_reduce.client.reporting.failures import to_exception

        self._end("failed", failure)
        return to_exception(failure)

    def finish(self) -> PastJob | None:
        """End the loop as done, and return its last state; None if it has ended before.
        Like :meth:`fail`, this waits until the answers are stored."""
        return self._end("done", None)

    def close(self) -> None:
        """End the loop as cancelled, unless it has ended. This never waits, but the next use
        of the cache and the script's exit wait until the answers are stored."""
        self.watch(lambda: None)  # the action's owner is freed at once, and with it the input
        self._driver.close()
        if self._session.inline is not None:
            self._session.inline.clean_up(self.id)

    def _end(self, phase: str, failure: Failure | None) -> PastJob | None:
        if self._driver.is_closing or not self._session.is_open:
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
    from map_reduce.scheduling.loops.call_streams import LaneScheduler

    return LaneScheduler(settings, limits, time.monotonic, has_answers=has_answers)
