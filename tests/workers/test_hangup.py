"""A process's exit is detected through its socket, without losing its last messages."""

import select
import socket
import sys
from contextlib import closing

import pytest

from map_reduce.workers.process import read_until_eof

KINDS = [socket.SOCK_STREAM, *([socket.SOCK_SEQPACKET] if sys.platform == "linux" else [])]


class PollOfGevent:
    """Mimics gevent's ``poll``, which reports a hangup only as POLLIN, and only if requested."""

    def register(self, sock, events):
        self._read = [sock] if events & select.POLLIN else []

    def poll(self, ms):
        ready, _, _ = select.select(self._read, [], [], ms / 1000)
        return [(sock.fileno(), select.POLLIN) for sock in ready]


@pytest.mark.posix  # Windows drops the last messages
@pytest.mark.parametrize("poll", [getattr(select, "poll", None), PollOfGevent])
@pytest.mark.parametrize("unread", [False, True])
@pytest.mark.parametrize("kind", KINDS)
def test_last_messages_come_before_the_hangup(kind, unread, poll, monkeypatch):
    monkeypatch.setattr(select, "poll", poll)
    ours, theirs = socket.socketpair(type=kind)
    with closing(ours):
        ours.setblocking(False)
        with closing(theirs):
            theirs.send(b"last")
            if unread:
                ours.send(b"never read")
        assert [*read_until_eof(ours, 5)] == [b"last"]


def test_waiting_for_hangup_times_out_if_peer_keeps_sending():
    def answer_each():
        for data in read_until_eof(ours, 0.05):
            theirs.send(data)

    ours, theirs = socket.socketpair()
    with closing(ours), closing(theirs):
        ours.setblocking(False)
        theirs.send(b"again")
        with pytest.raises(TimeoutError):
            answer_each()
