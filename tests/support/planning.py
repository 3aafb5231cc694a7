"""Pipelines for tests of the planner. They have no server, so they can be planned but not run."""

from types import SimpleNamespace
from typing import Any, NoReturn

from map_reduce.client.pipeline import pipeline, steps
from map_reduce.client.pipeline.sources import PipelineSource

ACTION = steps.Step("collect()", "job.py:1", ())


class _RunnerWithoutServer:
    session = None

    def open_source(self, data: Any) -> PipelineSource:
        return PipelineSource(data, self._store)

    def _store(self, data: Any, for_cache: bool) -> NoReturn:
        raise AssertionError("Planning must not store the input.")


def read(data: Any, options: Any = None) -> Any:
    """Return the pipeline that ``server.read`` would return."""
    runner: Any = _RunnerWithoutServer()
    return pipeline.read(runner, data, options)


def make_runner(entries=()):
    """Return a stand-in for a runner whose cache has entries with these names, by key."""

    def find(keys):
        found = (item for item in dict(entries).items() if item[0] in keys)
        return {key: [SimpleNamespace(name=name) for name in names] for key, names in found}

    cache = SimpleNamespace(find=find, has_outdated=lambda: False)
    session = SimpleNamespace(check_usable=lambda: None, cache=cache, inline=None)
    return SimpleNamespace(session=session)
