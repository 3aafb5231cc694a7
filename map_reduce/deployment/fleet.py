"""Works on many hosts at once, shows their progress, and goes on without those that fail."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import msgspec

from map_reduce.deployment.agent import find_closed
from map_reduce.deployment.hosts import HostError, SshHost
from map_reduce.deployment.planning import HostFacts
from map_reduce.deployment.ssh import HostUnreachableError, SshConnection
from map_reduce.deployment.state import Deployment

HOSTS_AT_A_TIME = 64

LOGINS_AT_A_TIME = 8
"""A jump host drops connections if more than ten are logging in."""


class Fleet:
    """The connections of one command.

    Attributes:
        hosts: by name; each has its address once it has answered.
        facts: what the hosts that answered have told.
        failures: why the hosts that are left out cannot be used.
    """

    def __init__(
        self, deployment: Deployment, hosts: Iterable[SshHost], show: Callable[[str], None]
    ) -> None:
        self.hosts = {host.name: host for host in hosts}
        self.facts: dict[str, HostFacts] = {}
        self.failures: dict[str, HostError] = {}
        self._deployment = deployment
        self._show = show
        self._lock = threading.Lock()
        self._connections: dict[str, SshConnection] = {}

    @property
    def usable(self) -> list[str]:
        """The hosts that have not failed."""
        return [name for name in self.hosts if name not in self.failures]

    def connect(self) -> None:
        """Connect to all hosts, and learn their facts."""
        self.for_each(self.usable, self._connect, LOGINS_AT_A_TIME)

    def _connect(self, name: str) -> None:
        self.say(name, "connecting")
        self._connections[name] = SshConnection(self._deployment, name)
        told = self.request(
            name,
            "inspect",
            folder=self._deployment.folder,
            cluster_id=self._deployment.cluster_id,
            address=self.hosts[name].address,
        )
        self.facts[name] = msgspec.convert(told, HostFacts)
        self.hosts[name] = SshHost(name, self.facts[name].address)

    def request(self, name: str, request: str, files: Sequence[Path] = (), **arguments: Any) -> Any:
        return self._connections[name].request(request, files, **arguments)

    def for_each(
        self, names: Iterable[str], step: Callable[[str], None], at_a_time: int = HOSTS_AT_A_TIME
    ) -> None:
        """Run a step for several hosts at once. A HostError leaves out that host."""

        def attempt(name: str) -> None:
            try:
                step(name)
            except HostError as error:
                self.fail(name, error)

        pool = ThreadPoolExecutor(at_a_time)
        try:
            list(pool.map(attempt, names))
        finally:
            pool.shutdown(wait=False, cancel_futures=True)  # after Ctrl-C, close() ends the steps

    def is_lost(self, name: str) -> bool:
        """Whether a host of the cluster answers neither to ssh nor at the port of its node."""
        host = self.hosts[name]
        return (
            isinstance(self.failures.get(name), HostUnreachableError)
            and host in self._deployment.hosts
            and bool(find_closed([(host.address, self._deployment.port)]))
        )

    def fail(self, name: str, error: HostError) -> None:
        """Leave out a host, and say why."""
        if isinstance(error, HostUnreachableError) and self.hosts[name] in self._deployment.hosts:
            error = HostUnreachableError(f"{error}; if it is gone, run map-reduce down {name}")
        self.failures[name] = error
        self.say(name, f"FAILED: {error}")

    def say(self, name: str, text: str) -> None:
        """Show a line about a host. Its text cannot control the terminal."""
        printable = "".join(sign if sign.isprintable() else "?" for sign in text)
        with self._lock:
            self._show(f"{name:{max(map(len, self.hosts))}}  {printable}")

    def close(self) -> None:
        for connection in list(self._connections.values()):
            connection.close()
