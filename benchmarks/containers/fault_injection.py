"""Inject faults into containers, undo them, and check that they had an effect.

Network faults use this machine's tools (``nsenter``, ``iptables``, ``tc``) in the container's own
network namespace, and need root. ``netem`` is not used, because some kernels lack it. A slow link
has a token bucket on both ends; a lossy link drops random packets in both directions.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from containers.docker_cluster import Container, docker

LINK_KBIT_PER_S = 4000
LOSS = 0.30
CPUS = 0.1
MEMORY_STEP_BYTES, MEMORY_STEPS_MAX = 2 << 20, 40
MEMORY_WHOLE = "64g"
FILLER, FILLING = "/data/filler", "/tmp/filling"


@dataclass(frozen=True)
class Fault:
    """A fault that can hit a container.

    Attributes:
        evidence: returns a description of the fault's effect, or "" without one; called before the
            fault is undone.
        setup: options that ``docker create`` needs for this fault.
    """

    what: str
    inject: Callable[[Container], object]
    heal: Callable[[Container], object]
    evidence: Callable[[Container], str]
    setup: str = ""


def run_tool(*command: str, check: bool = True) -> str:
    """Return the output of a program. Raises AssertionError if it fails, unless ``check`` is
    false."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    if check and done.returncode:
        raise AssertionError(f"{' '.join(command)}: {done.stderr.strip()}")
    return done.stdout


def state(container: Container, field: str) -> str:
    return docker("inspect", "--format", f"{{{{.State.{field}}}}}", container.name)


def run_in_network(container: Container, *command: str, check: bool = True) -> str:
    """Run a program of this machine in the container's network namespace."""
    return run_tool("nsenter", "-t", state(container, "Pid"), "-n", *command, check=check)


