"""Hosts with real ssh servers, each with its own network namespace, user and home folder.

Their names are aliases in the configuration of ssh, their homes have awkward names, and their login
shell prints a greeting.

This mounts over /etc/passwd, so it is only for the namespaces that scripts/suites/ssh makes.
"""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from lib.namespaces import network, run_tool
from map_reduce._version import PYTHON

FOLDER = Path("/run/hosts")
FIRST_UID = 61000

IPV6_ONLY = "d"
"""The ssh server of this host listens only on IPv6."""

JUMP_HOST = "gate"
BEHIND_JUMP_HOST = ("a", "off")


def ipv6_address(namespace):
    return f"fd00::{namespace.address.rpartition('.')[2]}"


class Machine:
    def __init__(self, name, namespace, uid):
        self.name, self.namespace, self.uid = name, namespace, uid
        self.home = FOLDER / f"{name}'s home"
        self.address = namespace.address if name != IPV6_ONLY else ipv6_address(namespace)
        self.server = None

    def boot(self, *, python=True):
        variables = "PATH=/usr/bin:/bin" if python else "PATH=/nowhere"
        if python and not Path(f"/usr/bin/python{PYTHON}").exists():
            variables = "PATH=/run/python/bin:/usr/bin:/bin LD_LIBRARY_PATH=/run/python/lib"
        config = FOLDER / f"{self.name}.conf"
        config.write_text(
            f"ListenAddress {self.address}\nHostKey {FOLDER}/host_key\nPidFile none\n"
            f"AuthorizedKeysFile {FOLDER}/user_key.pub\nStrictModes no\nUsePAM no\n"
            f"PasswordAuthentication no\nSetEnv {variables}\n"
        )
        command = self.namespace.command(shutil.which("sshd"), "-D", "-e", "-f", str(config))
        self.server = subprocess.Popen(command, stderr=subprocess.PIPE, text=True)
        said = []
        for line in self.server.stderr:
            said.append(line)
            if "listening" in line:
                return
        raise AssertionError(said)

    def processes(self):
        return {*map(int, run_tool("ip", "netns", "pids", self.namespace.name).split())}

    def programs(self):
        """The command lines of all processes but those of ssh and of the agent, which it ends."""
        found = []
        for pid in self.processes():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                found.append(Path(f"/proc/{pid}/cmdline").read_text())
        return [line for line in found if line and "sshd" not in line and "s.read(" not in line]

    def kill(self):
        while pids := self.processes():
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        if self.server:
            self.server.communicate()
            self.server = None

    def node_file(self, name):
        (path,) = self.home.glob(f".local/share/map-reduce/*/*/{name}")
        return path


@contextlib.contextmanager
def machines(names):
    """Yield the client's namespace, and machines that are not yet booted, by name."""
    assert os.environ.get("MAP_REDUCE_TEST_APART")
    for folder in (FOLDER, Path("/run/sshd"), Path("/run/python")):
        folder.mkdir(mode=0o755)
    run_tool("mount", "--bind", sys.base_prefix, "/run/python")
    for key in ("host_key", "user_key"):
        run_tool("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(FOLDER / key))
    (FOLDER / "user_key.pub").chmod(0o644)
    with network(len(names) + 1) as (client, *namespaces):
        hosts = {
            name: Machine(name, namespace, FIRST_UID + number)
            for number, (name, namespace) in enumerate(zip(names, namespaces, strict=True))
        }
        for namespace in (client, *namespaces):
            address = f"{ipv6_address(namespace)}/64"
            run_tool(*namespace.command("ip", "address", "add", address, "dev", "uplink", "nodad"))
        users = Path("/etc/passwd").read_text()
        shell = FOLDER / "talkative_shell"
        shell.write_text('#!/bin/sh\nprintf Welcome; echo Be nice >&2; exec /bin/sh "$@"\n')
        shell.chmod(0o755)
        config = f"Host {' '.join(BEHIND_JUMP_HOST)}\n ProxyJump {JUMP_HOST}\n"
        known = ""
        for name, host in hosts.items():
            host.home.mkdir()
            os.chown(host.home, host.uid, host.uid)
            users += f"user-{name}:*:{host.uid}:{host.uid}::{host.home}:{shell}\n"
            config += f"Host {name}\n HostName {host.address}\n User user-{name}\n"
            if name != "stranger":
                known += f"{host.address} {(FOLDER / 'host_key.pub').read_text()}"
        (FOLDER / "passwd").write_text(users)
        (FOLDER / "passwd").chmod(0o644)
        run_tool("mount", "--bind", str(FOLDER / "passwd"), "/etc/passwd")
        (FOLDER / "known_hosts").write_text(known)
        (FOLDER / "ssh_config").write_text(
            f"{config}Host *\n IdentityFile {FOLDER}/user_key\n IdentityAgent none\n"
            f" UserKnownHostsFile {FOLDER}/known_hosts\n GlobalKnownHostsFile none\n"
        )
        try:
            yield client, hosts
        finally:
            for host in hosts.values():
                host.kill()
