"""Sends a loop's orders to one node, and receives that node's events (``messages/loops.py``)."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Protocol, TypeVar

import msgspec
from msgspec.structs import replace

from map_reduce.client.loops.dependencies import SharedBytes
from map_reduce.client.reporting.task_output import print_stored_output_notice
from map_reduce.errors import ClusterError, NotListening, NotTrusted, Refused, Unreachable
from map_reduce.messages import names
from map_reduce.messages.base import AMOUNT_MAX, Busy, Done, Message, msgpack_decoder
from map_reduce.messages.call_streams import CallStreamResults, FeedCallStream, ItemResult
from map_reduce.messages.identifiers import Member
from map_reduce.messages.jobs import NoJob
from map_reduce.messages.loops import (
    AwaitLoopResultsCached,
    BatchEnded,
    DropData,
    EndLoop,
    GetLoopData,
    GetLoopEvents,
    KeepLoopAlive,
    LinesPrinted,
    LinkCleared,
    LoopCapacity,
    LoopData,
    LoopEvent,
    LoopEvents,
    LoopFinished,
    LoopOrder,
    PutData,
    SendLoopOrders,
    ShowLoop,
    UseCachedLoopData,
)
from map_reduce.messages.splits import BlockItems
from map_reduce.messages.timeouts import CUT_OFF_S_MAX
from map_reduce.messages.work import (
    BatchProgressed,
    MapOutput,
    MapWork,
    OutputPart,
    StartAttempt,
    WrittenLine,
)
from map_reduce.scheduling.loops.lender import get_results_block
from map_reduce.session.cluster import Session
from map_reduce.session.heartbeat import LivenessRequest

CHUNK_BYTES = 1 << 20
"""Chunk size for transferring data. A message is sent once its orders exceed twice this size."""

HOLD_S = 10.0
"""Maximum time for which a node can hold a request for events while it has none (long polling)."""

TIMEOUT_S_MIN = 5.0
"""Initial timeout of a request. It doubles each time it expires, in case the network is slow."""

TIMEOUT_S_MAX = 120.0

RETRY_S = 0.2
"""Delay before a request to an unresponsive node is retried."""

_Reply = TypeVar("_Reply", bound=Message)
_Outcome = TypeVar("_Outcome")


class LoopCancelledError(Refused):
    """A node reported that the loop was cancelled."""


class LinkClearedError(Refused):
    """A node has discarded the state of a link after losing its connection to the script.

    ``calls_started`` is copied from the node's ``LinkCleared`` response.
    """

    def __init__(self, answer: LinkCleared) -> None:
        super().__init__("it lost its connection to this script")
        self.calls_started = answer.calls_started


class LinkListener(Protocol):
    """Receives the responses from links. Its methods are thread-safe and never block."""

    def record_capacity(self, link: NodeLink, capacity: LoopCapacity) -> None: ...

    def record_events(self, link: NodeLink, events: list[LoopEvent]) -> None: ...

    def record_end(self, link: NodeLink, error: Exception) -> None:
        """Handle an error after which the link can no longer be used."""

    def call_soon(self, action: Callable[[], None]) -> None:
        """Schedule a function to be called in the thread that sends orders."""


class NodeLink:
    """A loop's connection to one node.

    Args:
        number: the link's sequence number, which is higher than for any earlier link of the loop.
        data: the shared data that the loop's orders can refer to, keyed by name.

    Attributes:
        is_silent: whether the node failed to respond to the latest request.
        round_trip_s: the shortest response time to orders so far, or 0 before the first response.
        last_contact_s: when the latest accepted orders were sent, or 0 if there are none.
    """

    _chunk_bytes = CHUNK_BYTES

    def __init__(
        self,
        session: Session,
        job_id: str,
        member: Member,
        number: int,
        data: Mapping[str, SharedBytes],
        listener: LinkListener,
    ) -> None:
        self.member = member
        self.is_silent = False
        self.round_trip_s = 0.0
        self.last_contact_s = 0.0
        self._session = session
        self._job_id = job_id
        self._number = number
        self._data = data
        self._listener = listener
        self._queue: deque[LoopOrder | SharedBytes] = deque()
        self._states: deque[ShowLoop] = deque(maxlen=1)
        self._data_sent: set[str] = set()
        # Requests carry these sequence numbers, which makes them safe to retry: the node executes
        # each message once, and retains each event until a request acknowledges it.
        self._ordered = 0
        self._received = 0

    def queue(self, order: LoopOrder) -> None:
        """Queue an order, preceded by any data that it needs. :meth:`flush` sends the queue."""
        for name in _list_dependencies(order):
            if name not in self._data_sent:
                self._data_sent.add(name)
                self._queue.append(self._data[name])
        self._queue.append(order)

    def show(self, state: ShowLoop) -> None:
        """Queue the loop's state to be sent with the next orders, replacing any unsent state."""
        self._states.append(state)

    def drop_unused_data(self) -> None:
        """Order the node to delete the data that the script no longer references."""
        for name in [name for name in self._data_sent if name not in self._data]:
            self._data_sent.remove(name)
            self._queue.append(DropData(name))

    def open(self) -> None:
        """Start fetching events from the node."""
        raise NotImplementedError

    def flush(self) -> None:
        """Start sending the queued orders, without blocking on the network."""
        raise NotImplementedError

    def close(self, *, ends_loop: bool) -> None:
        """Stop fetching events, and discard the queued orders.

        If ``ends_loop`` is true, make one attempt to notify the node that the loop has finished.
        """
        self._queue.clear()
        if ends_loop:
            self._queue.append(EndLoop())
        else:
            self._states.clear()

    def join(self, deadline_s: float) -> None:
        """After :meth:`close`, wait until the node receives the orders or the deadline passes."""

    def await_cache_writes(self, deadline_s: float) -> bool:
        """After :meth:`close`, wait until the node has cached the loop's call results.

        Return whether the node confirmed this. The wait stops at the deadline.
        """
        with suppress(ClusterError):
            while not self.is_silent:
                reply = self._send(AwaitLoopResultsCached(self._job_id))
                if not isinstance(reply, Busy) or time.monotonic() >= deadline_s:
                    return isinstance(reply, Done)
        return False

    def _request(self, message: Message, kind: type[_Reply]) -> _Reply:
        """Send a request and return the response. Raise Refused if it is not of type ``kind``."""
        reply = self._send(message)
        self.is_silent = False
        if isinstance(reply, kind):
            return reply
        if isinstance(reply, LoopFinished):
            raise LoopCancelledError(reply.reason)
        if isinstance(reply, LinkCleared):
            raise LinkClearedError(reply)
        raise Refused("it was restarted" if isinstance(reply, NoJob) else str(reply))

    def _send(self, message: Message) -> Message:
        return self._session.peers.send(self.member.address, message)

    def _drain_order_queues(self) -> Iterator[LoopOrder]:
        """Drain the queues, starting with the loop's state. Data is yielded as chunked orders."""
        while True:
            try:
                order = (self._states or self._queue).popleft()
            except IndexError:
                # Checking for an empty queue first would race with close() in another thread.
                return
            if not isinstance(order, SharedBytes):
                yield order
            elif not self._upload_shared(order):
                for start in range(0, len(order.data), self._chunk_bytes):
                    yield PutData(order.name, order.data[start : start + self._chunk_bytes])

    def _upload_shared(self, shared: SharedBytes) -> bool:
        """Try to deliver data as an upload that nodes can fetch from each other.

        Return whether the node now has the data.
        """
        if shared.give is None:
            return False
        # Check first that the node responds. The other links wait for the first upload, so it must
        # not go to an unresponsive node.
        if not self._ordered:
            self._order([])
        if (kept := shared.give(self.member)) is None:
            return False
        take = UseCachedLoopData(self._job_id, self._number, self._ordered, shared.name, kept)
        return isinstance(self._send(take), Done)

    def _order(self, orders: list[LoopOrder]) -> None:
        message = SendLoopOrders(self._job_id, self._number, self._ordered, tuple(orders))
        sent_s = time.monotonic()
        capacity = self._request(message, LoopCapacity)
        taken_s = time.monotonic() - sent_s
        # The shortest time is closest to the latency. Longer ones include transfers and retries.
        self.round_trip_s = min(self.round_trip_s or taken_s, taken_s)
        self.last_contact_s = sent_s
        self._ordered += 1
        self._listener.record_capacity(self, capacity)

    def _fetch_events(self, hold_s: float) -> list[LoopEvent]:
        """Fetch the next events, and download any results that are not inline.

        Printed lines are displayed in this thread. If the script's output is slow, further lines
        therefore stay buffered on the node.
        """
        message = GetLoopEvents(self._job_id, self._number, self._received, self._ordered, hold_s)
        reply = self._request(message, LoopEvents)
        if reply.has_printed:
            self._listener.call_soon(
                partial(print_stored_output_notice, self._session, self._job_id)
            )
        events = [*reply.events]
        for index, event in enumerate(events):
            if isinstance(event, BatchEnded):
                events[index] = BatchEnded(event.attempt, self._download_results(event.outcome))
            elif isinstance(event, BatchProgressed):
                part = OutputPart(event.part.records, self._fetch(event.part), None)
                events[index] = replace(event, part=part)
            elif isinstance(event, CallStreamResults):
                results = map(self._download_result, event.results)
                events[index] = replace(event, results=tuple(results))
            elif isinstance(event, LinesPrinted):
                lines = msgpack_decoder(list[WrittenLine]).decode(self._fetch(event.part))
                self._session.show_lines(self._job_id, lines)
        self._received += len(events)
        return events

    def _download_result(self, answer: ItemResult) -> ItemResult:
        if isinstance(answer.outcome, MapOutput):
            return ItemResult(answer.number, self._download_results(answer.outcome))
        return answer

    def _download_results(self, outcome: _Outcome) -> _Outcome:
        if not isinstance(outcome, MapOutput) or get_results_block(outcome) is None:
            return outcome
        assert outcome.kept is not None
        part = replace(outcome.kept.part, inline=self._fetch(outcome.kept.part), ref=None)
        return replace(outcome, kept=replace(outcome.kept, part=part))

    def _fetch(self, part: OutputPart) -> bytes:
        if (ref := part.ref) is None:
            return part.inline
        size = min(3 * self._chunk_bytes, ref.size_bytes)
        return b"".join(
            self._request(GetLoopData(self._job_id, ref.name, offset, size), LoopData).data
            for offset in range(0, ref.size_bytes, size)
        )


