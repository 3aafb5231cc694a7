"""Quotas, leases and items on the link between a node and an attempt."""

from types import SimpleNamespace

import pytest
from simulated_workers import make_order

from map_reduce.messages.call_streams import FeedCallStream
from map_reduce.messages.calls import Allowance, CallStatus
from map_reduce.messages.timeouts import QUOTA_TRANSIT_S
from map_reduce.workers.call_channel import CallStreamLink

QUOTA = Allowance(2, calls=4, lease_s=10)


@pytest.fixture
def node():
    node = SimpleNamespace(now_s=100.0, statuses=[], wakes=[])
    node.link = CallStreamLink(QUOTA, lambda: node.now_s, node.statuses.append, print)
    node.connect = lambda: node.link.connect(lambda: node.wakes.append(node.now_s))
    return node


def test_quota_is_taken_once_per_renewal_and_older_version_is_ignored(node):
    link = node.link
    assert [link.take(), link.take()] == [(QUOTA, 100), None]
    node.connect()
    assert link.take() == (QUOTA, 100)
    node.now_s = 105
    link.update_quota(Allowance(1))
    assert link.take() is None
    link.update_quota(QUOTA)
    assert (link.take(), node.wakes) == ((QUOTA, 105), [105])


def test_only_worker_confirms_quota_once_connected(node):
    node.link.update_quota(Allowance(3))
    node.connect()
    node.link.update_quota(Allowance(4))
    assert node.link.status.allowance.version == 3


def test_status_has_no_quota_after_lease(node):
    status = CallStatus(QUOTA, beats=1)
    assert [node.link.record_status(status) for _ in range(2)] == [True, False]
    node.now_s = 109.9
    assert node.statuses == [node.link.status] * 2
    node.now_s = 110
    assert node.link.status == CallStatus(Allowance(2, 0, 0.0, 10), beats=1)


def test_call_count_is_final_after_report_that_follows_expiry(node):
    link = node.link
    node.now_s = 110 + QUOTA_TRANSIT_S
    link.record_status(CallStatus(QUOTA, started=5))
    assert link.final_call_count is None
    node.now_s += 1
    assert link.final_call_count == 5
    node.connect()
    assert link.final_call_count is None
    link.record_status(CallStatus(QUOTA, started=6))
    assert link.final_call_count == 6


def test_stream_is_closed_once_and_only_while_idle(node):
    link, attempt = node.link, make_order().attempt
    idle, busy = FeedCallStream(attempt, (), is_idle=True), FeedCallStream(attempt, ())
    node.connect()
    link.feed(idle, ())
    link.feed(busy, ("file",))
    link.end_if_idle()
    assert [*link.feeds] == [(busy, ("file",))]
    link.feed(idle, ())
    link.end_if_idle()
    link.end_if_idle()
    link.reply([b"part"])
    assert [feed.ends for feed, _ in link.feeds] == [False, True]
    assert len(node.wakes) == 4
