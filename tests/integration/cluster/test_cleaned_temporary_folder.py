"""Idle nodes keep working after a cleaner that ignores locks has deleted their folders."""

import shutil
from contextlib import ExitStack

import pytest

from map_reduce import ServerInterface
from map_reduce.testing import ChaosCluster

pytestmark = pytest.mark.long


@pytest.mark.parametrize("kind", ["embedded", "inline", "cluster"])
def test_jobs_still_run_after_temporary_folder_is_deleted(tmp_path, monkeypatch, kind):
    temporary = tmp_path / "temporary"
    temporary.mkdir()
    items = [bytes([number]) * (1 << 20) for number in range(3)]
    with ExitStack() as stack:
        if kind == "cluster":
            ring = stack.enter_context(ChaosCluster(1, settings={"TMPDIR": str(temporary)}))
            server = stack.enter_context(ring.server())
        else:
            monkeypatch.setattr("tempfile.tempdir", str(temporary))
            monkeypatch.setenv("MR_MEMORY_BLOCKS_MB_MAX", "0")
            server = stack.enter_context(ServerInterface(kind, quiet=True))
        runs = [
            lambda: list(server.map(abs, [-1])) == [1],
            lambda: list(server.map(bytes, items)) == items,
            lambda: server.read(items).distinct().sort().collect() == items,
        ]
        for run in runs:
            assert run()
            (folder,) = temporary.glob("map-reduce-*")
            shutil.rmtree(folder, ignore_errors=True)
            assert run()