class LocalLink(NodeLink):
    """A link to the embedded node. It needs no threads of its own."""

    # Within one process, splitting data into chunks would only add copies.
    _chunk_bytes = AMOUNT_MAX

    def open(self) -> None:
        self._wake = partial(
            self._listener.call_soon, partial(self._run_and_report_errors, self._receive)
        )
        self._session.changes.listen(self._job_id, self._wake)

    def flush(self) -> None:
        if self._queue or self._states or not self._ordered:
            self._run_and_report_errors(lambda: self._order([*self._drain_order_queues()]))

    def close(self, *, ends_loop: bool) -> None:
        self._session.changes.remove_listener(self._job_id, self._wake)
        super().close(ends_loop=ends_loop)
        self.flush()

    def _receive(self) -> None:
        if events := self._fetch_events(0.0):
            self._listener.record_events(self, events)
            # Fetch again. There may be more events, and the request lets the node delete these
            # ones.
            self._wake()

    def _run_and_report_errors(self, action: Callable[[], None]) -> None:
        try:
            action()
        except ClusterError as error:
            self._listener.record_end(self, error)


class RemoteLink(NodeLink):
    """A link to a node in another process. One thread sends orders, and another polls for events.

    Both threads keep retrying while the node is unresponsive, because only the loop's driver can
    decide to drop a node.
    """

    def open(self) -> None:
        self._has_orders = threading.Event()
        self._closed = threading.Event()
        self._threads = [
            threading.Thread(target=self._run, args=(work,), name="map-reduce-link", daemon=True)
            for work in (self._send_all, self._receive_all)
        ]
        for thread in self._threads:
            thread.start()

    def flush(self) -> None:
        if self._queue or self._states or not self._ordered:
            self._has_orders.set()

    def close(self, *, ends_loop: bool) -> None:
        super().close(ends_loop=ends_loop)
        self._closed.set()
        self._has_orders.set()

    def join(self, deadline_s: float) -> None:
        for thread in () if self.is_silent else self._threads:
            thread.join(max(0.0, deadline_s - time.monotonic()))

    def _run(self, work: Callable[[], None]) -> None:
        try:
            work()
        except Exception as error:  # noqa: BLE001  otherwise the loop would wait for a dead thread
            self._listener.record_end(self, error)

    def _send(self, message: Message) -> Message:
        timeout_s = TIMEOUT_S_MIN
        while True:
            try:
                return self._session.peers.send(self.member.address, message, timeout_s)
            except (NotListening, NotTrusted):
                # Unlike a timeout, these errors are conclusive, so there is no retry.
                raise
            except Unreachable as error:
                self.is_silent = True
                timeout_s = min(timeout_s * (1 + error.is_overdue), TIMEOUT_S_MAX)
                if self._closed.wait(RETRY_S):
                    raise

    def _send_all(self) -> None:
        while self._queue or not self._closed.is_set():
            self._has_orders.wait()
            # Clear the flag before taking the orders, so that a later order sets it again.
            self._has_orders.clear()
            orders = []
            size_bytes = 0
            for order in self._drain_order_queues():
                orders.append(order)
                data = order.data if isinstance(order, PutData) else msgspec.msgpack.encode(order)
                size_bytes += len(data)
                if size_bytes > 2 * CHUNK_BYTES:
                    self._order(orders)
                    orders = []
                    size_bytes = 0
            # Send the first message even without orders, because the response reports the node's
            # slots.
            if orders or not (self._ordered or self._closed.is_set()):
                self._order(orders)

    def _receive_all(self) -> None:
        attend = KeepLoopAlive(self._job_id, self._number, CUT_OFF_S_MAX)
        attendance = LivenessRequest(self._session.peers, self.member, attend)
        is_first = True
        try:
            while not self._closed.is_set():
                # The keep-alive request needs an idle connection. If there is none yet, a poll that
                # returns immediately leaves one behind.
                hold_s = HOLD_S if attendance.renew() or not is_first else 0.0
                is_first = False
                if events := self._fetch_events(hold_s):
                    self._listener.record_events(self, events)
                else:
                    # Avoid spinning, because a node with too many held requests responds
                    # immediately.
                    self._closed.wait(RETRY_S / 10)
        except LoopCancelledError:
            attendance.await_response()
            raise
        finally:
            attendance.drop()


def _list_dependencies(order: LoopOrder) -> list[str]:
    """Return the names of the data that an order refers to."""
    refs = []
    splits = []
    if isinstance(order, FeedCallStream):
        splits = [item.split for item in order.items]
    elif isinstance(order, StartAttempt):
        assert order.functions.ref is not None
        refs = [order.functions.ref, *(side.end for side in order.side_inputs)]
        if isinstance(order.work, MapWork) and isinstance(order.work.split, BlockItems):
            splits = [order.work.split]
    refs += (split.ref for split in splits if isinstance(split, BlockItems))
    return [names.last_part(ref.name) for ref in refs]
