"""On a cluster, only the work that has an ``on_gpu`` function is limited to nodes with a GPU."""

import os

import pytest
from waiting import eventually

from map_reduce import Options, ServerInterface, on_gpu, per_worker
from map_reduce.errors import MapReduceWarning
from map_reduce.session.local_cluster import LocalCluster

pytestmark = [pytest.mark.long, pytest.mark.posix]


@on_gpu
def find_gpu(item):
    return os.environ.get("CUDA_VISIBLE_DEVICES"), os.getpid()


@per_worker
def model():
    return os.environ["CUDA_VISIBLE_DEVICES"]


@on_gpu
def map_with_model(_, number):
    return [(number, model())]


def test_only_the_marked_stage_is_limited_to_the_gpu_node(monkeypatch, tmp_path):
    def await_workers(name, count):
        (tmp_path / f"{name}-{os.getpid()}").touch()
        eventually(lambda: len([*tmp_path.glob(f"{name}-*")]) >= count)

    def decode(item):
        await_workers("decode", 4)
        return item

    class Model:
        def __call__(self, item):
            await_workers("predict", 2)
            return find_gpu(item)

    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setenv("MR_GPUS", "5")
    with LocalCluster(2, slots=2) as ring, ServerInterface(str(ring.nodes[1].address)) as server:
        items = server.read(range(400), options=Options(backups=False))
        [(gpu, _)] = {*items.map(decode).rebalance().map(Model()).collect()}
        assert gpu == "5"
        assert {gpu for gpu, _ in server.map(find_gpu, range(400))} == {"5"}
        for _ in range(4):
            job = server.startup(range(4000), map_with_model, lambda _, gpus: gpus[0], sort=True)
            assert {*job.result().values()} == {"5"}
        with server.executor() as executor:
            assert {gpu for gpu, _ in executor.map(find_gpu, range(100))} == {"5"}


def test_cluster_without_gpus_runs_one_process_on_each_node(monkeypatch):
    monkeypatch.setenv("MR_GPUS", "none")
    with LocalCluster(2, slots=2) as ring, ServerInterface(str(ring.nodes[0].address)) as server:
        with pytest.warns(MapReduceWarning, match="no GPU was found") as caught:
            processes = {*server.read(range(400)).map(find_gpu).collect()}
        assert len(caught) == 1
        assert 1 <= len(processes) <= 2
