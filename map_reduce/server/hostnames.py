"""Resolves the host names with which a node is started.

In a container service, a name can appear late and can stand for many nodes. A *seed* is the address
or name of a node that another node joins.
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

NAME_S_MAX = 60.0
"""The name of a new container can take seconds to appear, and failed lookups are cached for 30
s."""

NAME_RETRY_S = 1.0
SEEDS_AT_A_TIME = 4

LOOK_UP_S_MIN, LOOK_UP_S_MAX = 2.0, 60.0
"""Between two lookups of the seeds' names."""

ANSWER_S_MAX = 1.0

AUTO = "auto"
"""Used instead of a host: the address of this machine's own name."""

Resolve = Callable[[str], Sequence[str]]


def resolve_host(host: str) -> Sequence[str]:
    """Return the addresses of a name, in a fixed order; an address returns itself. Raises
    OSError."""
    resolved = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    return sorted({str(sockaddr[0]) for *_, sockaddr in resolved})


def resolve_own_host(host: str, resolve: Resolve = resolve_host) -> Sequence[str]:
    """Return those addresses of a name that this machine has; an address returns itself.

    After a pod has moved, name servers can still return its former address for a while.

    Raises:
        OSError: the name has no address, or only addresses of other machines.
    """
    resolved = resolve(host)
    own = [address for address in resolved if address == host or is_own_address(address)]
    if not own:
        raise OSError(f"none on this machine: it resolves to {' and '.join(resolved)}")
    return own


def own_host(host: str, resolve: Resolve = resolve_host) -> str:
    """Return the host to listen on: ``host`` itself, or the address that ``auto`` stands for.

    Raises:
        ConfigError: this machine's name has no address that other machines can reach.
    """
    if host != AUTO:
        return host
    name = socket.gethostname()
    try:
        resolved = [a for a in resolve(name) if not Address(a, 0).is_loopback]
    except OSError as error:
        raise ConfigError(f"MR_HOST=auto: the name {name!r} has no address ({error})") from error
    if not resolved:
        raise ConfigError(
            f"MR_HOST=auto: the name {name!r} is known only on this machine; set the address at "
            "which the other nodes reach it"
        )
    return resolved[0]


def await_name(
    hosts: Iterable[str],
    resolve: Resolve = resolve_host,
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
        summary = "; ".join(problems)
        if now_s() >= until_s:
            raise ConfigError(
                f"{summary}, even after {NAME_S_MAX:g} s; correct the name, or use an address"
            )
        if tries == 1:
            log.warning("%s; trying again for up to %g s", summary, NAME_S_MAX)
        wait_s(NAME_RETRY_S)


def expand_seeds(seeds: Sequence[Address], resolve: Resolve = resolve_host) -> list[Address]:
    """Return the seeds, with each name that has several addresses preceded by these addresses.

    A name that cannot be looked up stays as it is: the other seeds can be enough.
    """
    resolved: dict[Address, None] = {}
    for seed in seeds:
        try:
            hosts = resolve(seed.host)
        except OSError as error:
            log.info("the name %r has no address yet: %s", seed.host, error)
            hosts = ()
        resolved.update((Address(host, seed.port), None) for host in hosts if len(hosts) > 1)
        resolved[seed] = None
    return list(resolved)


def _resolve_with_timeout(resolver: Resolver) -> Resolve:
    """Return a function that resolves names, and fails if the name server is silent for a
    second."""
    return lambda host: sorted(resolver.addresses(host, time.monotonic() + ANSWER_S_MAX))


class SeedResolver:
    """Looks up the names of seeds again from time to time.

    At the start a name can lack nodes, and a node that is behind the name itself reaches only
    itself by it. So a ring that began apart is found by the addresses of its nodes.

    Args:
        seeds: only those with host names are used.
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
        self._resolve = resolve or _resolve_with_timeout(Resolver())
        self._pause_s = LOOK_UP_S_MIN

    def step(self) -> None:
        """Look up some of the names, and remember some nodes behind them."""
        names = random.sample(self.names, min(len(self.names), SEEDS_AT_A_TIME))
        resolved = expand_seeds(names, self._resolve)
        self._remember(random.sample(resolved, min(len(resolved), SEEDS_AT_A_TIME)))
        self._pause_s = min(LOOK_UP_S_MAX, 2 * self._pause_s)

    def pause_s(self) -> float:
        """Seconds to wait until the next lookup."""
        return self._pause_s
