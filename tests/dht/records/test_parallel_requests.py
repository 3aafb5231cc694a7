"""Concurrent requests to several nodes, over real sockets."""

from __future__ import annotations

import contextlib
import select
import threading

import pytest
from raw_pyro import TOKEN, WAIT_S
from waiting import eventually

from map_reduce.dht.records.parallel import ParallelRequester
from map_reduce.dht.transport.peers import Peers
from map_reduce.dht.transport.pyro import PyroTransport
from map_reduce.messages import Message, Ping, Rejected, Request
from map_reduce.messages.identifiers import Address, Member

ANYWHERE = Address("127.0.0.1", 0)


class Answering:
    """A node that replies with its number, once ``may_answer`` is set."""

    def __init__(self, number: int, address: Address = ANYWHERE) -> None:
        self.number = number
        self.may_answer = threading.Event()
        self.may_answer.set()
        self.transport = PyroTransport(TOKEN)
        self.address = self.transport.listen(address)
        self.transport.serve(self._answer)

    def _answer(self, request: Request) -> Message:
        self.may_answer.wait(WAIT_S)
        return Rejected(str(self.number))

    def connections(self) -> int:
        return sum(
            f"{self.address} control connection" in thread.name for thread in threading.enumerate()
        )


class GuardedParallel(ParallelRequester):
    """A requester that asserts that its lock is held whenever ``_unread`` is reassigned."""

    def __setattr__(self, name: str, value: object) -> None:
        begins = name not in self.__dict__
        assert begins or name != "_unread" or self._lock.locked(), f"{name} without the lock"
        super().__setattr__(name, value)


class Asker:
    def __init__(self) -> None:
        self.nodes = [Answering(number) for number in range(3)]
        self.transport = PyroTransport(TOKEN)
        self.peers = Peers(self.transport, timeout_s=10 * WAIT_S)
        self.parallel = GuardedParallel(self.peers, "asking", threads_max=8)

    def ask(self, enough: int = 3, within_s: float = WAIT_S) -> list[int]:
        """Ping all nodes, and return the numbers of those that replied."""
        messages = {Member(node.address, 1): Ping() for node in self.nodes}
        replies = self.parallel.ask(messages, within_s, lambda replies: len(replies) >= enough)
        return sorted(
            int(reply.reason) for reply in replies.values() if isinstance(reply, Rejected)
        )

    def close(self) -> None:
        for node in self.nodes:
            node.may_answer.set()
        self.parallel.close()
        for transport in (self.transport, *(node.transport for node in self.nodes)):
            transport.close()


@pytest.fixture
def asker():
    with contextlib.closing(Asker()) as made:
        yield made


def test_requests_over_open_connections_need_no_threads(asker, monkeypatch):
    assert asker.ask() == [0, 1, 2]
    monkeypatch.setattr(asker.parallel._peer_queues, "run", None)
    for _ in range(20):
        assert asker.ask() == [0, 1, 2]
    assert [node.connections() for node in asker.nodes] == [1, 1, 1]


def test_slow_node_does_not_delay_quorum_and_late_reply_is_discarded(asker):
    asker.ask()
    silent = asker.nodes[1]
    silent.may_answer.clear()
    # The long timeout means that waiting for the slow node would add its reply to the result.
    for _ in range(3):
        assert asker.ask(enough=2, within_s=10 * WAIT_S) == [0, 2]
    silent.number = 7
    silent.may_answer.set()
    assert asker.ask() == [0, 2, 7]
    assert asker.ask(enough=1) != []
    assert asker.ask() == [0, 2, 7]


def test_connection_is_reused_after_late_reply(asker, monkeypatch):
    asker.ask()
    asker.nodes[1].may_answer.clear()
    assert asker.ask(enough=2) == [0, 2]
    asker.nodes[1].may_answer.set()
    [late] = asker.parallel._unread
    assert select.select([late], [], [], WAIT_S)[0]
    monkeypatch.setattr(asker.parallel._peer_queues, "run", None)
    assert asker.ask() == [0, 1, 2]


def test_node_that_misses_deadline_is_marked_unresponsive(asker):
    asker.ask()
    silent = asker.nodes[1]
    silent.may_answer.clear()
    # Retry, because the healthy nodes can also miss this short deadline.
    eventually(lambda: asker.ask(within_s=0.05) == [0, 2])
    asker.ask(enough=2)
    assert asker.peers.is_silent(silent.address)


def test_restarted_node_is_queried_over_new_connection(asker):
    asker.ask()
    before = asker.nodes[1]
    before.transport.close()
    asker.nodes[1] = Answering(5, before.address)
    assert asker.ask() == [0, 2, 5]


def test_request_is_resent_if_connection_drops(asker):
    asker.ask()
    busy = asker.nodes[1]
    busy.may_answer.clear()

    def cut():
        for channel in [*busy.transport._daemons[0].transportServer._served.values()]:
            channel.abort()
        busy.may_answer.set()

    soon = threading.Timer(0.05, cut)
    soon.start()
    assert asker.ask() == [0, 1, 2]
    soon.join()


def test_close_releases_connections_whose_replies_await_a_thread(asker, monkeypatch):
    asker.ask()
    # If one peer has no idle connection, the thread pool handles all of the call's requests.
    asker.transport._pool.drop_idle(asker.nodes[2].address)
    # No queued call starts, as if each peer were frozen with its maximum number of running calls.
    monkeypatch.setattr("map_reduce.dht.records.parallel.PER_PEER_MAX", 0)
    assert asker.ask(within_s=0.05) == []
    sockets = [connection.sock for connection in asker.transport._pool._busy]
    assert len(sockets) == 2
    asker.parallel.close()
    assert [sock.fileno() for sock in sockets] == [-1, -1]


def test_requests_are_not_retained_after_a_thread_reads_their_replies(asker):
    asker.ask()
    asker.transport._pool.drop_idle(asker.nodes[2].address)
    assert asker.ask() == [0, 1, 2]
    asker.parallel.close()
    # The connections are back in the pool, so closing the requester must not affect them.
    assert [idle.is_quiet() for idle in asker.transport._pool._idle.values()] == [True] * 3
