"""List running and ended jobs, show what is known of one of them, and call its functions once more.

**A failed call** can be repeated in this process, where a debugger can stop at the error. The
worker process sends the arguments of the call, if they are short, with the failure or the
skipped record. So they are kept as long as the job is remembered, even if its data is gone. The
program has the functions itself; for ``map-reduce replay`` it leaves a copy in the user's state
folder.

A job's lines are fetched from the nodes that ran its tasks: printed, logged and warned ones.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import msgspec

from map_reduce.client.cluster.jobs import JobInfo, jobs_of, printable, whole_id
from map_reduce.client.cluster.poller import JobSource, error_of
from map_reduce.client.cluster.status import open_cluster, phase_text
from map_reduce.client.explain import Explanation, JobReport, measured, time_text
from map_reduce.client.history.replay import FailedCall, calls_of
from map_reduce.client.progress import JobProgress
from map_reduce.errors import (
    ClusterError,
    JobLostError,
    MapReduceError,
    NoNodeError,
    ProtocolError,
)
from map_reduce.jobs.history import History, past_job_of, redacted
from map_reduce.messages import (
    ENDED,
    Failure,
    Figures,
    GetPastJobs,
    JobStatus,
    ListPastJobs,
    PastJob,
    PastJobLine,
    PastJobLines,
    PastJobs,
    Tally,
)
from map_reduce.messages.identifiers import Address
from map_reduce.server.configs import NodeConfig
from map_reduce.session.cluster import Access
from map_reduce.util.redaction import redact_links
from map_reduce.util.user_folders import ADDRESS_VARIABLE, history_folder

# ------------------------------------------------------------------ running and ended jobs


ASKED_MAX = 3
"""Nodes that are asked for a list, because a node that has just started may lack some jobs."""

LISTED_MAX = 50
"""Ended jobs in lists for people, unless they ask for all."""

CANDIDATES_MAX = 1000
"""Jobs whose ids have the same beginning; a message names some of them."""

LEFT_OUT_SHOWN_MAX = 10
ID_SHOWN = 12


# ----------------------------------------------------------------------
# The source of the list: a cluster, or the files of jobs that ran inside scripts.


class Memory(Protocol):
    """A source that remembers jobs."""

    def listed(self, message: ListPastJobs) -> PastJobLines: ...

    def told(self, message: GetPastJobs) -> PastJobs: ...


class ClusterMemory:
    """Jobs that the nodes of a cluster remember.

    Raises:
        ClusterError: from each method, if no node answers.
    """

    def __init__(self, access: Access) -> None:
        self._access = access
        self._best: Address | None = None

    def listed(self, message: ListPastJobs) -> PastJobLines:
        """The first call finds the node that knows the most jobs; later calls ask only that
        node."""
        found: PastJobLines | None = None
        problems: list[str] = []
        addresses = [member.address for member in self._access.members_lately()]
        left = ASKED_MAX if self._best is None else 1
        for address in sorted(addresses, key=lambda address: address != self._best):
            try:
                told = self._access.peers.request(address, message, PastJobLines)
            except ProtocolError:  # a node of a version that remembers nothing
                told = PastJobLines((), False)
            except ClusterError as error:
                problems.append(str(error))
                continue
            if found is None or told.known > found.known:
                found, self._best = told, address
            left -= 1
            if not left:
                break
        if found is None:
            raise ClusterError(f"no node could list past jobs: {'; '.join(problems)}")
        return found

    def told(self, message: GetPastJobs) -> PastJobs:
        """Return the answer of the first node that knows all these jobs, or else of the last
        node."""
        told, problems = None, []
        for member in self._access.members():
            try:
                told = self._access.peers.request(member.address, message, PastJobs)
            except ProtocolError:
                told = told or PastJobs(())
            except ClusterError as error:
                problems.append(str(error))
            if told is not None and len(told.lines) == len(message.job_ids):
                break
        if told is None:
            raise ClusterError(f"no node answers: {'; '.join(problems)}")
        return told


def scripts_memory() -> History:
    """Return the jobs that this user's scripts have run without a cluster."""
    config = NodeConfig.from_environment()
    return History(
        history_folder(),
        jobs_max=config.history_jobs_max,
        days_max=config.history_days_max,
        later=True,
    )


def past_lines(memory: Memory, count: float = math.inf, beginning: str = "") -> list[PastJobLine]:
    """Return the latest ended jobs whose ids start with ``beginning``. Their names are redacted,
    because earlier versions stored them with secrets."""
    found: list[PastJobLine] = []
    message = ListPastJobs(math.inf, "", beginning)
    while len(found) < count:
        told = memory.listed(message)
        found += (msgspec.structs.replace(one, name=redact_links(one.name)) for one in told.lines)
        if not (told.more and told.lines):
            break
        last = told.lines[-1]
        message = ListPastJobs(last.ended_at_s, last.job_id, beginning)
    return found if count == math.inf else found[: int(count)]


