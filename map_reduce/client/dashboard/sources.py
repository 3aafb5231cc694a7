"""Open the page about jobs, for a program that uses a cluster and for ``map-reduce dashboard``.

The page's data comes from a cluster, with few requests, and from this user's scripts. The list of
jobs and the picture of a large ring come from the status of each node. At most ``ASKED_MAX`` nodes
are asked at a time, those with the oldest answers first; so a ring of a thousand is shown as it was
over the last few rounds. Only a job's master is asked about the job.
"""

from __future__ import annotations

import contextlib
import os
import sys
import tempfile
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from html import escape
from pathlib import Path
from typing import Any

import msgspec

from map_reduce.client.cluster.jobs import latest_of, lines_of
from map_reduce.client.cluster.poller import JobSource
from map_reduce.client.cluster.ring_report import report_of_ring
from map_reduce.client.cluster.status import missed, open_cluster
from map_reduce.client.dashboard.server import PageServer, Shown
from map_reduce.client.dashboard.views import job_of, large_ring_of, line_of, line_of_past, ring_of
from map_reduce.client.history.logs import JobLog, LogLine, Unrepeated, task_of
from map_reduce.client.history.records import (
    ClusterMemory,
    Memory,
    as_past,
    past_lines,
    remembered,
    scripts_memory,
)
from map_reduce.errors import ClusterError, ConfigError, JobLostError, NoNodeError
from map_reduce.messages import (
    ENDED,
    Figures,
    GetNode,
    GetTasks,
    JobStatus,
    JobTasks,
    NodeStatus,
    NoJob,
    PastJobLine,
    Tally,
    Timeline,
    names,
)
from map_reduce.messages.identifiers import Address, Member
from map_reduce.server.status_file import JobPrints, ScriptJob, ScriptJobs, command_here, look
from map_reduce.session.cluster import Access
from map_reduce.util.user_folders import ADDRESS_VARIABLE, scripts_folder, state_folder

# ------------------------------------------------------------------ what the page shows


ASKED_MAX = 100

ROUND_S_MAX = 2.0
"""Silent nodes take time; a round ends after this, so that the others need not wait for them."""

RENEW_S = 1.5
"""Time between two rounds. Pages ask every two seconds."""

SMALL_RING = 64
"""In a ring of at most this size, all nodes are asked for every detail."""

JOBS_SHOWN_MAX = 200
RUNS_MAX = 10
PRINTS_MAX = 20
LINES_MAX = 500

LINE_MAX = 1000
"""Limits for printed lines: jobs, latest lines of each job, and characters of a line."""

ON_TERMINAL = "they are printed on the terminal of the script"

PAST_S = 5.0
"""Pause between two requests for jobs that have ended."""

SEEN_MAX = 200
"""Jobs that are remembered after their script has ended."""

SOURCES_MAX = 200
ADD_UP_S_MAX, LIST_S_MAX = 20.0, 5.0

MASTER_SHARE_MAX = 0.005
"""To add up the cost of a job, and to list its tasks, the master needs time in proportion to them.
Each of both is asked for so seldom that the master is busy with it for this share of the time."""


class Survey:
    """The latest status of each node of a ring. Safe to use from many threads."""

    def __init__(self, access: Access) -> None:
        self._access = access
        self._lock = threading.Lock()
        self.members: tuple[Member, ...] = ()
        self.nodes: dict[Member, NodeStatus] = {}
        self.silent: dict[Member, str] = {}
        self._asked_s: dict[Member, float] = {}
        self._renew_s = 0.0  # time of the next round

    def renew(self) -> None:
        """Ask some nodes, beginning with those that have waited longest.

        Raises:
            ClusterError: no node answers.
        """
        with self._lock:
            if len(self.members) > SMALL_RING and time.monotonic() < self._renew_s:
                return  # a small ring is always asked: this can be the last answer to a page
            self.members = members = self._access.members_lately()
            for known in (self.nodes, self.silent, self._asked_s):
                for member in known.keys() - set(members):
                    del known[member]
            begun_s = time.monotonic()
            for member in sorted(members, key=self._turn)[:ASKED_MAX]:
                if time.monotonic() - begun_s > ROUND_S_MAX:
                    break
                try:
                    node = self._access.peers.request(member.address, GetNode(), NodeStatus)
                except ClusterError as error:
                    self.silent[member] = str(error)
                else:
                    self.nodes[member] = node
                    self.silent.pop(member, None)
                self._asked_s[member] = time.monotonic()
            self._renew_s = time.monotonic() + RENEW_S

    def _turn(self, member: Member) -> tuple[float, Address]:
        """Sort by age, then by address, so that the first rounds ask nodes all over the ring."""
        return self._asked_s.get(member, 0.0), member.address


