"""Checks the results and network isolation of the ``etl/compare`` benchmark on tiny inputs."""

import os
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest
from shared_servers import inline_server, server  # noqa: F401

from etl import data, with_loops, with_map_reduce
from etl.programs import MODULES, PEERS, PROGRAMS

RUN = Path(__file__).parents[2] / "benchmarks/run.py"

pytestmark = pytest.mark.linux


@pytest.fixture
def outputs():
    pytest.importorskip("pyarrow")
    return import_module("etl.outputs")


def compare(flags, **variables):
    command = [sys.executable, RUN, "etl/compare", "--scale=0.001", "--rounds=1", *flags.split()]
    return subprocess.run(command, capture_output=True, text=True, env={**os.environ, **variables})


@pytest.mark.long
@pytest.mark.parametrize("program", PROGRAMS)
def test_map_reduce_job_matches_loop(program, server, outputs, tmp_path):  # noqa: F811
    from etl.contender import save_frame

    pytest.importorskip("pandas")
    pytest.importorskip("pydantic")
    if program == "thumbnails":
        pytest.importorskip("PIL")
    path = data.ensure_input(program, tmp_path, scale=0.001)
    expected = tmp_path / "expected"
    expected.mkdir()
    save_frame(getattr(with_loops, program)(path, expected), expected)
    actual = tmp_path / "actual"
    actual.mkdir()
    save_frame(getattr(with_map_reduce, program)(server, path, actual), actual)
    assert outputs.are_equal(outputs.load(actual), outputs.load(expected))


@pytest.mark.long
@pytest.mark.parametrize(
    "columns", [{"id": [1]}, {"id": [1, 3]}, {"id": [1, 2.5]}, {"id": ["1", "2"]}, {"key": [1, 2]}]
)
def test_comparison_rejects_different_table(columns, outputs):
    import pyarrow as pa

    assert not outputs.are_equal(pa.table(columns), pa.table({"id": [1, 2]}))


@pytest.mark.long
@pytest.mark.usefixtures("outputs")
def test_runner_prints_times_memory_and_mean():
    done = compare("--programs clean_csv")
    assert done.returncode == 0, done.stdout + done.stderr
    lines = done.stdout.splitlines()
    assert "| wall time | loop, s | pool | embedded |" in lines
    assert sum(line.startswith("| **geometric mean** |  | **") for line in lines) == 2
    assert lines[-1].startswith("clean_csv  ")


@pytest.mark.long
@pytest.mark.usefixtures("outputs")
def test_runner_rejects_peers_without_unshare(tmp_path):
    done = compare("--contenders daft", PATH=str(tmp_path))
    assert done.returncode == 1
    assert "Install util-linux and iproute2" in done.stderr


@pytest.mark.parametrize("peer", PEERS)
def test_peer_is_not_imported_with_a_network(peer, monkeypatch):
    monkeypatch.setattr("socket.if_nameindex", lambda: [(1, "lo"), (2, "eth0")])
    # This makes a premature import raise ImportError, even if the peer is installed.
    monkeypatch.setitem(sys.modules, peer, None)
    with pytest.raises(SystemExit, match="this process has lo, eth0"):
        import_module(MODULES[peer])
