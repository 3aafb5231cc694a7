"""Computes a job's statistics from its ledger, when it finishes or on a client's request."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from map_reduce.dht.ring.placement import intermediate_copies
from map_reduce.messages import (
    BlockRef,
    Counts,
    Figures,
    JobSpec,
    Progress,
    Spread,
    get_split_block,
    get_split_bytes,
    get_split_chunks,
    names,
)
from map_reduce.scheduling.jobs.ledger import Ledger
from map_reduce.scheduling.jobs.placement import NodeTable
from map_reduce.scheduling.jobs.tasks import ReduceTask, Task


class InputMetrics(NamedTuple):
    """Metrics of a job's input, which never change. Computing them is linear in the splits."""

    split_bytes: Spread
    stored_bytes: int
    cache: str = ""
    intermediate_bytes: int = 0
    uploaded_bytes: int = 0

    @classmethod
    def of(cls, spec: JobSpec) -> InputMetrics:
        refs = [ref for split in spec.splits if (ref := get_split_block(split)) is not None]
        pieces = (piece for split in spec.splits for piece in get_split_chunks(split))
        refs += [piece for piece in pieces if isinstance(piece, BlockRef)]
        # Exclude blocks that belong to other jobs.
        refs = [ref for ref in refs if names.get_job_id(ref.name) == spec.job_id]
        refs += [] if spec.functions.ref is None else [spec.functions.ref]
        stored_bytes = sum(ref.size_bytes for ref in refs)
        cache = "" if spec.cache is None else spec.cache.summary
        return cls(
            summarize_distribution(map(get_split_bytes, spec.splits)),
            stored_bytes,
            cache,
            _intermediate_bytes(refs),
            spec.uploaded_bytes,
        )


def compute_metrics(
    input_figures: InputMetrics, partitions: int, ledger: Ledger, nodes: NodeTable, replicas: int
) -> Figures:
    """Return the metrics of the committed tasks. Takes linear time in the number of tasks."""
    outputs = [task.output for task in ledger.map_tasks() if task.output is not None]
    maps = [output.counts for output in outputs]
    done = [task for task in ledger.finals if task.winner_node is not None]
    finals = [task.counts for task in done]
    reading = maps if ledger.maps else finals
    counts = [*maps, *finals]
    tasks: list[Task] = [*ledger.map_tasks(), *ledger.finals[ledger.replaced :]]
    attempts, repeated = ledger.attempt_counts.total(tasks)
    reduces = [task for task in ledger.finals[ledger.replaced :] if isinstance(task, ReduceTask)]
    results = [part.ref for part in ledger.parts() if part.ref is not None]
    new_bytes = input_figures.uploaded_bytes + sum(ref.size_bytes for ref in results)
    return Figures(
        cpu_s=sum(count.user_s for count in counts),
        watched_s=sum(count.watched_s for count in counts),
        in_user_code_s=sum(count.in_user_code_s for count in counts),
        reading_s=sum(count.reading_s for count in counts),
        grouping_s=sum(count.grouping_s for count in counts),
        writing_s=sum(count.writing_s for count in counts),
        input_bytes=sum(count.bytes_in for count in reading),
        shuffled_bytes=sum(ledger.partition_bytes),
        shuffle_moved_bytes=sum(output.size_bytes for output in outputs),
        spilled_bytes=sum(count.spilled_bytes for count in counts),
        stored_bytes=input_figures.stored_bytes + sum(ref.size_bytes for ref in results),
        intermediate_bytes=input_figures.intermediate_bytes + _intermediate_bytes(results),
        nodes=len(nodes),
        slots=nodes.slots_total,
        attempts=attempts,
        repeated=repeated,
        partitions=partitions,
        split_bytes=input_figures.split_bytes,
        map_s=_summarize_wall_times(reading),
        partition_bytes=summarize_distribution(ledger.partition_bytes),
        reduce_bytes=summarize_distribution(map(ledger.size_bytes, reduces)),
        reduce_s=_summarize_wall_times(finals if reduces else ()),
        cache=input_figures.cache,
        records_reused=sum(count.records_reused for count in maps),
        items_reused=sum(count.items_reused for count in maps),
        results_reused=sum(count.results_reused for count in counts),
        entries_unusable=sum(count.entries_unusable for count in maps),
        calls_started=sum(count.calls_started for count in maps),
        calls_retried=sum(count.calls_retried for count in maps),
        uploaded_bytes=input_figures.uploaded_bytes,
        copied_bytes=count_replica_bytes(
            new_bytes, _intermediate_bytes(results), len(nodes), replicas
        ),
    )


def count_replica_bytes(size_bytes: int, intermediate_bytes: int, nodes: int, replicas: int) -> int:
    """Return the total size of the extra replicas of some blocks.

    ``intermediate_bytes`` is the part of ``size_bytes`` that is passed between stages, and can have
    fewer replicas.
    """
    copies = max(1, min(replicas, nodes))
    return size_bytes * (copies - 1) - intermediate_bytes * (copies - intermediate_copies(copies))


def estimate_disk_usage(
    spec: JobSpec, figures: Figures, progress: Progress, replicas: int
) -> float:
    """Estimate the cluster's total disk usage at the end of a stage, in bytes.

    The estimate extrapolates from the finished tasks. It includes results only once the first
    result has been stored.
    """

    def size_with_replicas(of: InputMetrics | Figures) -> int:
        copied = count_replica_bytes(
            of.stored_bytes, of.intermediate_bytes, figures.nodes, replicas
        )
        return of.stored_bytes + copied

    mapped = progress.mapped_fraction or 1.0
    written = progress.reduce_tasks_done / max(1, progress.reduce_tasks_total) or mapped
    input_bytes = size_with_replicas(InputMetrics.of(spec))
    result_bytes = size_with_replicas(figures) - input_bytes
    return input_bytes + figures.shuffle_moved_bytes / mapped + result_bytes / written


def summarize_distribution(values: Iterable[float]) -> Spread:
    """Return the count, sum, median and maximum of the values, or zeros if there are none."""
    ordered = sorted(map(float, values))
    if not ordered:
        return Spread()
    return Spread(len(ordered), sum(ordered), ordered[len(ordered) // 2], ordered[-1])


def _summarize_wall_times(counts: Iterable[Counts]) -> Spread:
    return summarize_distribution(count.wall_s for count in counts)


def _intermediate_bytes(refs: Sequence[BlockRef]) -> int:
    return sum(ref.size_bytes for ref in refs if names.is_intermediate(ref.name))
