"""Run clusters of real containers with the scripts that users start them with."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from map_reduce.client.cluster.ring_formatting import format_ring_report
from map_reduce.client.cluster.ring_report import RingReport, collect_ring_report
from map_reduce.dht.transport.pyro import PyroTransport
from map_reduce.errors import ClusterError
from map_reduce.messages.identifiers import Address
from map_reduce.server.tokens import credentials
from map_reduce.session.cluster import Session, connect
from map_reduce.session.node_process import program_command

ROOT = Path(__file__).resolve().parents[2]
DOCKER = os.environ.get("DOCKER", "docker")
PORT = 9000
COMMAND_S_MAX = 300.0
SCRIPT_S_MAX = 300.0
POLL_S = 0.1


def docker(*arguments: str, check: bool = True) -> str:
    """Return the output of ``docker``. Raises AssertionError if it fails, unless ``check`` is
    false."""
    done = subprocess.run(
        [DOCKER, *arguments], capture_output=True, text=True, timeout=COMMAND_S_MAX, check=False
    )
    if check and done.returncode:
        raise AssertionError(f"docker {' '.join(arguments)}: {done.stderr}")
    return done.stdout.strip()


def has_engine() -> bool:
    if shutil.which(DOCKER) is None:
        return False
    done = subprocess.run([DOCKER, "version"], capture_output=True, timeout=30, check=False)
    return done.returncode == 0


@dataclass(frozen=True)
class Container:
    """A node's container: its name, address and network."""

    name: str
    host: str
    network: str

    @property
    def address(self) -> Address:
        return Address(self.host, PORT)


class Cluster:
    """A cluster that ``scripts/batch_run`` starts, with its state in its own folder.

    Args:
        image, network: the names of the image and the network.
        settings: more environment variables for the scripts, such as ``MR_…`` settings of the
            nodes.
    """

    def __init__(
        self, name: str, folder: Path, *, image: str, network: str, **settings: str
    ) -> None:
        self.name = name
        self.network = network
        self.environ = {
            **os.environ,
            "XDG_STATE_HOME": str(folder),
            "MR_IMAGE": image,
            "MR_NETWORK": network,
            "VENV": os.environ.get("VENV", ".venv"),
            **settings,
        }
        self.certs = folder / "map-reduce" / "containers" / name / "client"
        self.file = folder / "map-reduce" / "cluster.json"

    def script(self, script: str, *arguments: str, check: bool = True) -> str:
        """Return all output of a script. Raises AssertionError as :func:`docker`."""
        done = subprocess.run(
            [str(ROOT / "scripts" / script), *arguments],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env=self.environ,
            cwd=ROOT,
            timeout=SCRIPT_S_MAX,
            check=False,
        )
        if check and done.returncode:
            raise AssertionError(f"{script} {' '.join(arguments)}: {done.stdout}")
        return done.stdout

    def start(self, nodes: int, *options: str) -> str:
        return self.script("batch_run", self.name, str(nodes), "--no-build", *options)

    def end(self) -> None:
        self.script("batch_kill", self.name, "--now", "--volumes")

    def command(self, *arguments: str, check: bool = True) -> str:
        """Run ``map-reduce …`` on this machine. Raises AssertionError as :func:`docker`."""
        done = subprocess.run(
            [*program_command(), *arguments],
            capture_output=True,
            text=True,
            env=self.environ,
            timeout=COMMAND_S_MAX,
            check=False,
        )
        if check and done.returncode:
            raise AssertionError(f"map-reduce {' '.join(arguments)}: {done.stderr}")
        return done.stdout

    def client(
        self, program: str, *arguments: str, inside: bool, output: int, errors: int
    ) -> subprocess.Popen[bytes]:
        """Start a client program of the clone, on this machine or in a container."""
        script = str(ROOT / "scripts" / "run_client")
        start = [script, self.name] if inside else [sys.executable]
        return subprocess.Popen(
            [*start, program, *arguments],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=errors,
            env=self.environ,
            cwd=ROOT,
            start_new_session=True,
        )

    def container(self, number: int) -> str:
        return f"map-reduce-{self.name}-{number}"

    def containers(self, *filters: str) -> list[str]:
        """Return the names of all containers, or of those that match filters such as
        ``status=running``."""
        all_filters = [f"label=map-reduce.cluster={self.name}", *filters]
        options = [option for label in all_filters for option in ("--filter", label)]
        return sorted(docker("ps", "--all", *options, "--format", "{{.Names}}").split())

    def inspect(self, name: str) -> Container:
        """Return a container that is running and on the network."""
        where = f'{{{{(index .NetworkSettings.Networks "{self.network}").IPAddress}}}}'
        return Container(name, docker("inspect", "--format", where, name), self.network)

    def address(self, number: int) -> str:
        return str(self.inspect(self.container(number)).address)

    def access(self, addresses: Sequence[Address]) -> Session:
        """Return a client's access to the cluster; the caller closes it. Raises NoNodeError."""
        transport = PyroTransport(credentials(self.certs))
        try:
            return connect(addresses, transport)
        except BaseException:
            transport.close()
            raise

    def report(self, addresses: Sequence[Address]) -> RingReport:
        """Ask all nodes for the state of the ring. Raises NoNodeError, ClusterError."""
        access = self.access(addresses)
        try:
            return collect_ring_report(access, addresses)
        finally:
            access.close()

    def await_whole(self, nodes: int) -> None:
        """Return when the ring is whole and has this many nodes."""
        addresses = [self.address(n + 1) for n in range(len(self.containers()))]
        self.command("use", *addresses, "--certs", str(self.certs), "--nodes", str(nodes))

    def await_copies(self, addresses: Sequence[Address], within_s: float) -> None:
        """Return when the ring consists of exactly these nodes, no block lacks copies, and no
        record lacks members. Raises ClusterError, with the problem, if this takes too long."""
        until_s, never = time.monotonic() + within_s, threading.Event()
        while True:
            last = "nobody answered"
            try:
                report = self.report(addresses)
            except ClusterError as error:
                last = str(error)
            else:
                if has_copies(report, addresses):
                    return
                last = format_ring_report(report)
            if time.monotonic() > until_s:
                raise ClusterError(f"not within {within_s:g} s: all copies are made\n{last}")
            never.wait(POLL_S)


def has_copies(report: RingReport, addresses: Sequence[Address]) -> bool:
    """Whether the ring is whole, consists of exactly these nodes, and lacks no copies."""
    blocks, records = report.health, report.records
    missing = (blocks.short, blocks.problems, records.short, records.problems)
    members = {member.address for member in report.census.ring()}
    return report.whole and not any(missing) and members == set(addresses)


def wait_until(description: str, condition: Callable[[], bool], within_s: float = 60.0) -> None:
    """Wait until ``is_so`` returns true. Raises AssertionError after ``within_s``, with
    ``what``."""
    until_s, never = time.monotonic() + within_s, threading.Event()
    while not condition():
        assert time.monotonic() < until_s, f"{description}: not within {within_s:g} s"
        never.wait(POLL_S)
