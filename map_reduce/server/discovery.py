"""Finds the cluster that a client should connect to.

The cluster's address comes from an explicit argument, the environment, or the cluster file. A
program that starts a cluster on this machine writes the nodes' addresses to that file. Only the
user can write to the file, because clients send their functions to the nodes that it lists.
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
    """The ssh settings for connecting to nodes whose ports a client cannot reach directly.

    Attributes:
        hosts: ssh destinations that can reach all nodes. Only one is used at a time.
        ssh: the ssh command and its leading arguments.
        ssh_config: the path of the ssh configuration file, or "".
        is_required: whether to use ssh even if some node can be reached directly.
    """

    hosts: tuple[str, ...]
    ssh: tuple[str, ...] = ("ssh",)
    ssh_config: str = ""
    is_required: bool = False


class ClusterFile(msgspec.Struct, frozen=True):
    """The contents of the cluster file: a cluster's addresses, and the credentials for its nodes.

    Attributes:
        addresses: the nodes' addresses, as HOST:PORT.
        pid: the process that started and supervises the cluster, or 0 for a remote cluster.
        token_file: the path of the token file, or "" if the nodes accept only certificates.
        certs_folder: the folder with a client's certificates, or "" if the nodes accept the token.
        source: the command that wrote the file, if that command needs to recognize it later.
        route: the ssh settings, if the cluster can be reached through ssh.
    """

    cluster_id: str
    addresses: tuple[str, ...]
    pid: int
    token_file: str = ""
    certs_folder: str = ""
    source: str = ""
    route: SshRoute | None = None


class ClusterLocation(msgspec.Struct, frozen=True):
    """A cluster's addresses, and a description of where they were configured."""

    addresses: tuple[Address, ...]
    source: str
    # Whether it is an error if no node responds at these addresses.
    binding: bool
    # None selects the current user's default token file.
    token_file: Path | None = None
    certs_folder: Path | None = None
    route: SshRoute | None = None


def write_cluster_file(content: ClusterFile, path: Path) -> None:
    """Write the cluster file atomically, readable only by the current user.

    Raises:
        ConfigError: the path is not writable.
    """
    make_cluster_folder(path)
    try:
        descriptor, name = tempfile.mkstemp(dir=path.parent, prefix=path.name)  # mode 600
        with os.fdopen(descriptor, "wb") as file:
            file.write(msgspec.json.format(msgspec.json.encode(content), indent=1) + b"\n")
        replace_file(name, path)
    except OSError as error:
        raise _make_unwritable_error(path, error) from error


def make_cluster_folder(path: Path) -> None:
    """Create the parent folder of the cluster file at ``path``. Raises ConfigError on failure."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    except OSError as error:
        raise _make_unwritable_error(path, error) from error


def _make_unwritable_error(path: Path, error: OSError) -> ConfigError:
    return ConfigError(
        f"cluster file {path} cannot be written ({error.strerror}); choose another path with the "
        f"environment variable {FILE_VARIABLE}"
    )


def read_cluster_file(path: Path) -> ClusterFile | None:
    """Return the contents of the cluster file, or None if it does not exist.

    Raises:
        ConfigError: the file is corrupt, or other users can write to it.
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
    """Parse the contents of a cluster file. Raises ConfigError if they are corrupt."""
    try:
        return json_decoder(ClusterFile).decode(data)
    except NOT_DECODABLE as error:
        raise ConfigError(f"cluster file {path} is damaged ({error}); delete it") from error


def remove_cluster_file(path: Path, cluster_id: str) -> None:
    """Remove the cluster file if it still refers to the given cluster.

    The file is kept if the user wrote it to select a remote cluster, because that choice is still
    valid when the cluster runs again.
    """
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
    """Return the cluster's location, or None if no cluster is configured.

    ``address`` takes precedence over the environment, which takes precedence over the cluster file.
    If the cluster file also lists the address, its credentials and ssh route are used.

    Raises:
        ConfigError: an address is invalid, or the cluster file cannot be read.
    """
    if address is not None:
        return _add_credentials(
            ClusterLocation((Address.parse(address),), "the address given", binding=True), environ
        )
    if environ.get(ADDRESS_VARIABLE) in (EMBEDDED, INLINE):
        return None
    if configured := environ.get(ADDRESS_VARIABLE):
        addresses = tuple(Address.parse(part.strip()) for part in configured.split(","))
        where = f"the environment variable {ADDRESS_VARIABLE}"
        return _add_credentials(ClusterLocation(addresses, where, binding=True), environ)
    return _from_cluster_file(environ)


def _add_credentials(location: ClusterLocation, environ: Mapping[str, str]) -> ClusterLocation:
    """Add the ssh route and credentials from the cluster file to a location.

    The file is used only if it lists one of the location's addresses.
    """
    # The address is already known, so an invalid cluster file is not an error here.
    with contextlib.suppress(ConfigError):
        known = _from_cluster_file(environ)
        if known is not None and {*known.addresses} & {*location.addresses}:
            location = msgspec.structs.replace(location, route=known.route)
            if CERTS_VARIABLE not in environ:
                return msgspec.structs.replace(
                    location, token_file=known.token_file, certs_folder=known.certs_folder
                )
    return location


def certs_in_use(environ: Mapping[str, str] = os.environ) -> Path | None:
    """Return the certificate folder that ``map-reduce use`` has saved.

    Returns None if no folder was saved, or if the environment overrides it.
    """
    if CERTS_VARIABLE in environ:
        return None
    with contextlib.suppress(ConfigError):
        known = _from_cluster_file(environ)
        return None if known is None else known.certs_folder
    return None


def find_origin(addresses: Iterable[Address]) -> ClusterOrigin:
    """Return how the cluster with these nodes was set up, according to the cluster file."""
    # If the file is unreadable, fall back to "manual", which gives the most general hints.
    with contextlib.suppress(ConfigError):
        content = read_cluster_file(cluster_file_path())
        if content is not None and not {*content.addresses}.isdisjoint(map(str, addresses)):
            if content.source == "up":
                return "up"
            return "local" if content.pid else "manual"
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
    return ClusterLocation(
        addresses,
        source,
        binding=False,
        token_file=token_file,
        certs_folder=certs_folder,
        route=content.route,
    )