# ----------------------------------------------------------------------
# Lists of jobs.


def past_jobs(memory: Memory, count: float = math.inf) -> list[JobInfo]:
    """Return jobs that have ended, the latest first."""
    return [_info(line) for line in past_lines(memory, count)]


def all_jobs(access: Access, past_max: float = math.inf) -> list[JobInfo]:
    """Return the jobs that the cluster has, then those that it remembers. Raises ClusterError."""
    here = jobs_of(access)
    past = {info.id: info for info in past_jobs(ClusterMemory(access), len(here) + past_max)}
    jobs = []
    for job in here:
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


def _info(line: PastJobLine) -> JobInfo:
    return JobInfo(
        line.job_id,
        line.name,
        line.progress.phase,
        "",
        line.epoch,
        time_s=_time_s(line),
        ended_at_s=line.ended_at_s,
        kept=False,
    )


def _time_s(job: PastJobLine | PastJob) -> float:
    """Return the time that the last master measured or, after several masters, the time between two
    machines' clocks."""
    if job.epoch <= 1 or not job.submitted_at_s:
        return job.progress.elapsed_s
    return max(job.progress.elapsed_s, job.ended_at_s - job.submitted_at_s)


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
    return note + _table(jobs) + more if jobs else "no jobs"


def is_free(address: str | None) -> bool:
    """Whether neither a flag nor the environment names a cluster."""
    return address is None and not os.environ.get(ADDRESS_VARIABLE)


def _table(jobs: Sequence[JobInfo]) -> str:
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


def clock_text(at_s: float) -> str:
    """Return a time since 1970 on the user's clock."""
    return datetime.fromtimestamp(at_s).strftime("%Y-%m-%d %H:%M")


# ----------------------------------------------------------------------
# A single job.


def as_past(status: JobStatus, command: str = "") -> PastJob:
    """Return what a master told, in the form in which ended jobs are remembered. Unknown times are
    0.0."""
    tally = status.tally
    return PastJob(
        status.job_id,
        status.name,
        submitted_at_s=0.0,
        ended_at_s=0.0,
        epoch=status.epoch,
        progress=status.progress,
        skipped=tally.records_skipped + tally.keys_skipped,
        failure=status.failure,
        tally=tally,
        figures=status.figures,
        command=command,
    )


