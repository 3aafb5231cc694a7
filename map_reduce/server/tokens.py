"""Provides the credentials for the current user's nodes and clients.

The credentials are either certificates or the user's token. The token is created on first use, in a
file that only its owner can read, and all of the user's nodes and clients on this machine read it
from there. A ring on loopback therefore needs no setup, and the machine's other users cannot access
it.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import stat
import tempfile
from collections.abc import Mapping
from pathlib import Path

from map_reduce.dht.transport.credentials import TOKEN_BYTES, Certificates, Credentials, Token
from map_reduce.errors import ConfigError
from map_reduce.system.files import is_open_to_others, open_no_follow, user_id
from map_reduce.util.user_folders import CERTS_VARIABLE, state_folder

TOKEN_VARIABLE = "MAP_REDUCE_TOKEN_FILE"


def token_path(environ: Mapping[str, str] = os.environ) -> Path:
    """Return the token file's path: ``MAP_REDUCE_TOKEN_FILE``, or ``token`` in the state folder."""
    configured = environ.get(TOKEN_VARIABLE)
    return Path(configured) if configured else state_folder(environ) / "token"


def credentials(
    certs_folder: str | Path | None = None,
    token_file: Path | None = None,
    environ: Mapping[str, str] = os.environ,
) -> Credentials:
    """Load this process's certificates or token.

    Certificates are used if ``certs_folder`` or ``MR_CERTS_FOLDER`` is set. Otherwise, the token is
    read from ``token_file``, or from the user's default token file.

    Raises:
        ConfigError: the certificates or the token cannot be used.
    """
    if folder := certs_folder or environ.get(CERTS_VARIABLE):
        return Certificates(Path(folder))
    return user_token(token_file or token_path(environ))


def user_token(path: Path) -> Token:
    """Return the token in the file, creating the file if it does not exist.

    Raises:
        ConfigError: the file cannot be read or created, or other users could have read it.
    """
    token = _read_token(path)
    if token is None:
        _create_token(path)
        token = _read_token(path)
    if token is None:
        raise ConfigError(f"the token file {path} was deleted while it was being created")
    return token


def _read_token(path: Path) -> Token | None:
    try:
        descriptor = open_no_follow(path)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise ConfigError(f"the token file {path} cannot be read: {error.strerror}") from error
    try:
        status = os.fstat(descriptor)
        if not stat.S_ISREG(status.st_mode) or status.st_uid != user_id():
            raise ConfigError(
                f"the token file {path} is not a file owned by this user; choose another one with "
                f"the environment variable {TOKEN_VARIABLE}"
            )
        if is_open_to_others(path, status, 0o077):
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


def _create_token(path: Path) -> None:
    """Create the token file atomically, so that concurrent processes end up with the same token."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        descriptor, name = tempfile.mkstemp(dir=path.parent, prefix=".token-")  # mode 600
        try:
            with os.fdopen(descriptor, "w") as file:
                file.write(secrets.token_hex(TOKEN_BYTES) + "\n")
            # If another process has created the file first, keep its token.
            with contextlib.suppress(FileExistsError):
                os.link(name, path)
        finally:
            os.unlink(name)
    except OSError as error:
        raise ConfigError(
            f"the token file {path} cannot be created ({error.strerror}); choose another path "
            f"with the environment variable {TOKEN_VARIABLE}"
        ) from error
