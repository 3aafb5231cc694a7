"""How ``RingWatch`` reports members and detects the loss of a cluster."""

from unittest.mock import Mock, call

import pytest

from map_reduce.client.loops import membership
from map_reduce.errors import ClusterError

ERROR = ClusterError("no node")


@pytest.fixture
def fakes(monkeypatch):
    fakes = Mock()
    fakes.session.peers.silences = 3
    fakes.is_reachable.return_value = False
    monkeypatch.setattr(membership, "threading", fakes)
    monkeypatch.setattr(membership, "Outage", fakes.Outage)
    return fakes


def run_watch(fakes, responses, rounds):
    fakes.session.recent_members.side_effect = responses
    fakes.Event().wait.side_effect = [False] * rounds + [True]
    watch = membership.RingWatch(
        fakes.session, "id", fakes.is_reachable, fakes.on_members, fakes.on_loss
    )
    fakes.Thread.call_args.kwargs["target"]()
    return watch


@pytest.mark.parametrize(("is_recent", "first_pause_s"), [(True, 1), (False, 0)])
def test_members_are_fetched_immediately_unless_recent(fakes, is_recent, first_pause_s):
    fakes.session.has_recent_members = is_recent
    run_watch(fakes, [["a"], ["b"]], 2).close()
    assert fakes.Event().mock_calls == [*map(call.wait, [first_pause_s, 1, 1]), call.set()]
    assert fakes.on_members.mock_calls == [call(["a"]), call(["b"])]


def test_outage_ends_when_any_node_responds(fakes):
    fakes.is_reachable.side_effect = [False, False, False, True, False]
    run_watch(fakes, [ERROR, ERROR, ["a"], ERROR, ERROR, ERROR], 6)
    start = call(fakes.session)
    retry = call().allows_retry(is_silent=False)
    assert fakes.Outage.mock_calls == [start, retry, retry, start, retry, start, retry]
    fakes.on_loss.assert_not_called()


def test_long_outage_is_reported_once(fakes):
    def time_out():
        fakes.session.peers.silences += 1
        raise ERROR

    outage = fakes.Outage()
    outage.allows_retry.return_value = False
    run_watch(fakes, time_out, 3)
    assert outage.mock_calls == [call.allows_retry(is_silent=True), call.describe_loss("id", ERROR)]
    fakes.on_loss.assert_called_once_with(outage.describe_loss.return_value)
