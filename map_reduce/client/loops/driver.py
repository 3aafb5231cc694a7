"""Runs a loop's scheduler in a background thread of the script, and sends its orders to nodes.

    the user's thread ── batches ──▶ ┌ actions ─▶ scheduler ─▶ orders ┐ ──▶ a link for each node
                      ◀── outcomes ─ └────────────────────────────────┘ ◀── events, capacity

All actions run in this one thread. As a result, the scheduler needs no lock, Ctrl-C never
interrupts it, and calls continue while the body of the user's loop is running.
"""

from __future__ import annotations

import itertools
import logging
import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from map_reduce.client.loops.dependencies import SharedBytes
from map_reduce.client.loops.job_status import LoopIdentity, describe_loop, describe_progress
from map_reduce.client.loops.node_links import (
    LinkClearedError,
    LocalLink,
    LoopCancelledError,
    NodeLink,
    RemoteLink,
)
from map_reduce.client.reporting.formatting import format_gpu_wait
from map_reduce.errors import ClusterError, JobCancelledError, MapReduceError
from map_reduce.messages.history import PastJob
from map_reduce.messages.identifiers import Member, distance, identifier_of
from map_reduce.messages.jobs import Progress
from map_reduce.messages.loops import LinesPrinted, LoopCapacity, LoopEvent
from map_reduce.messages.work import Failure
from map_reduce.scheduling.history.entries import without_secrets
from map_reduce.scheduling.loops.ledger import ItemOutcomes
from map_reduce.scheduling.loops.scheduler import LoopScheduler
from map_reduce.session.cluster import Session
from map_reduce.util.deferred_signals import deferred_signals

if TYPE_CHECKING:
    from map_reduce.client.loops.membership import RingWatch

log = logging.getLogger(__name__)

TICK_S = 0.1
"""Interval at which the scheduler checks its timers, and the progress is updated."""

STATUS_INTERVAL_S = 0.5
"""Interval at which the loop's state is sent to the node that lists the loop as a job."""

INITIAL_LINKS = 16
"""Number of nodes that a loop uses initially. The limit doubles whenever all slots are busy."""

UNRESPONSIVE_ROUNDS_MAX = 5
"""Maximum number of membership updates for which a node can be unresponsive before it is dropped.

An unresponsive node that has left the ring is dropped immediately.
"""

END_S_MAX = 3.0
"""Maximum time that the script waits for the nodes to be notified that a loop has finished."""

SETTLE_S_MAX = 2.0
"""Maximum time that a failed loop waits for calls in flight, so that their results are cached."""

STORE_S_MAX = 30.0
"""Maximum time that the script waits for the nodes to cache a finished loop's call results."""


class RunUpdate(NamedTuple):
    """The scheduler's state and new outcomes, which the driver sends to the user's thread."""

    outcomes: Sequence[ItemOutcomes] = ()
    batches_done: int = 0
    batches_wanted: int = 0
    slots: int = 1
    round_trip_s: float = 0.0
    is_failing: bool = False
    failure: Failure | None = None
    bytes_done: int = 0


