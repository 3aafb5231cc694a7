"""Decide which node begins a ring if all nodes are started alike, as containers of one service.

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
import random
import socket
import time
from collections.abc import Callable, Iterable, Sequence

from map_reduce.errors import ClusterError, ConfigError, NoNodeError, Unreachable
from map_reduce.messages import Cluster, GetCluster
from map_reduce.messages.identifiers import Address
from map_reduce.messages.timeouts import CLUSTER_SILENT_S
from map_reduce.transport.peers import Peers
from map_reduce.transport.resolver import Resolver, is_ip_address, is_own_address
from map_reduce.util.lazy import Log

log = Log(__name__)

NAME_S_MAX = 60.0
"""The name of a new container can take seconds to appear, and failed lookups are cached for 30
s."""

NAME_RETRY_S = 1.0
TURN_S = 3.0
RETRY_S = 0.3
SEEDS_AT_A_TIME = 4

LOOK_UP_S_MIN, LOOK_UP_S_MAX = 2.0, 60.0
"""Between two lookups of the seeds' names."""

ANSWER_S_MAX = 1.0

AUTO = "auto"
"""Used instead of a host: the address of this machine's own name."""

Resolve = Callable[[str], Sequence[str]]


def addresses_of(host: str) -> Sequence[str]:
    """Return the addresses of a name, in a fixed order; an address returns itself. Raises
    OSError."""
    found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    return sorted({str(sockaddr[0]) for *_, sockaddr in found})


def own_addresses_of(host: str, resolve: Resolve = addresses_of) -> Sequence[str]:
    """Return those addresses of a name that this machine has; an address returns itself.

    After a pod has moved, name servers can still return its former address for a while.

    Raises:
        OSError: the name has no address, or only addresses of other machines.
    """
    found = resolve(host)
    own = [address for address in found if address == host or is_own_address(address)]
    if not own:
        raise OSError(f"none of this machine: it stands for {' and '.join(found)}")
    return own


def own_host(host: str, resolve: Resolve = addresses_of) -> str:
    """Return the host to listen on: ``host`` itself, or the address that ``auto`` stands for.

    Raises:
        ConfigError: this machine's name has no address that other machines can reach.
    """
    if host != AUTO:
        return host
    name = socket.gethostname()
    try:
        found = [a for a in resolve(name) if not Address(a, 0).is_loopback]
    except OSError as error:
        raise ConfigError(f"MR_HOST=auto: the name {name!r} has no address ({error})") from error
    if not found:
        raise ConfigError(
            f"MR_HOST=auto: the name {name!r} is known only on this machine; set the address at "
            "which the other nodes reach it"
        )
    return found[0]


def await_name(
    hosts: Iterable[str],
    resolve: Resolve = addresses_of,
    *,
    now_s: Callable[[], float] = time.monotonic,
    wait_s: Callable[[float], None] = time.sleep,
) -> None:
    """Return as soon as one of these names has an address.

    Raises:
        ConfigError: after ``NAME_S_MAX`` no name has an address.
    """
    names = list(hosts)
    until_s = now_s() + NAME_S_MAX
    for tries in itertools.count(1):
        problems = []
        for name in names:
            try:
                resolve(name)
            except OSError as error:
                problems.append(f"the name {name!r} has no address ({error.strerror or error})")
            else:
                return
        said = "; ".join(problems)
        if now_s() >= until_s:
            raise ConfigError(
                f"{said}, after {NAME_S_MAX:g} s; correct the name, or use an address"
            )
        if tries == 1:
            log.warning("%s; trying again for up to %g s", said, NAME_S_MAX)
        wait_s(NAME_RETRY_S)


def all_behind(seeds: Sequence[Address], resolve: Resolve = addresses_of) -> list[Address]:
    """Return the seeds; a name with several addresses has all of these before it.

    A name that cannot be looked up stays as it is: the other seeds can be enough.
    """
    found: dict[Address, None] = {}
    for seed in seeds:
        try:
            hosts = resolve(seed.host)
        except OSError as error:
            log.info("the name %r has no address yet: %s", seed.host, error)
            hosts = ()
        found.update((Address(host, seed.port), None) for host in hosts if len(hosts) > 1)
        found[seed] = None
    return list(found)


