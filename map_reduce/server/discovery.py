"""Find a cluster for a client, and the credentials of this user's nodes and clients.

A cluster is found by a given address, the environment, or the cluster file. A program that starts a
cluster on this machine writes this file, with the addresses of the nodes. Only the user can write
to it, because clients send their functions to the nodes that it names.

Credentials are certificates, or the user's token. The token is made when it is first needed, in a
file that only its owner can read. All nodes and clients of this user on this machine find it there.
So a ring on loopback needs no set-up, and the machine's other users cannot use it.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import stat
import tempfile
from collections.abc import Mapping
from pathlib import Path

import msgspec

from map_reduce.errors import ConfigError
from map_reduce.messages.base import NOT_DECODABLE, json_decoder
from map_reduce.messages.identifiers import Address
from map_reduce.transport.credentials import TOKEN_BYTES, Certificates, Credentials, Token
from map_reduce.util.user_folders import (
    ADDRESS_VARIABLE,
    FILE_VARIABLE,
    cluster_file_path,
    state_folder,
)


class ClusterFile(msgspec.Struct, frozen=True):
    """The addresses of a cluster, and the credentials that its nodes accept.

    Attributes:
        addresses: as HOST:PORT.
        pid: the process that started the cluster and waits for it; 0 if it is not on this machine.
        token_file: path of the token; "" if the nodes accept only certificates.
        certs_folder: folder with a client's certificates; "" if the nodes accept the token.
        source: the program that wrote the file, if it needs to recognize it.
    """

    cluster_id: str
    addresses: tuple[str, ...]
    pid: int
    token_file: str = ""
    certs_folder: str = ""
    source: str = ""


class Found(msgspec.Struct, frozen=True):
    """Addresses of a cluster, and where they come from."""

    addresses: tuple[Address, ...]
    source: str
    binding: bool  # whether it is an error if no node answers there
    token_file: Path | None = None  # None: this user's
    certs_folder: Path | None = None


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
        os.replace(name, path)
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
    if status.st_uid != os.getuid() or status.st_mode & 0o022:
        raise ConfigError(
            f"cluster file {path} may have been written by another user, who could then receive "
            "your functions and data; delete it, or set its owner and mode 600"
        )
    return decode_cluster_file(data, path)


def decode_cluster_file(data: bytes, path: Path) -> ClusterFile:
    """Decode the bytes of a cluster file. Raises ConfigError if they are damaged."""
    try:
        return json_decoder(ClusterFile).decode(data)
    except NOT_DECODABLE as error:
        raise ConfigError(f"cluster file {path} is damaged ({error}); delete it") from error


def remove_cluster_file(path: Path, cluster_id: str) -> None:
    """Remove the file, unless it now names another cluster, or one elsewhere: that is the user's
    choice, and holds when the cluster runs again."""
    try:
        content = read_cluster_file(path)
    except ConfigError:
        return
    if content is None or content.cluster_id != cluster_id:
        return
    if content.pid or content.source:
        path.unlink(missing_ok=True)


def find_cluster(address: str | None, environ: Mapping[str, str] = os.environ) -> Found | None:
    """Return where to look: ``address``, else the environment, else the cluster file, else None.

    For an address that is also in the cluster file, the credentials named there are used.

    Raises:
        ConfigError: an address or the cluster file cannot be read.
    """
    if address is not None:
        return _known(Found((Address.parse(address),), "the address given", True), environ)
    if named := environ.get(ADDRESS_VARIABLE):
        addresses = tuple(Address.parse(part.strip()) for part in named.split(","))
        where = f"the environment variable {ADDRESS_VARIABLE}"
        return _known(Found(addresses, where, True), environ)
    return _in_cluster_file(environ)


def _known(found: Found, environ: Mapping[str, str]) -> Found:
    """Add the credentials from the cluster file if that has one of the addresses."""
    if CERTS_VARIABLE not in environ:
        with contextlib.suppress(ConfigError):  # it is not needed
            known = _in_cluster_file(environ)
            if known is not None and {*known.addresses} & {*found.addresses}:
                return msgspec.structs.replace(
                    found, token_file=known.token_file, certs_folder=known.certs_folder
                )
    return found


def certs_in_use(environ: Mapping[str, str] = os.environ) -> Path | None:
    """Return the folder with certificates that ``map-reduce use`` has noted, unless the environment
    names another."""
    if CERTS_VARIABLE in environ:
        return None
    with contextlib.suppress(ConfigError):
        known = _in_cluster_file(environ)
        return None if known is None else known.certs_folder
    return None


def _in_cluster_file(environ: Mapping[str, str]) -> Found | None:
    path = cluster_file_path(environ)
    content = read_cluster_file(path)
    if content is None or not content.addresses:
        return None
    addresses = tuple(Address.parse(part) for part in content.addresses)
    token_file = Path(content.token_file) if content.token_file else None
    certs_folder = Path(content.certs_folder) if content.certs_folder else None
    return Found(addresses, f"the cluster file {path}", False, token_file, certs_folder)


# ------------------------------------------------------------------ credentials


TOKEN_VARIABLE = "MAP_REDUCE_TOKEN_FILE"
CERTS_VARIABLE = "MR_CERTS_FOLDER"


def token_path(environ: Mapping[str, str] = os.environ) -> Path:
    """Return ``MAP_REDUCE_TOKEN_FILE``, else ``token`` in the state folder."""
    named = environ.get(TOKEN_VARIABLE)
    return Path(named) if named else state_folder(environ) / "token"


def credentials(
    certs_folder: str | Path | None = None,
    token_file: Path | None = None,
    environ: Mapping[str, str] = os.environ,
) -> Credentials:
    """Return the certificates in the folder, or in the one that ``MR_CERTS_FOLDER`` names. Without
    either, return the token in the given file, or this user's own.

    Raises:
        ConfigError: the certificates or the token cannot be used.
    """
    if folder := certs_folder or environ.get(CERTS_VARIABLE):
        return Certificates(Path(folder))
    return user_token(token_file or token_path(environ))


def user_token(path: Path) -> Token:
    """Return the token in the file; it is made if missing.

    Raises:
        ConfigError: the token cannot be read or made, or other users could know it.
    """
    token = _read(path)
    if token is None:
        _make(path)
        token = _read(path)
    if token is None:
        raise ConfigError(f"the token file {path} was deleted while it was being created")
    return token


def _read(path: Path) -> Token | None:
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise ConfigError(f"the token file {path} cannot be read: {error.strerror}") from error
    try:
        status = os.fstat(descriptor)
        if not stat.S_ISREG(status.st_mode) or status.st_uid != os.getuid():
            raise ConfigError(
                f"the token file {path} is not a file of this user; choose another one with the "
                f"environment variable {TOKEN_VARIABLE}"
            )
        if status.st_mode & 0o077:
            raise ConfigError(
                f"the token file {path} is open to other users (mode "
                f"{stat.S_IMODE(status.st_mode):o}), who may have read it: delete it, and restart "
                "the nodes"
            )
        text = os.read(descriptor, 2 * TOKEN_BYTES + 2)
    finally:
        os.close(descriptor)
    try:
        return Token(bytes.fromhex(text.decode("ascii").strip()))
    except (ValueError, ConfigError):
        raise ConfigError(
            f"the token file {path} is damaged; delete it, and restart the nodes"
        ) from None


def _make(path: Path) -> None:
    """Make the file in one step, so that two processes that do so at the same time use one
    token."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        descriptor, name = tempfile.mkstemp(dir=path.parent, prefix=".token-")  # mode 600
        try:
            with os.fdopen(descriptor, "w") as file:
                file.write(secrets.token_hex(TOKEN_BYTES) + "\n")
            with contextlib.suppress(FileExistsError):  # another process was faster
                os.link(name, path)
        finally:
            os.unlink(name)
    except OSError as error:
        raise ConfigError(
            f"the token file {path} cannot be created ({error.strerror}); choose another path "
            f"with the environment variable {TOKEN_VARIABLE}"
        ) from error
