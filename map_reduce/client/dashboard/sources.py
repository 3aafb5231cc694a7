"""Fetches the dashboard's data from a cluster, with as few requests as possible.

The job list and the view of a large ring are built from the status of each node. Each polling round
queries at most ``QUERIED_MAX`` nodes, starting with those that were queried least recently. So the
view of a thousand-node ring combines the last few rounds. A job's details are requested only from
its master.
"""

from __future__ import annotations

import threading
import time
from collections import OrderedDict
from typing import Any

import msgspec

from map_reduce.client.cluster.health import ClusterHealth, explain_outage_errors
from map_reduce.client.cluster.job_poller import JobPoller
from map_reduce.client.cluster.jobs import iter_job_lines, latest_job_lines
from map_reduce.client.cluster.ring_report import RingReport, survey_ring
from map_reduce.client.dashboard.cache import CPU_FRACTION_MAX
from map_reduce.client.dashboard.views import (
    job_entry,
    job_page_view,
    large_ring_view,
    past_job_entry,
    ring_view,
)
from map_reduce.client.history.logs import JobLog, LogLine
from map_reduce.client.history.records import status_to_past_job
from map_reduce.client.history.sources import (
    ClusterHistory,
    HistorySource,
    can_resume,
    find_past_job,
    list_past_lines,
)
from map_reduce.client.reporting.formatting import format_missing_nodes, short_id
from map_reduce.errors import ClusterError, JobLostError, Unreachable
from map_reduce.messages import (
    ENDED,
    CancelJob,
    Figures,
    GetNode,
    GetTasks,
    JobStatus,
    JobTasks,
    NodeStatus,
    NoJob,
    PastJobSummary,
    Tally,
    Timeline,
    names,
)
from map_reduce.messages.identifiers import Address, Member
from map_reduce.session.cluster import Session

QUERIED_MAX = 100


ROUND_S_MAX = 2.0
"""Time limit for a polling round, so that unresponsive nodes do not delay the others' data."""


REFRESH_S = 1.5
"""Minimum interval between polling rounds. Pages poll every two seconds."""


SMALL_RING = 64
"""Maximum size of a ring that is surveyed in full detail on every refresh."""


JOBS_SHOWN_MAX = 200


RUNS_MAX = 10


PRINTS_MAX = 20
"""Maximum number of jobs whose printed lines are cached."""


LINES_MAX = 500
"""Maximum number of recent printed lines to keep per job."""


LINE_MAX = 1000
"""Maximum number of characters to show of each printed line."""


ON_TERMINAL = "they are printed on the terminal of the script"


HISTORY_REFRESH_S = 5.0
"""Minimum interval between requests for the list of finished jobs."""


HEALTH_S_MAX = 10.0
"""Maximum interval between ring health checks for the job views."""


SOURCES_MAX = 200


TOTALS_S_MAX = 20.0
LIST_S_MAX = 5.0


TOTALS_STALE_S = 3.0
"""Age of a job's counters and metrics beyond which the page shows when they were fetched."""


MASTER_TIME_FRACTION_MAX = 0.005
"""Maximum fraction of a master's time spent on reporting a job's totals or task list.

Both requests take time in proportion to the number of tasks, so each is throttled to this fraction.
"""


