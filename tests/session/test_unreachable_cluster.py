"""A script whose cluster is reached neither directly nor through ssh."""

from __future__ import annotations

import socket
import warnings
from pathlib import Path

import pytest

from map_reduce.cli.entry_point import main
from map_reduce.client.server_interface import ServerInterface
from map_reduce.errors import MapReduceWarning
from map_reduce.server.discovery import ClusterFile, SshRoute, write_cluster_file
from map_reduce.util.user_folders import FILE_VARIABLE


def test_fallback_notice_explains_ssh_failure(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    certs, path = tmp_path / "certs", tmp_path / "cluster.json"
    assert main(["certs", "init", "--folder", str(certs)]) == 0
    assert main(["certs", "issue", "--client", "alice", "--folder", str(certs)]) == 0
    ssh = "/bin/sh", "-c", "echo Network is unreachable >&2; exit 255"
    route = SshRoute(("a",), ssh, is_required=True)
    content = ClusterFile("up-1", ("127.0.0.1:9000",), 0, "", str(certs / "alice"), "up", route)
    write_cluster_file(content, path)
    monkeypatch.setenv(FILE_VARIABLE, str(path))
    with pytest.warns(MapReduceWarning):
        ServerInterface(slots=1).close()
    notice = capsys.readouterr().err
    assert "running locally" in notice
    assert "a: ssh failed (Network is unreachable)" in notice


def test_quiet_script_is_warned_only_if_cluster_was_configured(tmp_path, monkeypatch):
    monkeypatch.setenv(FILE_VARIABLE, str(tmp_path / "cluster.json"))
    with socket.socket() as closed, warnings.catch_warnings():
        warnings.simplefilter("error", MapReduceWarning)
        ServerInterface(slots=1, quiet=True).close()
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        write_cluster_file(ClusterFile("gone", (address,), 0), tmp_path / "cluster.json")
        with pytest.raises(MapReduceWarning, match=f"cache is unavailable.*require.*{address}"):
            ServerInterface(slots=1, quiet=True)


@pytest.mark.parametrize(("address", "variable"), [("embedded", ""), (None, "embedded")])
def test_explicit_embedded_mode_prints_no_notice(address, variable, tmp_path, monkeypatch, capsys):
    (tmp_path / "cluster.json").write_text("never read")
    monkeypatch.setenv(FILE_VARIABLE, str(tmp_path / "cluster.json"))
    monkeypatch.setenv("MAP_REDUCE_ADDRESS", variable)
    with ServerInterface(address, slots=1) as server:
        assert server.is_embedded
    assert capsys.readouterr() == ("", "")
