"""Lists running and past jobs together, as ``map-reduce jobs`` shows them."""

from __future__ import annotations

import math
import shutil
import textwrap
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import msgspec

from map_reduce.client.cluster.connect import is_cluster_unspecified, open_cluster
from map_reduce.client.cluster.health import ClusterHealth, check_health, explain_outage_errors
from map_reduce.client.cluster.jobs import JobInfo, list_cluster_jobs
from map_reduce.client.history.sources import (
    ClusterHistory,
    HistorySource,
    can_resume,
    job_duration_s,
    list_past_lines,
    open_script_history,
)
from map_reduce.client.progress import (
    format_calls,
    format_percent_done,
    format_position,
    list_stages,
)
from map_reduce.client.reporting.formatting import (
    format_duration,
    format_phase,
    format_size,
    format_timestamp,
    printable,
    short_id,
)
from map_reduce.errors import (
    NoNodeError,
)
from map_reduce.messages import ENDED, PastJobSummary
from map_reduce.session.cluster import Session

LISTED_MAX = 50
"""Maximum number of finished jobs to list, unless the user asks for all of them."""

TRUNCATED_WIDTHS = (("name", 24), ("owner", 8), ("name", 10))
"""The columns to truncate if rows are too wide, in order, each with its minimum width."""

COLUMN_GAP = "  "


def past_jobs(source: HistorySource, count: float = math.inf) -> list[JobInfo]:
    """Return up to ``count`` finished jobs, most recent first."""
    return [_to_job_info(line) for line in list_past_lines(source, count)]


def all_jobs(session: Session, past_max: float = math.inf) -> list[JobInfo]:
    """Return the running jobs, then the finished jobs, most recent first. Raises ClusterError."""
    current = list_cluster_jobs(session)
    source = ClusterHistory(session)
    past = {info.id: info for info in past_jobs(source, len(current) + past_max)}
    # If a finished job is not among the recent entries, read the entire history. Any number of
    # newer jobs may have finished and been deleted since.
    if any(job.phase in (*ENDED, "watched") and job.id not in past for job in current):
        past = {info.id: info for info in past_jobs(source)}
    jobs = []
    for job in current:
        ended = past.pop(job.id, None)
        # Prefer the history, because nodes other than the master may not know yet that the job has
        # finished.
        if ended is not None and not (ended.phase == "cancelled" and can_resume(source, job.id)):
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
                fraction=None,
                remaining_s=None,
            )
        jobs.append(job)
    jobs += [*past.values()][: None if past_max == math.inf else int(past_max)]
    return sorted(jobs, key=lambda job: (job.phase in ENDED, -(job.ended_at_s or math.inf)))


def _list_stored_jobs(session: Session) -> list[JobInfo]:
    """Return the jobs that the cluster still stores. Raises ClusterError."""
    jobs = list_cluster_jobs(session)
    # Right after a restart, only the history knows which jobs have finished.
    return all_jobs(session, 0) if any(job.phase == "watched" for job in jobs) else jobs


def _to_job_info(line: PastJobSummary) -> JobInfo:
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
    """Return the output of ``map-reduce jobs``. Raises NoNodeError or ClusterError.

    Unless ``everything`` is set, a cluster's JSON output lists only the jobs that it still stores.
    """
    if everything:
        past_max = math.inf
    elif as_json and not scripts:
        past_max = 0
    else:
        past_max = LISTED_MAX
    note = ""
    jobs = []
    health = ClusterHealth()
    if scripts:
        jobs = past_jobs(open_script_history(), past_max)
    else:
        try:
            session = open_cluster(address, certs)
        except NoNodeError as error:
            jobs = (
                past_jobs(open_script_history(), past_max)
                if is_cluster_unspecified(address) and past_max and not error.untrusted
                else []
            )
            if not jobs:
                raise
            note = f"{error}\n\nthese jobs ran locally:\n\n"
        else:
            with session, explain_outage_errors(session):
                jobs = all_jobs(session, past_max) if past_max else _list_stored_jobs(session)
                health = health if as_json else check_health(session)
    if as_json:
        return msgspec.json.format(msgspec.json.encode(jobs), indent=1).decode()
    more = ""
    if sum(not job.kept for job in jobs) == LISTED_MAX == past_max:
        more = (
            f"\n\nshowing only the last {LISTED_MAX} jobs without stored results; use --all "
            "for more"
        )
    width = shutil.get_terminal_size().columns
    return health.above(note + _format_table(jobs, width) + more if jobs else "no jobs")


def _format_table(jobs: Sequence[JobInfo], width: int) -> str:
    """Format a row for each job with details below it, truncating names to fit ``width``."""
    cells = [_format_job_cells(job) for job in jobs]
    widths = {head: max(len(head), *(len(row[head]) for row in cells)) for head in cells[0]}
    for head, width_min in TRUNCATED_WIDTHS:
        excess = sum(widths.values()) + len(COLUMN_GAP) * (len(widths) - 1) - width
        widths[head] = min(widths[head], max(width_min, widths[head] - excess))
    lines = [_format_row({head: head for head in widths}, widths)]
    for job, row in zip(jobs, cells, strict=True):
        lines.append(_format_row(row, widths))
        details = textwrap.wrap(
            _format_job_details(job), max(40, width - 4), break_on_hyphens=False
        )
        lines += [f"    {line}" for line in details]
    return "\n".join(lines)


def _format_job_cells(job: JobInfo) -> dict[str, str]:
    results = ""
    if job.phase == "done":
        results = "kept" if job.kept else "deleted"
    return {
        "job": short_id(job.id),
        "name": printable(job.title or job.name),
        "owner": printable(job.owner),
        "state": format_phase(job.phase),
        "ended": "" if job.ended_at_s is None else format_timestamp(job.ended_at_s),
        "took": format_duration(job.time_s) if job.time_s else "",
        "results": results,
        "disk": format_size(job.disk_bytes) if job.disk_bytes else "",
    }


def _format_row(cells: dict[str, str], widths: dict[str, int]) -> str:
    fitted = []
    for head, width in widths.items():
        text = cells[head] if len(cells[head]) <= width else f"{cells[head][: width - 3]}..."
        fitted.append(text.rjust(width) if head in ("took", "disk") else text.ljust(width))
    return COLUMN_GAP.join(fitted).rstrip()


def _format_job_details(job: JobInfo) -> str:
    details = [
        ""
        if job.fraction is None
        else format_percent_done(job.fraction, job.remaining_s, job.stages),
        format_position(job.stages),
        "" if job.calls is None else format_calls(job.calls),
        f"waiting for {job.waits_for}" if job.waits_for else "",
        f"master: {job.master}" if job.master and job.phase not in ENDED else "",
    ]
    return "; ".join(filter(None, details))
