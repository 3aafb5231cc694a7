"""The fetch windows that a node keeps for the other nodes."""

from contextlib import closing

from map_reduce.scheduling.runner import peer_limits
from map_reduce.scheduling.runner.peer_limits import ShuffleLinks


def test_windows_adapt_per_node_and_oldest_is_evicted_at_limit(monkeypatch):
    monkeypatch.setattr(peer_limits, "WINDOWS_KEPT_MAX", 2)
    with closing(ShuffleLinks()) as links:
        initial_bytes = links.bytes_max("first")
        links.record_response("first", initial_bytes, 1e-6)
        assert links.bytes_max("second") == initial_bytes < links.bytes_max("first")
        links.record_response("second", initial_bytes, 1e-6)
        links.bytes_max("third")
        assert links.bytes_max("second") > links.bytes_max("first") == initial_bytes
