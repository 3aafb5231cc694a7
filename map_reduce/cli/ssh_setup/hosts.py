"""Parses hosts and their flags from the command line or from a hosts file."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable

import msgspec

from map_reduce.errors import ConfigError, MapReduceError

# The ssh configuration can substitute names into shell commands (%h and %r in ProxyCommand), so
# only characters without a special meaning in a shell are allowed.
_DESTINATION = re.compile(r"(\w[\w.@-]*@)?[\w:][\w.:-]*", re.ASCII)
_ADDRESS = re.compile(r"[\w:][\w.:-]*", re.ASCII)

HOST_FLAGS = ("--python", "--init")
"""Flags that apply only to the hosts with which they are given."""


class HostError(MapReduceError):
    """A host cannot be used. The message explains the cause and the fix."""


class SshHost(msgspec.Struct, frozen=True):
    """A machine that runs one node.

    Attributes:
        name: the ssh destination, such as ``alice@a``.
        address: the address at which nodes and clients reach the host, or "" until it is known.
        python: the Python executable, "" to search for one, or None if the flag was not given.
        init: a shell command to run before Python, "" for none, or None if the flag was not given.
        node_folder: the name of the node's folder on the host, or "" until it is known.
        follows_ssh: whether the address is the one that ssh connected to. If the host loses such
            an address, its node moves to the address that ssh then connects to.
    """

    name: str
    address: str = ""
    python: str | None = None
    init: str | None = None
    node_folder: str = ""
    follows_ssh: bool = False

    def with_flags(self, python: str | None = None, init: str | None = None) -> SshHost:
        """Return a copy of this host with the flags that are not None. Raises ConfigError."""
        for flag, value in zip(HOST_FLAGS, (python, init), strict=True):
            if value and not value.replace("\t", " ").isprintable():
                raise ConfigError(f"{flag} of {self.name} must be one line of printable text")
        return msgspec.structs.replace(
            self,
            python=self.python if python is None else python,
            init=self.init if init is None else init,
        )


def parse_host(text: str) -> SshHost:
    """Parse ``[USER@]HOST[=ADDRESS]``. Raises ConfigError if it is invalid."""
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
    """Parse lines of hosts and their flags, with shell quoting and ``#`` comments.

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
            # A word after a flag is more likely part of an unquoted value than a host.
            if flags:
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
    """Merge two lists of hosts by name. Known hosts come first, and the latest values win.

    Raises:
        ConfigError: ``named`` has two addresses for one host.
    """
    merged = {host.name: host for host in known}
    addresses = dict[str, str]()
    for host in named:
        earlier = merged.get(host.name, host)
        if host.address:
            if addresses.setdefault(host.name, host.address) != host.address:
                raise ConfigError(
                    f"{host.name} has two addresses, {addresses[host.name]} and {host.address}; "
                    "list each host once"
                )
            earlier = msgspec.structs.replace(earlier, address=host.address, follows_ssh=False)
        merged[host.name] = earlier.with_flags(host.python, host.init)
    return [*merged.values()]
