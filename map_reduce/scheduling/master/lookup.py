"""Finds a job's current master by querying the nodes at the job's position on the ring."""

from __future__ import annotations

from map_reduce.dht.records.effects import FindOwners
from map_reduce.dht.ring.placement import replica_group
from map_reduce.dht.transport.effects import Ask
from map_reduce.errors import ClusterError
from map_reduce.messages import ENDED, Busy, GetJob, JobFinished, JobStatus, NoJob
from map_reduce.messages.identifiers import identifier_of
from map_reduce.scheduling.effects import Steps

NO_PARTS = 1 << 40
"""A value for ``GetJob.first_part`` that is so large that no result parts are returned."""


def find_master(replicas: int, job_id: str) -> Steps[JobStatus | JobFinished | None]:
    """Query the job's replica group, and return the status with the highest epoch.

    Return ``JobFinished`` if the job has finished, and None if no node reports its status.
    """
    latest: JobStatus | None = None
    request = GetJob(job_id, NO_PARTS)
    kinds = (JobStatus, Busy, NoJob)
    try:
        group = replica_group((yield FindOwners(identifier_of(job_id))), replicas)
    except ClusterError:
        return None
    for member in group:
        try:
            reply = yield Ask(member.address, request, kinds)
        except ClusterError:
            continue
        if isinstance(reply, JobStatus):
            if reply.progress.phase in ENDED:
                return JobFinished(job_id)
            if latest is None or reply.epoch > latest.epoch:
                latest = reply
    return latest
