"""A ring that keeps its cache in a folder, as under Slurm."""

import os
import signal
import subprocess
import sys

import paid_calls
import pytest
from switches import locate
from waiting import eventually

from map_reduce import Options, ServerInterface
from map_reduce.client.inputs.files import growing_files
from map_reduce.errors import ConfigError
from map_reduce.server.configs import ClusterConfig
from map_reduce.testing import ChaosCluster


def test_shared_cache_path_must_be_absolute():
    with pytest.raises(ConfigError, match="must be an absolute path"):
        ClusterConfig.from_environment({"MR_SHARED_CACHE_FOLDER": "cache"})


@pytest.mark.long
@pytest.mark.posix  # starts a cluster
def test_ring_and_script_resume_from_each_others_cached_results(tmp_path, monkeypatch):
    cache, early, late = tmp_path / "cache", tmp_path / "early", tmp_path / "late"
    early.mkdir()
    late.mkdir()
    locate(late, "stall").touch()
    monkeypatch.setenv("MR_CACHE_FOLDER", str(cache))
    settings = {"MR_SHARED_CACHE_FOLDER": str(cache), "MR_HANDOVER_S_MAX": "0"}
    with (
        ServerInterface(quiet=True) as script,
        ChaosCluster(2, settings=settings) as ring,
        ring.server() as client,
    ):
        with pytest.raises(ConfigError, match="has no such folder"):
            client.read([1], options=Options(cache=True)).map(str).collect()

        assert paid_calls.run(script, "no limits", early) == paid_calls.TOTAL
        # A shared file system has a different device number on each host.
        with monkeypatch.context() as patch:
            patch.setattr(
                growing_files, "file_identity", lambda file: (file.st_dev + 1, file.st_ino)
            )
            assert paid_calls.run(client, "no limits", early) == paid_calls.TOTAL
        assert paid_calls.list_answers(early) == paid_calls.ITEMS

        program = [sys.executable, paid_calls.__file__, "startup", late]
        with subprocess.Popen(
            program, env={**os.environ, "MAP_REDUCE_ADDRESS": str(ring.nodes[0].address)}
        ) as ended:
            try:
                eventually(lambda: paid_calls.has_stalled(late))
                for node in ring.nodes:
                    node.process.send_signal(signal.SIGTERM)
            finally:
                ended.terminate()
        for node in ring.nodes:
            ring.stop(node)
    locate(late, "stall").unlink()
    assert f"total {paid_calls.TOTAL} " in subprocess.check_output(program, text=True)
    assert paid_calls.list_answers(late) == paid_calls.ITEMS