class NodeStatusCache:
    """Caches the latest status of each node in a ring. Thread-safe."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._lock = threading.Lock()
        self.members: tuple[Member, ...] = ()
        self.nodes: dict[Member, NodeStatus] = {}
        self.silent: dict[Member, str] = {}
        self._queried_s: dict[Member, float] = {}
        # The earliest time for the next polling round.
        self._refresh_s = 0.0

    def refresh(self) -> None:
        """Run one polling round, starting with the nodes that were queried least recently.

        Raises:
            ClusterError: no node responds.
        """
        with self._lock:
            # Only large rings are throttled. A small ring is always queried, because this could be
            # the last response that a page receives.
            if len(self.members) > SMALL_RING and time.monotonic() < self._refresh_s:
                return
            self.members = members = self._session.recent_members()
            for known in (self.nodes, self.silent, self._queried_s):
                for member in known.keys() - set(members):
                    del known[member]
            peers = self._session.long_timeout_peers
            start_s = time.monotonic()
            for member in sorted(members, key=self._polling_sort_key)[:QUERIED_MAX]:
                if time.monotonic() - start_s > ROUND_S_MAX:
                    break
                try:
                    node = peers.request(member.address, GetNode(), NodeStatus)
                except ClusterError as error:
                    self.silent[member] = str(error)
                else:
                    self.nodes[member] = node
                    self.silent.pop(member, None)
                self._queried_s[member] = time.monotonic()
            self._refresh_s = time.monotonic() + REFRESH_S

    def snapshot(self) -> tuple[tuple[Member, ...], dict[Member, NodeStatus], dict[Member, str]]:
        """Return the members, their statuses, and the error message for each unresponsive one."""
        with self._lock:
            return self.members, dict(self.nodes), dict(self.silent)

    def _polling_sort_key(self, member: Member) -> tuple[float, Address]:
        """Sort by last query time, then by address, to spread early rounds over the ring."""
        return self._queried_s.get(member, 0.0), member.address


class PastJobsCache:
    """Caches the list of recently finished jobs. Thread-safe."""

    def __init__(self, source: HistorySource) -> None:
        self.source = source
        self._lock = threading.Lock()
        self._lines: list[PastJobSummary] = []
        self._until_s = 0.0

    def lines(self) -> list[PastJobSummary]:
        """Return the recently finished jobs, refreshing them if needed. Raises ClusterError."""
        with self._lock:
            if time.monotonic() >= self._until_s:
                self._lines = list_past_lines(self.source, JOBS_SHOWN_MAX)
                self._until_s = time.monotonic() + HISTORY_REFRESH_S
            return self._lines

    def other_runs(self, job: dict[str, Any]) -> list[dict[str, Any]]:
        """Return other jobs with the same name, for comparison."""
        return [
            past_job_entry(line)
            for line in self.lines()
            if line.name == job["name"] and line.job_id != job["id"]
        ][:RUNS_MAX]


class ClusterSource:
    """A ``DataSource`` that provides the dashboard's data for a cluster.

    Args:
        where: the cluster's display name.
    """

    def __init__(self, session: Session, where: str) -> None:
        self._session = session
        self._where = where
        self._survey = NodeStatusCache(session)
        self._past = PastJobsCache(ClusterHistory(session))
        self._lock = threading.Lock()
        self._jobs: OrderedDict[str, JobViewCache] = OrderedDict()
        self._prints: OrderedDict[str, LogTail] = OrderedDict()
        self._health: ClusterHealth | None = None
        self._next_health_s = 0.0

    def get_data(self, question: str) -> Any:
        """Return the data for the query ``jobs``, ``ring``, ``job/ID`` or ``prints/ID``."""
        kind, _, job_id = question.partition("/")
        if question == "jobs":
            with explain_outage_errors(self._session):
                values = self._all_jobs()
        elif question == "ring":
            values = self._ring()
        elif kind == "prints" and names.is_job_id(job_id):
            values = self._get_log_tail(job_id).view()
        elif kind == "job" and names.is_job_id(job_id):
            with explain_outage_errors(self._session):
                values = self._watch_job(job_id).view()
            values = {**values, "runs": self._past.other_runs(values), "can_cancel": True}
        else:
            raise KeyError(question)
        if kind != "prints":
            values = {**values, "health": self._recent_health().as_dict()}
        return {**values, "where": self._where}

    def cancel(self, job_id: str) -> None:
        """Cancel a job. Raises JobLostError if it is not running, and ClusterError."""
        job = JobViewCache(self._session, self._past.source, job_id).view()
        if job["state"] in ENDED and not job["can_resume"]:
            raise JobLostError(f"it has already finished, and its state is {job['state']}")
        if not JobPoller(self._session, job_id, None).send(CancelJob(job_id)):
            raise JobLostError("this job no longer exists")

    def _recent_health(self) -> ClusterHealth:
        """Return the cluster health that all views share, surveying the ring if it is stale."""
        if self._health is None or time.monotonic() >= self._next_health_s:
            # Postpone the next check now, so that other views do not wait for a survey too.
            self._next_health_s = time.monotonic() + HEALTH_S_MAX
            try:
                self._ring()
            except ClusterError as error:
                self._health = ClusterHealth.of_error(error)
                self._next_health_s = 0.0
        assert self._health is not None
        return self._health

    def _all_jobs(self) -> dict[str, Any]:
        survey = self._survey
        survey.refresh()
        jobs = [
            job_entry(line, master)
            for line, master in latest_job_lines(iter_job_lines(survey.nodes))
        ]
        listed = {job["id"] for job in jobs}
        past = [
            line
            for line in self._past.lines()
            if line.job_id not in listed
            or line.progress.phase != "cancelled"
            or not can_resume(self._past.source, line.job_id)
        ]
        jobs = merge_with_history(jobs, past)
        return {
            "nodes": len(survey.members),
            "silent": len(survey.silent),
            "slots": sum(node.slots for node in survey.nodes.values()),
            "busy": sum(node.slots_busy for node in survey.nodes.values()),
            "jobs": jobs[:JOBS_SHOWN_MAX],
            "more": max(0, len(jobs) - JOBS_SHOWN_MAX),
        }

    def _ring(self) -> dict[str, Any]:
        """Return the view of the ring, and update the cached health."""
        start_s = time.monotonic()
        if (report := self._survey_small_ring()) is not None:
            view = ring_view(report)
            self._health = ClusterHealth.of_ring(report)
        else:
            self._survey.refresh()
            members, nodes, silent = self._survey.snapshot()
            view = large_ring_view(members, nodes, silent, self._session.cluster.replicas)
            self._health = ClusterHealth.of_nodes(nodes, silent)
        pause_s = min(HEALTH_S_MAX, (time.monotonic() - start_s) / CPU_FRACTION_MAX)
        self._next_health_s = time.monotonic() + max(REFRESH_S, pause_s)
        return view

    def _survey_small_ring(self) -> RingReport | None:
        """Survey all nodes, even those that are cut off. Return None if the ring is too large.

        Raises ClusterError.
        """
        try:
            is_small = len(self._session.recent_members()) <= SMALL_RING
        except Unreachable:
            if (report := survey_ring(self._session)).nodes:
                return report
            raise
        return survey_ring(self._session) if is_small else None

    def _watch_job(self, job_id: str) -> JobViewCache:
        with self._lock:
            if job_id not in self._jobs:
                self._jobs[job_id] = JobViewCache(self._session, self._past.source, job_id)
                if len(self._jobs) > SOURCES_MAX:
                    self._jobs.popitem(last=False)
            return self._jobs[job_id]

    def _get_log_tail(self, job_id: str) -> LogTail:
        with self._lock:
            if job_id not in self._prints:
                self._prints[job_id] = LogTail(self._session, job_id)
                if len(self._prints) > PRINTS_MAX:
                    self._prints.popitem(last=False)
            return self._prints[job_id]


class LogTail:
    """The latest lines that a job's tasks have printed. Not thread-safe."""

    def __init__(self, session: Session, job_id: str) -> None:
        self._log = JobLog(session, job_id)
        self._rest = ON_TERMINAL if session.is_embedded else f"map-reduce logs {short_id(job_id)}"
        self._lines: list[LogLine] = []
        self._count = 0

    def view(self) -> dict[str, Any]:
        """Fetch any new lines, and return the latest ones for the page. Raises ClusterError."""
        new = self._log.fetch_new(QUERIED_MAX)
        self._count += len(new)
        lines = sorted([*self._lines, *new], key=lambda line: line.time_s)
        self._lines = lines[-LINES_MAX:]
        return {
            "lines": [(line.task, line.node, line.text[:LINE_MAX]) for line in self._lines],
            "before": self._count - len(self._lines),
            "rest": self._rest,
            "silent": self._log.silent,
        }