@dataclass(frozen=True)
class JobRecord:
    """What is known of a job, even if its results are gone. ``print`` it.

    Attributes:
        id, name: as the job's handle has them.
        state: ``done``, ``failed``, ``cancelled``, or the current phase.
        submitted_at_s, ended_at_s: seconds since 1970; None if unknown, or if the job still runs.
        time_s: how long the job has taken.
        counters: what your functions have counted.
        skipped: the first records and keys that were left out; ``skipped_total``: their number.
        error_text: the error, and what to do about it; "" if the job did not fail.
        output: the last lines that the failed task had written.
        report: the cost of the job.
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
    _failure: Failure | None = field(default=None, repr=False)
    _figures: Figures = field(default=Figures(), repr=False)
    _tally: Tally = field(default=Tally(), repr=False)

    @property
    def error(self) -> MapReduceError | None:
        """The exception that ``result()`` raised or would raise; None if the job did not fail."""
        return None if self._failure is None else error_of(self._failure)

    @property
    def failed_calls(self) -> list[FailedCall]:
        """Calls that can be made :func:`once more <map_reduce.client.history.replay.again>`."""
        return calls_of(self._failure, self._tally)

    def explain(self) -> Explanation:
        """Return how the job was cut, how much data it moved and how evenly."""
        stacks = self._tally.stacks
        return measured(self._figures, self.state, combines=None, stacks=stacks)

    def as_dict(self) -> dict[str, Any]:
        """Return plain values, for JSON."""
        values = {
            name: getattr(self, name)
            for name in self.__dataclass_fields__
            if not name.startswith("_")
        }
        values["skipped"] = [skipped._asdict() for skipped in self.skipped]
        values["explanation"] = self.explain().as_dict()
        found: dict[str, Any] = msgspec.to_builtins(values)
        return found

    def __str__(self) -> str:
        """Return all of it for a terminal. Names from other users cannot move the cursor."""
        times = [("submitted", self.submitted_at_s), ("ended", self.ended_at_s)]
        rows = [("job", self.id), ("name", self.name), ("state", self.state)]
        rows += [(what, clock_text(at_s)) for what, at_s in times if at_s]
        rows += [("took", time_text(self.time_s))] if self.time_s else []
        done = self.progress
        rows += [("tasks", f"{done.tasks_done:,} of {done.tasks_total:,}")]
        rows += [("records", f"{done.records:,}")]
        rows += [("counter", f"{name} {count:,}") for name, count in self.counters.items()]
        if self.skipped_total:
            rows.append(("left out", f"{self.skipped_total:,} records and keys"))
            rows += [("", f"{one.where}: {one.error}") for one in self.skipped[:LEFT_OUT_SHOWN_MAX]]
        lines = [f"{what:<11}{printable(text)}".rstrip() for what, text in rows]
        if self.error_text:
            lines += ["", *map(printable, self.error_text.replace("\t", "    ").splitlines())]
        if self.output:
            lines += ["", "last output of this task:"]
            lines += [f"  {printable(line)}" for line in self.output.splitlines()]
        if self.failed_calls:
            again = f"map-reduce replay {self.id[:ID_SHOWN]} --pdb"
            lines += ["", f"to call the function again in a debugger: {again}"]
        if self.state == "done":
            lines += ["", printable(str(self.report)), "", str(self.explain())]
        return "\n".join(lines)


def record_of(access: Access, beginning: str) -> JobRecord:
    """Return what a cluster knows of the job whose id starts with ``beginning``.

    Raises:
        JobLostError: no job has such an id.
        ConfigError: several ids start so; the message names them.
        ClusterError: no node answers.
    """
    memory = ClusterMemory(access)
    job_id = find_any_job(access, beginning)
    replicas = access.cluster.replicas
    past = remembered(memory, job_id)
    if past is not None:
        return _record(past, replicas)
    try:
        status = JobSource(access, job_id, None).status(tally=True)
    except JobLostError:
        raise _unknown(beginning) from None
    now_s, progress = time.time(), status.progress
    ended_at_s = now_s if progress.phase in ENDED else 0.0
    # A job that waits for the nodes of its record has no master that knows its time.
    submitted_at_s = now_s - progress.elapsed_s if progress.elapsed_s else 0.0
    times = {"submitted_at_s": submitted_at_s, "ended_at_s": ended_at_s}
    return _record(msgspec.structs.replace(as_past(status), **times), replicas)


def find_any_job(access: Access, beginning: str) -> str:
    """Return the id of a job that the cluster has or remembers. Raises as :func:`record_of`."""
    return _find(ClusterMemory(access), beginning, lambda: jobs_of(access))


def record_of_script(beginning: str) -> JobRecord:
    """Return what is known of a job that ran inside a script."""
    memory = scripts_memory()
    past = remembered(memory, _find(memory, beginning, list))
    if past is None:
        raise _unknown(beginning)
    return _record(past, replicas=1)


def job_record(address: str | None, certs: str | Path | None, beginning: str) -> JobRecord:
    """Return what ``map-reduce show`` prints, about a job of the cluster, or else of a script."""
    try:
        access = open_cluster(address, certs)
    except NoNodeError:
        if not is_free(address):
            raise
        return record_of_script(beginning)
    try:
        return record_of(access, beginning)
    except JobLostError:
        if not is_free(address):
            raise
        return record_of_script(beginning)
    finally:
        access.close()


def _find(memory: Memory, beginning: str, others: Callable[[], list[JobInfo]]) -> str:
    def found(wanted: str) -> dict[str, str]:
        lines = past_lines(memory, CANDIDATES_MAX, wanted)
        return {line.job_id: line.name for line in lines} | {job.id: job.name for job in others()}

    return whole_id(beginning, found, _unknown)


def remembered(memory: Memory, job_id: str) -> PastJob | None:
    """Return what is remembered of a job that has ended; None if nothing is."""
    for line in memory.told(GetPastJobs((job_id,))).lines:
        try:
            return redacted(past_job_of(line))
        except ProtocolError:
            continue  # the line is damaged; the job may still be there
    return None


def _unknown(beginning: str) -> JobLostError:
    return JobLostError(
        f"no job is known whose id begins with {beginning!r}. `map-reduce jobs --all` lists the "
        "known jobs; with --scripts, it lists jobs that ran inside scripts"
    )


def _record(job: PastJob, replicas: int) -> JobRecord:
    tally, failure = job.tally, job.failure
    return JobRecord(
        id=job.job_id,
        name=job.name,
        state=job.progress.phase,
        submitted_at_s=job.submitted_at_s or None,
        ended_at_s=job.ended_at_s or None,
        time_s=_time_s(job),
        progress=JobProgress.of(job.progress),
        counters=dict(tally.counters),
        skipped=[Skipped(bad.where, bad.record, bad.error) for bad in tally.skipped],
        skipped_total=job.skipped,
        error_text="" if failure is None else f"{failure.kind}: {failure.message}",
        output="" if failure is None else failure.output,
        report=report_of(job, replicas),
        _failure=failure,
        _figures=job.figures,
        _tally=tally,
    )


def report_of(job: PastJob, replicas: int) -> JobReport:
    """Return what the job has cost."""
    return JobReport.of(job, replicas=replicas, time_s=_time_s(job))


class Skipped(NamedTuple):
    """A record or key that was left out."""

    where: str
    """Such as "line 17 of /data/a.txt", "item 3", "key 'x'"."""
    record: str
    """The record's repr, cut to 200 characters; "" for keys, and if it is not known."""
    error: str
    """The error, cut to 500 characters."""