class Past:
    """The latest ended jobs, fetched at intervals. Safe to use from many threads."""

    def __init__(self, memory: Memory) -> None:
        self.memory = memory
        self._lock = threading.Lock()
        self._lines: list[PastJobLine] = []
        self._until_s = 0.0

    def lines(self) -> list[PastJobLine]:
        """Return the list. Raises ClusterError."""
        with self._lock:
            if time.monotonic() >= self._until_s:
                self._lines = past_lines(self.memory, JOBS_SHOWN_MAX)
                self._until_s = time.monotonic() + PAST_S
            return self._lines

    def runs_of(self, job: dict[str, Any]) -> list[dict[str, Any]]:
        """Return other jobs with the same name, for comparison."""
        return [
            line_of_past(line)
            for line in self.lines()
            if line.name == job["name"] and line.job_id != job["id"]
        ][:RUNS_MAX]


class ClusterShown:
    """Answers the page's questions about a cluster (``dashboard.answers.Shown``).

    Args:
        where: the name of the cluster, for people.
        command_of: returns the command that started a job of this process, by its id; "" for
            others.
    """

    def __init__(
        self, access: Access, where: str, command_of: Callable[[str], str] = lambda _: ""
    ) -> None:
        self._access = access
        self._where = where
        self._command_of = command_of
        self._survey = Survey(access)
        self._past = Past(ClusterMemory(access))
        self._lock = threading.Lock()
        self._jobs: OrderedDict[str, WatchedJob] = OrderedDict()
        self._prints: OrderedDict[str, WatchedPrints] = OrderedDict()

    def answer(self, question: str) -> Any:
        """Answer ``jobs``, ``ring``, ``job/ID`` or ``prints/ID``; see ``Shown``."""
        kind, _, about = question.partition("/")
        if question == "jobs":
            values = self._all_jobs()
        elif question == "ring":
            values = self._ring()
        elif kind == "prints" and names.is_job_id(about):
            values = self._prints_of(about).told()
        elif kind == "job" and names.is_job_id(about):
            values = self._job(about).seen()
            values = {**values, "runs": self._past.runs_of(values)}
        else:
            raise KeyError(question)
        return {**values, "where": self._where}

    def _all_jobs(self) -> dict[str, Any]:
        survey = self._survey
        survey.renew()
        jobs = [line_of(line, master) for line, master in latest_of(lines_of(survey.nodes))]
        jobs = with_past(jobs, self._past.lines())
        return {
            "nodes": len(survey.members),
            "silent": len(survey.silent),
            "slots": sum(node.slots for node in survey.nodes.values()),
            "busy": sum(node.slots_busy for node in survey.nodes.values()),
            "jobs": jobs[:JOBS_SHOWN_MAX],
            "more": max(0, len(jobs) - JOBS_SHOWN_MAX),
        }

    def _ring(self) -> dict[str, Any]:
        members = self._access.members_lately()
        if len(members) <= SMALL_RING:
            return ring_of(report_of_ring(self._access, [member.address for member in members]))
        survey = self._survey
        survey.renew()
        replicas = self._access.cluster.replicas
        return large_ring_of(survey.members, survey.nodes, survey.silent, replicas)

    def _job(self, job_id: str) -> WatchedJob:
        with self._lock:
            if job_id not in self._jobs:
                command = self._command_of(job_id)
                self._jobs[job_id] = WatchedJob(self._access, self._past.memory, job_id, command)
                if len(self._jobs) > SOURCES_MAX:
                    self._jobs.popitem(last=False)
            return self._jobs[job_id]

    def _prints_of(self, job_id: str) -> WatchedPrints:
        with self._lock:
            if job_id not in self._prints:
                self._prints[job_id] = WatchedPrints(self._access, job_id)
                if len(self._prints) > PRINTS_MAX:
                    self._prints.popitem(last=False)
            return self._prints[job_id]


