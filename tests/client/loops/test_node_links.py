"""The messages that a link exchanges with a scripted node."""

import threading
from types import SimpleNamespace
from unittest.mock import Mock, call

import msgspec
import pytest
from loop_fakes import JOB_ID, Clock, make_member

from map_reduce.client.loops import node_links
from map_reduce.client.loops.dependencies import BatchDependencies, CodeBytes, SharedBytes
from map_reduce.client.loops.node_links import (
    LinkClearedError,
    LocalLink,
    LoopCancelledError,
    RemoteLink,
)
from map_reduce.errors import NotListening, NotTrusted, Refused, Unreachable
from map_reduce.messages.base import Busy, Done, Rejected
from map_reduce.messages.call_streams import (
    CallStreamItem,
    CallStreamResults,
    FeedCallStream,
    ItemResult,
)
from map_reduce.messages.jobs import NoJob
from map_reduce.messages.loops import (
    AwaitLoopResultsCached,
    BatchEnded,
    BatchWithdrawn,
    DropData,
    EndLoop,
    GetLoopData,
    GetLoopEvents,
    KeepLoopAlive,
    LinesPrinted,
    LinkCleared,
    LoopCapacity,
    LoopData,
    LoopEvents,
    LoopFinished,
    PutData,
    SendLoopOrders,
    ShowLoop,
    UseCachedLoopData,
)
from map_reduce.messages.orders import StopAttempt
from map_reduce.messages.splits import BlockRef, InlineItems
from map_reduce.messages.timeouts import CUT_OFF_S_MAX
from map_reduce.messages.work import (
    AttemptId,
    BatchProgressed,
    Counts,
    KeptOutput,
    MapOutput,
    MapWork,
    OutputPart,
    StartAttempt,
    TaskRules,
    WrittenLine,
)

MEMBER = make_member(1)
LINK = 7
ATTEMPT = AttemptId(JOB_ID, "map", 0, 0)
CAPACITY = LoopCapacity(4)
STOP = StopAttempt(ATTEMPT, 1, False)
INLINE = InlineItems(b"x", 1, 0, False)
EVENT = BatchWithdrawn(ATTEMPT)


class Blocked(BaseException):
    """Raised where a link's thread would wait for another thread."""


class NonBlockingEvent(threading.Event):
    def wait(self, timeout=None):
        if timeout is None and not self.is_set():
            raise Blocked
        return self.is_set()


class Node:
    """Responds with ``replies``, and accepts all orders once there are no replies left."""

    def __init__(self, clock):
        self.clock = clock
        self.latency_s = 1.0
        self.replies = []
        self.requests = []
        self.timeouts = []
        self.threads = []
        self.data = {}
        self.blocks = {}
        self.session = Mock(peers=self)
        self.listener = Mock()
        self.keep_alive = Mock()

    def connect(self, kind=LocalLink):
        link = kind(self.session, JOB_ID, MEMBER, LINK, self.data, self.listener)
        link.open()
        return link

    def send(self, address, message, timeout_s=None):
        assert address == MEMBER.address
        self.requests.append(message)
        self.timeouts.append(timeout_s)
        self.clock.advance(self.latency_s)
        if isinstance(message, GetLoopData):
            return LoopData(self.blocks[message.name][message.offset :][: message.length_bytes])
        reply = self.replies.pop(0) if self.replies else CAPACITY
        if isinstance(reply, BaseException):
            raise reply
        return reply

    def make_thread(self, target, args, name, daemon):
        assert daemon
        self.threads.append(Mock(run=lambda: target(*args)))
        return self.threads[-1]

    def run_sender(self):
        self.threads[0].run()

    def run_receiver(self):
        self.threads[1].run()

    def notify(self, reply):
        """Make a local link fetch ``reply``."""
        self.replies.append(reply)
        self.session.changes.listen.call_args.args[1]()
        [action] = self.listener.call_soon.call_args.args
        self.listener.reset_mock()
        action()

    def share(self, shared):
        self.data[shared.name] = shared
        return INLINE.in_block(shared.make_reference(JOB_ID))

    def store(self, data):
        name = f"block-{len(self.blocks)}"
        self.blocks[name] = data
        return OutputPart(3, b"", BlockRef(name, len(data), b""))

    @property
    def orders(self):
        return [[*one.orders] for one in self.requests if isinstance(one, SendLoopOrders)]


