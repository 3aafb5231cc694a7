"""Submits an ordinary job that uses the cache, by the same rules for costly work as a pipeline."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from map_reduce.client.cache.outdated_work import check_outdated_work
from map_reduce.client.inputs.kinds import AnyInput
from map_reduce.client.jobs.submission import SubmittedJob, submit
from map_reduce.job import Job
from map_reduce.messages.identifiers import Member
from map_reduce.session.cluster import Session


def submit_with_cache(
    session: Session,
    job: Job,
    sources: Sequence[AnyInput],
    slots: int,
    loads: Mapping[Member, float],
) -> SubmittedJob:
    """Submit a job like :func:`submit`, unless it might repeat costly work after an upgrade."""

    def name_costly_work() -> str:
        from map_reduce.client.pipeline.planning.costly_steps import is_costly_job

        return f"the job {job.name!r}" if is_costly_job(job, sources) else ""

    # An estimate turns the cache off for its sample.
    if job.options.cache:
        check_outdated_work(session, name_costly_work)
    return submit(session, job, sources, slots, loads)