class WatchedPrints:
    """The latest lines that a job's tasks have printed. For one thread at a time."""

    def __init__(self, access: Access, job_id: str) -> None:
        self._log = JobLog(access, job_id)
        self._rest = ON_TERMINAL if access.is_embedded else f"map-reduce logs {job_id[:12]}"
        self._lines: list[LogLine] = []
        self._count = 0

    def told(self) -> dict[str, Any]:
        """Return the lines. Raises ClusterError."""
        new = self._log.new(ASKED_MAX)
        self._count += len(new)
        lines = sorted([*self._lines, *new], key=lambda line: line.time_s)
        self._lines = lines[-LINES_MAX:]
        return {
            "lines": [(line.task, line.node, line.text[:LINE_MAX]) for line in self._lines],
            "before": self._count - len(self._lines),
            "rest": self._rest,
            "silent": self._log.silent,
        }


def with_past(jobs: list[dict[str, Any]], past: list[PastJobLine]) -> list[dict[str, Any]]:
    """Return the jobs of the cluster, running ones first, then jobs that are only remembered."""
    ended = {line.job_id: line for line in past}
    here = []
    for job in jobs:
        line = ended.pop(job["id"], None)
        # A node that is not the job's master may not know yet that it has ended.
        here.append(job if line is None else {**job, **line_of_past(line), "master": job["master"]})
    here += map(line_of_past, ended.values())
    return sorted(here, key=lambda job: (job["state"] in ENDED, -(job["ended_at_s"] or 0.0)))


class WatchedJob:
    """A job whose page is open. For one thread at a time."""

    def __init__(self, access: Access, memory: Memory, job_id: str, command: str) -> None:
        self._access = access
        self._memory = memory
        self._job_id = job_id
        self._command = command
        self._replicas = access.cluster.replicas
        self._source = JobSource(access, job_id, None)
        self._tally, self._figures = Tally(), Figures()
        self._add_up_s = 0.0  # when to ask for the sums again
        self._list_s = 0.0  # when to ask for the tasks again
        self._listed: JobTasks | None = None
        self._timeline: Timeline | None = None
        self._ended: dict[str, Any] | None = None

    def seen(self) -> dict[str, Any]:
        """Return everything that the job's page shows. Raises JobLostError, ClusterError."""
        if self._ended is not None:
            return self._ended
        begun_s = time.monotonic()
        adds_up = begun_s >= self._add_up_s
        try:
            status = self._source.status(tally=adds_up)
        except JobLostError:
            return self._remembered()
        has_ended = status.progress.phase in ENDED
        if has_ended or status.figures.attempts:  # only the master adds them up
            self._tally, self._figures = status.tally, status.figures
        if adds_up:
            self._add_up_s = _next_question_s(begun_s, ADD_UP_S_MAX)
        status = msgspec.structs.replace(status, tally=self._tally, figures=self._figures)
        tasks = self._tasks(status)
        self._timeline = self._timeline if tasks is None else tasks.timeline
        job = as_past(status, self._command)
        shown = job_of(job, tasks, replicas=self._replicas, status=status)
        if status.waiting_for:
            here = [str(member) for member in self._access.last_members]
            shown["waiting_for"] = [missed(status.waiting_for, here)]
        if has_ended and shown["timeline"] is not None:
            self._ended = shown
        return shown

    def _remembered(self) -> dict[str, Any]:
        """Return what is remembered of the job, with its whole timeline if it was seen. Raises
        JobLostError."""
        past = remembered(self._memory, self._job_id)
        if past is None:
            raise JobLostError("no node knows this job any more")
        past = msgspec.structs.replace(past, command=self._command or past.command)
        timeline = self._timeline or past.timeline
        self._ended = job_of(past, None, replicas=self._replicas, timeline=timeline)
        return self._ended

    def _tasks(self, status: JobStatus) -> JobTasks | None:
        """Return the job's tasks; None if it has no master that answers. While it runs, the list
        can be some seconds old."""
        if status.master is None:
            return None
        begun_s = time.monotonic()
        if begun_s < self._list_s and status.progress.phase not in ENDED:
            return self._listed
        try:
            told = self._access.peers.request(
                status.master.address, GetTasks(self._job_id), JobTasks, NoJob
            )
        except ClusterError:  # a node of an older version, or one that is about to stop
            return None
        self._list_s = _next_question_s(begun_s, LIST_S_MAX)
        self._listed = told if isinstance(told, JobTasks) else None
        return self._listed


