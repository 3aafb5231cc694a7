"""Show the state of a cluster and its jobs, and stop it."""

from __future__ import annotations

import contextlib
import json
import os
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from map_reduce.client.explain import JobReport
from map_reduce.errors import (
    ClusterError,
    ConfigError,
    JobLostError,
    NoNodeError,
    Refused,
    Unreachable,
)
from map_reduce.messages import (
    ENDED,
    Done,
    Figures,
    GetNode,
    JobLine,
    Message,
    NodeStatus,
    Ping,
    Pong,
    StopNode,
)
from map_reduce.messages.identifiers import Member
from map_reduce.server.discovery import find_cluster, remove_cluster_file
from map_reduce.session.cluster import Access, connect_found
from map_reduce.tuples import NamedTuple
from map_reduce.util.environment import cluster_file_path

STOP_S_MAX = 30.0
"""Nodes that store data first hand over as much as they can."""

STOP_POLL_S = 0.05


class ClusterStatus(NamedTuple):
    cluster_id: str
    nodes: tuple[NodeStatus, ...]
    silent: tuple[Member, ...]  # other members name them, but they do not answer


def open_cluster(
    address: str | None, certs: str | Path | None = None, silent_s_max: float | None = None
) -> Access:
    """Return a client's access to the cluster at ``address``, or to the one that is discovered.

    ``silent_s_max``: see :func:`~map_reduce.server.bootstrap.first_answer`.

    Raises:
        NoNodeError: there is no cluster.
        ConfigError: the certificates in the folder ``certs`` cannot be used.
    """
    found = find_cluster(address)
    if found is None:
        raise NoNodeError("no cluster is known here; start one with: map-reduce cluster")
    try:
        return connect_found(found, address, certs, silent_s_max=silent_s_max)
    except NoNodeError as error:
        if found.binding:
            raise
        raise NoNodeError(
            f"{found.source} names a cluster of which no node answers at "
            f"{' or '.join(map(str, found.addresses))}. Start its nodes, or a new cluster on this "
            "machine: map-reduce cluster"
        ) from error


def cluster_status(address: str | None, certs: str | Path | None = None) -> ClusterStatus:
    """Ask each node for its status. Raises NoNodeError, ClusterError."""
    with open_cluster(address, certs) as access:
        nodes, silent = _ask_nodes(access)
        return ClusterStatus(access.cluster_id, tuple(nodes.values()), tuple(silent))


def _ask_nodes(access: Access) -> tuple[dict[Member, NodeStatus], dict[Member, str]]:
    """Return the status of each node, and of those that do not answer, the reason."""
    nodes: dict[Member, NodeStatus] = {}
    silent: dict[Member, str] = {}
    for member in access.members():
        try:
            nodes[member] = access.peers.request(member.address, GetNode(), NodeStatus)
        except ClusterError as error:
            silent[member] = str(error)
    return nodes, silent


def status_json(status: ClusterStatus) -> str:
    """``{"cluster_id", "nodes": [{"address", "pid", "id", …}], "jobs": […], "silent": […]}``."""
    return json.dumps(
        {
            "cluster_id": status.cluster_id,
            "nodes": [_node(node) for node in status.nodes],
            "jobs": [_job(node, job) for node in status.nodes for job in node.jobs],
            "silent": [str(member) for member in status.silent],
        },
        indent=1,
    )


def _node(node: NodeStatus) -> dict[str, Any]:
    return {
        "address": str(node.member.address),
        "pid": node.pid,
        "id": f"{node.member.identifier:040x}",
        "incarnation": node.member.incarnation,
        "slots": node.slots,
        "slots_busy": node.slots_busy,
        "blocks": node.blocks,
        "block_bytes": node.block_bytes,
        "predecessor": None if node.predecessor is None else str(node.predecessor),
        "successors": [str(member) for member in node.successors],
        "python": node.python,
        "version": node.version,
        "up_s": round(node.up_s, 3),
        "problems": [{"word": word.word, "text": word.text} for word in node.problems],
    }


