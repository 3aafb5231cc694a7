"""Lists a cluster's jobs by merging the responses of all its nodes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace

import msgspec

from map_reduce.client.cluster.status import fetch_node_statuses
from map_reduce.client.explain import JobReport
from map_reduce.client.progress import WORKING, JobProgress, StageInfo, list_stages
from map_reduce.client.reporting.formatting import (
    SHORT_ID_LENGTH,
    format_missing_nodes,
    printable,
    short_id,
)
from map_reduce.errors import (
    ClusterError,
    ConfigError,
    JobLostError,
)
from map_reduce.messages import ENDED, CallProgress, Figures, JobLine, NodeStatus, Progress
from map_reduce.messages.identifiers import Member
from map_reduce.session.cluster import Session

CANDIDATES_MAX = 10

ID_LENGTH = 64


@dataclass(frozen=True)
class JobInfo:
    """Information about one job on a cluster.

    Attributes:
        id: the job's id, which can be passed to :meth:`ServerInterface.attach`.
        phase: ``waiting``, ``map``, ``reduce``, ``done``, ``failed`` or ``cancelled``. It is
            ``watched`` if the job's master does not respond, and no other node knows that the job
            has finished.
        master: the address of the job's master, or "" if there is none or it does not respond.
        epoch: the number of masters that the job has had.
        waiting_for: the addresses of the nodes that the job needs in order to continue.
        report: the resource usage of a finished job, as long as its master is available.
        time_s: the job's elapsed time.
        ended_at_s: when the job finished, as a Unix timestamp, if known.
        kept: whether the cluster still has the job, including its results if it is done.
        waits_for: ``waiting_for`` as a string, which also says if other nodes now use the
            addresses.
        stages: the stages of a pipeline. Empty for other jobs.
        calls: see :attr:`JobProgress.calls`.
        owner: the name in the submitting client's certificate, or else the client's user name.
        title: a display title with the job's name, input and script.
        fraction, remaining_s: see :class:`JobProgress`. None unless the job is mapping or reducing.
        disk_bytes: the size of the job's data on all responding nodes, including copies.
    """

    id: str
    name: str
    phase: str
    master: str
    epoch: int
    waiting_for: tuple[str, ...] = ()
    report: JobReport | None = None
    time_s: float = 0.0
    ended_at_s: float | None = None
    kept: bool = True
    waits_for: str = ""
    stages: tuple[StageInfo, ...] = ()
    calls: CallProgress | None = None
    owner: str = ""
    title: str = ""
    fraction: float | None = None
    remaining_s: float | None = None
    disk_bytes: int = 0


def list_cluster_jobs(session: Session, *, patient: bool = True) -> list[JobInfo]:
    """Query all nodes for their jobs. Raises ClusterError if no node responds."""
    nodes, silent = fetch_node_statuses(session, patient=patient, with_job_bytes=True)
    if not nodes:
        raise ClusterError(f"cannot reach any node: {'; '.join(silent.values())}")
    answering = {str(member) for member in nodes}
    sizes: Counter[str] = Counter()
    for node in nodes.values():
        sizes.update(dict(node.job_bytes))
    jobs = merge_job_lines(iter_job_lines(nodes), session.cluster.replicas, answering)
    return [replace(job, disk_bytes=sizes[job.id]) for job in jobs]


def iter_job_lines(nodes: Mapping[Member, NodeStatus]) -> Iterator[tuple[str, JobLine]]:
    """Yield a (node address, job line) pair for each job of which a node is master or watcher."""
    for member, node in nodes.items():
        for line in (*node.jobs, *node.watched):
            yield str(member.address), line


def latest_job_lines(lines: Iterable[tuple[str, JobLine]]) -> list[tuple[JobLine, str]]:
    """Return the most recent line for each job, together with the address of its master.

    If the latest master has not reported the job, the line comes from a watcher that knows about
    that master, and the address is "".
    """
    best: dict[str, tuple[tuple[int, bool, bool], JobLine, str]] = {}
    for address, line in lines:
        is_master = line.progress.phase != "watched"
        rank = (line.epoch, is_master, bool(line.final_phase))
        if line.final_phase:
            line = msgspec.structs.replace(line, progress=Progress(line.final_phase))
        if line.job_id not in best or rank > best[line.job_id][0]:
            best[line.job_id] = rank, line, address if is_master else ""
    return [(line, master) for _, line, master in best.values()]


def merge_job_lines(
    lines: Iterable[tuple[str, JobLine]], replicas: int = 1, answering: Collection[str] = ()
) -> list[JobInfo]:
    """Return one :class:`JobInfo` per job. ``answering`` holds the responding nodes' addresses."""
    return [
        JobInfo(
            line.job_id,
            line.name,
            line.progress.phase,
            master,
            line.epoch,
            tuple(map(str, line.waiting_for)),
            _report(line, replicas),
            line.progress.elapsed_s,
            waits_for=format_missing_nodes(line.waiting_for, answering),
            stages=list_stages(line.progress),
            calls=line.progress.calls,
            owner=line.owner,
            title=line.title,
            fraction=line.progress.fraction if line.progress.phase in WORKING else None,
            remaining_s=JobProgress.of(line.progress).remaining_s,
        )
        for line, master in latest_job_lines(lines)
    ]


