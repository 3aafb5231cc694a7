"""Adapters that map a function over items through each API, and return the results in order."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from map_reduce import ServerInterface

Way = Callable[[ServerInterface, Callable[[Any], Any], list[Any]], list[Any]]


def by_map(server: ServerInterface, function: Any, items: list[Any]) -> list[Any]:
    return list(server.map(function, items))


def by_lane(server: ServerInterface, function: Any, items: list[Any]) -> list[Any]:
    return list(server.map(function, items, concurrency=4))


def by_submit(server: ServerInterface, function: Any, items: list[Any]) -> list[Any]:
    with server.executor() as executor:
        return [executor.submit(function, item).result() for item in items]


def by_joblib(server: ServerInterface, function: Any, items: list[Any]) -> list[Any]:
    joblib = pytest.importorskip("joblib")
    calls = (joblib.delayed(function)(item) for item in items)
    return list(joblib.Parallel(backend=server.joblib_backend())(calls))


def by_pipeline(server: ServerInterface, function: Any, items: list[Any]) -> list[Any]:
    return server.read(items).map(function).collect()


def by_startup(server: ServerInterface, function: Any, items: list[Any]) -> list[Any]:
    job = server.startup(
        dict(enumerate(items)), lambda key, item: [(key, function(item))], lambda _, got: got[0]
    )
    return [result for _, result in sorted(job.result().items())]


WAYS: list[Way] = [by_map, by_lane, by_submit, by_joblib, by_pipeline, by_startup]
each_way = pytest.mark.parametrize("way", WAYS)
