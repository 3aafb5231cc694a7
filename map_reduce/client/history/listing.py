"""Lists running and past jobs together, as ``map-reduce jobs`` shows them."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import msgspec

from map_reduce.client.cluster.connect import is_free, open_cluster
from map_reduce.client.cluster.jobs import JobInfo, jobs_of
from map_reduce.client.formatting import ID_SHOWN, clock_text, phase_text, printable, time_text
from map_reduce.client.history.sources import (
    ClusterMemory,
    Memory,
    job_duration_s,
    past_lines,
    scripts_memory,
)
from map_reduce.errors import (
    NoNodeError,
)
from map_reduce.messages import (
    PastJobLine,
)
from map_reduce.session.cluster import Access

LISTED_MAX = 50
"""Ended jobs in lists for people, unless they ask for all."""


def past_jobs(source: Memory, count: float = math.inf) -> list[JobInfo]:
    """Return jobs that have ended, the latest first."""
    return [_to_job_info(line) for line in past_lines(source, count)]


def all_jobs(access: Access, past_max: float = math.inf) -> list[JobInfo]:
    """Return the jobs that the cluster has, then those that it remembers. Raises ClusterError."""
    current = jobs_of(access)
    past = {info.id: info for info in past_jobs(ClusterMemory(access), len(current) + past_max)}
    jobs = []
    for job in current:
        ended = past.pop(job.id, None)
        if ended is not None:  # other nodes than the master may not know yet that it has ended
            job = replace(
                job,
                name=ended.name,
                phase=ended.phase,
                time_s=ended.time_s,
                ended_at_s=ended.ended_at_s,
            )
        jobs.append(job)
    return jobs + [*past.values()][: None if past_max == math.inf else int(past_max)]


def _to_job_info(line: PastJobLine) -> JobInfo:
    return JobInfo(
        line.job_id,
        line.name,
        line.progress.phase,
        "",
        line.epoch,
        time_s=job_duration_s(line),
        ended_at_s=line.ended_at_s,
        kept=False,
    )


def jobs_text(
    address: str | None,
    certs: str | Path | None,
    *,
    as_json: bool,
    everything: bool = False,
    scripts: bool = False,
) -> str:
    """Return the text that ``map-reduce jobs`` prints. Raises NoNodeError, ClusterError.

    The JSON lists only jobs that the cluster still has, unless a program asks for ``everything``.
    """
    past_max = math.inf if everything else 0 if as_json and not scripts else LISTED_MAX
    note, jobs = "", []
    if scripts:
        jobs = past_jobs(scripts_memory(), past_max)
    else:
        try:
            access = open_cluster(address, certs)
        except NoNodeError:
            jobs = past_jobs(scripts_memory(), past_max) if is_free(address) and past_max else []
            if not jobs:
                raise
            note = "no cluster is known here; these jobs ran inside scripts:\n\n"
        else:
            try:
                jobs = all_jobs(access, past_max) if past_max else jobs_of(access)
            finally:
                access.close()
    if as_json:
        return msgspec.json.format(msgspec.json.encode(jobs), indent=1).decode()
    more = ""
    if sum(not job.kept for job in jobs) == LISTED_MAX == past_max:
        more = f"\n\nonly the last {LISTED_MAX} jobs without results are listed; --all lists all"
    return note + _format_table(jobs) + more if jobs else "no jobs"


def _format_table(jobs: Sequence[JobInfo]) -> str:
    lines = [
        f"{'job':<{ID_SHOWN + 2}}{'name':<20}{'state':<11}{'ended':<18}{'took':>8}"
        f"  {'results':<9}master"
    ]
    for job in jobs:
        ended = "" if job.ended_at_s is None else clock_text(job.ended_at_s)
        waits = f"  waits for {job.waits_for}" if job.waits_for else ""
        took = time_text(job.time_s) if job.time_s else ""
        results = ("kept" if job.kept else "gone") if job.phase == "done" else ""
        lines.append(
            f"{job.id[:ID_SHOWN]:<{ID_SHOWN + 2}}{printable(job.name[:19]):<20}"
            f"{phase_text(job.phase):<11}"
            f"{ended:<18}{took:>8}  {results:<9}{job.master or '-'}{waits}"
        )
    return "\n".join(lines)