@pytest.fixture
def node(monkeypatch):
    node = Node(Clock(monkeypatch, node_links))
    manual = SimpleNamespace(Event=NonBlockingEvent, Thread=node.make_thread)
    monkeypatch.setattr(node_links, "threading", manual)
    monkeypatch.setattr(node_links, "LivenessRequest", node.keep_alive)
    return node


def feed(*splits):
    return FeedCallStream(ATTEMPT, tuple(map(CallStreamItem, splits)))


def put(shared):
    return PutData(shared.name, shared.data)


def test_messages_are_numbered_and_only_the_first_can_be_empty(node):
    link = node.connect()
    link.flush()
    link.flush()
    link.queue(STOP)
    link.flush()
    assert node.requests == [
        SendLoopOrders(JOB_ID, LINK, 0, ()),
        SendLoopOrders(JOB_ID, LINK, 1, (STOP,)),
    ]
    assert node.listener.mock_calls == [call.record_capacity(link, CAPACITY)] * 2


def test_dependencies_are_sent_once_before_their_first_order(node):
    code = CodeBytes(b"code", b"", ())
    side, items, item = map(SharedBytes, [b"side", b"items", b"item"])
    node.share(code)
    node.share(side)
    functions, sides = BatchDependencies(code, (side,)).make_reference(JOB_ID)
    large, small = (
        StartAttempt(ATTEMPT, 1, MEMBER.address, functions, work, TaskRules(), False, None, sides)
        for work in (MapWork(node.share(items), 0), MapWork(INLINE, 0))
    )
    calls = feed(INLINE, node.share(item))
    link = node.connect()
    for order in (large, small, calls):
        link.queue(order)
    link.flush()
    assert node.orders == [[put(code), put(side), put(items), large, small, put(item), calls]]


def test_unused_data_is_dropped_once_and_can_be_sent_again(node):
    used, unused = map(SharedBytes, [b"used", b"unused"])
    order = feed(node.share(used), node.share(unused))
    link = node.connect()
    link.queue(order)
    link.flush()
    del node.data[unused.name]
    link.drop_unused_data()
    link.drop_unused_data()
    node.share(unused)
    link.queue(order)
    link.flush()
    assert node.orders[1] == [DropData(unused.name), put(unused), order]


def test_only_the_latest_state_is_sent_and_precedes_the_orders(node):
    link = node.connect()
    link.queue(STOP)
    link.show(ShowLoop("old", None))
    link.show(ShowLoop("new", None))
    link.flush()
    link.show(ShowLoop("alone", None))
    link.flush()
    assert node.orders == [[ShowLoop("new", None), STOP], [ShowLoop("alone", None)]]


@pytest.mark.parametrize("ends_loop", [True, False])
def test_close_discards_orders_and_reports_only_the_end_of_the_loop(node, ends_loop):
    link = node.connect()
    link.flush()
    link.queue(STOP)
    link.show(ShowLoop("last", None))
    link.close(ends_loop=ends_loop)
    assert node.orders[1:] == ([[ShowLoop("last", None), EndLoop()]] if ends_loop else [])
    changes = node.session.changes
    changes.remove_listener.assert_called_once_with(JOB_ID, changes.listen.call_args.args[1])


def test_link_tracks_shortest_round_trip_and_latest_send_time(node):
    link = node.connect()
    seen = [(link.round_trip_s, link.last_contact_s)]
    for node.latency_s in (3, 2, 4):
        link.queue(STOP)
        link.flush()
        seen.append((link.round_trip_s, link.last_contact_s))
    assert seen == [(0, 0), (3, 100), (2, 103), (2, 105)]


