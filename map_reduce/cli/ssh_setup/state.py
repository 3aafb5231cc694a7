"""Saves and loads the state of the cluster that ``up`` has set up from this machine."""

from __future__ import annotations

import contextlib
import fcntl
import os
import secrets
from collections.abc import Iterator
from pathlib import Path
from typing import Literal

import msgspec

from map_reduce._version import PYTHON
from map_reduce.cli.ssh_setup.hosts import SshHost
from map_reduce.errors import ConfigError
from map_reduce.messages.base import NOT_DECODABLE, json_decoder
from map_reduce.messages.identifiers import Address
from map_reduce.util.user_folders import state_folder

STATE_NAME = "deployment.json"
NODE_PREFIX = "node-"

PackageScope = Literal["none", "extras", "all"]


class Deployment(msgspec.Struct, frozen=True):
    """The hosts of a cluster, and the flags with which ``up`` was run for it.

    Attributes:
        is_up: whether any nodes might be running.
        protocol: the nodes' protocol version. Files from 0.3.0, which uses version 4, omit it.
        python_version: the minor version of Python on the nodes.
        python: an executable to try first on hosts that specify none. Only older releases wrote it.
        folder: the folder on the hosts for programs, certificates and data.
        packages: which of this machine's optional packages are sent to the hosts.
        requirements: the path of the requirements file on this machine, or "".
        environment: the environment variables for the nodes.
        needs_tunnel: whether this machine can reach some of the nodes' ports, but not all.
    """

    cluster_id: str = msgspec.field(default_factory=lambda: f"up-{secrets.token_hex(4)}")
    hosts: tuple[SshHost, ...] = ()
    is_up: bool = False
    protocol: int = 4
    python_version: str = PYTHON
    python: str = ""
    port: int = 9000
    folder: str = "~/.local/share/map-reduce"
    packages: PackageScope = "extras"
    requirements: str = ""
    environment: dict[str, str] = {}
    ssh: tuple[str, ...] = ("ssh",)
    ssh_config: str = ""
    needs_tunnel: bool = False

    @property
    def ports(self) -> tuple[int, int]:
        """Each node's two ports: one for requests, and one for bulk data."""
        return self.port, self.port + 1

    def node_address(self, host: SshHost) -> str:
        return str(Address(host.address, self.port))


def deployment_folder() -> Path:
    return state_folder().absolute() / "deployment"


def certs_folder() -> Path:
    return deployment_folder() / "certs"


def node_certs_folder(host: SshHost) -> Path:
    return certs_folder() / f"{NODE_PREFIX}{host.address.replace(':', '-')[:58]}"


@contextlib.contextmanager
def lock_deployment() -> Iterator[Deployment]:
    """Lock the saved deployment against other commands, and yield it.

    Raises:
        ConfigError: another command holds the lock, or the deployment file is damaged.
    """
    folder = deployment_folder()
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    with open(folder / "lock", "wb") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise ConfigError(
                "another map-reduce up or down is running; wait until it finishes"
            ) from None
        yield read_deployment()


def read_deployment() -> Deployment:
    """Load the saved deployment, or return a new one. Raises ConfigError if the file is damaged."""
    path = deployment_folder() / STATE_NAME
    if not path.exists():
        return Deployment()
    try:
        deployment = json_decoder(Deployment).decode(path.read_bytes())
    except NOT_DECODABLE as error:
        raise ConfigError(f"{path} is damaged ({error}); correct it, or restore it") from error
    if not all(host.node_folder for host in deployment.hosts):
        from map_reduce.migrations.deployments import add_node_folders

        return msgspec.structs.replace(deployment, hosts=add_node_folders(deployment.hosts))
    return deployment


def save_deployment(deployment: Deployment) -> None:
    """Save the deployment atomically.

    Only this user can read the file, since environment variables can contain secrets.
    """
    new = deployment_folder() / f"{STATE_NAME}.new"
    # Delete any leftover file, because touch() would not change its mode.
    new.unlink(missing_ok=True)
    new.touch(mode=0o600)
    new.write_bytes(msgspec.json.format(msgspec.json.encode(deployment), indent=1) + b"\n")
    os.replace(new, new.with_name(STATE_NAME))
