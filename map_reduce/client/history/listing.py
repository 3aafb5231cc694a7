"""Lists running and past jobs together, as ``map-reduce jobs`` shows them."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import msgspec

from map_reduce.client.cluster.connect import no_cluster_is_named, open_cluster
from map_reduce.client.cluster.jobs import JobInfo, list_cluster_jobs
from map_reduce.client.formatting import (
    LISTED_ID_LENGTH,
    format_duration,
    format_phase,
    format_timestamp,
    printable,
)
from map_reduce.client.history.sources import (
    ClusterHistory,
    HistorySource,
    job_duration_s,
    list_past_lines,
    open_script_history,
)
from map_reduce.client.progress import format_calls, format_position, list_stages
from map_reduce.errors import (
    NoNodeError,
)
from map_reduce.messages import PastJobLine
from map_reduce.session.cluster import Session

LISTED_TITLE_LENGTH = 40

LISTED_MAX = 50
"""Ended jobs in lists for people, unless they ask for all."""


def past_jobs(source: HistorySource, count: float = math.inf) -> list[JobInfo]:
    """Return jobs that have ended, the latest first."""
    return [_to_job_info(line) for line in list_past_lines(source, count)]


def all_jobs(access: Session, past_max: float = math.inf) -> list[JobInfo]:
    """Return the jobs that the cluster has, then those that it remembers. Raises ClusterError."""
    current = list_cluster_jobs(access)
    past = {info.id: info for info in past_jobs(ClusterHistory(access), len(current) + past_max)}
    jobs = []
    for job in current:
        ended = past.pop(job.id, None)
        if ended is not None:  # other nodes than the master may not know yet that it has ended
            job = replace(
                job,
                name=ended.name,
                owner=ended.owner,
                title=ended.title,
                phase=ended.phase,
                time_s=ended.time_s,
                ended_at_s=ended.ended_at_s,
                stages=ended.stages,
                calls=None,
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
        stages=list_stages(line.progress),
        owner=line.owner,
        title=line.title,
    )


def format_job_list(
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
        jobs = past_jobs(open_script_history(), past_max)
    else:
        try:
            access = open_cluster(address, certs)
        except NoNodeError:
            jobs = (
                past_jobs(open_script_history(), past_max)
                if no_cluster_is_named(address) and past_max
                else []
            )
            if not jobs:
                raise
            note = "no cluster is known here; these jobs ran inside scripts:\n\n"
        else:
            try:
                jobs = all_jobs(access, past_max) if past_max else list_cluster_jobs(access)
            finally:
                access.close()
    if as_json:
        return msgspec.json.format(msgspec.json.encode(jobs), indent=1).decode()
    more = ""
    if sum(not job.kept for job in jobs) == LISTED_MAX == past_max:
        more = f"\n\nonly the last {LISTED_MAX} jobs without results are listed; --all lists all"
    return note + _format_table(jobs) + more if jobs else "no jobs"


def _format_table(jobs: Sequence[JobInfo]) -> str:
    positions = [format_position(job.stages) for job in jobs]
    heading = "pipeline" if any(positions) else ""
    width = max(map(len, [heading, *positions])) + 2 if heading else 0
    titles = [printable(job.title or job.name)[:LISTED_TITLE_LENGTH] for job in jobs]
    owners = [printable(job.owner) for job in jobs]
    title_width = max(map(len, ["name", *titles])) + 2
    owner_width = max(map(len, ["owner", *owners])) + 2
    lines = [
        f"{'job':<{LISTED_ID_LENGTH + 2}}{'name':<{title_width}}{'owner':<{owner_width}}"
        f"{'state':<11}{heading.ljust(width)}"
        f"{'ended':<18}{'took':>8}  {'results':<9}master"
    ]
    for job, title, owner, position in zip(jobs, titles, owners, positions, strict=True):
        ended = "" if job.ended_at_s is None else format_timestamp(job.ended_at_s)
        waits = f"  waits for {job.waits_for}" if job.waits_for else ""
        took = format_duration(job.time_s) if job.time_s else ""
        results = ("kept" if job.kept else "gone") if job.phase == "done" else ""
        lines.append(
            f"{job.id[:LISTED_ID_LENGTH]:<{LISTED_ID_LENGTH + 2}}"
            f"{title:<{title_width}}{owner:<{owner_width}}"
            f"{format_phase(job.phase):<11}{position.ljust(width)}"
            f"{ended:<18}{took:>8}  {results:<9}{job.master or '-'}{waits}"
        )
        if job.calls is not None:
            lines.append(f"    {format_calls(job.calls)}")
    return "\n".join(lines)