@pytest.mark.parametrize(
    "replies", [[Done()], [Rejected("evicted")], []], ids=["taken", "gone", "none"]
)
def test_shared_data_is_sent_directly_unless_the_node_takes_the_upload(node, replies):
    shared = SharedBytes(b"large")
    shared.give = {MEMBER: "upload" if replies else None}.get
    order = feed(node.share(shared))
    node.replies = [CAPACITY, *replies]
    link = node.connect()
    link.queue(order)
    link.flush()
    assert node.orders == [[], [order] if replies == [Done()] else [put(shared), order]]
    take = UseCachedLoopData(JOB_ID, LINK, 1, shared.name, "upload")
    assert node.requests[1:-1] == [take] * len(replies)


def test_unexpected_responses_end_the_link_with_matching_errors(node):
    link = node.connect()
    for reply, kind, text in [
        (LoopFinished("cancelled by ada"), LoopCancelledError, "cancelled by ada"),
        (NoJob(JOB_ID), Refused, "it was restarted"),
        (Rejected("disk full"), Refused, "disk full"),
        (Unreachable("gone"), Unreachable, "gone"),
        (LinkCleared(((ATTEMPT, 2),)), LinkClearedError, "it lost its connection to this script"),
    ]:
        node.replies = [reply]
        link.flush()
        ended, error = node.listener.record_end.call_args.args
        assert (ended, type(error), str(error)) == (link, kind, text)
    assert error.calls_started == ((ATTEMPT, 2),)
    assert link.last_contact_s == 0


def test_local_link_acknowledges_events_and_fetches_until_there_are_none(node):
    link = node.connect()
    link.flush()
    for count in (2, 3):
        node.notify(LoopEvents((EVENT,) * count))
        node.listener.record_events.assert_called_once_with(link, [EVENT] * count)
        node.listener.call_soon.assert_called_once()
    node.notify(LoopEvents(()))
    assert node.listener.mock_calls == []
    assert node.requests[1:] == [GetLoopEvents(JOB_ID, LINK, count, 1) for count in (0, 2, 5)]


def test_stored_results_are_downloaded_in_ranges(node, monkeypatch):
    def make_events(part):
        output = MapOutput("out", (), Counts(wall_s=2), kept=KeptOutput(part))
        answers = (ItemResult(4, output), ItemResult(5, b"small", stored_id=9))
        return [
            BatchEnded(ATTEMPT, output),
            BatchEnded(ATTEMPT, MapOutput("empty", (), Counts())),
            BatchEnded(ATTEMPT, "failed"),
            BatchProgressed(ATTEMPT, 6, part),
            CallStreamResults(ATTEMPT, answers, returned=(8,)),
        ]

    monkeypatch.setattr(LocalLink, "_chunk_bytes", 2)
    link = node.connect()
    for size in (1, 6, 7, 13):
        inline = OutputPart(3, bytes(range(size)), None)
        for part in (inline, node.store(inline.inline)):
            node.notify(LoopEvents(tuple(make_events(part))))
            node.listener.record_events.assert_called_once_with(link, make_events(inline))
    assert max(one.length_bytes for one in node.requests if isinstance(one, GetLoopData)) == 6


def test_printed_lines_are_shown_and_stored_lines_are_announced(node, monkeypatch):
    notice = Mock()
    monkeypatch.setattr(node_links, "print_stored_output_notice", notice)
    lines = [WrittenLine("map", 0, 0, 0, 0, 1.0, "hello", True)]
    node.connect()
    node.notify(LoopEvents((LinesPrinted(node.store(msgspec.msgpack.encode(lines))),)))
    node.session.show_lines.assert_called_once_with(JOB_ID, lines)
    node.notify(LoopEvents((), has_printed=True))
    node.listener.call_soon.call_args.args[0]()
    notice.assert_called_once_with(node.session, JOB_ID)


