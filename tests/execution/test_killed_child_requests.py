"""The messages with which a worker requests a second try for a call whose child was killed."""

import asyncio
import subprocess

import pytest

from map_reduce.execution.tracking import killed_children
from map_reduce.execution.tracking.killed_children import WARNING, KilledChildren
from map_reduce.messages.work import ChildKilled, SecondTryEnded, SecondTryReply
from map_reduce.util.user_warnings import logged_warnings

KILLED = subprocess.CalledProcessError(-9, "convert")
FAILED = subprocess.CalledProcessError(1, "convert")


@pytest.fixture(autouse=True)
def large_child(monkeypatch):
    monkeypatch.setattr(killed_children, "has_had_large_child", lambda: True)


def connect(*, grants):
    """Return an attempt's requests, and the list of the messages that it sends."""
    children = KilledChildren()
    sent = []

    def send(message):
        sent.append(message)
        if grants and isinstance(message, ChildKilled):
            children.receive(SecondTryReply(message.request, True))

    children.send = send
    return children, sent


def test_only_killed_children_are_reported():
    KilledChildren().report(KILLED)
    children, sent = connect(grants=True)
    for error in None, FAILED:
        children.report(error)
        assert not children.wait_for_second_try(error)
    children.report(KILLED)
    assert sent == [ChildKilled(was_large=True, request=0)]
    assert not children.is_busy


def test_second_try_ends_once_and_warns_unless_its_child_was_killed_again():
    for error in None, FAILED, KILLED:
        children, sent = connect(grants=True)
        with logged_warnings(raises=False) as log:
            assert children.wait_for_second_try(KILLED)
            children.end_second_try(error)
            children.end_second_try(error)
        assert sent[0].was_large
        assert sent[1:] == [SecondTryEnded(was_killed=error is KILLED)]
        assert [text for _, text in log.as_tuple()] == [WARNING] * (error is not KILLED)


def test_new_request_first_ends_the_running_second_try():
    children, sent = connect(grants=True)
    assert children.wait_for_second_try(KILLED)
    assert children.wait_for_second_try(KILLED)
    assert [*map(type, sent)] == [ChildKilled, SecondTryEnded, ChildKilled]
    assert sent[1].was_killed


def test_reply_to_an_earlier_attempt_is_ignored():
    earlier, old = connect(grants=True)
    later, new = connect(grants=True)
    assert earlier.wait_for_second_try(KILLED)
    assert later.wait_for_second_try(KILLED)
    assert 0 < old[0].request < new[0].request
    later.end_second_try(KILLED)
    for message in old[0], new[0]:
        later.receive(SecondTryReply(message.request, True))
        assert not later.is_busy


def test_concurrent_calls_get_their_own_replies_and_a_denial_does_not_end_a_second_try():
    async def run():
        children, sent = connect(grants=False)
        calls = [asyncio.create_task(children.await_second_try(KILLED)) for _ in range(2)]
        # Tasks start in order, so both calls are waiting when this task has finished.
        assert not await asyncio.create_task(children.await_second_try(FAILED))
        first, second = sent
        assert children.is_busy
        children.receive(SecondTryReply(second.request, True))
        children.receive(SecondTryReply(first.request, False))
        assert await asyncio.wait_for(asyncio.gather(*calls), 30) == [False, True]
        assert children.is_busy
        children.end_second_try(KILLED)
        assert not children.is_busy

    asyncio.run(run())
