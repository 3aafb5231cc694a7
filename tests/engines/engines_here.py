"""Engines for tests: a minimal in-process engine, and the installed third-party engines."""

from __future__ import annotations

import contextlib
import importlib.util
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import psutil
import pytest

from map_reduce.engines import EngineCall, Returned


class Threads:
    """A minimal engine that runs calls in threads."""

    slots = 2

    def __init__(self):
        self.threads = ThreadPoolExecutor(self.slots)
        self.calls = 0

    def submit(self, calls):
        self.calls += len(calls)
        return [self.threads.submit(self.run, call) for call in calls]

    def run(self, call: EngineCall) -> Returned:
        data = [kept[first:last] for kept, first, last in call.slices]
        return Returned(*call.function(call.argument, data))

    def close(self):
        self.threads.shutdown()


@contextlib.contextmanager
def small_one() -> Iterator[Any]:
    yield Threads()


@contextlib.contextmanager
def dask_here() -> Iterator[Any]:
    need("distributed")
    from distributed import Client, LocalCluster

    with (
        LocalCluster(
            n_workers=2, threads_per_worker=1, host="127.0.0.1", dashboard_address=None
        ) as cluster,
        Client(cluster) as client,
    ):
        yield client


@contextlib.contextmanager
def spark_here() -> Iterator[Any]:
    need("pyspark")
    try:
        yield "spark://local[2]"
    finally:
        # After a failed test, the next one must not inherit this JVM.
        end_java()


def end_java() -> None:
    """Stop Spark's JVM, which would otherwise run until this process exits."""
    from pyspark import SparkContext

    gateway, SparkContext._gateway, SparkContext._jvm = SparkContext._gateway, None, None
    gateway.shutdown()
    gateway.proc.stdin.close()
    gateway.proc.wait(30)


def need_ray() -> None:
    """Skip unless Ray is installed and the network is isolated. Ray always binds an external IP."""
    need("ray")
    if set(psutil.net_if_addrs()) != {"lo"}:
        pytest.skip("this machine has a network; scripts/suites/engines runs Ray in one without")


@contextlib.contextmanager
def ray_here() -> Iterator[Any]:
    need_ray()
    import ray

    ray.init(num_cpus=2, include_dashboard=False, log_to_driver=False, object_store_memory=1 << 27)
    try:
        yield ray
    finally:
        ray.shutdown()


def need(package: str) -> None:
    if importlib.util.find_spec(package) is None:
        pytest.skip(f"{package} is not installed; scripts/suites/engines installs and runs it")


ENGINES = {"small": small_one, "dask": dask_here, "spark": spark_here, "ray": ray_here}
REAL = [pytest.param(name, marks=pytest.mark.engines) for name in ("dask", "spark", "ray")]