def test_cache_writes_are_confirmed_only_by_done_before_the_deadline(node):
    link = node.connect()
    for replies in ([Busy(), Busy(), Done()], [Busy()] * 3, [NoJob(JOB_ID)], [Unreachable()], []):
        link.is_silent = not replies
        node.replies = [*replies]
        node.requests.clear()
        assert link.await_cache_writes(node.clock.now_s + 3) is (Done() in replies)
        assert node.requests == [AwaitLoopResultsCached(JOB_ID)] * len(replies)


def test_remote_link_sends_after_each_flush_and_stops_after_close(node):
    link = node.connect(RemoteLink)
    state = ShowLoop("state", None)
    for change in (lambda: None, lambda: link.queue(STOP), lambda: link.show(state), lambda: None):
        change()
        link.flush()
        with pytest.raises(Blocked):
            node.run_sender()
    link.close(ends_loop=True)
    node.run_sender()
    node.run_receiver()
    assert node.orders == [[], [STOP], [state], [EndLoop()]]
    node.listener.record_end.assert_not_called()


def test_remote_link_splits_data_into_chunks_and_messages(node, monkeypatch):
    monkeypatch.setattr(node_links, "CHUNK_BYTES", 10)
    monkeypatch.setattr(RemoteLink, "_chunk_bytes", 10)
    shared = SharedBytes(bytes(range(61)))
    order = feed(node.share(shared))
    link = node.connect(RemoteLink)
    link.queue(order)
    link.queue(STOP)
    link.flush()
    with pytest.raises(Blocked):
        node.run_sender()
    chunks = [PutData(shared.name, shared.data[at : at + 10]) for at in range(0, 61, 10)]
    assert node.orders == [chunks[:3], chunks[3:6], [chunks[6], order], [STOP]]


def test_timeout_doubles_only_after_it_expires_and_a_response_ends_the_silence(node):
    overdue = Unreachable()
    overdue.is_overdue = True
    node.replies = [Unreachable(), *[overdue] * 6]
    link = node.connect(RemoteLink)
    link.flush()
    with pytest.raises(Blocked):
        node.run_sender()
    assert node.timeouts == [5, 5, 10, 20, 40, 80, 120, 120]
    assert set(node.requests) == {SendLoopOrders(JOB_ID, LINK, 0, ())}
    assert not link.is_silent


def test_conclusive_errors_are_reported_without_retry(node):
    link = node.connect(RemoteLink)
    for error in (NotListening(), NotTrusted(), KeyError()):
        node.replies = [error]
        link.flush()
        node.run_sender()
        node.listener.record_end.assert_called_with(link, error)
    assert len(node.requests) == 3


def test_closed_link_neither_retries_nor_waits_for_a_silent_node(node):
    link = node.connect(RemoteLink)
    link.close(ends_loop=True)
    link.join(103)
    link.join(99)
    node.replies = [Unreachable()]
    node.run_sender()
    link.join(200)
    assert link.is_silent
    assert len(node.requests) == 1
    for thread in node.threads:
        assert thread.mock_calls == [call.start(), call.join(3), call.join(0)]


@pytest.mark.parametrize(
    ("is_renewed", "first_hold_s", "last"),
    [(True, 10, LoopFinished("x")), (False, 0, NoJob(JOB_ID))],
)
def test_remote_link_polls_while_it_holds_a_keep_alive(node, is_renewed, first_hold_s, last):
    request = node.keep_alive.return_value
    request.renew.return_value = is_renewed
    node.replies = [LoopEvents(()), LoopEvents((EVENT,)), last]
    link = node.connect(RemoteLink)
    node.run_receiver()
    assert [poll.hold_s for poll in node.requests] == [first_hold_s, 10, 10]
    node.listener.record_events.assert_called_once_with(link, [EVENT])
    node.listener.record_end.assert_called_once()
    node.keep_alive.assert_called_once_with(
        node, MEMBER, KeepLoopAlive(JOB_ID, LINK, CUT_OFF_S_MAX)
    )
    awaited = [call.await_response()] if isinstance(last, LoopFinished) else []
    assert request.mock_calls == [call.renew()] * 3 + awaited + [call.drop()]
