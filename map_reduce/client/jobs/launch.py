"""Starts a job from the user's data and functions, and returns its handle.

Every job goes through the same steps: its data is described (``client/inputs/describe.py``), and
then split, sampled and submitted (``submission.py``). Inputs that are stored in the ring stay
pinned while the job reads them.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from map_reduce.client.cluster.job_poller import JobPoller
from map_reduce.client.inputs.dataset import Dataset, no_map, no_reduce
from map_reduce.client.inputs.describe import (
    describe_input,
    describe_inputs,
    explain_missing_local_files,
    list_inputs,
    pin_inputs,
)
from map_reduce.client.inputs.inference import (
    check_partition_usage,
    list_inferred_types,
    recognise_inputs,
    with_columns,
    with_types,
)
from map_reduce.client.inputs.input_files import find_file_arguments
from map_reduce.client.inputs.kinds import AnyInput, SourceInput, collect_converters
from map_reduce.client.jobs.handle import JobHandle
from map_reduce.client.jobs.job_division import find_job_reason
from map_reduce.client.jobs.submission import SubmittedJob, submit_dataset
from map_reduce.client.reporting.idle_slots import watch_idle_slots
from map_reduce.errors import InputTypeError
from map_reduce.files import Parquet
from map_reduce.job import Job, Options
from map_reduce.maps import column_names
from map_reduce.messages import JobStatus
from map_reduce.session.cluster import Session

if TYPE_CHECKING:
    from map_reduce.client import explain

NEW_MASTER_S_MAX = 5.0
"""Maximum time that an attaching client waits for a new master to read the job's specification."""


SAMPLED_CALLS = 8
"""Approximate number of records that an estimate maps, if the map function has limits or retries.
"""

Submit = Callable[..., SubmittedJob]
"""A function that submits a job, given the leading arguments of ``submit``.

For a job with managed calls, it also plans the stages.
"""


def start_job(
    session: Session,
    job: Job,
    data: Any,
    submit: Submit,
    *,
    show_progress: bool | None,
    keeper: object,
) -> JobHandle:
    """Submit a job over ``data``. The handle keeps ``keeper`` alive."""
    began_s = time.monotonic()
    data = with_columns(data, column_names(job.map))
    if isinstance(data, Parquet):
        session.expect_tables()
    with contextlib.ExitStack() as undo:
        pinned = pin_inputs(data)
        for part in pinned:
            undo.callback(part.let_go)
        job, sources = _describe(session, job, data)
        slots, loads = session.capacity()
        submitted = submit(session, job, sources, slots, loads)
        undo.pop_all()
    idle_watch = watch_idle_slots(session, job.options, slots, partial(find_job_reason, job))
    handle: JobHandle = JobHandle(
        session,
        submitted._replace(inferred_types=list_inferred_types(sources), idle_watch=idle_watch),
        job.name,
        show_progress=show_progress,
        keeper=keeper,
        began_s=began_s,
        combines=job.combine is not None,
        reads=pinned,
        job=job,
    )
    handle._file_arguments = find_file_arguments(list_inputs(data))
    return handle


def _describe(session: Session, job: Job, data: Any) -> tuple[Job, list[AnyInput]]:
    """Describe the inputs and detect their file formats. Return the adapted job and the inputs."""
    with explain_missing_local_files(has_cluster=not session.is_embedded):
        sources = describe_inputs(data, skip_unreadable=job.options.skip is not None)
    for source in sources:
        check_partition_usage(source, (job.map,))
    sources, function = recognise_inputs(session, sources, job.map)
    return job if function is job.map else replace(job, map=function), sources


def find_submitted_job(session: Session, job_id: str) -> tuple[SubmittedJob, JobStatus]:
    """Look up a job that was already submitted, and return it with its status.

    A new master knows neither the job's name nor its stages until it has read the specification,
    so this function waits briefly for that.
    """
    poller = JobPoller(session, job_id, None)
    status = poller.status()
    if status.progress.phase == "waiting" and not (status.name or status.waiting_for):
        status = poller.status(hold_s=NEW_MASTER_S_MAX, begun=False)
    return SubmittedJob(job_id, status.master), status


def dataset_job(name: str, ttl_s: float, *, for_cache: bool = False) -> Job:
    """Return a job without input whose only purpose is to own a dataset's blocks.

    Args:
        for_cache: split the data as a cached job does, so that a later run recognises it.
    """
    options = Options(result_ttl_s=ttl_s, cache=for_cache)
    return Job(no_map, no_reduce, None, name or "dataset", options)


def store_dataset(session: Session, job: Job, data: Any, *, keeper: object) -> Dataset:
    """Store ``data`` in blocks that belong to a :func:`dataset_job`."""
    slots, loads = session.capacity()
    with explain_missing_local_files(has_cluster=not session.is_embedded):
        source = with_types(session, describe_input(data))
    if isinstance(source, SourceInput):
        raise InputTypeError(
            f"dataset() stores what the script reads, but workers read {data!r}; write "
            "server.read(source).persist() instead"
        )
    submitted, stored = submit_dataset(session, job, source, slots, loads)
    handle = JobHandle(session, submitted, job.name, show_progress=False, keeper=keeper)
    converters = collect_converters([source])
    dataset = Dataset(handle, submitted.job_id, stored.splits, stored.contents, converters)
    dataset._file_arguments = find_file_arguments([data])
    return dataset


def estimate_job(
    session: Session, job: Job, data: Any, share: float, submit: Submit, *, keeper: object
) -> explain.Explanation:
    """Run the job on a fraction of ``data``, and extrapolate its metrics to the whole input."""
    from map_reduce.client.inputs.sampling import costs
    from map_reduce.client.jobs import cost_estimate

    data = with_columns(data, column_names(job.map))
    with contextlib.ExitStack() as cleanup:
        for part in pin_inputs(data):
            cleanup.callback(part.let_go)
        slots, loads = session.capacity()
        job, sources = _describe(session, job, data)
        sample = costs.sample_inputs(sources, share, slots, session.cluster.items_per_chunk)
        sample = replace(sample, converters=collect_converters(sources))
        reuse = ""
        calls_per_split = max(1, SAMPLED_CALLS // max(1, len(sample.pieces)))
        if job.call_policy is not None:
            # The cache stays enabled. It stores each call's result, so these calls are not wasted.
            submit = partial(submit, records_max=calls_per_split)
        elif job.options.cache:
            from map_reduce.client.cache import jobs as cached_jobs

            job, sources = _describe(session, job, data)
            reuse = cached_jobs.forecast_reuse(session, job, sources, slots)
            job = replace(job, options=replace(job.options, cache=False))
        submitted = submit(session, job, [sample], slots, loads)
        handle = JobHandle(
            session, submitted, job.name, show_progress=False, keeper=keeper, outlives=False
        )
        cleanup.callback(handle.release)
        handle.wait()
        status = JobPoller(session, handle.id, submitted.master).status(tally=True)
    figures = replace(status.figures, cache=reuse)
    if job.call_policy is not None:
        records = status.progress.records
        called = min(records, calls_per_split * len(sample.pieces))
        estimate = cost_estimate.extrapolate_call_metrics(figures, sample, job, records, called)
    else:
        estimate = cost_estimate.extrapolate_job_metrics(
            figures, sample, combines=job.combine is not None
        )
    return estimate._with_types(list_inferred_types(sources))
