"""Tests finding, removing and restoring the values of secret variables in data."""

from __future__ import annotations

import base64
import os
import pickle
from pathlib import Path
from urllib.parse import urlencode

import pytest

from map_reduce.errors import ConfigError, shown
from map_reduce.util import secret_values
from map_reduce.util.environment import known_secrets
from map_reduce.util.redaction import public_name, redact, redact_argument
from map_reduce.util.secret_values import conceal, conceal_file, mask, reveal

NAME, KEY = "SHOP_API_KEY", "sk-0a1b2c3d/4e5f+6a7b8c9d0e1f"


@pytest.fixture(autouse=True)
def _key(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(NAME, KEY)


@pytest.mark.parametrize(
    "held",
    [
        f"Token {KEY}",
        KEY.encode(),
        urlencode({"appid": KEY}),
        *(base64.b64encode(f"{user}:{KEY}".encode()) for user in ("a", "an", "ann")),
    ],
)
def test_conceal_removes_secret_and_reveal_restores_it(held: str | bytes) -> None:
    data = pickle.dumps({"headers": [held]})
    concealed = conceal(data, known_secrets())
    assert (held if isinstance(held, bytes) else held.encode())[-20:-4] not in concealed
    assert reveal(concealed) == data
    with pytest.raises(pickle.UnpicklingError):
        pickle.loads(concealed)


def test_changed_secret_is_accepted_only_for_replay(monkeypatch: pytest.MonkeyPatch) -> None:
    concealed = conceal(pickle.dumps(KEY), known_secrets())
    monkeypatch.setenv(NAME, KEY.upper())
    assert pickle.loads(reveal(concealed, accepts_others=True)) == KEY.upper()
    with pytest.raises(ConfigError, match=f"{NAME} .* has another value"):
        reveal(concealed)
    monkeypatch.setenv(NAME, KEY + "0")
    with pytest.raises(ConfigError, match="has another value"):
        reveal(concealed, accepts_others=True)
    monkeypatch.delenv(NAME)
    with pytest.raises(ConfigError, match=f"is not set. Set {NAME}"):
        reveal(concealed, accepts_others=True)


def test_secret_spanning_chunk_boundary_is_concealed(tmp_path: Path) -> None:
    data = bytes(secret_values.CHUNK_BYTES - 5) + KEY.encode()
    (path := tmp_path / "entry").write_bytes(data)
    conceal_file(path, known_secrets())
    assert KEY.encode() not in path.read_bytes()
    assert reveal(path.read_bytes()) == data


def test_file_is_closed_before_deletion_as_windows_requires(tmp_path, monkeypatch):
    (path := tmp_path / "entry").write_bytes(KEY.encode())
    os.link(path, other := tmp_path / "other")
    opened, unlink = [], os.unlink

    def noting_open(*arguments):
        opened.append(open(*arguments))  # noqa: SIM115
        return opened[-1]

    def refusing_unlink(name):
        assert [file.closed for file in opened] == [True]
        unlink(name)

    with monkeypatch.context() as patch:
        patch.setattr(secret_values, "open", noting_open, raising=False)
        patch.setattr(os, "unlink", refusing_unlink)
        conceal_file(path, known_secrets())
    assert KEY.encode() not in path.read_bytes()
    assert other.read_bytes() == KEY.encode()


def test_redact_removes_full_and_truncated_secrets() -> None:
    assert redact(f"{KEY} has expired") == "… has expired"
    assert redact(shown(f"key {KEY}", 20)) == "'key '…"
    assert redact(f"{KEY[:10]}...{KEY[-10:]}") == "..."
    assert redact_argument(f"https://host/{KEY}/a") == "https://host/…/a"


def test_public_name_does_not_redact_secret_in_url_path() -> None:
    assert public_name(f"https://host/{KEY}/a") == f"https://host/{KEY}/a"


@pytest.mark.parametrize("value", ["4096", "postgres", "100000000", __file__], ids=range(4))
def test_words_numbers_and_paths_are_not_treated_as_secrets(
    value: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(NAME, value)
    assert redact(f"at {value}") == f"at {value}"


@pytest.mark.parametrize("value", [NAME, "map-reduce"])
def test_concealed_secret_can_be_revealed_after_another_secret_is_masked(
    value: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SECRET_NAME", value)
    assert reveal(mask(conceal(KEY.encode(), known_secrets()))) == KEY.encode()


def test_redaction_works_if_os_environ_is_replaced_by_a_dict(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(os, "environ", dict(os.environ))
        assert redact(KEY) == "…"
