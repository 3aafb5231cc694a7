"""Reads hosts and their flags, as users write them on the command line or in a file."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable

import msgspec

from map_reduce.errors import ConfigError, MapReduceError

# The configuration of ssh can put names into shell commands (%h and %r in ProxyCommand), so only
# characters that mean nothing to a shell are allowed.
_DESTINATION = re.compile(r"(\w[\w.@-]*@)?[\w:][\w.:-]*", re.ASCII)
_ADDRESS = re.compile(r"[\w:][\w.:-]*", re.ASCII)

HOST_FLAGS = ("--python", "--init")
"""These belong to the hosts that they are given with."""


class HostError(MapReduceError):
    """One host cannot be used. The message says why, and what to do."""


class SshHost(msgspec.Struct, frozen=True):
    """A machine that runs one node.

    Attributes:
        name: what ssh is given, such as ``alice@a``.
        address: where nodes and clients reach it; "" until the host has told.
        python: its program; "": look for it. None: the flag was not given.
        init: a line of shell that runs before Python; "": none. None: the flag was not given.
    """

    name: str
    address: str = ""
    python: str | None = None
    init: str | None = None

    def with_flags(self, python: str | None = None, init: str | None = None) -> SshHost:
        """Return this host with those flags that are given. Raises ConfigError."""
        for flag, value in zip(HOST_FLAGS, (python, init), strict=True):
            if value and not value.replace("\t", " ").isprintable():
                raise ConfigError(f"{flag} of {self.name} must be one line of printable text")
        return msgspec.structs.replace(
            self,
            python=self.python if python is None else python,
            init=self.init if init is None else init,
        )


def parse_host(text: str) -> SshHost:
    """Read ``[USER@]HOST[=ADDRESS]``. Raises ConfigError."""
    name, has_address, address = text.partition("=")
    if not _DESTINATION.fullmatch(name) or (has_address and not _ADDRESS.fullmatch(address)):
        raise ConfigError(
            f"{text!r} is not a host; write HOST, USER@HOST or USER@HOST=ADDRESS, with letters, "
            "digits, '.', '_' and '-'; for a file of hosts, use --hosts FILE"
        )
    if any(part.count(":") == 1 for part in (name, address)):
        raise ConfigError(
            f"{text!r} has a port; set the ssh port in ~/.ssh/config, and the nodes' port "
            "with --port"
        )
    return SshHost(name, address)


def parse_hosts_file(text: str) -> list[SshHost]:
    """Read lines of hosts and their flags, quoted as in a shell; ``#`` begins a comment.

    Raises:
        ConfigError: a line is invalid.
    """
    hosts = []
    for number, line in enumerate(text.splitlines(), 1):
        try:
            hosts += _parse_line(line)
        except (ConfigError, ValueError) as error:
            raise ConfigError(f"line {number} of the hosts file: {error}") from error
    return hosts


def _parse_line(line: str) -> list[SshHost]:
    hosts = list[SshHost]()
    flags = dict[str, str]()
    words = iter(shlex.split(line, comments=True))
    for word in words:
        flag, has_value, attached = word.partition("=")
        if not flag.startswith("-"):
            if flags:  # more likely a word of an unquoted value than a host
                raise ConfigError("write the hosts first, and quote a value that has spaces")
            hosts.append(parse_host(word))
            continue
        value = attached if has_value else next(words, None)
        if flag not in HOST_FLAGS or value is None or not hosts:
            raise ConfigError(
                "expected HOST, optionally followed by --python PROGRAM and --init 'LINE'"
            )
        flags[flag.removeprefix("--")] = value
    return [host.with_flags(**flags) for host in hosts]


def merge_hosts(known: Iterable[SshHost], named: Iterable[SshHost]) -> list[SshHost]:
    """Return each host once, the known ones first, with the flags that it was given last.

    Raises:
        ConfigError: a host is given another address than it has.
    """
    merged = {host.name: host for host in known}
    for host in named:
        earlier = merged.get(host.name, host)
        if earlier.address and host.address not in ("", earlier.address):
            raise ConfigError(
                f"{host.name} has the address {earlier.address}; to change it, first remove the "
                f"host with map-reduce down {host.name}"
            )
        earlier = msgspec.structs.replace(earlier, address=earlier.address or host.address)
        merged[host.name] = earlier.with_flags(host.python, host.init)
    return [*merged.values()]