def describe_running_jobs(names: Mapping[str, str]) -> str:
    """Return a sentence that lists these jobs, given their names by id."""
    listed = [f"{short_id(job_id)} ({printable(name)})" for job_id, name in names.items()]
    more = f" and {len(names) - CANDIDATES_MAX} more" if len(names) > CANDIDATES_MAX else ""
    count = "1 job is" if len(names) == 1 else f"{len(names)} jobs are"
    return f"{count} running: {', '.join(listed[:CANDIDATES_MAX])}{more}"


def _report(line: JobLine, replicas: int) -> JobReport | None:
    if line.progress.phase not in ENDED or line.figures == Figures():
        return None
    return JobReport.of(line, replicas=replicas)


def find_job(session: Session, prefix: str) -> str:
    """Return the id of the only job that matches ``prefix``. A full id is returned as is.

    Raises:
        JobLostError: no job id starts with ``prefix``.
        ConfigError: ``prefix`` is empty, or matches several jobs, which the message lists.
        ClusterError: no node responds.
    """
    return resolve_job_id(
        prefix,
        lambda _: {job.id: job.name for job in list_cluster_jobs(session)},
        _unknown_job_error,
    )


def _unknown_job_error(prefix: str) -> JobLostError:
    return JobLostError(
        f"no job on the cluster matches {prefix!r}: it was released, its results "
        "have expired, or it belongs to another cluster. `map-reduce jobs` lists the jobs, and "
        "`map-reduce show` also shows past ones"
    )


def resolve_job_id(
    prefix: str,
    list_names: Callable[[str], Mapping[str, str]],
    unknown: Callable[[str], JobLostError],
) -> str:
    """Return the only job id from ``list_names`` that starts with ``prefix``.

    Raises the same errors as :func:`find_job`. ``unknown`` builds the exception if nothing matches.
    """
    wanted = prefix.strip().lower()
    if len(wanted) == ID_LENGTH:
        return wanted
    # An empty shell variable must not select a job, even if there is only one.
    if not wanted:
        raise ConfigError("specify a job by its id, or by a prefix of its id")
    jobs = {
        job_id: name for job_id, name in list_names(wanted).items() if job_id.startswith(wanted)
    }
    if len(jobs) == 1:
        return next(iter(jobs))
    if not jobs:
        raise unknown(prefix)
    lengths = range(SHORT_ID_LENGTH, ID_LENGTH + 1)
    length = next(
        length for length in lengths if len({job_id[:length] for job_id in jobs}) == len(jobs)
    )
    candidates = [f"{job_id[:length]} ({printable(name)})" for job_id, name in jobs.items()]
    more = f" and {len(jobs) - CANDIDATES_MAX} more" if len(jobs) > CANDIDATES_MAX else ""
    raise ConfigError(
        f"{prefix!r} matches {len(jobs)} jobs; use a longer prefix of the id: "
        f"{', '.join(candidates[:CANDIDATES_MAX])}{more}"
    )