def _job(node: NodeStatus, job: JobLine) -> dict[str, Any]:
    progress = job.progress
    return {
        "id": job.job_id,
        "name": job.name,
        "master": str(node.member.address),
        "phase": progress.phase,
        "tasks_done": progress.map_tasks_done + progress.reduce_tasks_done,
        "tasks_total": progress.map_tasks_total + progress.reduce_tasks_total,
        "records": progress.records,
        "elapsed_s": round(progress.elapsed_s, 3),
        "counters": dict(job.counters),
        "skipped": job.skipped,
    }


LITTLE_SAFETY = {
    0: "no node answers",
    1: "one node: if it fails, its jobs are lost",
    2: "two nodes: if one fails, some of the jobs are lost",
    3: "fewer than five nodes: no job is lost if one fails, but some can be if two fail at once",
}


def column_of(members: Iterable[Member]) -> int:
    """Return the width of the column for these addresses; names of pods, for example, are long."""
    return max([20, *(len(str(member)) for member in members)]) + 2


def missed(waiting_for: Iterable[object], here: Collection[str]) -> str:
    """Return the nodes that a job waits for, as text.

    Each is named by the last address that is known. It can have moved since: if it was followed
    there by another node, which is one of ``here``, or by another missing one, the text says so.
    """
    names = []
    for address, count in Counter(map(str, waiting_for)).items():
        if count > 1:
            names.append(f"{count} nodes that were at {address}")
        else:
            names.append(f"the node that was at {address}" if address in here else address)
    return " and ".join(names)


def phase_text(phase: str) -> str:
    """Return a phase as people read it."""
    return "waiting" if phase == "watched" else phase


def status_text(status: ClusterStatus) -> str:
    """Return a table for people, and what the size of the ring means for safety."""
    size = len(status.nodes)
    lines = [f"cluster {status.cluster_id}: {size} node{'s' if size != 1 else ''}", ""]
    width = column_of([*(node.member for node in status.nodes), *status.silent])
    lines.append(
        f"{'address':<{width}}{'id':<10}{'pid':>8}{'up':>9}{'busy':>8}{'blocks':>8}{'MB':>8}"
    )
    for node in status.nodes:
        busy = f"{node.slots_busy}/{node.slots}"
        lines.append(
            f"{node.member.address!s:<{width}}{f'{node.member.identifier:040x}'[:8]}  "
            f"{node.pid:>8}{_up_text(node.up_s):>9}{busy:>8}{node.blocks:>8}"
            f"{node.block_bytes / 1e6:>8.1f}"
        )
    lines += [f"{member!s:<{width}}does not answer" for member in status.silent]
    for node in status.nodes:
        for problem in node.problems:
            lines.append(f"{node.member!s:<{width}}problem with {problem.word}: {problem.text}")
    jobs = [(node, job) for node in status.nodes for job in node.jobs]
    listed = {job.job_id for _, job in jobs}
    for node in status.nodes:
        for job in node.watched:
            if job.note or (job.waiting_for and job.job_id not in listed):
                jobs.append((node, job))
                listed.add(job.job_id)
    here = {str(node.member) for node in status.nodes}
    if jobs:
        lines += ["", f"{'job':<34}{'name':<20}{'phase':<11}{'tasks':>10}{'records':>12}"]
    for node, job in jobs:
        line = _job(node, job)
        tasks = f"{line['tasks_done']}/{line['tasks_total']}"
        lines.append(
            f"{job.job_id[:32]:<34}{job.name[:19]:<20}{phase_text(line['phase']):<11}{tasks:>10}"
            f"{line['records']:>12,}"
        )
        counted = [f"{name} {count:,}" for name, count in job.counters]
        counted += [f"left out {job.skipped:,}"] if job.skipped else []
        if job.waiting_for:
            counted.append(f"waits for {missed(job.waiting_for, here)}")
        counted += [f"{node.member} {job.note}"] if job.note else []
        if counted:
            lines.append(f"    {'; '.join(counted)}")
    if size < 5:
        lines += ["", LITTLE_SAFETY[min(size, 3)]]
    return "\n".join(lines)


