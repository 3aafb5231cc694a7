"""Synthetic jobs, whose attempts produce outcomes without running any functions.

A map output is only a list of partition sizes, some of which are zero. A result lists the segments
from which it was built, so missing, duplicated and misplaced segments can be detected. In a *mixed*
plan, two of every three map tasks first produce an output that a reduce task cannot combine with
the other outputs.
"""

from __future__ import annotations

import json
from itertools import pairwise

from map_reduce.dht.records.record import Birth
from map_reduce.messages import (
    BlockRef,
    BlockText,
    Counts,
    Failed,
    Failure,
    InlineItems,
    JobSpec,
    MapOutput,
    MapWork,
    Outcome,
    OutputPart,
    ReduceOutput,
    ReduceWork,
    Source,
    Split,
    StartAttempt,
    TextFormat,
    WholeWork,
    names,
)
from map_reduce.scheduling.jobs.stored_state import JobEnd
from map_reduce.testing.virtual_cluster.plan import JobPlan
from map_reduce.testing.virtual_cluster.run import JobVerdict
from map_reduce.testing.virtual_cluster.work import make_job_spec
from simulation.jobs.run import run_job_plan

RECORDS = 10
"""Number of records in each split of :class:`SyntheticWork`."""


def partition_sizes(split: int, partitions: int, records: range) -> tuple[int, ...]:
    """Return the partition sizes of the map output for a range of records. Some sizes are zero."""
    each = len(records) * 100
    return tuple((split * 7 + partition * 3) % 4 * each for partition in range(partitions))


def _text_split(index: int) -> Split:
    """Return a text split, whose number of lines is unknown until it is read."""
    return BlockText(BlockRef("", 10 * RECORDS, b""), "", 0, index, TextFormat())


def _compress(sizes: tuple[int, ...]) -> tuple[int, ...]:
    """Return a map output's compressed partition sizes, or ``()`` if it is not compressed."""
    return tuple(-(-size // 3) for size in sizes) if sum(sizes) % 3 else ()


def _split_of(name: str) -> int:
    return int(name.rpartition("/")[2].partition(".")[0])


class SyntheticWork:
    """Produces the outcomes of attempts without running functions, and checks the result."""

    def __init__(self) -> None:
        self._splits = self._partitions = 0
        self.blocks: dict[str, bytes] = {}
        self._mixed = False
        # The names of the map outputs that cannot be combined with the others.
        self._unusable: set[str] = set()
        self._records: dict[str, range] = {}  # map output name -> its input records

    def spec(self, birth: Birth, plan: JobPlan) -> JobSpec:
        self._mixed = plan.mixed
        items = tuple(InlineItems(b"", RECORDS, index, keyed=False) for index in range(plan.splits))
        texts = tuple(_text_split(index) for index in range(plan.splits))
        spec = make_job_spec(birth, plan, texts if plan.heavy and plan.seed % 2 else items)
        self._splits, self._partitions = plan.splits, spec.partitions
        return spec

    def records(self, split: Split) -> int:
        return RECORDS

    def outcome(self, order: StartAttempt, node: int) -> Outcome:
        work = order.work
        attempt = order.attempt
        if isinstance(work, MapWork):
            name = names.map_output(attempt)
            end = RECORDS if work.last is None else min(RECORDS, work.last)
            self._records[name] = records = range(work.first, end)
            sizes = partition_sizes(attempt.task, work.partitions, records)
            if self._mixed and not work.again and attempt.task % 3 > 0:
                self._unusable.add(name)
            counts = Counts(len(records), 10 * len(records), wall_s=0.05 * len(records))
            return MapOutput(name, sizes, counts, stored_sizes=_compress(sizes))
        assert isinstance(work, ReduceWork | WholeWork)
        segments = [[0, 0, RECORDS, partition] for partition in range(work.partitions)]
        if isinstance(work, ReduceWork):
            if useless := self._unusable_sources(work):
                return Failed(Failure("ClusterError", "useless"), retry=True, lost_sources=useless)
            self._check_offsets(work)
            segments = [
                [_split_of(source.name), records.start, records.stop, partition]
                for source in work.sources
                for records in (self._records[source.name],)
                for partition in range(work.first_partition, work.last_partition)
            ]
        return ReduceOutput(OutputPart(1, json.dumps(segments).encode(), None), Counts(1, 1))

    def _check_offsets(self, work: ReduceWork) -> None:
        for source in work.sources:
            name = source.name
            sizes = partition_sizes(_split_of(name), work.partitions, self._records[name])
            end = sum((_compress(sizes) or sizes)[: work.last_partition])
            assert source.offset + source.length_bytes == end, f"wrong bytes of {name} are read"

    def _unusable_sources(self, work: ReduceWork) -> tuple[Source, ...]:
        useless = tuple(source for source in work.sources if source.name in self._unusable)
        return useless if len(useless) < len(work.sources) else ()

    def wrong(self, ending: JobEnd) -> str | None:
        """Describe the first error in the job's result, or return None if it is correct."""
        contents = [json.loads(part.inline) for part in ending.parts]
        if any(part != sorted(part) for part in contents):
            return "pieces are not in the order of the input"
        partitions = [{partition for *_, partition in part} for part in contents if part]
        if any(max(before) >= min(after) for before, after in pairwise(partitions)):
            return "partitions are not in order"
        mapped: dict[tuple[int, int], list[int]] = {}
        for split, first, last, partition in (segment for part in contents for segment in part):
            mapped.setdefault((split, partition), []).extend(range(first, last))
        for split in range(self._splits):
            for partition, size in enumerate(partition_sizes(split, self._partitions, range(1))):
                records = mapped.get((split, partition), [])
                if (size or records) and records != [*range(RECORDS)]:
                    return f"partition {partition} has the records {records} of split {split}"
        return None


def carry_out(plan: JobPlan, *, readable: bool = False) -> JobVerdict:
    """Run a job plan with :class:`SyntheticWork`, and return the verdict."""
    return run_job_plan(plan, SyntheticWork(), readable=readable)
