"""Lists the jobs of a cluster, by merging the answers of all its nodes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace

import msgspec

from map_reduce.client.cluster.status import fetch_node_statuses
from map_reduce.client.explain import JobReport
from map_reduce.client.progress import WORKING, JobProgress, StageInfo, list_stages
from map_reduce.client.reporting.formatting import SHORT_ID_LENGTH, format_missing_nodes, printable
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
    """A job that a cluster knows.

    Attributes:
        id: for :meth:`ServerInterface.attach`.
        phase: ``waiting``, ``map``, ``reduce``, ``done``, ``failed`` or ``cancelled``; ``watched``
            if the job's master does not answer, and no other node knows that the job has ended.
        master: the address of the job's master; "" if there is none or it is silent.
        epoch: the number of masters that the job has had.
        waiting_for: addresses of nodes without which the job cannot go on.
        report: the cost of an ended job, as long as its master is there.
        time_s: how long the job has taken.
        ended_at_s: seconds since 1970, if known.
        kept: whether the cluster still has the job, and its results if it is done.
        waits_for: ``waiting_for`` as text, which tells if other nodes have these addresses now.
        stages: the stages of a pipeline; other jobs have none.
        calls: see :attr:`JobProgress.calls`.
        owner: the name in the certificate of the client that submitted it, or else its user.
        title: a display title with the job's name, input and script.
        fraction, remaining_s: see :class:`JobProgress`; None unless it is mapping or reducing.
        disk_bytes: the size of the job's data on all nodes that answer, including copies.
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
    """Ask all nodes for their jobs; raises ClusterError if none answers."""
    nodes, silent = fetch_node_statuses(session, patient=patient, with_job_bytes=True)
    if not nodes:
        raise ClusterError(f"no node answers: {'; '.join(silent.values())}")
    answering = {str(member) for member in nodes}
    sizes: Counter[str] = Counter()
    for node in nodes.values():
        sizes.update(dict(node.job_bytes))
    jobs = merge_job_lines(iter_job_lines(nodes), session.cluster.replicas, answering)
    return [replace(job, disk_bytes=sizes[job.id]) for job in jobs]


def iter_job_lines(nodes: Mapping[Member, NodeStatus]) -> Iterator[tuple[str, JobLine]]:
    """Yield each node's address with each job that it is the master of, or watches."""
    for member, node in nodes.items():
        for line in (*node.jobs, *node.watched):
            yield str(member.address), line


def latest_job_lines(lines: Iterable[tuple[str, JobLine]]) -> list[tuple[JobLine, str]]:
    """Return each job's line from its latest master, with that node's address; or else the line of
    the node that knows the latest master, and ""."""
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
    """Return one entry for each job. ``answering``: the addresses of the nodes that answer."""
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


def _report(line: JobLine, replicas: int) -> JobReport | None:
    if line.progress.phase not in ENDED or line.figures == Figures():
        return None
    return JobReport.of(line, replicas=replicas)


def find_job(session: Session, prefix: str) -> str:
    """Return the id of the only job whose id starts with ``prefix``. A whole id stays as it is.

    Raises:
        JobLostError: no id starts so.
        ConfigError: several ids start so; the message names them. Or ``prefix`` is empty.
        ClusterError: no node answers.
    """
    return resolve_job_id(
        prefix,
        lambda _: {job.id: job.name for job in list_cluster_jobs(session)},
        _unknown_job_error,
    )


def _unknown_job_error(prefix: str) -> JobLostError:
    return JobLostError(
        f"the cluster has no job whose id begins with {prefix!r}: it was released, its results "
        "have expired, or it belongs to another cluster. `map-reduce jobs` lists the jobs, and "
        "`map-reduce show` also shows past ones"
    )


def resolve_job_id(
    prefix: str,
    list_names: Callable[[str], Mapping[str, str]],
    unknown: Callable[[str], JobLostError],
) -> str:
    """Return the only id that starts with ``prefix``, among the jobs in ``list_names``.

    Raises as :func:`find_job`; ``unknown`` makes the exception if no id starts so.
    """
    wanted = prefix.strip().lower()
    if len(wanted) == ID_LENGTH:
        return wanted
    if not wanted:  # an empty shell variable must not select the only job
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
