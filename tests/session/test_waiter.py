"""Waiting threads are woken by events in their own process."""

from __future__ import annotations

import threading

import pytest
from waiting import eventually

from map_reduce.client.server_interface import ServerInterface
from map_reduce.scheduling.master.change_notifier import ChangeListeners
from map_reduce.session.waiter import ChangeWaiter

LONG_S = 60.0


class Event(threading.Event):
    """An event that records each timeout instead of waiting."""

    def __init__(self) -> None:
        super().__init__()
        self.waited_s: list[float | None] = []

    def wait(self, timeout: float | None = None) -> bool:
        self.waited_s.append(timeout)
        return self.is_set()


def test_notification_just_before_pause_is_not_missed() -> None:
    changes = ChangeListeners()
    with changes.subscribe("a job") as event:
        hearing = ChangeWaiter(event, is_notified=True)
        hearing.listen(LONG_S)
        changes.notify("a job")
        hearing.pause(0.0, LONG_S)
        assert event.is_set()


def test_change_before_request_does_not_interrupt_pause() -> None:
    event = Event()
    event.set()
    hearing = ChangeWaiter(event, is_notified=True)
    hearing.listen(LONG_S)
    hearing.pause(0.0, LONG_S)
    assert not event.is_set()


def test_notified_thread_polls_less_often() -> None:
    notified, not_notified = Event(), Event()
    ChangeWaiter(notified, is_notified=True).pause(1.0, 2.0)
    ChangeWaiter(not_notified, is_notified=False).pause(1.0, 2.0)
    assert (notified.waited_s, not_notified.waited_s) == ([2.0], [1.0])


def test_long_polling_is_used_only_for_node_in_another_process() -> None:
    assert ChangeWaiter(Event(), is_notified=True).listen(LONG_S) == 0.0
    assert ChangeWaiter(Event(), is_notified=False).listen(LONG_S) == LONG_S
    assert ChangeWaiter(Event(), is_notified=False).listen(-1.0) == 0.0


def test_expired_long_poll_is_repeated_immediately() -> None:
    event = Event()
    hearing = ChangeWaiter(event, is_notified=False)
    hearing.listen(1e-9)
    eventually(lambda: hearing.did_poll_time_out)
    hearing.pause(1.0, 2.0)
    assert event.waited_s == []
    # This poll returns early, as it does if the node is at its long-poll limit.
    hearing.listen(LONG_S)
    hearing.pause(1.0, 2.0)
    assert event.waited_s == [1.0]


def test_change_wakes_only_matching_listeners() -> None:
    changes = ChangeListeners()
    with (
        changes.subscribe("a") as first,
        changes.subscribe("b") as other,
        changes.subscribe("a") as same,
    ):
        changes.notify("a")
        received = [event.is_set() for event in (first, other, same)]
    assert received == [True, False, True]
    assert not changes._waiting


@pytest.mark.long
def test_job_completion_wakes_listener_in_nodes_process() -> None:
    with ServerInterface(slots=1, quiet=True) as server:
        job = server.startup(
            [1, 2], lambda key, value: [(0, value)], lambda key, values: sum(values)
        )
        with server._session.subscribed(job.id) as hearing:
            if job.state != "done":
                assert hearing._event.wait(LONG_S)
        assert job.result(LONG_S) == {0: 3}
