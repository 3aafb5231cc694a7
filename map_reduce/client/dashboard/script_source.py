"""Provides the dashboard's data for jobs that run on embedded nodes in this user's scripts."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from map_reduce.client.dashboard.cache import DataSource
from map_reduce.client.dashboard.sources import (
    ON_TERMINAL,
    PastJobsCache,
    merge_with_history,
    sort_jobs,
)
from map_reduce.client.dashboard.views import job_entry, job_page_view
from map_reduce.client.history.records import status_to_past_job
from map_reduce.client.history.sources import find_past_job, open_script_history
from map_reduce.client.reporting.task_output import DuplicateLineFilter, task_label
from map_reduce.errors import ConfigError, JobLostError, NoNodeError
from map_reduce.messages import ENDED, JobLine
from map_reduce.messages.identifiers import Member
from map_reduce.messages.timeouts import STATUS_STALE_S
from map_reduce.scheduling.jobs.job_failures import SCRIPT_ABSENT
from map_reduce.server.status_file import JobPrints, ReportedJob, ScriptJobs, read_status_files
from map_reduce.util.user_folders import scripts_folder

REMEMBERED_JOBS_MAX = 200
"""Maximum number of jobs to remember, including those whose scripts have exited."""

SCAN_GAP_S_MAX = 2.5
"""Maximum time that one gap between scans adds to a script's silence.

After a longer gap, no page was open, and scripts only write their status while one is.
"""

ScriptKey = tuple[int, Member]


class ScriptSource:
    """A ``DataSource`` for jobs in local scripts. Other queries go to the cluster, if any."""

    def __init__(
        self, cluster: DataSource | None, now_s: Callable[[], float] = time.monotonic
    ) -> None:
        self._cluster = cluster
        self._now_s = now_s
        self._scanned_s = now_s()
        # Each script's latest status, and for how long that has not changed.
        self._scripts: dict[ScriptKey, tuple[ScriptJobs, float]] = {}
        self._lock = threading.Lock()
        self._past = PastJobsCache(open_script_history())
        self._jobs: dict[str, tuple[ScriptKey, ReportedJob]] = {}
        self._printed: dict[str, JobPrints] = {}

    def get_data(self, question: str) -> Any:
        kind, _, job_id = question.partition("/")
        if question == "jobs":
            return self._all_jobs()
        if kind == "job" and (view := self._job(job_id)) is not None:
            return {**view, "health": None, "runs": self._past.other_runs(view)}
        if kind == "prints" and (view := self._read_printed_lines(job_id)) is not None:
            return view
        if self._cluster is not None:
            return self._cluster.get_data(question)
        if kind in ("job", "prints"):
            raise JobLostError("no running script has this job")
        if question == "ring":
            raise NoNodeError("no cluster is known here, so there is no ring to show")
        raise KeyError(question)

    def cancel(self, job_id: str) -> None:
        with self._lock:
            is_in_script = job_id in self._jobs
        if is_in_script or self._cluster is None:
            raise JobLostError(
                "this job is not on a cluster; to stop it, press Ctrl-C in its script"
            )
        self._cluster.cancel(job_id)

    def _all_jobs(self) -> dict[str, Any]:
        scripts = self._scan().values()
        view: dict[str, Any] = {"where": "scripts on this machine", "silent": 0, "more": 0}
        view |= {"nodes": 0, "slots": 0, "busy": 0, "jobs": [], "health": None}
        if self._cluster is not None:
            view = self._cluster.get_data("jobs")
        jobs = [
            _list_entry(script, line)
            for script in scripts
            for line in script.node.jobs
            if not (script.ended and line.progress.phase in ENDED)
        ]
        jobs = [{**job, "is_local": True} for job in merge_with_history(jobs, self._past.lines())]
        jobs = sort_jobs([*jobs, *view["jobs"]])
        return {**view, "jobs": jobs, "scripts": sum(not script.ended for script in scripts)}

    def _job(self, job_id: str) -> dict[str, Any] | None:
        """Return the data for a job's page, or None if no local script has run the job."""
        scripts = self._scan()
        with self._lock:
            key, job = self._jobs.get(job_id, (None, None))
        script = None if key is None else scripts.get(key)
        where = "a script on this machine" if script is None else _script_name(script)
        past = find_past_job(self._past.source, job_id)
        if past is not None:
            timeline = past.timeline
            if job and job.tasks and (job.status.progress.phase in ENDED or not timeline.lanes):
                # Prefer the timeline that the script reported, which is more detailed than the
                # history's.
                timeline = job.tasks.timeline
            return {**job_page_view(past, None, replicas=1, timeline=timeline), "where": where}
        if job is None:
            return None
        status = job.status
        if (script is None or script.ended) and status.progress.phase not in ENDED:
            progress = replace(status.progress, phase="cancelled", calls=None, left=None)
            status = replace(status, progress=progress, failure=SCRIPT_ABSENT)
        view = job_page_view(status_to_past_job(status), job.tasks, replicas=1, status=status)
        return {**view, "where": where}

    def _read_printed_lines(self, job_id: str) -> dict[str, Any] | None:
        """Return a job's latest printed lines, or None if no local script has run the job."""
        self._scan()
        with self._lock:
            prints = self._printed.get(job_id)
            is_known = job_id in self._jobs
        if prints is None:
            is_known = is_known or find_past_job(self._past.source, job_id) is not None
            return {"lines": [], "before": 0} if is_known else None
        lines = DuplicateLineFilter().of(job_id, prints.lines)
        return {
            "lines": [(task_label(line), "", line.text) for line in lines],
            "before": prints.before,
            "rest": ON_TERMINAL,
        }

    def _scan(self) -> dict[ScriptKey, ScriptJobs]:
        """Rescan the status files, and return all remembered scripts. Silent ones have ended."""
        try:
            scripts = list(read_status_files(scripts_folder()))
        except OSError as error:
            raise ConfigError(f"the job data of scripts cannot be read: {error}") from error
        with self._lock:
            now_s = self._now_s()
            gap_s = min(now_s - self._scanned_s, SCAN_GAP_S_MAX)
            self._scanned_s = now_s
            for key, (script, silent_s) in self._scripts.items():
                self._scripts[key] = script, silent_s + gap_s
            for script in scripts:
                key = script.pid, script.node.member
                if key not in self._scripts or self._scripts[key][0].written_s != script.written_s:
                    # Reinsert the key, so that the longest-silent scripts are forgotten first.
                    self._scripts.pop(key, None)
                    self._scripts[key] = script, 0.0
                for job in script.jobs:
                    self._jobs[job.status.job_id] = key, job
                for prints in script.prints:
                    self._printed[prints.job_id] = prints
            for known in (self._jobs, self._printed):
                for job_id in list(known)[:-REMEMBERED_JOBS_MAX]:
                    del known[job_id]
            for key in list(self._scripts)[:-REMEMBERED_JOBS_MAX]:
                del self._scripts[key]
            return {
                key: replace(script, ended=script.ended or silent_s > STATUS_STALE_S)
                for key, (script, silent_s) in self._scripts.items()
            }


def _list_entry(script: ScriptJobs, line: JobLine) -> dict[str, Any]:
    entry = job_entry(line, "")
    if script.ended:
        entry |= {"state": "cancelled", "ended_at_s": script.written_s}
    return {**entry, "program": _script_name(script)}


def _script_name(script: ScriptJobs) -> str:
    return f"{script.command} (process {script.pid})" if script.command else f"process {script.pid}"
