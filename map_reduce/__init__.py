"""Run plain Python functions in parallel, on one machine or on a cluster.

``server.map`` works like the built-in ``map``, but uses all cores:

>>> from map_reduce import ServerInterface
>>> server = ServerInterface()                                    # doctest: +SKIP
>>> list(server.map(lambda n: n * n, [1, 2, 3]))                  # doctest: +SKIP
[1, 4, 9]

``server.read`` starts a pipeline, which can filter, group, join and sort data that is larger than
memory. ``server.startup`` runs a classic job with a map and a reduce function. If a worker or a
machine dies, its work is retried. With ``Options(cache=True)``, a second run does only new work.

Start with ``help(ServerInterface)``. ``docs/README.md`` lists the pages of the manual.

The script, the nodes and the workers all import this package. To read the source, start with
``client/server_interface.py`` and ``docs/architecture.md``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from map_reduce import _unpickling
from map_reduce._version import VERSION as __version__

if TYPE_CHECKING:
    from map_reduce import maps, reducers
    from map_reduce.calls import Retry
    from map_reduce.client.jobs.handle import JobHandle
    from map_reduce.client.pipeline.handle import PipelineHandle
    from map_reduce.client.pipeline.pipeline import Pipeline
    from map_reduce.client.pool import Pool as Pool
    from map_reduce.client.server_interface import ServerInterface
    from map_reduce.counters import counter, origin
    from map_reduce.files import (
        Csv,
        Excel,
        Files,
        JsonArray,
        JsonLines,
        Parquet,
        TextRecords,
        WholeFiles,
    )
    from map_reduce.job import Cache, Job, Options, Skip
    from map_reduce.pickling.gpu_function import on_gpu
    from map_reduce.pickling.skipped_records import SkippedRecord
    from map_reduce.source import Source
    from map_reduce.sql.source import Sql
    from map_reduce.workers.per_worker import per_worker

__all__ = [
    "Cache",
    "Csv",
    "Excel",
    "Files",
    "Job",
    "JobHandle",
    "JsonArray",
    "JsonLines",
    "Options",
    "Parquet",
    "Pipeline",
    "PipelineHandle",
    "Retry",
    "ServerInterface",
    "Skip",
    "SkippedRecord",
    "Source",
    "Sql",
    "TextRecords",
    "WholeFiles",
    "__version__",
    "counter",
    "maps",
    "on_gpu",
    "origin",
    "per_worker",
    "reducers",
]

_PUBLIC = [*__all__, "Pool"]
"""All public names. ``import *`` omits ``Pool``, which would shadow ``multiprocessing.Pool``."""

_NAMES_BY_MODULE = {
    "map_reduce.calls": ("Retry",),
    "map_reduce.client.jobs.handle": ("JobHandle",),
    "map_reduce.client.pool": ("Pool",),
    "map_reduce.client.server_interface": ("ServerInterface",),
    "map_reduce.counters": ("counter", "origin"),
    "map_reduce.job": ("Cache", "Job", "Options", "Skip"),
    "map_reduce.pickling.gpu_function": ("on_gpu",),
    "map_reduce.pickling.skipped_records": ("SkippedRecord",),
    "map_reduce.client.pipeline.pipeline": ("Pipeline",),
    "map_reduce.client.pipeline.handle": ("PipelineHandle",),
    "map_reduce.source": ("Source",),
    "map_reduce.sql.source": ("Sql",),
    "map_reduce.workers.per_worker": ("per_worker",),
}
"""The public names that each module defines. All others come from :mod:`map_reduce.files`."""

_MODULES = ("maps", "reducers")

_unpickling.install_finder()


def __getattr__(name: str) -> Any:
    # Import lazily, because worker processes import this package and need none of these names.
    if name not in _PUBLIC and name not in _MODULES:
        raise AttributeError(f"module 'map_reduce' has no attribute {name!r}")
    import importlib

    if name in _MODULES:
        return importlib.import_module(f"map_reduce.{name}")
    homes = (home for home, names in _NAMES_BY_MODULE.items() if name in names)
    return getattr(importlib.import_module(next(homes, "map_reduce.files")), name)


def __dir__() -> list[str]:
    return _PUBLIC
