"""Computes the outcomes of attempts in a simulated run."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import count
from pathlib import Path
from typing import Any, Protocol

from msgspec.structs import replace

from map_reduce.dht.records.record import Birth
from map_reduce.dht.transport.protocol_version import PROTOCOL_NUMBER
from map_reduce.errors import ClusterError
from map_reduce.execution.attempt import run_attempt
from map_reduce.execution.inputs.batch_reader import read_batches
from map_reduce.execution.map.sort_sample import sample_bounds
from map_reduce.execution.shuffle.memory import SpillGauge
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.execution.user_code.functions import LoadedFunctions, assemble_functions
from map_reduce.messages import (
    AttemptId,
    BlockRef,
    Functions,
    JobSpec,
    MapOutput,
    Outcome,
    OutputPart,
    ReduceOutput,
    ReduceWork,
    Sampled,
    Split,
    StartAttempt,
    count_split_records,
    names,
)
from map_reduce.messages.local_files import LocalInput, LocalSource
from map_reduce.pickling.job_functions import JobFunctions
from map_reduce.scheduling.jobs.partitioning import partitions_for
from map_reduce.scheduling.jobs.stored_state import JobEnd
from map_reduce.testing.virtual_cluster.plan import JobPlan


class SimulatedWork(Protocol):
    """The workload of a simulated job: its specification, its outcomes and its result check."""

    blocks: dict[str, bytes]
    """The contents of all blocks in the ring, by name. Attempts read and write them."""

    def spec(self, birth: Birth, plan: JobPlan) -> JobSpec:
        """Return the job specification to submit."""

    def records(self, split: Split) -> int:
        """Return the number of records in a split, or 0 if it cannot be divided among attempts."""

    def outcome(self, order: StartAttempt, node: int) -> Outcome:
        """Compute the outcome of an attempt. The map outputs that it reads must be available."""

    def wrong(self, ending: JobEnd) -> str | None:
        """Return a description of the error in a finished job's result, or None if it is
        correct."""


def make_job_spec(birth: Birth, plan: JobPlan, splits: Sequence[Split]) -> JobSpec:
    """Return a job specification with the given splits and no functions."""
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
        protocol=PROTOCOL_NUMBER,
    )


class UserWork:
    """A workload that runs a user's functions through the real worker code.

    The functions run in the current process, and take no virtual time. Like real workers, each node
    loads its own copy of the functions, so nodes do not share global state.

    Args:
        load: unpickles a new copy of the functions, as the fields of ``JobFunctions``.
        cut: divides the input into approximately the given number of splits.
        judge: checks the results (pickled parts, in order) and the counters. It returns a
            description of the error, or None.
        folder: an empty folder for the attempts' files.
        create_gauge: creates the gauge that decides when an attempt spills. If None, spilling
            depends on the machine's memory.
    """

    def __init__(
        self,
        load: Callable[[], tuple[Any, ...]],
        cut: Callable[[int], Sequence[Split]],
        judge: Callable[[list[bytes], dict[str, int]], str | None],
        folder: Path,
        create_gauge: Callable[[], SpillGauge] | None = None,
    ) -> None:
        self._load = load
        self._split_input = cut
        self._check_result = judge
        self._folder = folder
        self._loaded: dict[int, LoadedFunctions] = {}
        self._numbers = count()
        self._outputs: dict[str, Path] = {}
        self._create_gauge = create_gauge
        self.blocks: dict[str, bytes] = {}

    def spec(self, birth: Birth, plan: JobPlan) -> JobSpec:
        splits = self._split_input(plan.splits)
        spec = make_job_spec(birth, plan, splits)
        functions = assemble_functions(JobFunctions(*self._load()))
        sampled = Sampled(b"", 0)
        if functions.sorts and splits:
            batches = read_batches(splits[len(splits) // 2], None)
            sampled = sample_bounds([batches], functions, spec.partitions)
        if functions.sorts:
            spec = replace(spec, partitions=sampled.bounds + 1)
        return replace(spec, bounds=sampled.pickled)

    def records(self, split: Split) -> int:
        return count_split_records(split) or 0

    def outcome(self, order: StartAttempt, node: int) -> Outcome:
        if node not in self._loaded:
            self._loaded[node] = assemble_functions(JobFunctions(*self._load()))
        functions = self._loaded[node]
        attempt = order.attempt
        local = self._local(order)
        output = self._new_path()
        gauge = None if self._create_gauge is None else self._create_gauge()
        outcome, path = run_attempt(
            order, local, output, ProgressTracker(), functions, f"node {node}", gauge
        )
        if isinstance(outcome, ReduceOutput):
            return replace(outcome, part=self._store(attempt, outcome.part, path))
        if not isinstance(outcome, MapOutput):
            return outcome
        if outcome.kept is not None:
            part = self._store(attempt, outcome.kept.part, path)
            return replace(outcome, kept=replace(outcome.kept, part=part))
        self._outputs[names.map_output(attempt)] = output
        return replace(outcome, name=names.map_output(attempt))

    def _new_path(self) -> Path:
        return self._folder / str(next(self._numbers))

    def _store(self, attempt: AttemptId, part: OutputPart, path: Path | None) -> OutputPart:
        """Move a result part from its file into a block, if it was written to a file."""
        if part.ref is None or path is None:
            return part
        name = names.result(attempt)
        self.blocks[name] = path.read_bytes()
        path.unlink()
        return replace(part, ref=replace(part.ref, name=name))

    def _local(self, order: StartAttempt) -> LocalInput:
        """Return an attempt's local input files. Map attempts have none, as their items are
        inline."""
        work = order.work
        if isinstance(work, ReduceWork):
            sources = (
                LocalSource(self._outputs[source.name], source.offset, source.length_bytes)
                for source in work.sources
            )
            return LocalInput(sources=tuple(sources))
        return LocalInput()

    def _read_part(self, part: OutputPart) -> bytes:
        return part.inline if part.ref is None else self._read(part.ref)

    def _read(self, ref: BlockRef) -> bytes:
        if ref.name not in self.blocks:
            raise ClusterError(f"the block {ref.name} was deleted")
        return self.blocks[ref.name]

    def wrong(self, ending: JobEnd) -> str | None:
        return self._check_result(
            [*map(self._read_part, ending.parts)], dict(ending.tally.counters)
        )
