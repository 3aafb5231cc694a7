"""Looks up everything that is known about a job, even if its results have been deleted."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from map_reduce.client.cluster.connect import is_cluster_unspecified, open_cluster
from map_reduce.client.cluster.job_poller import JobPoller
from map_reduce.client.cluster.jobs import JobInfo, find_job, list_cluster_jobs, resolve_job_id
from map_reduce.client.explain import Explanation, JobReport, explain_from_metrics
from map_reduce.client.history.replay import FailedCall, list_failed_calls
from map_reduce.client.history.sources import (
    ClusterHistory,
    HistorySource,
    can_resume,
    find_past_job,
    job_duration_s,
    list_past_lines,
    open_script_history,
)
from map_reduce.client.progress import (
    WORKING,
    JobProgress,
    StageInfo,
    format_calls,
    format_percent_done,
)
from map_reduce.client.reporting.failures import to_exception
from map_reduce.client.reporting.formatting import (
    format_duration,
    format_timestamp,
    printable,
    short_id,
)
from map_reduce.client.reporting.job_warnings import list_warnings
from map_reduce.client.reporting.stage_table import format_stage_lines
from map_reduce.client.reporting.step_table import format_step_lines, list_steps
from map_reduce.errors import (
    JobLostError,
    MapReduceError,
    NoNodeError,
)
from map_reduce.messages import ENDED, Failure, Figures, JobStatus, PastJob, Progress, Tally
from map_reduce.scheduling.jobs.job_failures import SCRIPT_ABSENT
from map_reduce.session.cluster import Session
from map_reduce.util.user_warnings import is_finding

CANDIDATES_MAX = 1000
"""Maximum number of past jobs to fetch for an id prefix. An error message lists some of them."""


SKIPPED_SHOWN_MAX = 10


def status_to_past_job(status: JobStatus) -> PastJob:
    """Convert a job's status to a history entry. Unknown times are set to 0.0."""
    tally = status.tally
    return PastJob(
        status.job_id,
        status.name,
        submitted_at_s=0.0,
        ended_at_s=0.0,
        epoch=status.epoch,
        progress=status.progress,
        skipped=tally.records_skipped + tally.keys_skipped + tally.extra_failed,
        failure=status.failure,
        tally=tally,
        figures=status.figures,
        owner=status.owner,
        title=status.title,
    )