def _addresses_soon(resolver: Resolver) -> Resolve:
    """As `addresses_of`, but a name server that does not answer is an error after a second."""
    return lambda host: sorted(resolver.addresses(host, time.monotonic() + ANSWER_S_MAX))


class NamedSeeds:
    """Looks up the names of seeds again from time to time.

    At the start a name can lack nodes, and a node that is behind the name itself reaches only
    itself by it. So a ring that began apart is found by the addresses of its nodes.

    Args:
        seeds: those that are addresses are left out.
        remember: called with some of the addresses behind the names.
    """

    def __init__(
        self,
        seeds: Iterable[Address],
        remember: Callable[[Sequence[Address]], None],
        resolve: Resolve | None = None,
    ) -> None:
        self.names = [seed for seed in seeds if not is_ip_address(seed.host)]
        self._remember = remember
        self._resolve = resolve or _addresses_soon(Resolver())
        self._pause_s = LOOK_UP_S_MIN

    def step(self) -> None:
        """Look up some of the names, and remember some nodes behind them."""
        names = random.sample(self.names, min(len(self.names), SEEDS_AT_A_TIME))
        found = all_behind(names, self._resolve)
        self._remember(random.sample(found, min(len(found), SEEDS_AT_A_TIME)))
        self._pause_s = min(LOOK_UP_S_MAX, 2 * self._pause_s)

    def pause_s(self) -> float:
        """Seconds to wait until the next look."""
        return self._pause_s


def in_turn(addresses: Iterable[Address]) -> list[Address]:
    """Sort addresses by number, so that 10.0.0.10 comes after 10.0.0.9; names come last."""

    def key(address: Address) -> tuple[int, int, str, int]:
        try:
            number = int(ipaddress.ip_address(address.host))
        except ValueError:
            return 1, 0, address.host, address.port
        return 0, number, "", address.port

    return sorted(set(addresses), key=key)


def join_or_found(
    me: Address,
    seeds: Sequence[Address],
    join: Callable[[Sequence[Address]], None],
    found: Callable[[], None],
    *,
    now_s: Callable[[], float] = time.monotonic,
    wait_s: Callable[[float], None] = time.sleep,
) -> None:
    """Join a ring as soon as possible; begin one if that still fails when it is this node's turn.

    ``join`` gets a few seeds at a time, in the order of their turns, because each silent seed takes
    time.

    Raises:
        ConfigError: ``join`` found a ring whose settings differ from this node's.
    """
    order = in_turn([me, *seeds])
    others = [address for address in order if address != me]
    until_s = now_s() + order.index(me) * TURN_S
    told = set()
    for first in itertools.count(0, SEEDS_AT_A_TIME):
        start = first % max(1, len(others))
        try:
            return join(others[start : start + SEEDS_AT_A_TIME])
        except ClusterError as error:
            if str(error) not in told:
                log.info("no ring yet: %s", error)
            told.add(str(error))
        if now_s() >= until_s:
            log.info("no other node is in a ring, so this node starts a new one")
            return found()
        wait_s(min(RETRY_S, max(0.0, until_s - now_s())))
    return None


CONNECT_TIMEOUT_S = 3.0

CONNECT_RETRY_S = 0.2
"""Pause before the next try: a node with too many connections closes new ones at once."""


def first_answer(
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
            message has all errors.
    """
    start_s = time.monotonic()
    silent_s_max = CLUSTER_SILENT_S if silent_s_max is None else silent_s_max
    busy = True
    problems: list[str] = []
    while busy and time.monotonic() - start_s < silent_s_max:
        problems, busy = [], False
        deadline_s = time.monotonic() + CONNECT_TIMEOUT_S
        for number, address in enumerate(addresses):
            share_s = (deadline_s - time.monotonic()) / (len(addresses) - number)
            try:
                about = peers.request(address, GetCluster(), Cluster, timeout_s=max(0.05, share_s))
            except ClusterError as error:
                problems.append(str(error))
                busy = busy or (isinstance(error, Unreachable) and error.connected)
                busy = busy or time.monotonic() - start_s < start_s_max
                continue
            return address, about
        if busy:
            time.sleep(CONNECT_RETRY_S)
    raise NoNodeError("; ".join(problems))
