"""How ``Peers`` chooses timeouts, tracks unresponsive peers, and converts rejections."""

from types import SimpleNamespace

import pytest

from map_reduce.dht.transport import Ask
from map_reduce.dht.transport import peers as peers_module
from map_reduce.dht.transport.deadlines import SlowPeerExtension
from map_reduce.dht.transport.peers import SLOW_RESPONSE_S, Peers
from map_reduce.dht.transport.protocol_version import (
    PROTOCOL_NUMBER,
    REFUSAL,
    describe_mismatch,
    find_other_protocol,
)
from map_reduce.errors import NotListening, NotTrusted, ProtocolError, Refused, Unreachable
from map_reduce.messages import (
    BuildBlocks,
    Busy,
    Done,
    GetChunk,
    Ping,
    Pong,
    Rejected,
    ReportBatch,
    Request,
    WrongCluster,
)
from map_reduce.messages.identifiers import Address, Member

ME = Member(Address("me", 1), 1)
A, B, C = (Address(host, 1) for host in "abc")


def overdue():
    error = Unreachable("timeout")
    error.is_overdue = True
    return error


class Network:
    """A fake transport, clock and timeout policy for a node's ``Peers``."""

    allowance_s = 0.5

    def __init__(self, monkeypatch):
        self.now_s, self.took_s, self.outcome = 100.0, 0.0, Done()
        self.calls, self.responses, self.timeouts = [], [], []
        self.record_response, self.record_timeout = self.responses.append, self.timeouts.append
        monkeypatch.setattr(peers_module, "time", SimpleNamespace(monotonic=lambda: self.now_s))
        self.peers = Peers(
            self, timeout_s=1.0, cluster_id="c", me=ME, handler=lambda r: Busy(), deadlines=self
        )

    def call(self, peer, request, timeout_s):
        self.calls.append((peer, request, timeout_s))
        self.now_s += self.took_s
        if isinstance(self.outcome, Exception):
            raise self.outcome
        return self.outcome

    def post(self, peer, request, timeout_s):
        return SimpleNamespace(peer=peer, read=lambda: self.call(peer, request, timeout_s))

    def send(self, peer, outcome, message=None, took_s=0.0):
        """Send a request that has the given outcome, and return the timeout that it had."""
        self.outcome, self.took_s = outcome, took_s
        if isinstance(outcome, Exception):
            with pytest.raises(type(outcome)):
                self.peers.send(peer, message or Ping())
        else:
            assert self.peers.send(peer, message or Ping()) == outcome
        return self.calls[-1][2]


@pytest.fixture
def net(monkeypatch):
    return Network(monkeypatch)


def test_only_default_timeout_is_extended_under_load(net):
    net.peers.send(A, Ping())
    net.peers.ask(Ask(A, Ping()), 3.0)
    net.peers.request(A, Ping(), Done, timeout_s=4.0)
    net.peers.read(net.peers.post(A, Ping(), 5.0))
    net.peers.with_timeout(6.0).send(A, Ping())
    net.peers.for_cluster("other").send(A, Ping())
    assert net.calls == [
        *((A, Request("c", ME, Ping()), timeout_s) for timeout_s in (1.5, 3.0, 4.0, 5.0)),
        (A, Request("c", None, Ping()), 6.0),
        (A, Request("other", None, Ping()), 1.5),
    ]


def test_requests_to_own_node_bypass_transport_until_it_is_cut_off(net):
    for peers in (net.peers.with_timeout(1.0), net.peers.for_cluster("c"), net.peers):
        assert peers.send(ME.address, Ping()) == Busy()
        assert peers.post(ME.address, Ping(), 1.0) is None
        peers.cut_off()
        with pytest.raises(Unreachable, match="closed"):
            peers.send(ME.address, Ping())
    assert net.calls == []


def test_only_timeouts_of_possibly_running_peers_count_as_load(net):
    for error in (NotListening("refused"), NotTrusted("no"), Unreachable("lost")):
        net.send(A, error)
    assert (net.peers.silences, net.timeouts) == (1, [1.5])
    assert net.peers.overdue_at_s < 0
    net.send(A, overdue(), took_s=2.0)
    assert (net.peers.silences, net.peers.overdue_at_s, net.responses) == (2, 102.0, [])


def test_only_control_requests_count_as_slow_responses(net):
    for message in (GetChunk("x", 0, 1), BuildBlocks("x", ())):
        net.send(A, Done(), message, took_s=9.0)
        net.send(A, Unreachable("lost"), message)
    net.send(A, Done(), took_s=SLOW_RESPONSE_S)
    assert net.peers.slow_reply_at_s < 0
    net.send(A, Done(), took_s=SLOW_RESPONSE_S + 0.25)
    assert net.peers.slow_reply_at_s == net.now_s
    assert (net.responses, net.timeouts) == ([SLOW_RESPONSE_S, SLOW_RESPONSE_S + 0.25], [])


def test_bounded_number_of_peers_is_silent_until_they_respond(net, monkeypatch):
    monkeypatch.setattr(peers_module, "UNRESPONSIVE_PEERS_MAX", 2)
    for peer in (A, B, C):
        net.send(peer, Unreachable("lost"))
    assert [*filter(net.peers.is_silent, (A, B, C))] == [A, B]
    net.send(A, Rejected("no"))
    assert [*filter(net.peers.is_silent, (A, B, C))] == [B]


def test_slow_master_gets_longer_timeouts_for_reports_only(net):
    report = ReportBatch(())
    assert net.send(A, NotListening("refused"), report) == 1.5
    assert net.send(A, overdue(), report) == 1.5
    assert net.send(B, Done(), report, took_s=0.25) == net.send(A, Done()) == 1.5
    assert net.send(B, Done(), report) == 1.5 + 4 * 0.25
    assert net.send(A, Done(), report) == 1.5 + 3.0
    assert net.send(A, overdue(), report) == pytest.approx(1.5 + 0.9 * 3.0)
    assert net.send(A, Done(), report) == 1.5 + SlowPeerExtension.EXTRA_S_MAX


def test_unexpected_replies_raise_matching_errors(net):
    for net.outcome, error, text in (
        (Rejected("because"), Refused, "refused Ping: because"),
        (Busy(), Refused, "is busy"),
        (WrongCluster("x"), Refused, r"another cluster \(x\)"),
        (Done(), ProtocolError, "answered Ping with Done"),
    ):
        with pytest.raises(error, match=text):
            net.peers.request(A, Ping(), Pong)
        with pytest.raises(error, match=text):
            net.peers.ask(Ask(A, Ping(), (Pong,)))


def test_handshake_rejection_reveals_only_other_protocol_versions():
    assert find_other_protocol(REFUSAL) is find_other_protocol("wrong token") is None
    assert find_other_protocol("speaks map-reduce/3: no") == (3, "")
    assert find_other_protocol("speaks map-reduce/99, as map-reduce 9.1 does") == (99, "9.1")
    assert describe_mismatch(4, "0.2.0.dev0").startswith("an older version, map-reduce 0.2.0 or")
    assert describe_mismatch(PROTOCOL_NUMBER + 1).startswith("a newer version, which speaks")
