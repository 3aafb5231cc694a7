"""A function can start its own embedded node, although its node has a data folder."""

import os
import subprocess
import sys

import pytest

from map_reduce import Pool, ServerInterface
from map_reduce.session.local_cluster import LocalCluster

PROGRAM = "from map_reduce import Pool; print(sum(Pool(1).map(abs, range(4))))"


def use_own_pool(count):
    with Pool(1) as pool:
        total = sum(pool.map(abs, range(count)))
    return total, os.environ["MR_DATA_FOLDER"]


def run_program(program):
    return int(subprocess.check_output([sys.executable, "-c", program]))


def use_own_folder(folder):
    os.environ["MR_DATA_FOLDER"] = folder
    with ServerInterface(slots=1, quiet=True):
        return os.path.isdir(folder)


@pytest.mark.long
def test_function_uses_own_pool_on_cluster_with_data_folder(monkeypatch, tmp_path):
    folder = str(tmp_path / "data")
    monkeypatch.setenv("MR_DATA_FOLDER", folder)
    with LocalCluster(1, slots=1) as cluster:
        monkeypatch.delenv("MR_DATA_FOLDER")
        with ServerInterface(str(cluster.nodes[0].address), quiet=True) as server:
            assert list(server.map(use_own_pool, [4])) == [(6, folder)]
            assert list(server.map(run_program, [PROGRAM])) == [6]
            assert list(server.map(use_own_folder, [str(tmp_path / "own")])) == [True]


@pytest.mark.long
def test_function_uses_own_pool_on_embedded_node_with_data_folder(monkeypatch, tmp_path):
    folder = str(tmp_path / "data")
    monkeypatch.setenv("MR_DATA_FOLDER", folder)
    with ServerInterface(slots=1, quiet=True) as server:
        assert list(server.map(use_own_pool, [4])) == [(6, folder)]
