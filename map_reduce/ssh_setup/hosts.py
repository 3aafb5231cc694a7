"""Reads the names of hosts, as users write them on the command line or in a file."""

from __future__ import annotations

import re
from collections.abc import Iterable

import msgspec

from map_reduce.errors import ConfigError, MapReduceError

# The configuration of ssh can put names into shell commands (%h and %r in ProxyCommand), so only
# characters that mean nothing to a shell are allowed.
_DESTINATION = re.compile(r"(\w[\w.@-]*@)?[\w:][\w.:-]*", re.ASCII)
_ADDRESS = re.compile(r"[\w:][\w.:-]*", re.ASCII)


class HostError(MapReduceError):
    """One host cannot be used. The message says why, and what to do."""


class SshHost(msgspec.Struct, frozen=True):
    """A machine that runs one node.

    Attributes:
        name: what ssh is given, such as ``alice@a``.
        address: where nodes and clients reach it; "" until the host has told.
    """

    name: str
    address: str = ""


def parse_host(text: str) -> SshHost:
    """Read ``[USER@]HOST[=ADDRESS]``. Raises ConfigError."""
    name, has_address, address = text.partition("=")
    if not _DESTINATION.fullmatch(name) or (has_address and not _ADDRESS.fullmatch(address)):
        raise ConfigError(
            f"{text!r} is not a host; write HOST, USER@HOST or USER@HOST=ADDRESS, with letters, "
            "digits, '.', '_' and '-'; for a file of hosts, write --hosts FILE"
        )
    if any(part.count(":") == 1 for part in (name, address)):
        raise ConfigError(
            f"{text!r} has a port; set the port of ssh in ~/.ssh/config, and that of the nodes "
            "with --port"
        )
    return SshHost(name, address)


def parse_hosts_file(text: str) -> list[SshHost]:
    """Read hosts that are separated by white space; ``#`` begins a comment. Raises ConfigError."""
    return [
        parse_host(word) for line in text.splitlines() for word in line.partition("#")[0].split()
    ]


def merge_hosts(known: Iterable[SshHost], named: Iterable[SshHost]) -> list[SshHost]:
    """Return each host once, the known ones first.

    Raises:
        ConfigError: a host is given another address than it has.
    """
    merged = {host.name: host for host in known}
    for host in named:
        earlier = merged.get(host.name)
        if earlier is None or not earlier.address:
            merged[host.name] = host
        elif host.address not in ("", earlier.address):
            raise ConfigError(
                f"{host.name} has the address {earlier.address}; to change it, first remove the "
                f"host with map-reduce down {host.name}"
            )
    return [*merged.values()]