class LoopDriver:
    """The background thread that runs one loop's scheduler.

    :meth:`call_soon`, :meth:`close` and :meth:`wait` can be called from any thread.

    Args:
        data: the shared data that the loop's batches refer to, keyed by name.

    Attributes:
        updates: receives a :class:`RunUpdate` after each change, or an error that aborts the loop.
            Other threads can put None into this queue to wake its reader.
        on_tick: a callback that runs in the driver's thread at each tick.
        last_state: receives the loop's history entry when the loop is closed.
        last_contact_s: the maximum ``last_contact_s`` of all the loop's links.
        progress: the loop's progress as of the last tick.
    """

    def __init__(
        self,
        session: Session,
        identity: LoopIdentity,
        scheduler: LoopScheduler,
        data: Mapping[str, SharedBytes],
    ) -> None:
        self.updates: SimpleQueue[RunUpdate | BaseException | None] = SimpleQueue()
        self.on_tick: Callable[[], None] = lambda: None
        self.last_state: SimpleQueue[PastJob | None] = SimpleQueue()
        self.is_closing = False
        self.last_contact_s = 0.0
        self.progress = Progress()
        self._session = session
        self._identity = identity
        self._scheduler = scheduler
        self._data = data
        self._actions: SimpleQueue[Callable[[], None]] = SimpleQueue()
        # The members in ring order, starting from the position of the loop's id.
        self._members: list[Member] = []
        self._links: dict[Member, NodeLink] = {}
        self._links_max = INITIAL_LINKS
        self._link_numbers = itertools.count(1)
        # The nodes that were lost since the last membership update.
        self._lost: set[Member] = set()
        self._unresponsive_rounds: Counter[Member] = Counter()
        # The nodes that have been chosen to list the loop as a job.
        self._hosts: list[Member] = []
        self._watch: RingWatch | None = None
        self._ticked_s = time.monotonic()
        self._shown_s = -math.inf
        self._published = RunUpdate()
        self._final_status: tuple[str, Failure | None] | None = None
        self._is_aborted = False
        self._thread = threading.Thread(target=self._run, name="map-reduce-loop", daemon=True)
        with deferred_signals:
            session.loops.add(self)
            self._thread.start()

    @property
    def has_calls(self) -> bool:
        return not self.is_closing and len(self._scheduler.ledger) > 0

    def call_soon(self, action: Callable[[], None]) -> None:
        self._actions.put(action)

    def close(self, phase: str = "cancelled", failure: Failure | None = None) -> None:
        """Stop the loop with ``phase`` as its final phase, unless it has already stopped."""
        self.is_closing = True
        self.call_soon(partial(self._end, phase, failure))

    def wait(self) -> None:
        """After :meth:`close`, wait until the nodes are notified and have cached the results."""
        if self._thread.is_alive() and threading.current_thread() is not self._thread:
            storing_s = SETTLE_S_MAX + STORE_S_MAX if self._scheduler.has_cache else 0
            self._thread.join(END_S_MAX + storing_s + 1)

    def record_capacity(self, link: NodeLink, capacity: LoopCapacity) -> None:
        self.call_soon(partial(self._on_capacity, link, capacity))

    def record_events(self, link: NodeLink, events: list[LoopEvent]) -> None:
        self.call_soon(partial(self._on_events, link, events))

    def record_end(self, link: NodeLink, error: Exception) -> None:
        self.call_soon(partial(self._on_end, link, error))

    def _run(self) -> None:
        try:
            self._connect()
            while self._final_status is None:
                self._step()
                self._run_actions()
            if self._final_status[0] == "failed" and self._scheduler.has_cache:
                self._await_calls()
        except BaseException as error:  # noqa: BLE001  re-raised in the user's thread
            self._abort(error)
        try:
            self._finish()
        finally:
            # Other threads can be blocked on either queue, even if _finish() has failed.
            self.last_state.put(None)
            self.updates.put(ClusterError("the loop was closed"))
            self._session.loops.discard(self)

    def _connect(self) -> None:
        session = self._session
        if not session.is_embedded:
            from map_reduce.client.loops.membership import RingWatch

            self._watch = RingWatch(
                session,
                self._identity.job_id,
                lambda: not all(link.is_silent for link in [*self._links.values()]),
                lambda members: self.call_soon(partial(self._on_members, members)),
                lambda error: self.call_soon(partial(self._abort, error)),
            )
        own = [Member(session.entries[0], 0)]
        self._set_members(own if session.is_embedded else session.last_members)

    def _await_calls(self) -> None:
        """Wait briefly for calls in flight, so that the next run need not pay for them again."""
        deadline_s = time.monotonic() + SETTLE_S_MAX
        self._scheduler.end_calls()
        while self._scheduler.has_calls_to_await and time.monotonic() < deadline_s:
            if self._is_aborted:
                return
            self._step()
            self._run_actions()

    def _run_actions(self) -> None:
        """Wait up to one tick for an action, and then run all queued actions."""
        with suppress(Empty):
            self._actions.get(timeout=TICK_S)()
            # Fix the count in advance, so that a steady flow of actions cannot delay the orders.
            for _ in range(self._actions.qsize()):
                self._actions.get_nowait()()
            # An action that fetches events from the embedded node queues a follow-up action, so run
            # one more.
            self._actions.get_nowait()()

    def _step(self) -> None:
        """Do the periodic work that is due, send the scheduler's orders, and publish its state."""
        scheduler = self._scheduler
        now_s = time.monotonic()
        if now_s - self._ticked_s >= TICK_S:
            self._ticked_s = now_s
            self._tick(now_s)
        if now_s - self._shown_s >= STATUS_INTERVAL_S and self._links:
            self._shown_s = now_s
            self._send_status("map", scheduler.ledger.failure)
        for member, order in scheduler.take_orders():
            self._links[member].queue(order)
        for link in self._links.values():
            link.flush()
        self._publish()

    def _tick(self, now_s: float) -> None:
        scheduler = self._scheduler
        scheduler.tick()
        self.on_tick()
        self.progress = describe_progress(self._identity, scheduler, "map", scheduler.failures)
        assert self.progress.items is not None
        scheduler.metrics.mark(
            now_s, scheduler.ledger, self.progress.items, len(scheduler.attempts), scheduler.slots
        )
        for link in self._links.values():
            link.drop_unused_data()
            if self._session.uses_engine:
                # An engine's workers can join and leave during the loop.
                self._on_capacity(link, LoopCapacity(self._session.count_slots(), 0))
        if len(self._members) > self._links_max and len(scheduler.attempts) >= scheduler.slots:
            self._links_max *= 2
            self._open_links()
        if self._session.is_embedded:
            scheduler.update_members(self._members)

    def _publish(self) -> None:
        """Send new outcomes and the scheduler's state to the user's thread."""
        scheduler = self._scheduler
        ledger = self._scheduler.ledger
        state = RunUpdate(
            batches_done=ledger.batches_added - len(ledger.batches),
            batches_wanted=scheduler.batches_wanted,
            slots=max(1, scheduler.slots),
            round_trip_s=scheduler.round_trip_s,
            is_failing=ledger.is_failing,
            failure=ledger.failure,
            bytes_done=ledger.bytes_done,
        )
        # Outcomes and failures are always published. Other changes wait until the queue is empty,
        # because they would pile up while the body of the user's loop runs.
        if ledger.outcomes or (
            state != self._published and (ledger.is_failing or self.updates.empty())
        ):
            self.updates.put(state._replace(outcomes=ledger.outcomes))
            self._published = state
            ledger.outcomes = []

    def _set_members(self, members: Sequence[Member]) -> None:
        # The id is random, so different loops start with different nodes of a large ring.
        position = identifier_of(self._identity.job_id)
        self._members = sorted(members, key=lambda member: distance(position, member.identifier))
        self._open_links()

    def _open_links(self) -> None:
        session = self._session
        link_class = LocalLink if self._session.is_embedded else RemoteLink
        for member in self._members[: self._links_max]:
            if member not in self._links and member not in self._lost:
                number = next(self._link_numbers)
                link = link_class(session, self._identity.job_id, member, number, self._data, self)
                link.open()
                self._links[member] = link
                self._scheduler.pending_nodes.add(member)
                # Reusing the node's capacity from an earlier response saves a round trip.
                if (capacity := session.loop_capacities.get(member)) is not None:
                    self._scheduler.record_capacity(member, capacity, is_cached=True)

    def _on_members(self, members: Sequence[Member]) -> None:
        """Apply a membership update: drop unresponsive nodes, and retry nodes that were lost."""
        self._lost.clear()
        for member, link in [*self._links.items()]:
            self._unresponsive_rounds[member] = (
                self._unresponsive_rounds[member] + 1 if link.is_silent else 0
            )
            rounds_max = UNRESPONSIVE_ROUNDS_MAX if member in members else 0
            if self._unresponsive_rounds[member] > rounds_max:
                self._drop_link(link, "it did not answer")
        self._set_members(members)
        awaited_gpus = self._scheduler.awaits_gpus
        self._scheduler.update_members(members)
        if self._scheduler.awaits_gpus and not awaited_gpus:
            log.warning("%s", format_gpu_wait(self._identity.job_id, self._session.flags))

    def _on_capacity(self, link: NodeLink, capacity: LoopCapacity) -> None:
        self.last_contact_s = max(self.last_contact_s, link.last_contact_s)
        if self._links.get(link.member) is link:
            self._session.loop_capacities[link.member] = capacity
            self._scheduler.record_capacity(link.member, capacity)
            # Use the median, so that one distant node does not determine the size of all batches.
            times = sorted(one.round_trip_s for one in self._links.values() if one.round_trip_s)
            self._scheduler.round_trip_s = times[len(times) // 2] if times else 0.0

    def _on_events(self, link: NodeLink, events: list[LoopEvent]) -> None:
        """Pass events to the scheduler, unless their link was dropped while they were queued."""
        if self._links.get(link.member) is link:
            for event in events:
                # The link has already displayed any printed lines.
                if not isinstance(event, LinesPrinted):
                    self._scheduler.handle_event(link.member, event)

    def _on_end(self, link: NodeLink, error: Exception) -> None:
        """Handle a link's error. A loop survives the loss of any node except an embedded one."""
        if isinstance(error, LoopCancelledError):
            self._abort(JobCancelledError(str(error)))
        elif self._session.is_embedded or not isinstance(error, ClusterError):
            self._abort(error)
        elif self._links.get(link.member) is link:
            if isinstance(error, LinkClearedError):
                self._reconnect_link(link, error)
            else:
                self._drop_link(link, str(error))

    def _reconnect_link(self, link: NodeLink, cleared: LinkClearedError) -> None:
        """Reconnect immediately to a node that cleared its link after losing the connection."""
        if cleared.calls_started is not None:
            self._scheduler.settle_calls(link.member, dict(cleared.calls_started))
        self._drop_link(link, str(cleared))
        self._lost.remove(link.member)
        self._open_links()

    def _drop_link(self, link: NodeLink, reason: str) -> None:
        member = link.member
        link.close(ends_loop=False)
        del self._links[member], self._unresponsive_rounds[member]
        self._lost.add(member)
        self._session.loop_capacities.pop(member, None)
        self._scheduler.lose(member, reason)
        # If that node was listing the loop as a job, make another node take over immediately.
        self._shown_s = -math.inf

    def _send_status(self, phase: str, failure: Failure | None) -> PastJob:
        """Send the loop's state to the nodes that list it as a job, and return that state.

        If none of those nodes is responsive, the first responsive node is added to them.
        """
        links = [self._links[member] for member in self._members if member in self._links]
        # Match by address, because a node's history survives a restart.
        addresses = {member.address for member in self._hosts}
        hosts = [link for link in self._links.values() if link.member.address in addresses]
        if all(link.is_silent for link in hosts):
            hosts += itertools.islice((link for link in links if not link.is_silent), 1)
            self._hosts += (link.member for link in hosts if link.member not in self._hosts)
        state = describe_loop(self._identity, self._scheduler, len(self._hosts), phase, failure)
        redacted = state
        if state.job.failure is not None or state.job.skipped or phase != "map":
            # Redact here, because the nodes do not know which values are secret.
            redacted = replace(state, job=without_secrets(state.job))
        for link in hosts:
            link.show(redacted)
        return state.job

    def _abort(self, error: BaseException) -> None:
        self._is_aborted = True
        self.updates.put(error)
        kind = type(error) if isinstance(error, MapReduceError) else MapReduceError
        self._end("failed", Failure(kind.__name__, str(error)))

    def _end(self, phase: str, failure: Failure | None) -> None:
        # Keep the first reason, because close() is also called after a success or a failure.
        self._final_status = self._final_status or (
            phase,
            failure or self._scheduler.ledger.failure,
        )

    def _finish(self) -> None:
        assert self._final_status is not None
        self.is_closing = True
        if self._watch is not None:
            self._watch.close()
        self._scheduler.finish(is_done=self._final_status == ("done", None))
        job = self._send_status(*self._final_status)
        for link in self._links.values():
            link.close(ends_loop=True)
        # The user's thread is waiting for the final state. With a cache, deliver it only after the
        # call results are stored, so that the next run finds them.
        if not self._scheduler.has_cache:
            self.last_state.put(job)
        deadline_s = time.monotonic() + END_S_MAX
        for link in self._links.values():
            link.join(deadline_s)
        if self._scheduler.has_cache:
            self._await_cache_writes()
            self.last_state.put(job)

    def _await_cache_writes(self) -> None:
        deadline_s = time.monotonic() + STORE_S_MAX
        for member, link in self._links.items():
            if not link.await_cache_writes(deadline_s):
                text = "node %s may not have stored the last results of %s; calls may be repeated"
                log.warning(text, member, self._identity.name)
