"""Decides which node creates the ring when all nodes start identically, as in a container service.

Each node is given the addresses of all nodes, or a host name that resolves to them, and joins any
node that is already in a ring. If there is no ring yet, one node has to create it. The nodes take
turns in address order, ``TURN_S`` apart. The first one creates the ring, and the others join it. So
after all nodes restart there is a single ring again, regardless of which nodes come back.

More than one node can still create a ring, if the network is down or the name does not resolve to
all nodes yet. Two rings with the same cluster id (``MR_CLUSTER_ID``) merge automatically. Records
are safe in the meantime, because each record lists its own members.
"""

from __future__ import annotations

import ipaddress
import itertools
import logging
import time
from collections.abc import Callable, Iterable, Sequence

from map_reduce.errors import ClusterError, Refused
from map_reduce.messages.identifiers import Address
from map_reduce.server.hostnames import SEEDS_AT_A_TIME

log = logging.getLogger(__name__)

TURN_S = 3.0
RETRY_S = 0.3


class IncompatibleSeed(Refused):
    """A seed is running, but uses another protocol version."""


def sort_addresses(addresses: Iterable[Address]) -> list[Address]:
    """Sort addresses numerically, so that 10.0.0.10 follows 10.0.0.9. Host names come last."""

    def key(address: Address) -> tuple[int, int, str, int]:
        try:
            number = int(ipaddress.ip_address(address.host))
        except ValueError:
            return 1, 0, address.host, address.port
        return 0, number, "", address.port

    return sorted(set(addresses), key=key)


def join_or_create(
    me: Address,
    seeds: Sequence[Address],
    join: Callable[[Sequence[Address]], None],
    found: Callable[[], None],
    *,
    now_s: Callable[[], float] = time.monotonic,
    wait_s: Callable[[float], None] = time.sleep,
) -> None:
    """Join an existing ring, or create a new ring if none is found in time.

    The deadline depends on this node's position in address order. ``join`` is called with only a
    few seeds at a time, in address order, because each unresponsive seed costs a timeout. ``found``
    creates the ring.

    A seed with another protocol causes only a warning. An error would block a rolling upgrade, in
    which the first upgraded node has to create the ring that the others join later.

    Raises:
        ConfigError: ``join`` found a ring whose settings differ from this node's.
    """
    order = sort_addresses([me, *seeds])
    others = [address for address in order if address != me]
    until_s = now_s() + order.index(me) * TURN_S
    logged = set()
    mismatch: IncompatibleSeed | None = None
    for first in itertools.count(0, SEEDS_AT_A_TIME):
        start = first % max(1, len(others))
        try:
            return join(others[start : start + SEEDS_AT_A_TIME])
        except ClusterError as error:
            if str(error) not in logged:
                log.info("found no ring to join yet: %s", error)
            logged.add(str(error))
            if isinstance(error, IncompatibleSeed):
                mismatch = error
        if now_s() >= until_s:
            if mismatch is None:
                log.info("no other node is in a ring, so this node starts a new one")
            else:
                log.warning("this node starts a separate ring: %s", mismatch)
            return found()
        wait_s(min(RETRY_S, max(0.0, until_s - now_s())))
    return None
