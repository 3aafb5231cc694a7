"""Waits for conditions in other processes, for which there is no event."""

import threading
import time

WAIT_S = 90


def eventually(call, seconds=WAIT_S):
    """Return the first true result of the call."""
    deadline_s, pause = time.monotonic() + seconds, threading.Event()
    while not (result := call()):
        assert time.monotonic() < deadline_s, "it does not happen"
        pause.wait(0.01)
    return result


def await_known_nodes(cluster):
    """Wait until every master can give tasks to all nodes, a second after they have joined."""
    count = len(cluster.running)
    cluster.await_report(
        lambda report: [node.nodes_known for node in report.nodes.values()] == [count] * count,
        "each node knows the slots of all others",
        WAIT_S,
    )
