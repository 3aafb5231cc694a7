"""Makes the initial connection to a cluster, for a client or a joining node."""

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
"""Delay between retries, because an overloaded node closes new connections immediately."""


def contact_cluster(
    peers: Peers,
    addresses: Sequence[Address],
    *,
    start_s_max: float = 0.0,
    silent_s_max: float | None = None,
) -> tuple[Address, Cluster]:
    """Return the first of ``addresses`` that responds, together with its cluster's settings.

    Args:
        start_s_max: how long to wait for a node that is still starting, and not yet listening.
        silent_s_max: how long to keep retrying a node that accepts connections but does not
            respond. Defaults to 30 seconds, because the node may just be busy.

    Raises:
        NoNodeError: no node responded within 3 seconds, or ``silent_s_max`` has expired. The
            message lists all errors, or only the version mismatch if a node uses another protocol.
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
            # Divide the rest of this round evenly among the remaining addresses.
            timeout_s = (deadline_s - time.monotonic()) / (len(addresses) - number)
            try:
                cluster = peers.request(
                    address, GetCluster(), Cluster, timeout_s=max(0.05, timeout_s)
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
            # If the round timed out, make the next one longer. A handshake can be slow under load.
            if time.monotonic() >= deadline_s:
                left_s = start_s + silent_s_max - time.monotonic()
                round_s = max(CONNECT_TIMEOUT_S, min(2 * round_s, left_s))
            time.sleep(CONNECT_RETRY_S)
    failure = NoNodeError(str(incompatible or "; ".join(problems)))
    failure.untrusted = untrusted or incompatible is not None
    failure.other_protocol = incompatible.other_protocol if incompatible else 0
    raise failure
