"""Contract tests for long polling, for every ``Transport`` implementation."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from transport_world import WAIT_S, World, ask
from waiting import eventually

from map_reduce.dht.transport import pyro_server
from map_reduce.errors import Unreachable
from map_reduce.messages import Done, GetCheck, GetJob, Message, Ping, Rejected, Request
from map_reduce.scheduling.master.change_notifier import ChangeListeners
from map_reduce.scheduling.master.long_poll import LongPoll, LongPolls

LONG_S = 3600.0  # This timeout never expires during a test.
BRIEF_S = 0.05
HELD = GetJob("a job", hold_s=LONG_S)


class Waiting:
    """A fake node that holds long polls for its job until :meth:`tell` is called."""

    def __init__(self, holds_max: int = 1000) -> None:
        self.changes = ChangeListeners()
        self.news = False
        self.holds = LongPolls(
            self.changes, lambda message: self.news, lambda name: self.news, holds_max=holds_max
        )
        self.held = threading.Semaphore(0)

    def answer(self, request: Request) -> Message:
        return Rejected("news" if self.news else "none")

    def try_hold(self, request: Request) -> LongPoll | None:
        hold = self.holds.try_hold(request)
        if hold is not None:
            self.held.release()
        return hold

    def await_held(self, count: int = 1) -> None:
        for _ in range(count):
            assert self.held.acquire(timeout=WAIT_S)

    def tell(self) -> None:
        self.news = True
        self.changes.notify("a job")

    @property
    def open(self) -> int:
        return len(self.holds._open)


@pytest.fixture
def threads() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(100) as made:
        yield made


@pytest.mark.parametrize("body", [HELD, GetCheck("a job", LONG_S)], ids=["job", "check"])
@pytest.mark.sampled
def test_long_poll_returns_when_state_changes(
    world: World, threads: ThreadPoolExecutor, body: Message
) -> None:
    node = Waiting()
    _, address = world.node(node.answer, to_hold=node.try_hold)
    call = threads.submit(world.transport().call, address, ask(body), WAIT_S)
    node.await_held()
    assert not call.done()
    node.tell()
    assert call.result(WAIT_S) == Rejected("news")
    assert node.open == 0


def test_long_poll_returns_after_timeout(world: World) -> None:
    node = Waiting()
    _, address = world.node(node.answer, to_hold=node.try_hold)
    caller = world.transport()
    for _ in range(2):
        body = GetJob("a job", hold_s=BRIEF_S)
        assert caller.call(address, ask(body), WAIT_S) == Rejected("none")
    node.await_held(2)
    assert node.open == 0


@pytest.mark.long
def test_long_polls_do_not_delay_other_requests(world: World, threads: ThreadPoolExecutor) -> None:
    """The number of long polls exceeds the in-memory transport's handler thread count."""
    node, count = Waiting(), 80
    _, address = world.node(node.answer, to_hold=node.try_hold)
    caller = world.transport()
    calls = [threads.submit(caller.call, address, ask(HELD), WAIT_S) for _ in range(count)]
    node.await_held(count)
    assert world.transport().call(address, ask(Ping()), WAIT_S) == Rejected("none")
    node.tell()
    assert [call.result(WAIT_S) for call in calls] == [Rejected("news")] * count


def test_closing_long_polls_releases_callers_and_node_keeps_serving(
    world: World, threads: ThreadPoolExecutor
) -> None:
    node = Waiting()
    _, address = world.node(node.answer, to_hold=node.try_hold)
    caller = world.transport()
    call = threads.submit(caller.call, address, ask(HELD), WAIT_S)
    node.await_held()
    node.holds.close()
    assert call.result(WAIT_S) == Rejected("none")
    assert caller.call(address, ask(HELD), WAIT_S) == Rejected("none")


@pytest.mark.parametrize(("closes", "sign_s"), [("node", LONG_S), ("caller", BRIEF_S)])
def test_closing_caller_or_node_aborts_long_poll(
    world: World,
    threads: ThreadPoolExecutor,
    monkeypatch: pytest.MonkeyPatch,
    closes: str,
    sign_s: float,
) -> None:
    monkeypatch.setattr(pyro_server, "HOLD_HEARTBEAT_S", sign_s)
    node = Waiting()
    answering, address = world.node(node.answer, to_hold=node.try_hold)
    caller = world.transport()
    call = threads.submit(caller.call, address, ask(HELD), WAIT_S)
    node.await_held()
    (answering if closes == "node" else caller).close()
    with pytest.raises(Unreachable):
        call.result(WAIT_S)
    eventually(lambda: node.open == 0)


def test_error_in_long_poll_setup_is_logged_and_request_is_still_handled(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    def faulty(request: Request) -> LongPoll | None:
        raise ValueError("a defect")

    _, address = world.node(lambda request: Done(), to_hold=faulty)
    assert world.transport().call(address, ask(HELD), WAIT_S) == Done()
    assert "waiting for a GetJob failed" in caplog.text
