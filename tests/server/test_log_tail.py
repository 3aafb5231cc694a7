"""The last warnings of a node reach the dashboard."""

import logging

import pytest

from map_reduce.client.dashboard.views import ring_view
from map_reduce.server.log_tail import LINES_MAX, WarningBuffer
from map_reduce.testing import ChaosCluster


def test_buffer_keeps_latest_warnings_and_redacts_url_secrets():
    tail, log = WarningBuffer(), logging.Logger("node")
    log.addHandler(tail)
    for number in range(LINES_MAX + 5):
        log.warning("warning %d about https://files.example/a?X-Amz-Signature=hidden", number)
        log.info("a detail")
    texts = [text for _, text in tail.lines()]
    assert [text.split()[1] for text in texts] == [str(n) for n in range(5, LINES_MAX + 5)]
    assert "hidden" not in "".join(texts)


@pytest.mark.slow
def test_ring_view_includes_node_warnings():
    with ChaosCluster(3, settings={"MR_DEAD_AFTER": "1"}) as cluster:
        cluster.kill(cluster.running[-1])
        report = cluster.await_report(
            lambda report: any(node.log for node in report.nodes.values()), "a node warns", 60
        )
    assert any(node.get("log") for node in ring_view(report)["nodes"])
