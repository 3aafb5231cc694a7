"""Hosts with real ssh servers, each with its own network namespace, user and home folder.

Their names are aliases in the configuration of ssh, their homes have awkward names, and their login
shell prints a greeting. They see neither the client's files and packages nor each other's homes.

This mounts over /etc/passwd, so it is only for namespaces like those of scripts/suites/ssh.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import map_reduce
from lib.namespaces import Host, network, run_tool
from map_reduce._version import PYTHON

FOLDER = Path("/run/hosts")
SSH_CONFIG = FOLDER / "ssh_config"
FIRST_UID = 61000

IPV6_ONLY = "d"
"""The ssh server of this host listens only on IPv6."""

JUMP_HOST = "gate"

PASSWORD, PASSWORD_HASH = "second-factor", "$5$tests$wtciVXUTkJ8Xv9tWvCKUPPE4SMFJ2Tk7HVPlkcMBuf5"
"""Of all users. Only a host with a second factor asks for it."""

CLIENT_FOLDERS = (Path(__file__).parents[2], sys.prefix, tempfile.gettempdir(), "/tmp", "/dev/shm")
"""Each host has an empty folder of its own in the place of these."""

HIDE = 'for folder do [ ! -d "$folder" ] || mount -t tmpfs own "$folder" || exit; done'


def ipv6_address(namespace: Host) -> str:
    return f"fd00::{namespace.address.rpartition('.')[2]}"


def list_processes(namespace: Host) -> dict[int, str]:
    """The command lines by process id."""
    found = {}
    for pid in run_tool("ip", "netns", "pids", namespace.name).split():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            found[int(pid)] = Path(f"/proc/{pid}/cmdline").read_text()
    return found


def kill_processes(namespace: Host) -> None:
    while pids := list_processes(namespace):
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


class User:
    """A user at a machine of the network, with a home folder."""

    def __init__(self, namespace: Host, folder: Path) -> None:
        self.namespace, self.folder = namespace, folder
        self.environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(folder),
            "PYTHONPATH": str(Path(map_reduce.__file__).parents[1]),
            "PIP_NO_INDEX": "1",
        }

    def start(self, *arguments: object) -> subprocess.Popen[str]:
        """Start Python with these arguments."""
        return subprocess.Popen(
            self.namespace.command(sys.executable, *map(str, arguments)),
            cwd=self.folder,
            env=self.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )

    def run_python(self, *arguments: object, status: int = 0) -> str:
        started_s = time.monotonic()
        process = self.start(*arguments)
        output = process.communicate()[0]
        took = f"[{time.monotonic() - started_s:.1f} s]"
        print("$ python", *arguments, f"\n{output}{took}", file=sys.stderr)
        assert process.returncode == status, output
        return output

    def run(self, *arguments: object, status: int = 0) -> str:
        """Return the output of a command of map-reduce."""
        return self.run_python(
            Path(sys.executable).with_name("map-reduce"), *arguments, status=status
        )


class Machine:
    def __init__(self, name: str, namespace: Host, uid: int) -> None:
        self.name, self.namespace, self.uid = name, namespace, uid
        self.home = FOLDER / f"{name}'s home"
        self.address = namespace.address if name != IPV6_ONLY else ipv6_address(namespace)
        self.server: subprocess.Popen[str] | None = None
        self.log_reader: threading.Thread | None = None

    def boot(
        self, *, python: bool = True, forwarding: bool = True, second_factor: bool = False
    ) -> None:
        variables = "PATH=/usr/bin:/bin" if python else "PATH=/nowhere"
        if python and not Path(f"/usr/bin/python{PYTHON}").exists():
            variables = "PATH=/run/python/bin:/usr/bin:/bin LD_LIBRARY_PATH=/run/python/lib"
        config = FOLDER / f"{self.name}.conf"
        config.write_text(
            f"ListenAddress {self.address}\nHostKey {FOLDER}/host_key\nPidFile none\n"
            f"AuthorizedKeysFile {FOLDER}/user_key.pub\nStrictModes no\nUsePAM no\n"
            f"AuthenticationMethods publickey{',password' if second_factor else ''}\n"
            f"SetEnv {variables}\n"
            f"AllowTcpForwarding {'yes' if forwarding else 'no'}\n"
        )
        script = f"{HIDE}; exec {shutil.which('sshd')} -D -e -f {config}"
        command = self.namespace.command("sh", "-c", script, "sh", *map(str, CLIENT_FOLDERS))
        self.server = subprocess.Popen(command, cwd="/", stderr=subprocess.PIPE, text=True)
        assert self.server.stderr is not None
        said = []
        for line in self.server.stderr:
            said.append(line)
            if "listening" in line:  # a full pipe would stop the server
                self.log_reader = threading.Thread(target=self.server.stderr.read, daemon=True)
                self.log_reader.start()
                return
        raise AssertionError(said)

    def programs(self) -> list[str]:
        """The command lines of all processes but those of ssh and of the agent, which it ends."""
        found = list_processes(self.namespace).values()
        return [line for line in found if line and "sshd" not in line and "s.read(" not in line]

    def kill(self) -> None:
        kill_processes(self.namespace)
        if self.log_reader:
            self.log_reader.join()
        if self.server:
            self.server.communicate()
        self.server = self.log_reader = None

    def node_file(self, name: str) -> Path:
        (path,) = self.home.glob(f".local/share/map-reduce/*/*/{name}")
        return path


@contextlib.contextmanager
def firewall(hosts: Mapping[str, Machine], *addresses: str) -> Iterator[None]:
    """From these addresses, only port 22 of the jump host answers. All else is silent."""
    with contextlib.ExitStack() as stack:
        for name, host in hosts.items():
            rules = ["priority 2 blackhole"]
            if name == JUMP_HOST:
                rules.append("priority 1 ipproto tcp sport 22 lookup main")
            command = ("ip", "-n", host.namespace.name, "rule")
            for address, rule in itertools.product(addresses, rules):
                run_tool(*command, "add", "to", address, *rule.split())
                stack.callback(run_tool, *command, "delete", "to", address, *rule.split())
        yield


@contextlib.contextmanager
def mounted(target: str | Path, *source: str) -> Iterator[None]:
    run_tool("mount", *source, str(target))
    try:
        yield
    finally:
        run_tool("umount", "--lazy", str(target))


@contextlib.contextmanager
def machines(
    names: Sequence[str], jumps: Mapping[str, str]
) -> Iterator[tuple[Host, dict[str, Machine]]]:
    """Yield the client's namespace, and machines that are not yet booted, by name.

    Args:
        jumps: the jump host of each host that has one.
    """
    assert os.environ.get("MAP_REDUCE_TEST_APART")
    for folder in (FOLDER, Path("/run/sshd"), Path("/run/python")):
        folder.mkdir(mode=0o755, exist_ok=True)
    with (
        mounted(FOLDER, "-t", "tmpfs", "-o", "mode=755", "hosts"),
        mounted("/run/python", "--bind", sys.base_prefix),
        network(len(names) + 1) as (client, *namespaces),
    ):
        hosts = {
            name: Machine(name, namespace, FIRST_UID + number)
            for number, (name, namespace) in enumerate(zip(names, namespaces, strict=True))
        }
        for namespace in (client, *namespaces):
            address = f"{ipv6_address(namespace)}/64"
            run_tool(*namespace.command("ip", "address", "add", address, "dev", "uplink", "nodad"))
        write_ssh_files(hosts, jumps)
        with mounted("/etc/passwd", "--bind", str(make_users(hosts))):
            try:
                yield client, hosts
            finally:
                kill_processes(client)
                for host in hosts.values():
                    host.kill()


def make_users(hosts: Mapping[str, Machine]) -> Path:
    """Make a home for each host; return a file like /etc/passwd that also has their users."""
    users = Path("/etc/passwd").read_text()
    shell = FOLDER / "talkative_shell"
    shell.write_text('#!/bin/sh\nprintf Welcome; echo Be nice >&2; exec /bin/sh "$@"\n')
    shell.chmod(0o755)
    for name, host in hosts.items():
        host.home.mkdir(mode=0o700)
        os.chown(host.home, host.uid, host.uid)
        users += f"user-{name}:{PASSWORD_HASH}:{host.uid}:{host.uid}::{host.home}:{shell}\n"
    (FOLDER / "passwd").write_text(users)
    (FOLDER / "passwd").chmod(0o644)
    return FOLDER / "passwd"


def write_ssh_files(hosts: Mapping[str, Machine], jumps: Mapping[str, str]) -> None:
    for key in ("host_key", "user_key"):
        run_tool("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(FOLDER / key))
    (FOLDER / "user_key.pub").chmod(0o644)
    config = known = ""
    for name, host in hosts.items():
        config += f"Host {name}\n HostName {host.address}\n User user-{name}\n"
        if name in jumps:
            config += f" ProxyJump {jumps[name]}\n"
        if name != "stranger":
            known += f"{host.address} {(FOLDER / 'host_key.pub').read_text()}"
    (FOLDER / "known_hosts").write_text(known)
    SSH_CONFIG.write_text(
        f"{config}Host *\n IdentityFile {FOLDER}/user_key\n IdentityAgent none\n"
        f" UserKnownHostsFile {FOLDER}/known_hosts\n GlobalKnownHostsFile none\n"
    )
