"""Extrapolates the cost of a job from a run over a sample of its input, for ``server.explain``."""

from __future__ import annotations

import dataclasses

import msgspec

from map_reduce.client.explain import Explanation, Sizes, build_explanation
from map_reduce.client.inputs.sampling.costs import SampleInput
from map_reduce.client.reporting.formatting import format_duration
from map_reduce.job import Job
from map_reduce.messages import Figures
from map_reduce.scheduling.jobs.partitioning import partitions_for
from map_reduce.scheduling.jobs.stats import summarize_distribution


def extrapolate_job_metrics(
    figures: Figures, sample: SampleInput, *, combines: bool
) -> Explanation:
    """Extrapolate the metrics of a job that ran on a sample to the whole input."""
    splits = summarize_distribution(sample.split_bytes)
    total = int(splits.total)
    return build_explanation(
        "estimated",
        sample.text,
        figures,
        splits=Sizes.of(splits),
        input_bytes=total,
        scale=sample.scale,
        partitions=partitions_for(splits.count, figures.slots, total),
        combines=combines,
    )


def extrapolate_call_metrics(
    figures: Figures, sample: SampleInput, job: Job, records: int, called: int
) -> Explanation:
    """Extrapolate the metrics of a job with managed calls.

    The sample has ``records`` records, and the map function ran for only ``called`` of them.
    """
    policy = job.call_policy
    calls = round(records * sample.scale)
    assert policy is not None
    shuffled_bytes = figures.shuffled_bytes * records // max(1, called)
    explanation = extrapolate_job_metrics(
        msgspec.structs.replace(figures, shuffled_bytes=shuffled_bytes),
        msgspec.structs.replace(sample, text=f"{sample.text}; map was called for {called} of them"),
        combines=job.combine is not None,
    )
    hint = f"the times do not include the job's calls to map (about {calls:,})"
    if policy.rate_per_s:
        hint += f"; at its rate they take at least {format_duration(calls / policy.rate_per_s)}"
    return dataclasses.replace(explanation, advice=(hint,))