def cgroup(container: Container, controller: str, file: str) -> Path:
    """Return a file of the container's control group, for both versions of control groups."""
    pid = state(container, "Pid")
    for line in Path(f"/proc/{pid}/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers == "":
            root = Path("/sys/fs/cgroup")
        elif controller in controllers.split(","):
            root = Path("/sys/fs/cgroup", controller)
        else:
            continue
        location = Path(f"{root}{path}", file)
        if location.exists():
            return location
    raise AssertionError(f"{container.name} has no {controller} {file}")


def kill(container: Container) -> None:
    docker("kill", "-s", "KILL", container.name)


def start(container: Container) -> None:
    docker("start", container.name)


def killed(container: Container) -> str:
    return "dead" if state(container, "Running") == "false" else ""


def throttle(container: Container) -> None:
    docker("update", "--cpus", str(CPUS), container.name)


def unthrottle(container: Container) -> None:
    docker("update", "--cpus", "64", container.name, check=False)
    # Docker can refuse more processors than the machine has; then use the machine's number.
    cpus = docker("info", "--format", "{{.NCPU}}")
    docker("update", "--cpus", cpus, container.name)


def throttled(container: Container) -> str:
    match = re.search(r"nr_throttled (\d+)", cgroup(container, "cpu", "cpu.stat").read_text())
    return f"held back {match[1]} times" if match and int(match[1]) else ""


def limit_memory(container: Container) -> None:
    """Limit the memory to what the processes use now, so that they cannot get more.

    A lower limit is refused with version 1 of control groups. So this tries increasing limits,
    beginning with the memory of the processes; meanwhile the kernel frees cached pages.
    """
    text = cgroup(container, "memory", "memory.stat").read_text()
    match = re.search(r"^total_rss (\d+)$", text, re.MULTILINE)
    assert match, f"memory.stat of {container.name} does not tell what its processes hold"
    for step in range(MEMORY_STEPS_MAX):
        bound = str(int(match[1]) + step * MEMORY_STEP_BYTES)
        output = docker(
            "update", "--memory", bound, "--memory-swap", bound, container.name, check=False
        )
        if output == container.name:
            return
    raise AssertionError(f"{container.name} grows faster than its memory can be bounded")


def unlimit_memory(container: Container) -> None:
    docker("update", "--memory", MEMORY_WHOLE, "--memory-swap", MEMORY_WHOLE, container.name)
    if state(container, "Running") == "false":
        start(container)


def out_of_memory(container: Container) -> str:
    if state(container, "Running") == "false":
        return "the node died" if state(container, "OOMKilled") == "true" else ""
    text = cgroup(container, "memory", "memory.oom_control").read_text()
    match = re.search(r"oom_kill (\d+)", text)
    return f"{match[1]} workers died" if match and int(match[1]) else ""


def fill_disk(container: Container) -> None:
    """Fill the disk as the node's user, and fill it again after files were deleted."""
    write = f"cat /dev/zero >>{FILLER} 2>/dev/null"
    fill = f"while [ -e {FILLING} ]; do {write}; sleep 0.2; done; rm -f {FILLER}"
    docker("exec", container.name, "sh", "-c", f"touch {FILLING}; {write}; true")
    docker("exec", "--detach", container.name, "sh", "-c", fill)


def empty_disk(container: Container) -> None:
    """Empty the disk and restart the node, because a node stops storing records after a failed
    write."""
    docker("exec", container.name, "rm", "-f", FILLING)
    docker("restart", "--time", "30", container.name)


def disk_full(container: Container) -> str:
    used = docker("exec", container.name, "df", "--output=pcent", "/data").split()[-1]
    return "100 % used" if used == "100%" else ""


def disconnect(container: Container) -> None:
    docker("network", "disconnect", container.network, container.name)


def connect(container: Container) -> None:
    docker("network", "connect", "--ip", container.host, container.network, container.name)


def disconnected(container: Container) -> str:
    text = docker("inspect", "--format", "{{json .NetworkSettings.Networks}}", container.name)
    return "" if f'"{container.network}"' in text else "off the network"


def slow_down(container: Container) -> None:
    rate = ("tbf", "rate", f"{LINK_KBIT_PER_S}kbit", "burst", "32kbit", "latency", "400ms")
    run_in_network(container, "tc", "qdisc", "replace", "dev", "eth0", "root", *rate)
    run_tool("tc", "qdisc", "replace", "dev", _other_end(container), "root", *rate)


def speed_up(container: Container) -> None:
    run_in_network(container, "tc", "qdisc", "del", "dev", "eth0", "root")
    run_tool("tc", "qdisc", "del", "dev", _other_end(container), "root")


def slowed_down(container: Container) -> str:
    text = run_in_network(container, "tc", "-s", "qdisc", "show", "dev", "eth0")
    match = re.search(r"overlimits (\d+)", text)
    return f"{match[1]} packets waited" if match and int(match[1]) else ""


def _other_end(container: Container) -> str:
    """Return the name of the other end of the container's link, on this machine."""
    number = re.search(
        r"eth0@if(\d+)", run_in_network(container, "ip", "-o", "link", "show", "eth0")
    )
    assert number, f"{container.name} has no eth0"
    for line in run_tool("ip", "-o", "link").splitlines():
        if line.startswith(f"{number[1]}: "):
            return line.split()[1].partition("@")[0]
    raise AssertionError(f"the link of {container.name} has no other end here")


def _set_loss(container: Container, action: str) -> None:
    drop = ("-m", "statistic", "--mode", "random", "--probability", str(LOSS), "-j", "DROP")
    run_in_network(container, "iptables", action, "INPUT", "-i", "eth0", *drop)
    run_in_network(container, "iptables", action, "OUTPUT", "-o", "eth0", *drop)


def packets_lost(container: Container) -> str:
    text = run_in_network(container, "iptables", "-nvxL")
    counts = [
        int(line.split()[0]) for line in text.splitlines() if "DROP" in line and "stat" in line
    ]
    return f"{sum(counts)} packets lost" if any(counts) else ""


def cut(one_side: Sequence[Container], other_side: Sequence[Container], action: str = "-I") -> None:
    """Drop all packets between the two sides; this machine still reaches all containers."""
    for a in one_side:
        for b in other_side:
            for source, target in ((a, b), (b, a)):
                rule = ("-s", source.host, "-d", target.host, "-j", "DROP")
                run_tool("iptables", action, "DOCKER-USER", *rule)


def uncut(one_side: Sequence[Container], other_side: Sequence[Container]) -> None:
    cut(one_side, other_side, "-D")


def packets_cut(one_side: Sequence[Container]) -> str:
    hosts = {container.host for container in one_side}
    count = 0
    for line in run_tool("iptables", "-nvxL", "DOCKER-USER").splitlines():
        if "DROP" in line and hosts & set(line.split()):
            count += int(line.split()[0])
    return f"{count} packets cut off" if count else ""


DATA_ON_TMPFS = "--tmpfs /data:size={size_mb}m,uid=1000,gid=1000,mode=700"

FAULTS = {
    "kill": Fault("killed", kill, start, killed),
    "pause": Fault(
        "paused",
        lambda one: docker("pause", one.name),
        lambda one: docker("unpause", one.name),
        lambda one: "frozen" if state(one, "Paused") == "true" else "",
    ),
    "disconnect": Fault("taken off the network", disconnect, connect, disconnected),
    "throttle": Fault(f"throttled to {CPUS:g} CPU", throttle, unthrottle, throttled),
    "memory": Fault("out of memory", limit_memory, unlimit_memory, out_of_memory),
    "disk": Fault(
        "its disk full", fill_disk, empty_disk, disk_full, DATA_ON_TMPFS.format(size_mb=400)
    ),
    "slow": Fault(
        f"its link slow ({LINK_KBIT_PER_S / 1000:g} Mbit/s)", slow_down, speed_up, slowed_down
    ),
    "lossy": Fault(
        f"its link lossy ({LOSS:.0%})",
        lambda one: _set_loss(one, "-I"),
        lambda one: _set_loss(one, "-D"),
        packets_lost,
    ),
}