def _next_question_s(begun_s: float, pause_s_max: float) -> float:
    """When to ask the master again for what has taken it the time since then."""
    now_s = time.monotonic()
    return now_s + min(pause_s_max, (now_s - begun_s) / MASTER_SHARE_MAX)


# ----------------------------------------------------------------------
# Jobs that run inside this user's scripts, beside those of a cluster.


class ScriptsShown:
    """Jobs inside scripts, and those of a cluster if there is one (the port ``Shown``)."""

    def __init__(self, cluster: Shown | None) -> None:
        self._cluster = cluster
        self._lock = threading.Lock()
        self._past = Past(scripts_memory())
        self._seen: dict[str, tuple[ScriptJobs, ScriptJob]] = {}
        self._printed: dict[str, JobPrints] = {}

    def answer(self, question: str) -> Any:
        kind, _, about = question.partition("/")
        if question == "jobs":
            return self._all_jobs()
        if kind == "job" and (told := self._job(about)) is not None:
            return {**told, "runs": self._past.runs_of(told)}
        if kind == "prints" and (told := self._prints(about)) is not None:
            return told
        if self._cluster is not None:
            return self._cluster.answer(question)
        if kind in ("job", "prints"):
            raise JobLostError("no running script has this job")
        if question == "ring":
            raise NoNodeError("no cluster is known here, so there is no ring to see")
        raise KeyError(question)

    def _all_jobs(self) -> dict[str, Any]:
        scripts = self._look()
        told: dict[str, Any] = {"where": "scripts on this machine", "silent": 0, "more": 0}
        told |= {"nodes": 0, "slots": 0, "busy": 0, "jobs": []}
        if self._cluster is not None:
            told = self._cluster.answer("jobs")
        jobs = [
            {**line_of(line, ""), "program": _named(script)}
            for script in scripts
            for line in script.node.jobs
        ]
        jobs = with_past(jobs, self._past.lines())
        jobs = sorted([*jobs, *told["jobs"]], key=lambda job: job["state"] in ENDED)
        return {**told, "jobs": jobs, "scripts": len(scripts)}

    def _job(self, job_id: str) -> dict[str, Any] | None:
        """Return the job; None if no script has had it."""
        self._look()
        with self._lock:
            script, job = self._seen.get(job_id, (None, None))
        command = "" if script is None else script.command
        where = "a script on this machine" if script is None else _named(script)
        past = remembered(self._past.memory, job_id)
        if past is not None:
            past = msgspec.structs.replace(past, command=command or past.command)
            timeline = past.timeline
            if job and job.tasks and job.status.progress.phase in ENDED:
                timeline = job.tasks.timeline  # has more details
            return {**job_of(past, None, replicas=1, timeline=timeline), "where": where}
        if job is None:
            return None
        shown = job_of(as_past(job.status, command), job.tasks, replicas=1, status=job.status)
        return {**shown, "where": where}

    def _prints(self, job_id: str) -> dict[str, Any] | None:
        """Return the latest lines that a job's tasks have printed; None if no script has had the
        job."""
        self._look()
        with self._lock:
            prints, is_known = self._printed.get(job_id), job_id in self._seen
        if prints is None:
            is_known = is_known or remembered(self._past.memory, job_id) is not None
            return {"lines": [], "before": 0} if is_known else None
        lines = Unrepeated().of(job_id, prints.lines)
        return {
            "lines": [(task_of(line), "", line.text) for line in lines],
            "before": prints.before,
            "rest": ON_TERMINAL,
        }

    def _look(self) -> list[ScriptJobs]:
        """Return the running scripts. Jobs of ended scripts stay as they were last seen."""
        try:
            scripts = list(look(scripts_folder()))
        except OSError as error:
            raise ConfigError(f"the job data of scripts cannot be read: {error}") from error
        with self._lock:
            for script in scripts:
                for job in script.jobs:
                    self._seen[job.status.job_id] = script, job
                for prints in script.prints:
                    self._printed[prints.job_id] = prints
            for known in (self._seen, self._printed):
                for job_id in list(known)[:-SEEN_MAX]:
                    del known[job_id]
        return [script for script in scripts if not script.ended]


