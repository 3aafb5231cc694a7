"""Computes the outcomes of attempts in a simulated run."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import count
from pathlib import Path
from typing import Any, Protocol

import msgspec

from map_reduce.execution.attempt import run_attempt
from map_reduce.execution.batches import read_batches
from map_reduce.execution.functions import LoadedFunctions, assemble_functions
from map_reduce.execution.map.sort_sample import sample_bounds
from map_reduce.execution.progress import ProgressTracker
from map_reduce.jobs.scheduling.partitioning import partitions_for
from map_reduce.jobs.scheduling.stored import JobEnd
from map_reduce.messages import (
    Functions,
    JobSpec,
    MapOutput,
    Outcome,
    ReduceOutput,
    ReduceWork,
    Sampled,
    Split,
    StartAttempt,
    count_split_records,
    names,
)
from map_reduce.messages.local_files import LocalInput, LocalSource
from map_reduce.records.record import Birth
from map_reduce.testing.simulator.plan import JobPlan


class SimulatedWork(Protocol):
    """The work of one job in one run."""

    def spec(self, birth: Birth, plan: JobPlan) -> JobSpec:
        """Return the specification to submit."""

    def records(self, split: Split) -> int:
        """Return how many records of a split other attempts can take over; 0 if it cannot be
        divided."""

    def outcome(self, order: StartAttempt, node: int) -> Outcome:
        """Return the outcome of an attempt whose map outputs are available."""

    def wrong(self, ending: JobEnd) -> str | None:
        """Return what is wrong with the result of a finished job, or None."""


def make_job_spec(birth: Birth, plan: JobPlan, splits: Sequence[Split]) -> JobSpec:
    """Return a specification of a job with these splits and without functions."""
    return JobSpec(
        job_id=birth.name,
        birth=birth.encode(),
        name="a job",
        functions=Functions(b"", None, b""),
        combines=False,
        splits=tuple(splits),
        partitions=partitions_for(len(splits), plan.nodes * plan.slots, 0),
        readers=(),
        input_bytes=0,
        python="",
        submitted_at_s=0.0,
        bounds=b"of the ranges of keys",
    )


class UserWork:
    """Runs a user's functions with the code of worker processes, in this process and in no virtual
    time. Each node loads its own copy of the functions, as its worker processes would, so nodes do
    not share what a function stores in its globals.

    Args:
        load: unpickles a new copy of the functions, in the form that :func:`assemble_functions`
            takes.
        cut: returns the input, in about this many splits.
        judge: returns what is wrong with the results (pickled parts, in order) and the counters.
        folder: an empty folder for map outputs.
    """

    def __init__(
        self,
        load: Callable[[], tuple[Any, ...]],
        cut: Callable[[int], Sequence[Split]],
        judge: Callable[[list[bytes], dict[str, int]], str | None],
        folder: Path,
    ) -> None:
        self._load = load
        self._cut = cut
        self._judge = judge
        self._folder = folder
        self._loaded: dict[int, LoadedFunctions] = {}
        self._numbers = count()
        self._outputs: dict[str, Path] = {}
        self._large: dict[str, bytes] = {}  # results that a real node would store as blocks

    def spec(self, birth: Birth, plan: JobPlan) -> JobSpec:
        splits = self._cut(plan.splits)
        spec = make_job_spec(birth, plan, splits)
        functions = assemble_functions(*self._load())
        sampled = Sampled(b"", 0)
        if functions.sorts and splits:
            batches = read_batches(splits[len(splits) // 2], None)
            sampled = sample_bounds([batches], functions, spec.partitions)
        if functions.sorts:
            spec = msgspec.structs.replace(spec, partitions=sampled.bounds + 1)
        return msgspec.structs.replace(spec, bounds=sampled.pickled)

    def records(self, split: Split) -> int:
        return count_split_records(split) or 0

    def outcome(self, order: StartAttempt, node: int) -> Outcome:
        if node not in self._loaded:
            self._loaded[node] = assemble_functions(*self._load())
        functions = self._loaded[node]
        output = self._folder / f"{node}-{next(self._numbers)}"
        outcome, path = run_attempt(
            order, self._local(order), output, ProgressTracker(), functions, f"node {node}"
        )
        if isinstance(outcome, MapOutput):
            name = names.map_output(order.attempt)
            self._outputs[name] = output
            return msgspec.structs.replace(outcome, name=name)
        if isinstance(outcome, ReduceOutput) and outcome.part.ref is not None and path is not None:
            name = names.result(order.attempt)
            self._large[name] = path.read_bytes()
            path.unlink()
            ref = msgspec.structs.replace(outcome.part.ref, name=name)
            part = msgspec.structs.replace(outcome.part, ref=ref)
            return msgspec.structs.replace(outcome, part=part)
        return outcome

    def _local(self, order: StartAttempt) -> LocalInput:
        if not isinstance(order.work, ReduceWork):
            return LocalInput()
        return LocalInput(
            sources=tuple(
                LocalSource(self._outputs[source.name], source.offset, source.length_bytes)
                for source in order.work.sources
            )
        )

    def wrong(self, ending: JobEnd) -> str | None:
        data = [
            part.inline if part.ref is None else self._large[part.ref.name] for part in ending.parts
        ]
        return self._judge(data, dict(ending.tally.counters))