@dataclass(frozen=True)
class JobRecord:
    """The printable history record of a job, which is kept even after its results are gone.

    Attributes:
        id, name: the same as on the job's handle.
        state: ``done``, ``failed``, ``cancelled``, or the current phase.
        submitted_at_s, ended_at_s: seconds since 1970, or None if the time is unknown or the job is
            still running.
        time_s: the job's duration in seconds.
        counters: the values of the counters that your functions have incremented.
        skipped: the first records and keys that were skipped. ``skipped_total`` counts all of them.
        error_text: the error message with any hint, or "" if the job did not fail.
        output: the last lines that the failed task wrote.
        report: the cost of the job.
        stages: the stages of a pipeline. Empty for other jobs.
        owner: the name in the submitting client's certificate, or otherwise its user name.
        title: a display title with the job's name, input and script.
        warnings: the message of each :class:`~map_reduce.errors.MapReduceWarning` of the run.
    """

    id: str
    name: str
    state: str
    submitted_at_s: float | None
    ended_at_s: float | None
    time_s: float
    progress: JobProgress
    counters: dict[str, int]
    skipped: list[Skipped]
    skipped_total: int
    error_text: str
    output: str
    report: JobReport
    stages: tuple[StageInfo, ...] = ()
    owner: str = ""
    title: str = ""
    warnings: tuple[str, ...] = ()
    _progress: Progress = field(default=Progress(), repr=False)
    _failure: Failure | None = field(default=None, repr=False)
    _figures: Figures = field(default=Figures(), repr=False)
    _tally: Tally = field(default=Tally(), repr=False)

    @property
    def error(self) -> MapReduceError | None:
        """The exception that ``result()`` raised or would raise, or None if it would not."""
        return None if self._failure is None else to_exception(self._failure)

    @property
    def failed_calls(self) -> list[FailedCall]:
        """The calls that :func:`~map_reduce.client.history.replay.replay_call` can repeat."""
        return list_failed_calls(self._failure, self._tally)

    def explain(self) -> Explanation:
        """Return a report on how the job was split, how much data it moved, and how evenly."""
        return explain_from_metrics(self._figures, self._progress, combines=None, tally=self._tally)

    def as_dict(self) -> dict[str, Any]:
        """Return the record as a dict of JSON-serializable values."""
        values = {
            name: getattr(self, name)
            for name in self.__dataclass_fields__
            if not name.startswith("_")
        }
        values["skipped"] = [skipped._asdict() for skipped in self.skipped]
        values["explanation"] = self.explain().as_dict()
        plain: dict[str, Any] = msgspec.to_builtins(values)
        return plain

    def __str__(self) -> str:
        """Format the record for a terminal, replacing control characters in other users' text."""
        times = [("submitted", self.submitted_at_s), ("ended", self.ended_at_s)]
        rows = [("job", short_id(self.id)), ("name", self.name)]
        rows += [row for row in (("title", self.title), ("owner", self.owner)) if row[1]]
        progress = self.progress
        rows += [("state", self.state)]
        if self.state in WORKING:
            done = format_percent_done(progress.fraction, progress.remaining_s, progress.stages)
            rows.append(("progress", done))
        rows += [(label, format_timestamp(at_s)) for label, at_s in times if at_s]
        rows += [("took", format_duration(self.time_s))] if self.time_s else []
        rows += [("tasks", f"{progress.tasks_done:,} of {progress.tasks_total:,}")]
        rows += [("records", f"{progress.records:,}")]
        rows += [("calls", format_calls(progress.calls))] if progress.calls else []
        rows += [("counter", f"{name} {count:,}") for name, count in self.counters.items()]
        if self.counters and self.state != "done":
            rows.append(("", "counters cover finished tasks; records include running tasks too"))
        rows += [("warning", text) for about, text in self._tally.warnings if not is_finding(about)]
        if self.skipped_total:
            noun = "record or key" if self.skipped_total == 1 else "records and keys"
            rows.append(("skipped", f"{self.skipped_total:,} {noun}"))
            if errors := self._tally.errors:
                rows.append(("", ", ".join(f"{count:,} × {kind}" for kind, count in errors)))
            rows += [
                ("", f"{skipped.where}: {skipped.error}")
                for skipped in self.skipped[:SKIPPED_SHOWN_MAX]
            ]
        lines = [f"{label:<11}{printable(text)}".rstrip() for label, text in rows]
        # For a successful job, the explanation below lists the stages.
        if self.stages and self.state != "done":
            lines += ["", *format_stage_lines(self.stages)]
            has_reused = bool(self._figures.records_reused)
            if steps := format_step_lines(list_steps(self._tally.steps), has_reused=has_reused):
                lines += ["", "in finished tasks:", *steps]
        if self.error_text:
            lines += ["", *map(printable, self.error_text.replace("\t", "    ").splitlines())]
        if self.output:
            lines += ["", "last output of this task:"]
            lines += [f"  {printable(line)}" for line in self.output.splitlines()]
        if self.failed_calls:
            command = f"map-reduce replay {short_id(self.id)} --pdb"
            lines += ["", f"to call the function again in a debugger: {command}"]
        if self.state == "done":
            lines += ["", printable(str(self.report)), "", str(self.explain())]
        return "\n".join(lines)


def find_cluster_record(session: Session, prefix: str) -> JobRecord:
    """Return the cluster's record of the job whose id starts with ``prefix``.

    Raises:
        JobLostError: no job id starts with the prefix.
        ConfigError: several job ids start with the prefix. The message lists them.
        ClusterError: no node responds.
    """
    source = ClusterHistory(session)
    job_id = find_any_job(session, prefix)
    replicas = session.cluster.replicas
    past = find_past_job(source, job_id)
    if past is not None and not (past.failure == SCRIPT_ABSENT and _is_listed(session, job_id)):
        return _to_record(past, replicas)
    try:
        status = JobPoller(session, job_id, None).status(tally=True)
    except JobLostError:
        # The job may have been released since the first lookup, so check the history again.
        past = find_past_job(source, job_id)
        if past is None:
            raise _unknown_job_error(prefix) from None
        return _to_record(past, replicas)
    now_s = time.time()
    progress = status.progress
    ended_at_s = now_s if progress.phase in ENDED else 0.0
    # While a job waits for the nodes that store its record, it has no master that knows its elapsed
    # time.
    submitted_at_s = now_s - progress.elapsed_s if progress.elapsed_s else 0.0
    times = {"submitted_at_s": submitted_at_s, "ended_at_s": ended_at_s}
    return _to_record(msgspec.structs.replace(status_to_past_job(status), **times), replicas)


