"""Batching of task orders and reports, with a separate response for each message."""

from __future__ import annotations

import queue
import threading
from types import SimpleNamespace

import pytest

from map_reduce.dht.transport import wire
from map_reduce.dht.transport.batching import (
    BYTES_MAX,
    ITEMS_MAX,
    SENDERS_MAX,
    BatchSender,
    handle_each,
)
from map_reduce.dht.transport.peers import Peers
from map_reduce.errors import ClusterError, ProtocolError, Unreachable
from map_reduce.messages import (
    AttemptId,
    Busy,
    CheckWork,
    Done,
    Functions,
    OrderBatch,
    Rejected,
    ResponseBatch,
    StartAttempt,
    StopAttempt,
    TaskRules,
)
from map_reduce.messages.identifiers import Address, Member
from map_reduce.scheduling.jobs.effects import Start, Stop
from map_reduce.scheduling.jobs.events import AttemptRefused, AttemptTaken
from map_reduce.scheduling.master.orders import Orders

ME = Member(Address("me", 1), 1)
NODE, OTHER = Member(Address("node", 2), 1), Member(Address("other", 3), 1)
WAIT_S = 60


class Network:
    """A fake transport. A batch to a peer in ``gates`` blocks until that peer's event is set."""

    def __init__(self):
        # (peer, task numbers) for each request, in order of completion.
        self.requests = []
        self.arrived = threading.Semaphore(0)
        self.gates = {}
        self.dead = set()
        self.unreadable = set()
        self.answers = {}
        # The number of responses to drop from the next batch.
        self.lose = 0

    def call(self, peer, request, timeout_s):
        body = wire.decode_request(wire.encode_request(request)).body
        tasks = [order.attempt.task for order in body.orders]
        self.arrived.release()
        if gate := self.gates.get(peer):
            assert gate.wait(WAIT_S)
        if peer in self.dead:
            raise Unreachable(f"{peer} is dead")
        self.requests.append((peer, tasks))
        if self.unreadable & set(tasks):
            return Rejected("the request is invalid")
        answers = tuple(self.answers.get(task, Done()) for task in tasks)
        lost, self.lose = self.lose, 0
        return ResponseBatch(answers[: len(answers) - lost])


class Heard:
    """Collects the response for each task, and the threads that ran the callbacks."""

    def __init__(self):
        self.of = {}
        self.threads = set()
        self._some = threading.Condition()

    def hear(self, task):
        def on_answer(answer):
            with self._some:
                assert task not in self.of, "an item is answered once"
                self.of[task] = answer
                self.threads.add(threading.get_ident())
                self._some.notify_all()

        return on_answer

    def await_all(self, count):
        with self._some:
            assert self._some.wait_for(lambda: len(self.of) >= count, WAIT_S), self.of
        return [self.of[task] for task in sorted(self.of)]


@pytest.fixture
def network():
    return Network()


@pytest.fixture
def callbacks():
    return Heard()


@pytest.fixture
def post(network):
    made = post_of(network)
    yield made
    made.close()


def post_of(network, handler=None):
    return BatchSender(Peers(network, timeout_s=1, me=ME, handler=handler), OrderBatch, "post")


def stop(task):
    return StopAttempt(AttemptId("job", "map", task, 0), 1)


def put(post, callbacks, *tasks, peer=NODE):
    for task in tasks:
        post.put(peer.address, task, stop(task), callbacks.hear(task))


def together(post, network, callbacks, *tasks):
    """Send these tasks as one batch, by queueing them while task 0 is in flight."""
    gate = network.gates[NODE.address] = threading.Event()
    put(post, callbacks, 0)
    post.flush()
    assert network.arrived.acquire(timeout=WAIT_S)
    put(post, callbacks, *tasks)
    post.flush()
    gate.set()


def test_messages_queued_during_call_are_batched_in_order(post, network, callbacks):
    together(post, network, callbacks, 1, 2, 3)
    assert callbacks.await_all(4) == [Done()] * 4
    assert network.requests == [(NODE.address, [0]), (NODE.address, [1, 2, 3])]


def test_batch_size_is_bounded(post, network, callbacks):
    together(post, network, callbacks, *range(1, 2 * ITEMS_MAX + 2))
    callbacks.await_all(2 * ITEMS_MAX + 2)
    assert [len(tasks) for _, tasks in network.requests] == [1, ITEMS_MAX, ITEMS_MAX, 1]


