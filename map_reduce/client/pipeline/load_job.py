"""Runs the job of ``to_sql``, as the ``StagingJob`` of ``sql/load.py``."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from map_reduce.client.jobs.job_control import JobControl
from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.handle import PipelineHandle
from map_reduce.client.pipeline.sources import PipelineSource


class LoadJob:
    """A write of the items of ``last``, which ``start`` submits."""

    _handle: PipelineHandle[Any]

    def __init__(self, last: steps.Step, start: Callable[..., PipelineHandle[Any]]) -> None:
        self._last = last
        self._start = start

    def write(self, function: Callable[[Any], Any], size: int, bytes_max: int) -> list[Any]:
        self._handle = self._start(function, size, bytes_max=bytes_max)
        return self._handle.result()

    def has_omissions(self) -> bool:
        # A handle does not cover the jobs that other actions have started.
        jobs: list[JobControl | None] = [self._handle]
        for step in steps.topological_order(self._last):
            if isinstance(step, steps.PersistStep):
                jobs.append(step.persisted.handle)
            elif isinstance(step, steps.ReadStep):
                jobs += (one.job for one in step.sources if isinstance(one, PipelineSource))
        return any(job._has_omissions() for job in jobs if job is not None)

    def summarize(self, text: str) -> None:
        self._handle._print_summary_line(text)
