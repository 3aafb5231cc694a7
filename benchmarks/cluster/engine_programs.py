"""The clusters and programs of ``engine_costs.py``: each job with map-reduce, and natively."""

from __future__ import annotations

import json
import os
import sys
import zlib
from contextlib import ExitStack
from functools import partial
from operator import add, itemgetter, methodcaller
from pathlib import Path
from typing import Any

from map_reduce import Files, JsonLines, ServerInterface

WORKERS = 2
PARTITIONS = 4
CALLS = range(40)
ROUNDS = [methodcaller("count", digit) for digit in "01234"]
"""The function that each round of the iteration applies to all lines."""


def predict(model: bytes, number: int) -> int:
    return zlib.crc32(model[number::1000])


class MapReduce:
    """The programs with map-reduce. Each engine's class has the same three methods.

    Those classes also start their cluster. ``target`` is the argument for ``ServerInterface``, and
    ``driver_pids`` lists the engine's processes that would run on the script's machine.
    """

    def __init__(self, stack: ExitStack, target: Any) -> None:
        self.server = stack.enter_context(ServerInterface(target, quiet=True))

    def sort(self, path: str, folder: str) -> None:
        self.server.read(JsonLines(path)).sort("key").save(folder, "jsonl")

    def iterate(self, path: str) -> list[int]:
        lines = self.server.read(Files(path)).map(str.strip).persist()
        totals = [lines.map(count).reduce(add) for count in ROUNDS]
        lines.release()
        return totals

    def apply(self, model: bytes) -> list[int]:
        return list(self.server.map(partial(predict, model), CALLS))


class Dask:
    def __init__(self, stack: ExitStack) -> None:
        from distributed import Client, SubprocessCluster

        # A LocalCluster would run its scheduler in the script. This cluster runs `dask` instead.
        os.environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        cluster = SubprocessCluster(
            "127.0.0.1", n_workers=WORKERS, threads_per_worker=1, dashboard_address="127.0.0.1:0"
        )
        self.target = stack.enter_context(Client(stack.enter_context(cluster)))
        self.target.wait_for_workers(WORKERS)
        self.driver_pids: list[int] = []

    def sort(self, path: str, folder: str) -> None:
        import dask.dataframe

        block_bytes = os.path.getsize(path) // PARTITIONS
        dask.dataframe.read_json(path, blocksize=block_bytes).sort_values("key").to_json(folder)

    def iterate(self, path: str) -> list[int]:
        import dask.bag

        block_bytes = os.path.getsize(path) // PARTITIONS
        lines = dask.bag.read_text(path, blocksize=block_bytes).map(str.strip).persist()
        return [lines.map(count).sum().compute() for count in ROUNDS]

    def apply(self, model: bytes) -> list[int]:
        client = self.target
        shared = client.scatter(model, broadcast=True)
        return list(client.gather([client.submit(predict, shared, number) for number in CALLS]))


class Ray:
    def __init__(self, stack: ExitStack) -> None:
        import ray
        from ray.cluster_utils import Cluster

        memory = {"object_store_memory": 1 << 30}
        head = {"num_cpus": 0, "include_dashboard": False, **memory}
        cluster: Any = Cluster(initialize_head=True, head_node_args=head)
        stack.callback(cluster.shutdown)
        for _ in range(WORKERS):
            cluster.add_node(num_cpus=1, wait=False, **memory)
        cluster.wait_for_nodes(timeout=120)
        ray.init(cluster.address, log_to_driver=False)
        stack.callback(ray.shutdown)
        self.target: Any = ray
        self.driver_pids = [cluster.head_node.all_processes["raylet"][0].process.pid]

    def sort(self, path: str, folder: str) -> None:
        rows = self.target.data.read_json(path, override_num_blocks=PARTITIONS)
        rows.context.execution_options.preserve_order = True
        rows.sort("key").write_json(folder)

    def iterate(self, path: str) -> list[int]:
        ray = self.target
        lines = ray.data.read_text(path, override_num_blocks=PARTITIONS).materialize()
        blocks = lines.to_arrow_refs()
        total = ray.remote(lambda count, block: sum(map(count, block["text"].to_pylist())))
        return [sum(ray.get([total.remote(count, block) for block in blocks])) for count in ROUNDS]

    def apply(self, model: bytes) -> list[int]:
        ray = self.target
        shared = ray.put(model)
        task = ray.remote(predict)
        return list(ray.get([task.remote(shared, number) for number in CALLS]))


class Spark:
    def __init__(self, stack: ExitStack) -> None:
        import pyspark

        os.environ.update(
            SPARK_HOME=os.path.dirname(pyspark.__file__),
            SPARK_LOCAL_DIRS=os.environ["TMPDIR"],
            SPARK_LOCAL_HOSTNAME="localhost",
            SPARK_SCALA_VERSION="2.13",
            PYSPARK_PYTHON=sys.executable,
        )
        settings = pyspark.SparkConf().setMaster(f"local-cluster[{WORKERS},1,1024]")
        settings.set("spark.ui.enabled", "false")
        self.target: Any = stack.enter_context(pyspark.SparkContext(conf=settings))
        self.driver_pids = [self.target._gateway.proc.pid]

    def sort(self, path: str, folder: str) -> None:
        rows = self.target.textFile(path, PARTITIONS).map(json.loads)
        rows.sortBy(itemgetter("key")).map(json.dumps).saveAsTextFile(folder)

    def iterate(self, path: str) -> list[int]:
        lines = self.target.textFile(path, PARTITIONS).map(str.strip).cache()
        totals = [lines.map(count).sum() for count in ROUNDS]
        lines.unpersist()
        return totals

    def apply(self, model: bytes) -> list[int]:
        shared = self.target.broadcast(model)
        numbers = self.target.parallelize(CALLS, PARTITIONS)
        return list(numbers.map(lambda number: predict(shared.value, number)).collect())


Programs = MapReduce | Dask | Ray | Spark
ENGINES: dict[str, type[Dask | Ray | Spark]] = {"dask": Dask, "ray": Ray, "spark": Spark}
