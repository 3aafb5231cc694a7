"""Real clusters on this machine that start without workers, and whose workers can be killed."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable
from typing import Any, NamedTuple
from unittest import mock

import psutil
from engines_here import end_java, need, need_ray
from waiting import eventually

WAIT_S = 240


def meet(server, folder, count):
    """Start a job that only finishes if ``count`` map tasks run concurrently."""

    def wait_for_others(number, item):
        (folder / str(os.getpid())).touch()
        eventually(lambda: len(os.listdir(folder)) >= count, WAIT_S)
        return [(0, 1)]

    return server.startup(range(200), wait_for_others, lambda key, ones: sum(ones))


class Changing(NamedTuple):
    """Controls for a cluster whose workers can be added and killed.

    Attributes:
        kill_worker: kills the worker that was added first.
        count_kept: returns the number of results that the engine stores.
        replace_workers: kills all workers simultaneously, and starts new ones.
    """

    target: Any
    add_worker: Callable[[], Any]
    kill_worker: Callable[[], Any]
    count_kept: Callable[[], int]
    replace_workers: Callable[[], Any]


def dask_cluster(**how):
    need("distributed")
    import dask
    from distributed import LocalCluster

    # By default, the cluster closes a worker that takes more than 15 s to restart.
    dask.config.set({"distributed.deploy.lost-worker-timeout": "1h"})
    return LocalCluster(threads_per_worker=1, host="127.0.0.1", dashboard_address=None, **how)


@contextlib.contextmanager
def changing_dask():
    with dask_cluster(n_workers=0) as cluster:
        yield Changing(
            cluster,
            lambda: cluster.scale(len(cluster.worker_spec) + 1),
            lambda: psutil.Process(cluster.workers[0].pid).kill(),
            lambda: len(cluster.scheduler.tasks),
            lambda: [
                psutil.Process(each.pid).kill() for each in cluster.workers.values() if each.pid
            ],
        )


@contextlib.contextmanager
def changing_ray():
    need_ray()
    import ray
    from ray.cluster_utils import Cluster

    small = {"object_store_memory": 1 << 27}
    head = {"num_cpus": 0, "include_dashboard": False, **small}
    cluster = Cluster(True, head_node_args=head)
    nodes = []

    def add_node():
        nodes.append(cluster.add_node(num_cpus=1, wait=False, **small))

    def replace_nodes():
        for node in [*cluster.worker_nodes]:
            cluster.remove_node(node, False)
        add_node()

    def count_references():
        return len(ray._private.worker.global_worker.core_worker.get_all_reference_counts())

    try:
        ray.init(cluster.address, log_to_driver=False)
        yield Changing(
            ray,
            add_node,
            lambda: cluster.remove_node(nodes[0], False),
            count_references,
            replace_nodes,
        )
    finally:
        ray.shutdown()
        cluster.shutdown()


@contextlib.contextmanager
def spark_session(master, settings):
    need("pyspark")
    import pyspark
    from pyspark.sql import SparkSession

    from map_reduce.engines.on_spark import LOCAL_MODE_SETTINGS

    variables = {
        "SPARK_LOCAL_IP": "127.0.0.1",
        "SPARK_LOCAL_HOSTNAME": "localhost",
        "SPARK_HOME": os.path.dirname(pyspark.__file__),
        "SPARK_SCALA_VERSION": "2.13",
        "PYSPARK_PYTHON": sys.executable,
        "PYTHONPATH": os.pathsep.join(sys.path),
    }
    settings = LOCAL_MODE_SETTINGS | {"spark.executor.memory": "512m"} | settings
    with mock.patch.dict(os.environ, variables):
        session = SparkSession.builder.master(master).config(map=settings).getOrCreate()
        try:
            yield session
        finally:
            session.stop()
            end_java()


@contextlib.contextmanager
def changing_spark():
    """Run Spark with dynamic allocation, which adds an executor whenever tasks are pending."""
    allocation = {"enabled": "true", "shuffleTracking.enabled": "true", "executorIdleTimeout": "9m"}
    settings = {f"spark.dynamicAllocation.{name}": value for name, value in allocation.items()}
    with spark_session("local-cluster[2,1,512]", settings) as session:

        def kill_executors(count=None):
            driver = psutil.Process(session.sparkContext._gateway.proc.pid)
            executors = [child for child in driver.children() if child.name() == "java"]
            for executor in sorted(executors, key=psutil.Process.create_time)[:count]:
                executor.kill()

        java = session.sparkContext._jsc
        yield Changing(
            session,
            lambda: None,
            lambda: kill_executors(1),
            lambda: java.getPersistentRDDs().size(),
            kill_executors,
        )


CHANGING = {"dask": changing_dask, "spark": changing_spark, "ray": changing_ray}