def merge_with_history(
    jobs: list[dict[str, Any]], past: list[PastJobSummary]
) -> list[dict[str, Any]]:
    """Merge the cluster's current jobs with those in its history, running jobs first."""
    ended = {line.job_id: line for line in past}
    merged = []
    for job in jobs:
        line = ended.pop(job["id"], None)
        # Prefer the history's entry, because a watcher might not know yet that the job has
        # finished.
        merged.append(
            job if line is None else {**job, **past_job_entry(line), "master": job["master"]}
        )
    merged += map(past_job_entry, ended.values())
    return sort_jobs(merged)


def sort_jobs(jobs: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Sort running jobs first, followed by finished jobs from newest to oldest."""
    return sorted(jobs, key=lambda job: (job["state"] in ENDED, -(job["ended_at_s"] or 0.0)))


class JobViewCache:
    """Fetches and caches the data for one job's page. Not thread-safe."""

    def __init__(self, session: Session, source: HistorySource, job_id: str) -> None:
        self._session = session
        self._history = source
        self._job_id = job_id
        self._replicas = session.cluster.replicas
        self._poller = JobPoller(session, job_id, None)
        self._tally = Tally()
        self._figures = Figures()
        # When the totals were last received, as a Unix timestamp.
        self._totals_at_s = 0.0
        # The monotonic times at which to request the totals and the task list again.
        self._next_totals_s = 0.0
        self._next_tasks_s = 0.0
        self._last_tasks: JobTasks | None = None
        self._timeline: Timeline | None = None
        self._ended: dict[str, Any] | None = None

    def view(self) -> dict[str, Any]:
        """Return everything that the job's page shows. Raises JobLostError, ClusterError."""
        if self._ended is not None:
            return self._ended
        start_s = time.monotonic()
        wants_totals = start_s >= self._next_totals_s
        try:
            status = self._poller.status(tally=wants_totals)
        except JobLostError:
            return self._view_from_history()
        has_ended = status.progress.phase in ENDED
        # Only the master computes the totals, so keep the previous ones if this status has none.
        if has_ended or status.figures.attempts:
            self._tally, self._figures = status.tally, status.figures
            self._totals_at_s = time.time()
        if wants_totals:
            self._next_totals_s = _next_request_time_s(start_s, TOTALS_S_MAX)
        status = msgspec.structs.replace(status, tally=self._tally, figures=self._figures)
        tasks = self._tasks(status)
        self._timeline = self._timeline if tasks is None else tasks.timeline
        job = status_to_past_job(status)
        job_view = job_page_view(job, tasks, replicas=self._replicas, status=status)
        if self._totals_at_s and time.time() - self._totals_at_s > TOTALS_STALE_S:
            job_view["totals_at_s"] = self._totals_at_s
        if status.waiting_for:
            members = [str(member) for member in self._session.last_members]
            job_view["waiting_for"] = [format_missing_nodes(status.waiting_for, members)]
        if has_ended and job_view["timeline"] is not None and not job_view["can_resume"]:
            self._ended = job_view
        return job_view

    def _view_from_history(self) -> dict[str, Any]:
        """Return the job's page from the history. Raises JobLostError."""
        past = find_past_job(self._history, self._job_id)
        if past is None:
            raise JobLostError("this job no longer exists")
        # A cancelled loop has no timeline in the history, so use the last one that was fetched.
        timeline = past.timeline if past.timeline.lanes else self._timeline
        self._ended = job_page_view(past, None, replicas=self._replicas, timeline=timeline)
        return self._ended

    def _tasks(self, status: JobStatus) -> JobTasks | None:
        """Return the job's tasks, or None if its master does not respond.

        While the job is running, the list can be a few seconds old.
        """
        if status.master is None:
            return None
        start_s = time.monotonic()
        if start_s < self._next_tasks_s and status.progress.phase not in ENDED:
            return self._last_tasks
        try:
            reply = self._session.peers.request(
                status.master.address, GetTasks(self._job_id), JobTasks, NoJob
            )
        except ClusterError:
            # The node is about to stop.
            return None
        self._next_tasks_s = _next_request_time_s(start_s, LIST_S_MAX)
        self._last_tasks = reply if isinstance(reply, JobTasks) else None
        return self._last_tasks


def _next_request_time_s(start_s: float, pause_s_max: float) -> float:
    """Return when to repeat a request sent at ``start_s``. Slower requests are repeated later."""
    now_s = time.monotonic()
    return now_s + min(pause_s_max, (now_s - start_s) / MASTER_TIME_FRACTION_MAX)
