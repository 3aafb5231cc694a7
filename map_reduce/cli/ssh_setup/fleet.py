"""Works on many hosts at once, shows their progress, and goes on without those that fail."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import msgspec

from map_reduce.cli.ssh_setup.hosts import HostError, SshHost
from map_reduce.cli.ssh_setup.planning import HostFacts
from map_reduce.cli.ssh_setup.route import find_listening
from map_reduce.cli.ssh_setup.ssh import HostUnreachableError, SshConnection
from map_reduce.cli.ssh_setup.state import Deployment
from map_reduce.util.ssh import make_printable

HOSTS_AT_A_TIME = 64

LOGINS_AT_A_TIME = 8
"""A jump host drops connections if more than ten are logging in."""


class Fleet:
    """The connections of one command.

    Attributes:
        hosts: by name; each has its address once it has answered.
        facts: what the hosts that answered have told.
        failures: why the hosts that are left out cannot be used.
        running: the hosts whose nodes run, even if ssh cannot log in there.
    """

    def __init__(
        self, deployment: Deployment, hosts: Iterable[SshHost], show: Callable[[str], None]
    ) -> None:
        self.hosts = {host.name: host for host in hosts}
        self.facts: dict[str, HostFacts] = {}
        self.failures: dict[str, HostError] = {}
        self.running: set[str] = set()
        self._deployment = deployment
        self._show = show
        self._lock = threading.Lock()
        self._connections: dict[str, SshConnection] = {}
        self._is_closed = False

    @property
    def usable(self) -> list[str]:
        """The hosts that have not failed."""
        return [name for name in self.hosts if name not in self.failures]

    def connect(self) -> None:
        """Connect to all hosts, and learn their facts."""
        self.for_each(self.usable, self._connect, LOGINS_AT_A_TIME)
        self.running = {name for name, facts in self.facts.items() if facts.running}
        failed = [host for host in self._deployment.hosts if host.name in self.failures]
        listening = find_listening(self._deployment, failed, self.failures)
        self.running |= {host.name for host in listening}

    def _connect(self, name: str) -> None:
        self.say(name, "connecting")
        facts = self.facts[name] = self.log_in(self.hosts[name])
        self.hosts[name] = msgspec.structs.replace(self.hosts[name], address=facts.address)

    def log_in(self, host: SshHost) -> HostFacts:
        """Start the agent that answers further requests to this host. Raises HostError."""
        name = host.name
        with self._lock:
            if self._is_closed:
                raise HostError("the command was interrupted")
            if earlier := self._connections.get(name):
                earlier.close()
            self._connections[name] = SshConnection(self._deployment, host)
        told = self.request(
            name,
            "inspect",
            name=name,
            folder=self._deployment.folder,
            cluster_id=self._deployment.cluster_id,
            address=host.address,
            port=self._deployment.port,
        )
        return msgspec.convert(told, HostFacts)

    def request(
        self, name: str, request: str, files: Sequence[Path] = (), /, **arguments: Any
    ) -> Any:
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
        return (
            isinstance(self.failures.get(name), HostUnreachableError)
            and any(host.name == name for host in self._deployment.hosts)
            and name not in self.running
        )

    def fail(self, name: str, error: HostError) -> None:
        """Leave out a host, and say why."""
        self.failures[name] = error
        self.say(name, f"FAILED: {error}")

    def describe_failures(self) -> list[str]:
        """Return a message for each failure, with the names of all hosts that have it."""
        names: dict[str, list[str]] = {}
        for name in filter(self.failures.__contains__, self.hosts):
            text = make_printable(str(self.failures[name]))
            if self.is_lost(name):
                text += f"; if it is gone, run map-reduce down {name}"
            elif name in self.running:
                text += "; its node still runs as before"
            names.setdefault(text, []).append(name)
        return [f"{', '.join(same)}: {text}" for text, same in names.items()]

    def say(self, name: str, text: str) -> None:
        """Show a line about a host."""
        with self._lock:
            if not self._is_closed:  # else the step has failed because it was interrupted
                self._show(f"{name:{max(map(len, self.hosts))}}  {make_printable(text)}")

    def close(self) -> None:
        with self._lock:
            self._is_closed = True
        for connection in self._connections.values():
            connection.close()
