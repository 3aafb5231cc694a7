"""``up`` and ``down`` detect an incompatible protocol version before they log in to any host."""

import json
import socket

import pytest

from map_reduce.cli.entry_point import main
from map_reduce.cli.ssh_setup.planning import apply_flags
from map_reduce.cli.ssh_setup.state import STATE_NAME, Deployment, deployment_folder
from map_reduce.dht.transport.protocol_version import PROTOCOL_NUMBER


@pytest.fixture
def remember(tmp_path, monkeypatch):
    """Provide a writer for the 0.3.0 state file. Any ssh login creates a marker file and fails."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    path = deployment_folder() / STATE_NAME
    path.parent.mkdir(parents=True)

    def write(**fields):
        hosts = [{"name": name, "address": "127.0.0.1"} for name in "ab"]
        ssh = ["sh", "-c", f"touch {tmp_path}/login"]
        path.write_text(json.dumps({"hosts": hosts, "is_up": True, "ssh": ssh, **fields}))

    yield write
    assert not (tmp_path / "login").exists()


@pytest.mark.parametrize(
    ("fields", "version", "command"),
    [
        ({}, "older version, map-reduce 0.2.0 or 0.3.0", "`map-reduce down`, and then"),
        ({"protocol": 99}, "newer version, which speaks map-reduce/99", "upgrade this machine"),
    ],
)
@pytest.mark.parametrize("arguments", [["up"], ["down", "a"]])
def test_partial_cluster_update_is_rejected_if_protocol_differs(
    remember, capsys, arguments, fields, version, command
):
    with socket.create_server(("127.0.0.1", 0)) as node:
        remember(port=node.getsockname()[1], **fields)
        assert main(arguments) == 2
    told = capsys.readouterr().err
    assert version in told
    assert command in told


def test_protocol_can_change_after_down():
    changed = apply_flags(Deployment(is_up=False), {"protocol": PROTOCOL_NUMBER}, ())
    assert changed.protocol == PROTOCOL_NUMBER
