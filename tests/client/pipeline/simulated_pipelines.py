"""Helpers that run a pipeline over lists in the job simulator."""

from __future__ import annotations

import io
import itertools
import tempfile
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from unittest import mock

from msgspec.structs import replace

from map_reduce.errors import ClusterError
from map_reduce.execution.pipeline.pipeline_program import PipelineProgram
from map_reduce.execution.shuffle.memory import MemoryGauge
from map_reduce.job import Job
from map_reduce.messages import InlineItems, StagePlan
from map_reduce.pickling.results import read_result_lists
from map_reduce.plan.plan import StoreItems
from map_reduce.scheduling.runner import output_store
from map_reduce.shipping.functions import pickle_functions_by_value
from map_reduce.shipping.items import pickle_items, unpickle, unpickle_next
from map_reduce.testing.virtual_cluster.work import make_job_spec
from simulation.jobs.plan import spread_over_stages
from simulation.jobs.run import run_job_plan
from simulation.jobs.staged_work import StagedUserWork


def full_memory():
    """Return a memory gauge that is always full, to force spills and prevent broadcasts."""
    return MemoryGauge(1, measure=partial(next, itertools.count(0, 1 << 30)))


class PipelineWork(StagedUserWork):
    """A simulator workload for a ``random_pipelines`` case. ``ending`` is the checked outcome."""

    def __init__(self, case, folder, create_gauge, streams):
        self.case, self.ending, self.streams = case, None, streams
        self.planned = case.pipeline._plan("collect()", StoreItems(), runs=False)
        program = PipelineProgram(self.planned.plan)
        load = partial(unpickle, pickle_functions_by_value(Job(program, program)))
        super().__init__(load, self.cut, self.judge, folder, create_gauge)

    def cut(self, items, splits):
        size = max(1, -(-len(items) // splits))
        chunks = ((items[start : start + size], start) for start in range(0, len(items), size))
        return [InlineItems(pickle_items(c, start), len(c), start, False) for c, start in chunks]

    def spec(self, birth, plan):
        inputs = [self.cut(source._data, plan.splits) for source in self.planned.sources]
        stages = tuple(stage.describe_for_master() for stage in self.planned.plan.stages)
        ends = tuple(itertools.accumulate(map(len, inputs)))
        spec = make_job_spec(birth, plan, [*itertools.chain(*inputs)])
        input_bytes = sum(len(split.data) for split in spec.splits)
        streaming = {"streams": self.streams, "has_loop": self.streams and plan.seed % 2 == 0}
        stage_plan = StagePlan(stages, ends, plan.nodes * plan.slots, **streaming)
        return replace(spec, partitions=1, bounds=b"", input_bytes=input_bytes, plan=stage_plan)

    def wrong(self, ending):
        self.ending = ending
        try:
            return super().wrong(ending)
        except ClusterError as error:  # a result block was lost
            return str(error)

    def judge(self, parts, counters):
        items = []
        for part in parts:
            for keys, values in read_result_lists(io.BytesIO(part), "", unpickle_next):
                items += zip(keys, values, strict=True) if keys else values
        return self.case.find_mismatch(items, counters)


def simulate_case(case, plan, create_gauge=None, *, streams=False):
    """Simulate a case with faults spread over its stages, and return the verdict and the workload.

    Most seeds store even small outputs as blocks, in order to detect premature deletion.
    """
    limits = {"KEPT_INLINE_BYTES_MAX": 0, "INLINE_RESULT_BYTES_MAX": 0}
    in_blocks = mock.patch.multiple(output_store, **limits) if plan.seed % 5 else nullcontext()
    with tempfile.TemporaryDirectory() as folder, in_blocks:
        work = PipelineWork(case, Path(folder), create_gauge, streams)
        plan = spread_over_stages(plan, len(work.planned.plan.stages))
        return run_job_plan(plan, work), work
