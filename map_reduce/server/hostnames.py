"""Resolves the host names in a node's configuration.

In a container service, a DNS name can take a while to appear, and can resolve to many nodes. A
*seed* is the address or host name of a node through which another node joins the ring.
"""

from __future__ import annotations

import itertools
import logging
import random
import socket
import time
from collections.abc import Callable, Iterable, Sequence

from map_reduce.dht.transport.resolver import Resolver, is_ip_address, is_own_address
from map_reduce.errors import ConfigError
from map_reduce.messages.identifiers import Address

log = logging.getLogger(__name__)

NAME_WAIT_S_MAX = 60.0
"""How long to wait for a host name to become resolvable.

A new container's name can take seconds to appear, and failed lookups are cached for 30 seconds.
"""

NAME_RETRY_S = 1.0
SEEDS_AT_A_TIME = 4

LOOK_UP_S_MIN, LOOK_UP_S_MAX = 2.0, 60.0
"""Minimum and maximum interval between lookups of the seeds' host names."""

RESPONSE_S_MAX = 1.0

AUTO = "auto"
"""Special host value that stands for the IP address of this machine's host name."""

Resolve = Callable[[str], Sequence[str]]


def resolve_host(host: str) -> Sequence[str]:
    """Return a host's sorted IP addresses. An IP address resolves to itself. Raises OSError."""
    resolved = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    return sorted({str(sockaddr[0]) for *_, sockaddr in resolved})


def resolve_own_host(host: str, resolve: Resolve = resolve_host) -> Sequence[str]:
    """Return the IP addresses of a host name that belong to this machine.

    An IP address resolves to itself. After a pod has moved, DNS servers can keep returning its old
    address for a while.

    Raises:
        OSError: the name does not resolve, or resolves only to other machines.
    """
    resolved = resolve(host)
    own = [address for address in resolved if address == host or is_own_address(address)]
    if not own:
        raise OSError(f"none on this machine: it resolves to {' and '.join(resolved)}")
    return own


def own_host(host: str, resolve: Resolve = resolve_host) -> str:
    """Return the host to listen on, replacing ``auto`` with this machine's IP address.

    Raises:
        ConfigError: this machine's host name has no address that other machines can reach.
    """
    if host != AUTO:
        return host
    name = socket.gethostname()
    try:
        resolved = [a for a in resolve(name) if not Address(a, 0).is_loopback]
    except OSError as error:
        raise ConfigError(f"MR_HOST=auto: cannot resolve host {name!r} ({error})") from error
    if not resolved:
        raise ConfigError(
            f"MR_HOST=auto: the name {name!r} is known only on this machine; set the address at "
            "which the other nodes reach it"
        )
    return resolved[0]


def wait_until_resolvable(
    hosts: Iterable[str],
    resolve: Resolve = resolve_host,
    *,
    now_s: Callable[[], float] = time.monotonic,
    wait_s: Callable[[float], None] = time.sleep,
) -> None:
    """Wait until at least one of the host names can be resolved.

    Raises:
        ConfigError: none of the names could be resolved within ``NAME_WAIT_S_MAX``.
    """
    names = list(hosts)
    until_s = now_s() + NAME_WAIT_S_MAX
    for tries in itertools.count(1):
        problems = []
        for name in names:
            try:
                resolve(name)
            except OSError as error:
                problems.append(f"the name {name!r} has no address ({error.strerror or error})")
            else:
                return
        summary = "; ".join(problems)
        if now_s() >= until_s:
            raise ConfigError(
                f"{summary}, even after {NAME_WAIT_S_MAX:g} s; correct the name, or use an address"
            )
        if tries == 1:
            log.warning("%s; trying again for up to %g s", summary, NAME_WAIT_S_MAX)
        wait_s(NAME_RETRY_S)


def expand_seeds(seeds: Sequence[Address], resolve: Resolve = resolve_host) -> list[Address]:
    """Expand each seed whose host name resolves to several IP addresses.

    The IP addresses are inserted before the seed, which stays in the list. A name that cannot be
    resolved is kept unchanged, because the other seeds may be sufficient.
    """
    resolved: dict[Address, None] = {}
    for seed in seeds:
        try:
            hosts = resolve(seed.host)
        except OSError as error:
            log.info("cannot resolve host %r yet: %s", seed.host, error)
            hosts = ()
        resolved.update((Address(host, seed.port), None) for host in hosts if len(hosts) > 1)
        resolved[seed] = None
    return list(resolved)


def _resolve_with_timeout(resolver: Resolver) -> Resolve:
    """Return a resolve function that fails if the DNS server does not respond within a second."""
    return lambda host: sorted(resolver.addresses(host, time.monotonic() + RESPONSE_S_MAX))


class SeedResolver:
    """Periodically resolves the seeds' host names again, so that separate rings find each other.

    At startup, a name may not resolve to all nodes yet. Also, a node that is itself behind the name
    reaches only itself through it. A ring that formed separately is therefore found through the IP
    addresses of its nodes.

    Args:
        seeds: the node's seeds. Those that are IP addresses are ignored.
        remember: called with a sample of the resolved addresses.
    """

    def __init__(
        self,
        seeds: Iterable[Address],
        remember: Callable[[Sequence[Address]], None],
        resolve: Resolve | None = None,
    ) -> None:
        self.names = [seed for seed in seeds if not is_ip_address(seed.host)]
        self._remember = remember
        self._resolve = resolve or _resolve_with_timeout(Resolver())
        self._pause_s = LOOK_UP_S_MIN

    def step(self) -> None:
        """Resolve a few random host names, and pass some of their addresses to ``remember``."""
        names = random.sample(self.names, min(len(self.names), SEEDS_AT_A_TIME))
        resolved = expand_seeds(names, self._resolve)
        self._remember(random.sample(resolved, min(len(resolved), SEEDS_AT_A_TIME)))
        self._pause_s = min(LOOK_UP_S_MAX, 2 * self._pause_s)

    def pause_s(self) -> float:
        """Return the number of seconds until the next lookup."""
        return self._pause_s
