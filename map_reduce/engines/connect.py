"""Connects to an engine, given its URL or a client object."""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Callable
from concurrent.futures import Executor, wait
from contextlib import ExitStack
from typing import Any

from map_reduce._version import PYTHON, VERSION
from map_reduce.engines import SPARK_CONNECT, Engine, EngineCall, ExecutorEngine, host
from map_reduce.engines.pool import EnginePool
from map_reduce.engines.size import await_reply
from map_reduce.errors import ClusterError, ConfigError, NoNodeError, with_article
from map_reduce.messages.base import msgpack_decoder
from map_reduce.messages.identifiers import Address
from map_reduce.server.configs import ClusterConfig, NodeConfig
from map_reduce.server.worker_pool import NodeWorkers, RemoteWorkers
from map_reduce.session.cluster import Session
from map_reduce.session.embedded import embed_with_workers
from map_reduce.util.plurals import format_count
from map_reduce.util.scratch import ScratchFolder

FIRST_WORKER_S_MAX = 600.0
"""Time limit for waiting for an engine's first worker, whose machine may have to start."""

FIRST_WORKER_WARNING_S = 10.0
INSTALL_HINT = f"install map-reduce {VERSION} for Python {PYTHON} on the engine's workers"
DASK_SCHEMES = {"dask": "tcp", "tcp": "tcp", "tls": "tls"}
_log = logging.getLogger(__name__)

_PACKAGES = {"dask": "distributed", "ray": "'ray[client]'", "spark": "pyspark"}


def resolve_engine(target: Any) -> Engine:
    """Return the engine for a URL, or for a client object from a library such as Dask.

    Raises:
        ConfigError: the kind of engine is unknown, or its package is not installed.
        NoNodeError: the cluster does not respond.
    """
    if isinstance(target, str):
        kind, _, address = target.partition("://")
        if kind == "sc" or address.startswith("sc://"):
            raise ConfigError(SPARK_CONNECT)
        if kind in DASK_SCHEMES or (kind == "ray" and address):
            # Parse the address only to get a clear error if it is invalid.
            Address.parse(address)
        if kind in DASK_SCHEMES:
            return _get_engine_factory("dask")(f"{DASK_SCHEMES[kind]}://{address}")
        return _get_engine_factory(kind)(address)
    if type(target).__module__.startswith("pyspark.sql.connect"):
        raise ConfigError(SPARK_CONNECT)
    if hasattr(target, "submit") and hasattr(target, "slots") and hasattr(target, "close"):
        engine: Engine = target
        return engine
    if isinstance(target, Executor):
        return ExecutorEngine(target)
    family = type(target).__module__.partition(".")[0]
    # This matches LocalCluster and every other Dask cluster class.
    if hasattr(type(target), "scheduler_address"):
        return _get_engine_factory("dask")(target)
    if family == "distributed" and hasattr(target, "submit"):
        from map_reduce.engines.on_dask import DaskEngine

        return DaskEngine(target)
    if family == "pyspark":
        from map_reduce.engines.on_spark import SparkEngine

        return SparkEngine(getattr(target, "sparkContext", target))
    if getattr(target, "__name__", "") == "ray":
        return _get_engine_factory("ray")("")
    if type(target) is int:
        raise ConfigError(
            f"{target} is not the address of a cluster; for that many worker processes, write "
            f'ServerInterface("embedded", slots={target})'
        )
    raise ConfigError(
        f"{with_article(type(target).__name__)} is not a cluster: pass an address, a Dask client "
        "or cluster, a Spark session, the module ray, an executor, or your own engine"
    )


def _get_engine_factory(kind: str) -> Callable[[Any], Engine]:
    try:
        if kind == "dask":
            from map_reduce.engines.on_dask import DaskEngine

            return DaskEngine.at
        if kind == "ray":
            from map_reduce.engines.on_ray import RayEngine

            return RayEngine.at
        if kind == "spark":
            from map_reduce.engines.on_spark import SparkEngine

            return SparkEngine.at
    except ImportError as error:
        raise ConfigError(
            f"{kind}:// needs a package that is not installed ({error}): "
            f"pip install {_PACKAGES[kind]}"
        ) from error
    raise ConfigError(f"there is no engine {kind!r}; use dask, ray or spark")


def open_engine(target: Any) -> tuple[Session, str]:
    """Start an embedded node whose tasks run on an engine. Return its session and a description.

    Raises:
        ConfigError, NoNodeError: see :func:`resolve_engine`. ConfigError is also raised if the
            engine's workers run a different version of Python or map-reduce.
    """
    engine = resolve_engine(target)
    with ExitStack() as undo:
        undo.callback(engine.close)
        worker = _query_worker_versions(engine)
        if (worker.version, worker.python) != (VERSION, PYTHON):
            raise ConfigError(
                f"the engine's workers run map-reduce {worker.version} and Python "
                f"{worker.python}, but this process runs {VERSION} and {PYTHON}; {INSTALL_HINT}"
            )
        memory_bytes = getattr(engine, "slot_memory_bytes", 0)
        cluster = ClusterConfig.from_environment()
        config = NodeConfig.from_environment()
        scratch = ScratchFolder()
        undo.callback(scratch.close)
        pool = EnginePool(engine, hash_seed=cluster.hash_seed, scratch=scratch.folder("workers"))
        # From here on, the pool and its node are responsible for closing the engine and the folder.
        undo.pop_all()
    remote = RemoteWorkers(lambda: pool.size.slots, pool.sees, pool.watch_size, pool.has)
    where = target if isinstance(target, str) else type(engine).__name__
    config = dataclasses.replace(config, slots=min(pool.slots, host.SLOTS_MAX))
    session = embed_with_workers(NodeWorkers(scratch, pool, remote), cluster, config)
    session.slot_memory_bytes = memory_bytes
    # This request starts the full node, which follows the engine's size. A loop would not start it.
    session.members()
    slots = format_count(pool.size.slots, "slot")
    if 0 < worker.slots_max < pool.size.slots_per_process:
        slots += f", of which MR_SLOTS lets each process use {worker.slots_max}"
    return session, f"using {where}, {slots}"


def _query_worker_versions(engine: Engine) -> host.WorkerVersions:
    """Query a worker's versions. The call also prompts an autoscaling engine to start a worker."""
    try:
        [future] = engine.submit([EngineCall(host.greet, b"")])
        if not wait([future], FIRST_WORKER_WARNING_S).done and not engine.slots:
            _log.warning("the engine has no workers; waiting %d s for one", FIRST_WORKER_S_MAX)
            wait([future], FIRST_WORKER_S_MAX)
        if future.done() or engine.slots:
            return msgpack_decoder(host.WorkerVersions).decode(await_reply(future))
        future.cancel()
    except Exception as error:  # engines can raise anything
        raise ClusterError(
            f"the engine's workers do not respond: {type(error).__name__}: {error}; {INSTALL_HINT}"
        ) from error
    raise NoNodeError(
        f"the engine has had no workers for {FIRST_WORKER_S_MAX:.0f} s; start one, or let the "
        "cluster autoscale"
    )
