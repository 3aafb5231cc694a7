"""Tests where ``up --env`` gets the values of variables, and who can read them."""

import os
import stat

import pytest

from map_reduce.cli.ssh_setup import state
from map_reduce.cli.ssh_setup.planning import apply_flags, expose_to_workers
from map_reduce.cli.ssh_setup.state import Deployment
from map_reduce.errors import ConfigError


def test_env_flag_without_value_copies_current_local_value(monkeypatch):
    monkeypatch.setenv("API_KEY", "first")
    known = apply_flags(Deployment(), {}, ["API_KEY"])
    monkeypatch.setenv("API_KEY", "second")
    assert apply_flags(known, {}, []).environment == {"API_KEY": "first"}
    assert apply_flags(known, {}, ["API_KEY"]).environment == {"API_KEY": "second"}


@pytest.mark.parametrize(
    ("flag", "words"),
    [
        ("UNSET", "not set on this machine"),
        ("EMPTY", "or is empty"),
        ("BYTES", "not UTF-8"),
        ("sk-made-up", "needs the name of a variable"),
    ],
)
def test_invalid_variable_is_rejected_without_printing_its_value(monkeypatch, flag, words):
    monkeypatch.delenv("UNSET", raising=False)
    monkeypatch.setenv("EMPTY", "")
    monkeypatch.setenv("BYTES", "made-up\udcff")
    with pytest.raises(ConfigError, match=words) as caught:
        apply_flags(Deployment(), {}, [flag])
    assert "made-up" not in str(caught.value)


def test_variables_with_secret_like_names_are_exposed_to_workers():
    assert expose_to_workers({"REGION": "north"}) == {"REGION": "north"}
    given = {"API_KEY": "1", "REGION": "north", "MR_WORKER_VARIABLES": "A_TOKEN,NETRC"}
    assert expose_to_workers(given) == {**given, "MR_WORKER_VARIABLES": "A_TOKEN,NETRC API_KEY"}


def test_deployment_file_is_readable_only_by_owner(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    path = state.deployment_folder() / state.STATE_NAME
    umask = os.umask(0)
    try:
        with state.lock_deployment():
            path.touch()
            path.with_name(f"{path.name}.new").touch()
            state.save_deployment(Deployment(environment={"API_KEY": "made-up"}))
    finally:
        os.umask(umask)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
