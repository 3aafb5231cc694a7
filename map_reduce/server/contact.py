"""Makes the first contact with a cluster, for a client or a joining node."""

from __future__ import annotations

import time
from collections.abc import Sequence

from map_reduce.dht.transport.peers import Peers
from map_reduce.errors import ClusterError, NoNodeError, NotTrusted, Unreachable
from map_reduce.messages import Cluster, GetCluster
from map_reduce.messages.identifiers import Address
from map_reduce.messages.timeouts import CLUSTER_SILENT_S

CONNECT_TIMEOUT_S = 3.0

CONNECT_RETRY_S = 0.2
"""Pause before the next try: a node with too many connections closes new ones at once."""


def contact_cluster(
    peers: Peers,
    addresses: Sequence[Address],
    *,
    start_s_max: float = 0.0,
    silent_s_max: float | None = None,
) -> tuple[Address, Cluster]:
    """Return the first of ``addresses`` that answers, and its cluster's settings.

    Args:
        start_s_max: how long to wait for a node that is just starting, and does not listen yet.
        silent_s_max: how long to try if a node accepts the connection, but is silent; by default 30
            seconds, since it can be busy.

    Raises:
        NoNodeError: none answers within 3 seconds, or the time for silent nodes is over; the
            message has all errors, or only that of a node with another protocol.
    """
    start_s = time.monotonic()
    silent_s_max = CLUSTER_SILENT_S if silent_s_max is None else silent_s_max
    busy = True
    untrusted = False
    problems: list[str] = []
    incompatible: Unreachable | None = None
    round_s = CONNECT_TIMEOUT_S
    while busy and time.monotonic() - start_s < silent_s_max:
        problems = []
        busy = False
        untrusted = False
        deadline_s = time.monotonic() + round_s
        for number, address in enumerate(addresses):
            share_s = (deadline_s - time.monotonic()) / (len(addresses) - number)
            try:
                cluster = peers.request(
                    address, GetCluster(), Cluster, timeout_s=max(0.05, share_s)
                )
            except ClusterError as error:
                problems.append(str(error))
                untrusted = untrusted or isinstance(error, NotTrusted)
                if isinstance(error, Unreachable):
                    incompatible = error if error.other_protocol else incompatible
                    busy = busy or error.connected
                busy = busy or time.monotonic() - start_s < start_s_max
                continue
            return address, cluster
        if busy:
            if time.monotonic() >= deadline_s:  # under load, a handshake can need more time
                left_s = start_s + silent_s_max - time.monotonic()
                round_s = max(CONNECT_TIMEOUT_S, min(2 * round_s, left_s))
            time.sleep(CONNECT_RETRY_S)
    failure = NoNodeError(str(incompatible or "; ".join(problems)))
    failure.untrusted = untrusted or incompatible is not None
    failure.other_protocol = incompatible.other_protocol if incompatible else 0
    raise failure
