"""Opens an engine from the user's address or object."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from concurrent.futures import Executor
from contextlib import ExitStack
from typing import Any

from map_reduce._version import PYTHON, VERSION
from map_reduce.engines import Engine, EngineCall, ExecutorEngine, host
from map_reduce.engines.pool import EnginePool
from map_reduce.errors import ClusterError, ConfigError
from map_reduce.messages.base import msgpack_decoder
from map_reduce.messages.identifiers import Address
from map_reduce.server.configs import ClusterConfig, NodeConfig
from map_reduce.server.worker_pool import NodeWorkers, RemoteWorkers
from map_reduce.session.cluster import Session
from map_reduce.session.embedded import embed_with
from map_reduce.util.scratch import ScratchFolder

VERSION_CHECK_S_MAX = 120.0
"""An engine may have to start workers first."""

_PACKAGES = {"dask": "distributed", "ray": "'ray[client]'", "spark": "pyspark"}


def resolve_engine(target: Any) -> Engine:
    """Return the engine at an address, or for an object of a cluster's library.

    Raises:
        ConfigError: this kind of engine is unknown, or its package is not installed.
        NoNodeError: no cluster answers.
    """
    if isinstance(target, str):
        kind, _, address = target.partition("://")
        if kind == "dask" or (kind == "ray" and address):
            Address.parse(address)  # raises a clear error if it is no address
        return _opener(kind)(address)
    if hasattr(target, "submit") and hasattr(target, "slots") and hasattr(target, "close"):
        engine: Engine = target
        return engine
    if isinstance(target, Executor):
        return ExecutorEngine(target)
    family = type(target).__module__.partition(".")[0]
    if family == "distributed":
        from map_reduce.engines.on_dask import DaskEngine

        return DaskEngine(target)
    if family == "pyspark":
        from map_reduce.engines.on_spark import SparkEngine

        return SparkEngine(getattr(target, "sparkContext", target))
    if getattr(target, "__name__", "") == "ray":
        return _opener("ray")("")
    raise ConfigError(
        f"a {type(target).__name__} is not a cluster: pass an address, a Dask client, a Spark "
        "session, the module ray, an executor, or your own engine"
    )


def _opener(kind: str) -> Callable[[str], Engine]:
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
    """Start a node in this process whose tasks run on an engine. Also returns a description of the
    engine.

    Raises:
        ConfigError, NoNodeError: see :func:`resolve_engine`; or the engine's workers run another
            version of Python or map-reduce.
    """
    engine = resolve_engine(target)
    with ExitStack() as undo:
        undo.callback(engine.close)
        _check_versions(engine)
        cluster, config = ClusterConfig.from_environment(), NodeConfig.from_environment()
        scratch = ScratchFolder()
        undo.callback(scratch.close)
        pool = EnginePool(engine, hash_seed=cluster.hash_seed, scratch=scratch.folder("workers"))
        undo.pop_all()  # from now on the pool and its node close them
    workers = NodeWorkers(scratch, pool, RemoteWorkers(engine.slots, pool.sees))
    where = target if isinstance(target, str) else type(engine).__name__
    config = dataclasses.replace(config, slots=pool.slots)
    session = embed_with(workers, cluster, config)
    return session, f"using {where}, {engine.slots} slots"


def _check_versions(engine: Engine) -> None:
    """Check that a worker runs the same versions as this process."""
    advice = f"install map-reduce {VERSION} for Python {PYTHON} on the engine's workers"
    try:
        reply = engine.submit([EngineCall(host.greet, b"")])[0].result(VERSION_CHECK_S_MAX).told
    except Exception as error:  # engines can raise anything
        raise ClusterError(
            f"the engine's workers do not answer: {type(error).__name__}: {error}; {advice}"
        ) from error
    worker = msgpack_decoder(host.WorkerVersions).decode(reply)
    if (worker.version, worker.python) != (VERSION, PYTHON):
        raise ConfigError(
            f"the engine's workers run map-reduce {worker.version} and Python {worker.python}, "
            f"but this process runs {VERSION} and {PYTHON}; {advice}"
        )
