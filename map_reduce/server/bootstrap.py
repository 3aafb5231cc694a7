"""Decides which node creates the ring if all nodes are started alike, as containers of one service.

Each node gets the addresses of all nodes, or a name that stands for them, and joins any node that
is already in a ring. If no node is, one of them has to begin a ring. The nodes take turns in the
order of their addresses, ``TURN_S`` apart; the first one begins, and the others join it. So after a
restart of all nodes there is one ring again, whichever of them come back.

It is not certain that only one node begins: networks can be down, or the name can still lack some
nodes. Two rings with the same cluster id (``MR_CLUSTER_ID``) merge by themselves. Records are safe
meanwhile, because each record names its members.
"""

from __future__ import annotations

import ipaddress
import itertools
import logging
import time
from collections.abc import Callable, Iterable, Sequence

from map_reduce.errors import ClusterError
from map_reduce.messages.identifiers import Address
from map_reduce.server.hostnames import SEEDS_AT_A_TIME

log = logging.getLogger(__name__)

TURN_S = 3.0
RETRY_S = 0.3


def sort_addresses(addresses: Iterable[Address]) -> list[Address]:
    """Sort addresses by number, so that 10.0.0.10 comes after 10.0.0.9; names come last."""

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
    """Join a ring as soon as possible; create one if that still fails when it is this node's turn.

    ``join`` gets a few seeds at a time, in the order of their turns, because each silent seed takes
    time.

    Raises:
        ConfigError: ``join`` found a ring whose settings differ from this node's.
    """
    order = sort_addresses([me, *seeds])
    others = [address for address in order if address != me]
    until_s = now_s() + order.index(me) * TURN_S
    logged = set()
    for first in itertools.count(0, SEEDS_AT_A_TIME):
        start = first % max(1, len(others))
        try:
            return join(others[start : start + SEEDS_AT_A_TIME])
        except ClusterError as error:
            if str(error) not in logged:
                log.info("no ring yet: %s", error)
            logged.add(str(error))
        if now_s() >= until_s:
            log.info("no other node is in a ring, so this node starts a new one")
            return found()
        wait_s(min(RETRY_S, max(0.0, until_s - now_s())))
    return None
