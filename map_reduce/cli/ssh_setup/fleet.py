"""Runs steps on many hosts concurrently, shows their progress, and skips hosts that fail."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path, PurePosixPath
from typing import Any

import msgspec

from map_reduce.cli.ssh_setup.hosts import HostError, SshHost
from map_reduce.cli.ssh_setup.planning import HostFacts
from map_reduce.cli.ssh_setup.route import find_listening_hosts
from map_reduce.cli.ssh_setup.ssh import HostUnreachableError, SshConnection
from map_reduce.cli.ssh_setup.state import Deployment
from map_reduce.util.ssh import make_printable

CONCURRENT_HOSTS_MAX = 64

CONCURRENT_LOGINS_MAX = 8
"""Maximum number of concurrent ssh logins. A jump host drops connections beyond ten."""


class Fleet:
    """The ssh connections and host states of one ``up`` or ``down`` command.

    Attributes:
        hosts: the hosts by name. A host's address is filled in when it has responded.
        facts: the information that each responding host has reported.
        failures: the error for each host that cannot be used.
        running: the names of the hosts whose nodes are running, even if the ssh login fails.
    """

    def __init__(
        self, deployment: Deployment, hosts: Iterable[SshHost], show: Callable[[str], None]
    ) -> None:
        self.hosts = {host.name: host for host in hosts}
        self.facts: dict[str, HostFacts] = {}
        self.failures: dict[str, HostError] = {}
        self.running: set[str] = set()
        self._deployment = deployment
        self._saved = {host.name: host for host in deployment.hosts}
        self._show = show
        self._lock = threading.Lock()
        self._connections: dict[str, SshConnection] = {}
        self._is_closed = False

    @property
    def usable_hosts(self) -> list[str]:
        """The names of the hosts that have not failed."""
        return [name for name in self.hosts if name not in self.failures]

    def connect(self) -> None:
        """Connect to all hosts, and collect their ``HostFacts``."""
        self.for_each(self.usable_hosts, self._connect, CONCURRENT_LOGINS_MAX)
        self.running = {name for name, facts in self.facts.items() if facts.running}
        failed = [host for host in self._deployment.hosts if host.name in self.failures]
        listening = find_listening_hosts(self._deployment, failed, self.failures)
        self.running |= {host.name for host in listening}

    def _connect(self, name: str) -> None:
        self.report_progress(name, "connecting")
        facts = self.log_in(self.hosts[name])
        if name in self._saved and (earlier := self._saved[name].address) != facts.address:
            self.report_progress(name, f"has moved from {earlier} to {facts.address}")
            # A node that still runs at the old address is unreachable, so it counts as stopped.
            facts = msgspec.structs.replace(facts, running=None)
        self.facts[name] = facts
        self.hosts[name] = msgspec.structs.replace(
            self.hosts[name],
            address=facts.address,
            node_folder=PurePosixPath(facts.folder).name,
            follows_ssh=facts.is_ssh_address,
        )

    def log_in(self, host: SshHost) -> HostFacts:
        """Start the agent on a host, and return the host's facts. Raises HostError."""
        name = host.name
        with self._lock:
            if self._is_closed:
                raise HostError("the command was interrupted")
            if earlier := self._connections.get(name):
                earlier.close()
            self._connections[name] = SshConnection(self._deployment, host)
        reply = self.request(
            name,
            "inspect",
            name=name,
            folder=self._deployment.folder,
            cluster_id=self._deployment.cluster_id,
            address=host.address,
            port=self._deployment.port,
            follows_ssh=host.follows_ssh,
            node_folder=self._saved.get(name, host).node_folder,
            other_folders=[other.node_folder for other in self._saved.values()],
        )
        return msgspec.convert(reply, HostFacts)

    def request(
        self, name: str, request: str, files: Sequence[Path] = (), /, **arguments: Any
    ) -> Any:
        return self._connections[name].request(request, files, **arguments)

    def for_each(
        self,
        names: Iterable[str],
        step: Callable[[str], None],
        at_a_time: int = CONCURRENT_HOSTS_MAX,
    ) -> None:
        """Run a step for several hosts concurrently. A HostError marks that host as failed."""

        def attempt(name: str) -> None:
            try:
                step(name)
            except HostError as error:
                self.fail(name, error)

        pool = ThreadPoolExecutor(at_a_time)
        try:
            list(pool.map(attempt, names))
        finally:
            # Do not wait after Ctrl-C, because close() aborts the steps that are still running.
            pool.shutdown(wait=False, cancel_futures=True)

    def is_lost(self, name: str) -> bool:
        """Return whether a known host is unreachable both over ssh and on its node's port."""
        return (
            isinstance(self.failures.get(name), HostUnreachableError)
            and any(host.name == name for host in self._deployment.hosts)
            and name not in self.running
        )

    def fail(self, name: str, error: HostError) -> None:
        """Mark a host as failed, and show the reason."""
        self.failures[name] = error
        self.report_progress(name, f"FAILED: {error}")

    def describe_failures(self) -> list[str]:
        """Return one message for each distinct failure, with the names of the affected hosts."""
        names: dict[str, list[str]] = {}
        for name in filter(self.failures.__contains__, self.hosts):
            text = make_printable(str(self.failures[name]))
            if self.is_lost(name):
                text += f"; if it is gone, run map-reduce down {name}"
            elif name in self.running:
                text += "; its node still runs as before"
            names.setdefault(text, []).append(name)
        return [f"{', '.join(same)}: {text}" for text, same in names.items()]

    def report_progress(self, name: str, text: str) -> None:
        """Show a progress message, prefixed with the host's name."""
        with self._lock:
            # After close(), steps fail only because they were interrupted, so nothing is shown.
            if not self._is_closed:
                self._show(f"{name:{max(map(len, self.hosts))}}  {make_printable(text)}")

    def close(self) -> None:
        with self._lock:
            self._is_closed = True
        for connection in self._connections.values():
            connection.close()