def _is_listed(session: Session, job_id: str) -> bool:
    return any(job.id == job_id for job in list_cluster_jobs(session))


def find_job_to_cancel(session: Session, prefix: str) -> str:
    """Resolve an id prefix to a job in the cluster, or to a loop whose script may still reconnect.

    Raises the same errors as ``find_job``.
    """
    try:
        return find_job(session, prefix)
    except JobLostError:
        # If the history does not have the job either, re-raise the original error.
        with suppress(JobLostError):
            if can_resume(ClusterHistory(session), job_id := find_any_job(session, prefix)):
                return job_id
        raise


def find_any_job(session: Session, prefix: str) -> str:
    """Resolve an id prefix to a job that is either in the cluster or in its history.

    Raises the same errors as :func:`find_cluster_record`.
    """
    return _resolve_prefix(ClusterHistory(session), prefix, lambda: list_cluster_jobs(session))


def find_script_record(prefix: str) -> JobRecord:
    """Return the record of a job that ran inside a script, given a prefix of its id."""
    source = open_script_history()
    past = find_past_job(source, _resolve_prefix(source, prefix, list))
    if past is None:
        raise _unknown_job_error(prefix)
    return _to_record(past, replicas=1)


def find_job_record(
    address: str | None,
    certs: str | Path | None,
    prefix: str,
    on_connect: Callable[[Session], None] = lambda session: None,
) -> JobRecord:
    """Return the record for ``map-reduce show``, from the cluster or else the scripts' history."""
    try:
        session = open_cluster(address, certs)
    except NoNodeError:
        if not is_cluster_unspecified(address):
            raise
        return find_script_record(prefix)
    try:
        on_connect(session)
        return find_cluster_record(session, prefix)
    except JobLostError:
        if not is_cluster_unspecified(address):
            raise
        return find_script_record(prefix)
    finally:
        session.close()


def _resolve_prefix(
    source: HistorySource, prefix: str, current_jobs: Callable[[], list[JobInfo]]
) -> str:
    def list_names(wanted: str) -> dict[str, str]:
        lines = list_past_lines(source, CANDIDATES_MAX, wanted)
        return {line.job_id: line.name for line in lines} | {
            job.id: job.name for job in current_jobs()
        }

    return resolve_job_id(prefix, list_names, _unknown_job_error)


def _unknown_job_error(prefix: str) -> JobLostError:
    return JobLostError(
        f"no job matches {prefix!r}. `map-reduce jobs --all` lists the "
        "known jobs; with --scripts, it lists jobs that ran locally"
    )


def _to_record(job: PastJob, replicas: int) -> JobRecord:
    tally = job.tally
    failure = job.failure
    progress = JobProgress.of(job.progress)
    return JobRecord(
        id=job.job_id,
        name=job.name,
        state=job.progress.phase,
        submitted_at_s=job.submitted_at_s or None,
        ended_at_s=job.ended_at_s or None,
        time_s=job_duration_s(job),
        progress=progress,
        counters=dict(tally.counters),
        skipped=[Skipped(bad.where, bad.record, bad.error) for bad in tally.skipped],
        skipped_total=job.skipped,
        error_text="" if failure is None else f"{failure.kind}: {failure.message}",
        output="" if failure is None else failure.output,
        report=build_job_report(job, replicas),
        stages=progress.stages,
        owner=job.owner,
        title=job.title,
        warnings=tuple(text for _, text in list_warnings(job.job_id, tally)),
        _progress=job.progress,
        _failure=failure,
        _figures=job.figures,
        _tally=tally,
    )


def build_job_report(job: PastJob, replicas: int) -> JobReport:
    """Return the cost report of a past job."""
    return JobReport.of(job, replicas=replicas, time_s=job_duration_s(job))


class Skipped(NamedTuple):
    """A record or key that was skipped."""

    where: str
    """The location of the record or key, such as "line 17 of /data/a.txt", "item 3" or "key 'x'".
    """
    record: str
    """The record's repr, truncated to 200 characters. Empty for keys, or if it is unknown."""
    error: str
    """The error message, truncated to 500 characters."""