def test_batch_is_limited_by_encoded_size_of_items(post, network, callbacks):
    for task in range(3):
        large = StopAttempt(AttemptId("job", "s" * (BYTES_MAX // 3), task, 0), 1)
        post.put(NODE.address, task, large, callbacks.hear(task))
    post.flush()
    callbacks.await_all(3)
    assert [tasks for _, tasks in network.requests] == [[0, 1], [2]]


def test_withdrawn_message_is_not_sent_and_closed_sender_queues_nothing(post, network, callbacks):
    put(post, callbacks, 0, 1)
    assert post.has(NODE.address, 0)
    assert [post.withdraw(NODE.address, 0) for _ in range(2)] == [True, False]
    post.flush()
    callbacks.await_all(1)
    put(post, callbacks, 2, peer=OTHER)
    assert network.requests == [(NODE.address, [1])]
    post.close()
    put(post, callbacks, 3, peer=OTHER)
    assert not any(post.has(OTHER.address, task) for task in (2, 3))


def test_each_batched_message_gets_its_own_response(post, network, callbacks):
    network.answers = {1: Busy(), 3: Rejected("no")}
    together(post, network, callbacks, 1, 2, 3)
    assert callbacks.await_all(4) == [Done(), Busy(), Done(), Rejected("no")]


def test_undecodable_message_does_not_fail_rest_of_batch(post, network, callbacks):
    network.unreadable = {2}
    together(post, network, callbacks, 1, 2, 3)
    answers = callbacks.await_all(4)
    assert [type(answer) for answer in answers[:2] + answers[3:]] == [Done] * 3
    assert "request is invalid" in str(answers[2])
    assert [tasks for _, tasks in network.requests] == [[0], [1, 2, 3], [1], [2], [3]]


def test_remaining_retries_fail_immediately_if_peer_dies(post, network, callbacks):
    plain, asked = network.call, []

    def call(peer, request, timeout_s):
        reply = plain(peer, request, timeout_s)
        asked.append(len(request.body.orders))
        if asked == [1, 3, 1]:
            network.dead.add(NODE.address)
        return reply

    network.call = call
    network.unreadable = {2}
    together(post, network, callbacks, 1, 2, 3)
    answers = callbacks.await_all(4)
    assert [type(answer) for answer in answers] == [Done, Done, Unreachable, Unreachable]
    for _ in range(3):
        assert network.arrived.acquire(timeout=WAIT_S)
    assert not network.arrived.acquire(blocking=False)


def test_batch_with_incomplete_response_is_retried_individually(post, network, callbacks):
    network.lose = 1
    put(post, callbacks, 1, 2)
    post.flush()
    assert callbacks.await_all(2) == [Done(), Done()]


def test_unencodable_message_does_not_fail_rest_of_batch(post, callbacks):
    post.put(
        NODE.address, 1, StopAttempt(AttemptId("job", "map", 1 << 70, 0), 1), callbacks.hear(1)
    )
    put(post, callbacks, 2)
    post.flush()
    answers = callbacks.await_all(2)
    assert isinstance(answers[0], ProtocolError)
    assert answers[1] == Done()


def test_peer_death_fails_pending_messages_but_later_messages_are_sent(post, network, callbacks):
    gate = network.gates[NODE.address] = threading.Event()
    put(post, callbacks, 0, 1)
    post.flush()
    assert network.arrived.acquire(timeout=WAIT_S)
    put(post, callbacks, 2)
    post.flush()
    network.dead.add(NODE.address)
    gate.set()
    assert [type(answer) for answer in callbacks.await_all(3)] == [Unreachable] * 3
    network.dead.clear()
    put(post, callbacks, 3)
    post.flush()
    assert callbacks.await_all(4)[3] == Done()
    assert network.requests == [(NODE.address, [3])]


def test_unresponsive_peer_does_not_delay_other_peers(post, network, callbacks):
    gate = threading.Event()
    for number in range(SENDERS_MAX - 1):
        silent = Member(Address("silent", number), 1)
        network.gates[silent.address] = gate
        for task in range(10 * number, 10 * number + 3):
            put(post, callbacks, 1000 + task, peer=silent)
            post.flush()
    put(post, callbacks, 1, 2, peer=OTHER)
    post.flush()
    assert callbacks.await_all(2) == [Done(), Done()]
    gate.set()
    callbacks.await_all(2 + 3 * (SENDERS_MAX - 1))


def test_failing_callback_does_not_affect_other_messages(post, network, callbacks):
    def fault(answer):
        raise ZeroDivisionError

    post.put(NODE.address, 0, stop(0), fault)
    put(post, callbacks, 1)
    post.flush()
    put(post, callbacks, 2)
    post.flush()
    assert callbacks.await_all(2) == [Done(), Done()]


def test_message_to_local_node_is_handled_in_calling_thread(network, callbacks):
    def handler(request):
        return handle_each(request.body.orders, lambda order: Done())

    post = post_of(network, handler)
    put(post, callbacks, 1, peer=ME)
    assert callbacks.of == {1: Done()}
    assert callbacks.threads == {threading.get_ident()}
    assert network.requests == []
    post.close()


def test_handler_exception_affects_only_one_message_of_batch():
    def answer(task):
        return Done() if 1 // task else Busy()

    first, fault, last = handle_each((1, 0, 2), answer).responses
    assert (first, last) == (Done(), Busy())
    assert "ZeroDivisionError" in fault.reason


def test_close_waits_for_in_flight_batches_and_drops_queued_messages(network, callbacks):
    post = post_of(network)
    gate = network.gates[NODE.address] = threading.Event()
    put(post, callbacks, 0)
    post.flush()
    assert network.arrived.acquire(timeout=WAIT_S)
    put(post, callbacks, 1)
    closing = threading.Thread(target=post.close)
    closing.start()
    while post.has(NODE.address, 1):
        # Spin until ``close`` has dropped the queued message.
        pass
    gate.set()
    closing.join(WAIT_S)
    assert callbacks.of == {0: Done()}
    put(post, callbacks, 2)
    post.flush()
    assert network.requests == [(NODE.address, [0])]


def test_unexpected_transport_error_is_passed_to_callback(post, network, callbacks):
    def call(peer, request, timeout_s):
        raise ZeroDivisionError

    network.call = call
    put(post, callbacks, 1, 2)
    post.flush()
    assert [type(answer) for answer in callbacks.await_all(2)] == [ClusterError] * 2


SPEC = SimpleNamespace(functions=Functions(b"", None, b""), rules=TaskRules())


@pytest.fixture
def scheduler_events():
    """A queue of the events that the scheduler would receive."""
    return queue.SimpleQueue()


@pytest.fixture
def orders(post, scheduler_events):
    return Orders(post, ME.address, SPEC, 1, 9.0, scheduler_events.put)


def attempt(task):
    return AttemptId("job", "map", task, 0)


def start(task):
    return Start(NODE, attempt(task), CheckWork(), False)


def test_stop_order_never_overtakes_start_order(orders, network, scheduler_events):
    received = []
    network.call = recording(network.call, received)
    gate = network.gates[NODE.address] = threading.Event()
    orders.start(start(0))
    orders.flush()
    assert network.arrived.acquire(timeout=WAIT_S)
    orders.start(start(1))
    # The start order for attempt 0 is in flight, and the one for attempt 1 is still queued.
    orders.stop(Stop(NODE, attempt(0)))
    orders.stop(Stop(NODE, attempt(1)))
    orders.start(start(2))
    orders.flush()
    gate.set()
    taken = [scheduler_events.get(timeout=WAIT_S) for _ in range(2)]
    assert taken == [AttemptTaken(attempt(task), NODE) for task in (0, 2)]
    assert received == [(StartAttempt, 0), (StopAttempt, 0), (StartAttempt, 2)]


def recording(call, received):
    def record(peer, request, timeout_s):
        body = wire.decode_request(wire.encode_request(request)).body
        received.extend((type(order), order.attempt.task) for order in body.orders)
        return call(peer, request, timeout_s)

    return record


def test_scheduler_receives_response_to_each_order(orders, network, scheduler_events):
    network.answers = {1: Busy(), 2: Rejected("no such thing")}
    for task in range(3):
        orders.start(start(task))
    orders.flush()
    first, second, third = (scheduler_events.get(timeout=WAIT_S) for _ in range(3))
    assert first == AttemptTaken(attempt(0), NODE)
    assert second == AttemptRefused(attempt(1), NODE, busy=True)
    assert (third.attempt, third.busy) == (attempt(2), False)
    assert "no such thing" in third.reason


def test_scheduler_receives_error_for_each_order_to_dead_node(orders, network, scheduler_events):
    network.dead.add(NODE.address)
    for task in range(3):
        orders.start(start(task))
    orders.flush()
    refused = [scheduler_events.get(timeout=WAIT_S) for _ in range(3)]
    assert [one.attempt.task for one in refused] == [0, 1, 2]
    assert all("is dead" in one.reason and not one.busy for one in refused)
