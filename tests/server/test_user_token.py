"""The user's authentication token is created once, and is readable only by its owner."""

from __future__ import annotations

import os
import stat
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from certificate_folders import make_folder

from map_reduce.dht.transport.credentials import Certificates, Token
from map_reduce.errors import ConfigError
from map_reduce.server.tokens import credentials, token_path, user_token


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "state" / "token"


def test_token_is_created_once_with_private_permissions(path: Path) -> None:
    first = user_token(path)
    assert user_token(path).secret == first.secret
    assert len(first.secret) == 32
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert stat.S_IMODE(path.parent.stat().st_mode) == 0o700
    assert [entry.name for entry in path.parent.iterdir()] == ["token"]


def test_concurrent_creation_yields_one_token(path: Path) -> None:
    with ThreadPoolExecutor(8) as threads:
        secrets = {token.secret for token in threads.map(lambda _: user_token(path), range(32))}
    assert len(secrets) == 1


def test_token_accessible_to_other_users_is_rejected(path: Path) -> None:
    user_token(path)
    for mode in (0o640, 0o604, 0o620):
        path.chmod(mode)
        with pytest.raises(ConfigError, match=r"open to other users.*delete it"):
            user_token(path)


def test_symlink_folder_or_fifo_as_token_file_is_rejected(path: Path) -> None:
    user_token(path)
    link = path.with_name("link")
    link.symlink_to(path)
    with pytest.raises(ConfigError, match="link cannot be read"):
        user_token(link)
    folder = path.with_name("folder")
    folder.mkdir()
    pipe = path.with_name("pipe")
    os.mkfifo(pipe)
    for odd in (folder, pipe):
        with pytest.raises(ConfigError, match="not a file owned by this user"):
            user_token(odd)


@pytest.mark.skipif(os.getuid() != 0, reason="needs to give a file away")
def test_token_owned_by_another_user_is_rejected(path: Path) -> None:
    user_token(path)
    os.chown(path, 65534, 65534)
    with pytest.raises(ConfigError, match="not a file owned by this user"):
        user_token(path)


@pytest.mark.parametrize("text", ["", "00", "x" * 64, "0" * 66, "é" * 32])
def test_corrupt_token_file_is_reported(path: Path, text: str) -> None:
    path.parent.mkdir()
    path.write_text(text)
    path.chmod(0o600)
    with pytest.raises(ConfigError, match="damaged"):
        user_token(path)


def test_unwritable_token_path_raises_config_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(ConfigError, match="cannot be"):
        user_token(tmp_path / "file" / "token")


def test_token_path_follows_environment(tmp_path: Path) -> None:
    assert token_path({"MAP_REDUCE_TOKEN_FILE": "/x/y"}) == Path("/x/y")
    assert token_path({"XDG_STATE_HOME": "/x"}) == Path("/x/map-reduce/token")
    home = Path.home() / ".local" / "state" / "map-reduce" / "token"
    assert token_path({}) == home


def test_certificates_take_precedence_over_token(tmp_path: Path, path: Path) -> None:
    environ = {"MAP_REDUCE_TOKEN_FILE": str(path)}
    assert isinstance(credentials(None, None, environ), Token)
    folder = make_folder(tmp_path / "n1")
    named = credentials(folder, None, environ)
    assert isinstance(named, Certificates)
    environ["MR_CERTS_FOLDER"] = str(folder)
    assert isinstance(credentials(None, path, environ), Certificates)
