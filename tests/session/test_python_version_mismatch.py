"""A cluster with another Python version cannot run our jobs, but can be inspected and stopped."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from map_reduce._version import PYTHON
from map_reduce.cli.entry_point import main
from map_reduce.client.server_interface import ServerInterface
from map_reduce.errors import ConfigError

pytestmark = pytest.mark.long

PRETEND = "import map_reduce._version\nmap_reduce._version.PYTHON = '3.99'\n"


@pytest.fixture
def address(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Iterator[str]:
    """Start a cluster that claims to run Python 3.99, and yield the address of one node."""
    (tmp_path / "sitecustomize.py").write_text(PRETEND)
    path = os.pathsep.join([str(tmp_path), *filter(None, sys.path)])
    command = [sys.executable, "-m", "map_reduce", "cluster", "--nodes", "2", "--detach"]
    subprocess.run(command, env={**os.environ, "PYTHONPATH": path}, check=True)
    try:
        assert main(["status", "--json"]) == 0
        nodes = json.loads(capsys.readouterr().out)["nodes"]
        assert [node["python"] for node in nodes] == ["3.99", "3.99"]
        yield nodes[0]["address"]
    finally:
        assert main(["stop"]) == 0


def test_ring_with_different_python_version_is_skipped_or_rejected(
    address: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    advice = "run `map-reduce stop`, and then `map-reduce cluster`"
    with pytest.warns(RuntimeWarning, match=f"3.99, and this is Python {PYTHON}.*{advice}") as seen:
        server = ServerInterface(slots=1)
    assert seen[0].filename == __file__
    with server:
        assert server.startup(["a"], lambda n, a: [(a, 1)], lambda k, v: sum(v)).result() == {
            "a": 1
        }
    output = capsys.readouterr().err
    assert "running locally" in output
    assert "points to a cluster that runs Python 3.99" in output
    with pytest.raises(
        ConfigError, match=r"\(the address given\).* Run this program with Python 3.99"
    ):
        ServerInterface(address)
    monkeypatch.setenv("MAP_REDUCE_ADDRESS", address)
    with pytest.raises(ConfigError, match="MAP_REDUCE_ADDRESS"):
        ServerInterface()


@pytest.mark.slow
def test_ring_with_other_python_version_can_be_inspected(
    address: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["ring"]) == main(["ping", "--address", address]) == main(["jobs"]) == 0
    assert ": 2 nodes, " in capsys.readouterr().out
    assert main(["doctor"]) == 1
    assert f"to switch them to Python {PYTHON}, run `map-reduce stop`" in capsys.readouterr().out
    assert main(["cluster", "--nodes", "1", "--detach"]) == 2
    assert "stop it with map-reduce stop" in capsys.readouterr().err
