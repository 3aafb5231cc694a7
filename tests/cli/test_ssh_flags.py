"""The flags that choose the ssh command and its configuration file."""

from argparse import Namespace

import pytest

from map_reduce.cli.ssh_flags import read_ssh_flags
from map_reduce.errors import ConfigError


def read(ssh=None, ssh_config=None):
    return read_ssh_flags(Namespace(ssh=ssh, ssh_config=ssh_config))


def test_only_given_flags_change_and_empty_values_restore_the_defaults():
    assert read() == {}
    assert read("ssh -o 'User a'") == {"ssh": ("ssh", "-o", "User a")}
    assert read("", "") == {"ssh": ("ssh",), "ssh_config": ""}


def test_relative_config_is_stored_as_an_absolute_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "config").touch()
    assert read(ssh_config="config") == {"ssh_config": str(tmp_path.resolve() / "config")}


def test_unbalanced_quote_and_missing_config_are_rejected(tmp_path):
    with pytest.raises(ConfigError, match="--ssh is not a command"):
        read("ssh 'a")
    with pytest.raises(ConfigError, match="there is no such file"):
        read(ssh_config=str(tmp_path / "missing"))