def _up_text(seconds: float) -> str:
    for unit, length_s in (("days", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length_s:
            return f"{seconds // length_s:.0f} {unit}"
    return f"{seconds:.0f} s"


def stop_cluster(address: str | None, certs: str | Path | None = None) -> str:
    """Ask all nodes to stop, wait until they have ended, and return a message for people.

    Raises:
        NoNodeError: there is no cluster.
        Refused: a node does not accept the order; with certificates, only a node's can give it.
        ClusterError: after 30 seconds a node is still there, or has restarted; the message names
            it.
    """
    with open_cluster(address, certs) as access:
        nodes = []
        for member in access.members():
            # A silent node has already gone, or cannot be told.
            with contextlib.suppress(Unreachable):
                about = access.peers.request(member.address, GetNode(), NodeStatus)
                tell_as_node(access, member, StopNode(), "stop")
                nodes.append(about)
        waiting = list(nodes)
        deadline_s = time.monotonic() + STOP_S_MAX
        while waiting := [node for node in waiting if _is_there(access, node)]:
            if time.monotonic() > deadline_s:
                names = ", ".join(str(node.member) for node in waiting)
                raise ClusterError(
                    f"these nodes were told to stop, but still run after {STOP_S_MAX:g} s: {names}"
                )
            time.sleep(STOP_POLL_S)
        remove_cluster_file(cluster_file_path(), access.cluster_id)
        return f"stopped {len(nodes)} node{'s' if len(nodes) != 1 else ''}"


def tell_as_node(access: Access, member: Member, message: Message, command: str) -> None:
    """Send a message of a ``command`` that only nodes can send. Raises ClusterError."""
    try:
        access.peers.request(member.address, message, Done)
    except Refused as error:
        raise Refused(
            f"{error}. Only a node's certificate allows this: name the folder of one, as in "
            f"map-reduce {command} --certs NODE_FOLDER"
        ) from error


def _is_there(access: Access, node: NodeStatus) -> bool:
    """Whether the node's process still runs: checked directly on this machine, else by asking
    it."""
    if node.member.address.is_loopback:
        # A shell that started the nodes may have replaced itself by this process, their parent now.
        with contextlib.suppress(ChildProcessError):
            os.waitpid(node.pid, os.WNOHANG)
        try:
            os.kill(node.pid, 0)
        except ProcessLookupError:
            return False
        except PermissionError:
            pass  # another user's process, so ask it
        else:
            return True
    try:
        now = access.peers.request(node.member.address, Ping(), Pong).member
    except ClusterError:
        return False
    if now.incarnation != node.member.incarnation:
        raise ClusterError(
            f"{node.member} stopped, but something started it again: stop it on its machine, for "
            "example with systemctl stop map-reduce, docker stop or docker compose stop"
        )
    return True


# ----------------------------------------------------------------------
# Combine the answers of all nodes into a list of the cluster's jobs.


@dataclass(frozen=True)
class JobInfo:
    """A job that a cluster knows.

    Attributes:
        id: for :meth:`ServerInterface.attach`.
        phase: ``waiting``, ``map``, ``reduce``, ``done``, ``failed`` or ``cancelled``; ``watched``
            if the job's master does not answer.
        master: the address of the job's master; "" if there is none or it is silent.
        epoch: the number of masters that the job has had.
        waiting_for: addresses of nodes without which the job cannot go on.
        report: the cost of an ended job, as long as its master is there.
        time_s: how long the job has taken.
        ended_at_s: seconds since 1970, if known.
        kept: whether the cluster still has the job, and its results if it is done.
        waits_for: ``waiting_for`` as text, which tells if other nodes have these addresses now.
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


def jobs_of(access: Access) -> list[JobInfo]:
    """Ask all nodes for their jobs; raises ClusterError if none answers."""
    nodes, silent = _ask_nodes(access)
    if not nodes:
        raise ClusterError(f"no node answers: {'; '.join(silent.values())}")
    here = {str(member) for member in nodes}
    return best_of(lines_of(nodes), access.cluster.replicas, here)


def lines_of(nodes: Mapping[Member, NodeStatus]) -> Iterator[tuple[str, JobLine]]:
    """Yield what each node tells of its jobs and of those that it watches, with its address."""
    for member, node in nodes.items():
        for line in (*node.jobs, *node.watched):
            yield str(member.address), line


def latest_of(lines: Iterable[tuple[str, JobLine]]) -> list[tuple[JobLine, str]]:
    """Return each job's line from its latest master, with that node's address; or else the line of
    the node that knows the latest master, and ""."""
    best: dict[str, tuple[tuple[int, bool], JobLine, str]] = {}
    for address, line in lines:
        is_master = line.progress.phase != "watched"
        rank = (line.epoch, is_master)
        if line.job_id not in best or rank > best[line.job_id][0]:
            best[line.job_id] = rank, line, address if is_master else ""
    return [(line, master) for _, line, master in best.values()]


def best_of(
    lines: Iterable[tuple[str, JobLine]], replicas: int = 1, here: Collection[str] = ()
) -> list[JobInfo]:
    """Return one entry for each job. ``here``: the addresses of the nodes that answer."""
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
            waits_for=missed(line.waiting_for, here),
        )
        for line, master in latest_of(lines)
    ]


def _report(line: JobLine, replicas: int) -> JobReport | None:
    if line.progress.phase not in ENDED or line.figures == Figures():
        return None
    return JobReport.of(line, replicas=replicas)


CANDIDATES_MAX = 10
SHORT = 8
ID_LENGTH = 64


def short(job_id: str) -> str:
    """Return the beginning of an id, long enough for people to distinguish jobs."""
    return job_id[:SHORT]


def find_job(access: Access, beginning: str) -> str:
    """Return the id of the only job whose id starts with ``beginning``. A whole id stays as it is.

    Raises:
        JobLostError: no id starts so.
        ConfigError: several ids start so; the message names them. Or ``beginning`` is empty.
        ClusterError: no node answers.
    """
    return whole_id(beginning, lambda _: {job.id: job.name for job in jobs_of(access)}, _lost)


def _lost(beginning: str) -> JobLostError:
    return JobLostError(
        f"the cluster has no job whose id begins with {beginning!r}: it was released, its results "
        "have expired, or it belongs to another cluster. `map-reduce jobs` lists the jobs, and "
        "`map-reduce show` also shows past ones"
    )


def whole_id(
    beginning: str,
    names_of: Callable[[str], Mapping[str, str]],
    unknown: Callable[[str], JobLostError],
) -> str:
    """Return the only id that starts with ``beginning``, among the jobs in ``names_of``.

    Raises as :func:`find_job`; ``unknown`` makes the exception if no id starts so.
    """
    wanted = beginning.strip().lower()
    if len(wanted) == ID_LENGTH:
        return wanted
    if not wanted:  # an empty shell variable must not select the only job
        raise ConfigError("name a job by its id, or by the beginning of its id")
    jobs = {job_id: name for job_id, name in names_of(wanted).items() if job_id.startswith(wanted)}
    if len(jobs) == 1:
        return next(iter(jobs))
    if not jobs:
        raise unknown(beginning)
    apart = range(SHORT, ID_LENGTH + 1)
    length = next(
        length for length in apart if len({job_id[:length] for job_id in jobs}) == len(jobs)
    )
    named = [f"{job_id[:length]} ({printable(name)})" for job_id, name in jobs.items()]
    more = f" and {len(jobs) - CANDIDATES_MAX} more" if len(jobs) > CANDIDATES_MAX else ""
    raise ConfigError(
        f"{beginning!r} is the beginning of {len(jobs)} jobs; write more of the id: "
        f"{', '.join(named[:CANDIDATES_MAX])}{more}"
    )


def printable(text: str) -> str:
    """Replace characters that could move a terminal's cursor, because others choose the names of
    jobs."""
    return "".join(letter if letter.isprintable() else "?" for letter in text)
