"""Finds the cluster that a client connects to.

A cluster is found by a given address, the environment, or the cluster file. A program that starts a
cluster on this machine writes this file, with the addresses of the nodes. Only the user can write
to it, because clients send their functions to the nodes that it names.
"""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import Iterable, Mapping
from pathlib import Path

import msgspec

from map_reduce.errors import ConfigError
from map_reduce.messages.base import NOT_DECODABLE, json_decoder
from map_reduce.messages.identifiers import Address
from map_reduce.system.files import is_open_to_others, replace_file, user_id
from map_reduce.util.hints import ClusterOrigin
from map_reduce.util.user_folders import (
    ADDRESS_VARIABLE,
    CERTS_VARIABLE,
    EMBEDDED,
    FILE_VARIABLE,
    INLINE,
    cluster_file_path,
)


class SshRoute(msgspec.Struct, frozen=True):
    """How a client gets to nodes whose ports it cannot reach.

    Attributes:
        hosts: the names, for ssh, of hosts that reach all nodes. One is used at a time.
        ssh: the program, with its first arguments.
        ssh_config: the path of its configuration, or "".
        is_required: whether to use ssh even if the port of some node can be reached.
    """

    hosts: tuple[str, ...]
    ssh: tuple[str, ...] = ("ssh",)
    ssh_config: str = ""
    is_required: bool = False


class ClusterFile(msgspec.Struct, frozen=True):
    """The addresses of a cluster, and the credentials that its nodes accept.

    Attributes:
        addresses: as HOST:PORT.
        pid: the process that started the cluster and waits for it; 0 if it is not on this machine.
        token_file: path of the token; "" if the nodes accept only certificates.
        certs_folder: folder with a client's certificates; "" if the nodes accept the token.
        source: the program that wrote the file, if it needs to recognize it.
        route: the way through ssh, if there is one.
    """

    cluster_id: str
    addresses: tuple[str, ...]
    pid: int
    token_file: str = ""
    certs_folder: str = ""
    source: str = ""
    route: SshRoute | None = None


class ClusterLocation(msgspec.Struct, frozen=True):
    """Addresses of a cluster, and where they come from."""

    addresses: tuple[Address, ...]
    source: str
    binding: bool  # whether it is an error if no node answers there
    token_file: Path | None = None  # None: this user's
    certs_folder: Path | None = None
    route: SshRoute | None = None


def write_cluster_file(content: ClusterFile, path: Path) -> None:
    """Write the file in one step, readable only by this user.

    Raises:
        ConfigError: the file cannot be written there.
    """
    make_cluster_folder(path)
    try:
        descriptor, name = tempfile.mkstemp(dir=path.parent, prefix=path.name)  # mode 600
        with os.fdopen(descriptor, "wb") as file:
            file.write(msgspec.json.format(msgspec.json.encode(content), indent=1) + b"\n")
        replace_file(name, path)
    except OSError as error:
        raise _not_writable(path, error) from error


def make_cluster_folder(path: Path) -> None:
    """Make the folder for the cluster file at ``path``. Raises ConfigError."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    except OSError as error:
        raise _not_writable(path, error) from error


def _not_writable(path: Path, error: OSError) -> ConfigError:
    return ConfigError(
        f"cluster file {path} cannot be written ({error.strerror}); choose another path with the "
        f"environment variable {FILE_VARIABLE}"
    )


def read_cluster_file(path: Path) -> ClusterFile | None:
    """Return the contents of the file; None if it does not exist.

    Raises:
        ConfigError: the file is damaged, or other users can write to it.
    """
    try:
        with open(path, "rb") as file:
            status = os.fstat(file.fileno())
            data = file.read()
    except (FileNotFoundError, NotADirectoryError):
        return None
    except OSError as error:
        raise ConfigError(f"cluster file {path} cannot be read: {error.strerror}") from error
    if status.st_uid != user_id() or is_open_to_others(path, status, 0o022):
        raise ConfigError(
            f"cluster file {path} may have been written by another user, who could then receive "
            "your functions and data; delete it, or make yourself its owner and set mode 600"
        )
    return decode_cluster_file(data, path)


def decode_cluster_file(data: bytes, path: Path) -> ClusterFile:
    """Decode the bytes of a cluster file. Raises ConfigError if they are damaged."""
    try:
        return json_decoder(ClusterFile).decode(data)
    except NOT_DECODABLE as error:
        raise ConfigError(f"cluster file {path} is damaged ({error}); delete it") from error


def remove_cluster_file(path: Path, cluster_id: str) -> None:
    """Remove the file, unless it now names another cluster or a remote one. A remote cluster is the
    user's choice, which stays valid when that cluster runs again."""
    try:
        content = read_cluster_file(path)
    except ConfigError:
        return
    if content is None or content.cluster_id != cluster_id:
        return
    if content.pid or content.source:
        path.unlink(missing_ok=True)


def find_cluster(
    address: str | None, environ: Mapping[str, str] = os.environ
) -> ClusterLocation | None:
    """Return where to look: ``address``, else the environment, else the cluster file, else None.

    For an address that is also in the cluster file, the credentials and the route named there
    are used.

    Raises:
        ConfigError: an address or the cluster file cannot be read.
    """
    if address is not None:
        return _with_credentials(
            ClusterLocation((Address.parse(address),), "the address given", True), environ
        )
    if environ.get(ADDRESS_VARIABLE) in (EMBEDDED, INLINE):
        return None
    if configured := environ.get(ADDRESS_VARIABLE):
        addresses = tuple(Address.parse(part.strip()) for part in configured.split(","))
        where = f"the environment variable {ADDRESS_VARIABLE}"
        return _with_credentials(ClusterLocation(addresses, where, True), environ)
    return _from_cluster_file(environ)


def _with_credentials(location: ClusterLocation, environ: Mapping[str, str]) -> ClusterLocation:
    """Add the route and the credentials from the cluster file if that has one of the addresses."""
    with contextlib.suppress(ConfigError):  # it is not needed
        known = _from_cluster_file(environ)
        if known is not None and {*known.addresses} & {*location.addresses}:
            location = msgspec.structs.replace(location, route=known.route)
            if CERTS_VARIABLE not in environ:
                return msgspec.structs.replace(
                    location, token_file=known.token_file, certs_folder=known.certs_folder
                )
    return location


def certs_in_use(environ: Mapping[str, str] = os.environ) -> Path | None:
    """Return the folder of certificates that ``map-reduce use`` has saved, unless the environment
    names another."""
    if CERTS_VARIABLE in environ:
        return None
    with contextlib.suppress(ConfigError):
        known = _from_cluster_file(environ)
        return None if known is None else known.certs_folder
    return None


def find_origin(addresses: Iterable[Address]) -> ClusterOrigin:
    """Return how the cluster with one of these nodes was made, as far as the cluster file says."""
    with contextlib.suppress(ConfigError):  # the most general advice serves then
        content = read_cluster_file(cluster_file_path())
        if content is not None and not {*content.addresses}.isdisjoint(map(str, addresses)):
            return "up" if content.source == "up" else "local" if content.pid else "manual"
    return "manual"


def _from_cluster_file(environ: Mapping[str, str]) -> ClusterLocation | None:
    path = cluster_file_path(environ)
    content = read_cluster_file(path)
    if content is None or not content.addresses:
        return None
    addresses = tuple(Address.parse(part) for part in content.addresses)
    token_file = Path(content.token_file) if content.token_file else None
    certs_folder = Path(content.certs_folder) if content.certs_folder else None
    source = f"the cluster file {path}"
    return ClusterLocation(addresses, source, False, token_file, certs_folder, content.route)