def _named(script: ScriptJobs) -> str:
    return script.command or f"process {script.pid}"


# ------------------------------------------------------------------ opening the page


LAST_WORDS_S_MAX = 2.5
"""How long an ending program waits for open pages to fetch the end of its jobs."""


def page_of(access: Access, started: Collection[Any] = (), port: int = 0) -> PageServer:
    """Serve the page for a cluster that this program uses, until ``access`` is closed.

    Args:
        started: handles of the jobs that this program has started.

    Raises:
        ConfigError: the port is taken.
    """

    def command_of(job_id: str) -> str:
        return command_here() if any(job.id == job_id for job in list(started)) else ""

    where = "inside this program" if access.is_embedded else f"cluster {access.cluster_id[:8]}"
    server = PageServer(ClusterShown(access, where, command_of), port=port)
    access.close_first(partial(server.close, LAST_WORDS_S_MAX))
    return server


# ----------------------------------------------------------------------
# The command ``map-reduce dashboard``.


def serve(
    address: str | None, certs: Path | None, port: int, host_names: Sequence[str], *, browser: bool
) -> int:
    """Run ``map-reduce dashboard`` until Ctrl-C.

    Raises:
        NoNodeError: there is no cluster at the given address.
        ConfigError: the port is taken, or the certificates cannot be used.
    """
    with contextlib.ExitStack() as stays:
        cluster = None
        try:
            access = open_cluster(address, certs)
        except NoNodeError:
            if address is not None or os.environ.get(ADDRESS_VARIABLE):
                raise
            print("No cluster is known here: the page shows what runs inside your scripts.")
        else:
            stays.callback(access.close)
            cluster = ClusterShown(access, f"cluster {access.cluster_id[:8]}")
        server = PageServer(ScriptsShown(cluster), port=port, reached_by=host_names)
        stays.callback(server.close)
        print(f"The page opens once by this link, until Ctrl-C:\n\n    {server.link()}\n")
        sys.stdout.flush()
        if browser and has_screen():
            stays.enter_context(opened(server.link()))
        threading.Event().wait()
    return 0


def has_screen() -> bool:
    """Whether a browser would open a window; one inside the terminal would be in the way."""
    if not sys.stdout.isatty():
        return False
    screens = ("DISPLAY", "WAYLAND_DISPLAY")
    return sys.platform == "darwin" or any(os.environ.get(name) for name in screens)


@contextlib.contextmanager
def opened(link: str) -> Iterator[None]:
    """Open the link in the user's browser.

    The link is passed in a file that only this user can read. All users of a machine can read a
    browser's command line, and could open the link first.
    """
    import webbrowser  # seldom needed

    folder = state_folder()
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    with tempfile.NamedTemporaryFile("w", dir=folder, suffix=".html", encoding="utf-8") as file:
        file.write(
            f'<!doctype html><meta http-equiv="refresh" content="0; url={escape(link)}">'
            f'<a href="{escape(link)}">map-reduce</a>'
        )
        file.flush()
        webbrowser.open(Path(file.name).as_uri())
        yield
