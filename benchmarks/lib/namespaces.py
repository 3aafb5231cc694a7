"""Make a small network inside this machine: namespaces behind a switch, with slow links.

    client ──┐
    node 1 ──┤ switch (a bridge in a namespace of its own)
    node 2 ──┘

The network has no connection to anything else. It needs root, ``ip`` and ``tc``.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
from collections.abc import Iterator, Sequence

SUBNET = "10.213.7"
COMMAND_S_MAX = 30.0
QUEUE_MS_MAX = 50
"""How long a packet waits at a slow link before it is dropped, as at a small switch."""

BURST_S = 0.001
BURST_BYTES_MIN = 16 * 1024


def run_tool(*command: str) -> str:
    """Return the output of a program. Raises RuntimeError, with its error message, if it fails."""
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=COMMAND_S_MAX, check=False
    )
    if done.returncode:
        raise RuntimeError(f"{' '.join(command)}: {done.stderr.strip()}")
    return done.stdout


class Host:
    """A namespace: its name, and its address in the network."""

    def __init__(self, prefix: str, number: int) -> None:
        self.name = f"{prefix}-{number}"
        self.switch = f"{prefix}-switch"
        self.port = f"port{number}"  # the switch's end of its link
        self.address = f"{SUBNET}.{number}"

    def command(self, *command: str) -> tuple[str, ...]:
        """Return the command that runs a program in the namespace."""
        return ("ip", "netns", "exec", self.name, *command)

    def limit(self, mbit_per_s: float | None) -> None:
        """Limit the speed of the link in both directions; None: no limit."""
        for namespace, device in ((self.name, "uplink"), (self.switch, self.port)):
            within = ("ip", "netns", "exec", namespace, "tc", "qdisc")
            if mbit_per_s is None:
                with contextlib.suppress(RuntimeError):  # it had no limit
                    run_tool(*within, "del", "dev", device, "root")
                continue
            burst = max(BURST_BYTES_MIN, int(mbit_per_s * 125_000 * BURST_S))
            rate = ("rate", f"{mbit_per_s:g}mbit", "burst", str(burst))
            queue = ("latency", f"{QUEUE_MS_MAX}ms")
            run_tool(*within, "replace", "dev", device, "root", "tbf", *rate, *queue)


@contextlib.contextmanager
def network(hosts: int) -> Iterator[Sequence[Host]]:
    """Yield this many hosts that can reach one another."""
    prefix = f"mr{os.getpid()}"
    switch = f"{prefix}-switch"
    created: list[str] = []
    try:
        run_tool("ip", "netns", "add", switch)
        created.append(switch)
        run_tool("ip", "-n", switch, "link", "add", "bridge", "type", "bridge")
        run_tool("ip", "-n", switch, "link", "set", "bridge", "up")
        members = [Host(prefix, number + 1) for number in range(hosts)]
        for host in members:
            run_tool("ip", "netns", "add", host.name)
            created.append(host.name)
            peer_end = ("peer", "name", host.port, "netns", switch)
            run_tool(
                "ip", "link", "add", "name", "uplink", "netns", host.name, "type", "veth", *peer_end
            )
            run_tool("ip", "-n", host.name, "address", "add", f"{host.address}/24", "dev", "uplink")
            for namespace, device in (
                (host.name, "lo"),
                (host.name, "uplink"),
                (switch, host.port),
            ):
                run_tool("ip", "-n", namespace, "link", "set", "dev", device, "up")
            run_tool("ip", "-n", switch, "link", "set", host.port, "master", "bridge")
        yield members
    finally:
        for name in created:
            run_tool("ip", "netns", "delete", name)
