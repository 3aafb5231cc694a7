"""The command ``map-reduce status``."""

from __future__ import annotations

import argparse
import json
from typing import Any

import msgspec

from map_reduce._version import describe_build
from map_reduce.client.cluster.connect import open_cluster
from map_reduce.client.cluster.health import ClusterHealth, check_health, explain_outage_errors
from map_reduce.client.cluster.status import ClusterStatus, collect_status, usage_fields
from map_reduce.client.progress import (
    WORKING,
    JobProgress,
    format_calls,
    format_percent_done,
    format_position,
    list_stages,
)
from map_reduce.client.reporting.formatting import (
    address_column_width,
    format_cluster,
    format_missing_nodes,
    format_phase,
    format_size,
    printable,
    short_id,
)
from map_reduce.messages import JobLine, NodeStatus

SMALL_RING_WARNINGS = {
    0: "cannot reach any node",
    1: "only one node: if it fails, its jobs are lost",
    2: "only two nodes: if one fails, some of the jobs are lost",
    3: "fewer than five nodes: jobs survive one node failure, but can be lost if two nodes fail "
    "together",
}


def _reported_health(status: ClusterStatus) -> ClusterHealth:
    nodes = {node.member: node for node in status.nodes}
    return ClusterHealth.of_nodes(nodes, dict.fromkeys(status.silent, ""))


def status_json(status: ClusterStatus, health: ClusterHealth | None = None) -> str:
    """Format a cluster's status as JSON.

    The layout is ``{"cluster_id", "nodes": [{"address", "pid", "id", …}], "jobs": […], "silent":
    […]}``, plus ``"health"`` if that argument is given.
    """
    return json.dumps(
        {
            "cluster_id": status.cluster_id,
            "nodes": [_node_to_dict(node) for node in status.nodes],
            "jobs": [_job_to_dict(node, job) for node in status.nodes for job in node.jobs],
            "silent": [str(member) for member in status.silent],
            **({} if health is None else {"health": health.as_dict()}),
        },
        indent=1,
    )


def _node_to_dict(node: NodeStatus) -> dict[str, Any]:
    return {
        "address": str(node.member.address),
        "pid": node.pid,
        "id": f"{node.member.identifier:040x}",
        "incarnation": node.member.incarnation,
        "slots": node.slots,
        "slots_busy": node.slots_busy,
        "gpus": node.gpus,
        "nodes_known": node.nodes_known,
        "blocks": node.blocks,
        "block_bytes": node.block_bytes,
        "predecessor": None if node.predecessor is None else str(node.predecessor),
        "successors": [str(member) for member in node.successors],
        "python": node.python,
        "version": node.version,
        "code_digest": node.code_digest,
        "up_s": round(node.up_s, 3),
        "problems": [{"word": problem.word, "text": problem.text} for problem in node.problems],
        **usage_fields(node),
    }


def _job_to_dict(node: NodeStatus, job: JobLine) -> dict[str, Any]:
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
        "stages": msgspec.to_builtins(list_stages(progress)),
    }


def status_text(status: ClusterStatus, health: ClusterHealth | None = None) -> str:
    """Format a cluster's problems, tables of its nodes and jobs, and a warning if it is small."""
    size = len(status.nodes)
    lines = [f"{format_cluster(status.cluster_id)}: {size} node{'s' if size != 1 else ''}", ""]
    width = address_column_width([*(node.member for node in status.nodes), *status.silent])
    lines.append(
        f"{'address':<{width}}{'id':<10}{'pid':>8}{'uptime':>9}{'busy':>8}{'blocks':>8}{'MB':>8}"
    )
    for node in status.nodes:
        busy = f"{node.slots_busy}/{node.slots}"
        lines.append(
            f"{node.member.address!s:<{width}}{f'{node.member.identifier:040x}'[:8]}  "
            f"{node.pid:>8}{_format_uptime(node.up_s):>9}{busy:>8}{node.blocks:>8}"
            f"{node.block_bytes / 1e6:>8.1f}"
        )
    lines += [f"{member!s:<{width}}unreachable" for member in status.silent]
    lines += ["", f"{'address':<{width}}{'CPUs in use':<14}{'memory':<21}disk"]
    lines += [f"{node.member!s:<{width}}{_usage_text(node)}" for node in status.nodes]
    lines += ["", f"{'address':<{width}}version"]
    lines += [
        f"{node.member!s:<{width}}{describe_build(node.version, node.code_digest)}"
        for node in status.nodes
    ]
    jobs = [(node, job) for node in status.nodes for job in node.jobs]
    listed = {job.job_id for _, job in jobs}
    for node in status.nodes:
        for job in node.watched:
            if job.note or (job.waiting_for and job.job_id not in listed):
                jobs.append((node, job))
                listed.add(job.job_id)
    here = {str(node.member) for node in status.nodes}
    if jobs:
        lines += ["", f"{'job':<10}{'name':<20}{'phase':<11}{'tasks':>10}{'records':>12}"]
    for node, job in jobs:
        line = _job_to_dict(node, job)
        tasks = f"{line['tasks_done']}/{line['tasks_total']}"
        lines.append(
            f"{short_id(job.job_id):<10}{printable(job.name[:19]):<20}{format_phase(line['phase']):<11}{tasks:>10}"
            f"{line['records']:>12,}"
        )
        progress = JobProgress.of(job.progress)
        counted = []
        if progress.phase in WORKING:
            counted.append(
                format_percent_done(progress.fraction, progress.remaining_s, progress.stages)
            )
        counted += [format_position(progress.stages)] if progress.stages else []
        counted += [format_calls(job.progress.calls)] if job.progress.calls else []
        counted += [f"{name} {count:,}" for name, count in job.counters]
        counted += [f"skipped {job.skipped:,}"] if job.skipped else []
        if job.waiting_for:
            counted.append(f"waiting for {format_missing_nodes(job.waiting_for, here)}")
        counted += [f"{node.member} {job.note}"] if job.note else []
        if counted:
            lines.append(f"    {'; '.join(counted)}")
    if size < 5:
        lines += ["", SMALL_RING_WARNINGS[min(size, 3)]]
    return (health or _reported_health(status)).above("\n".join(lines))


def _usage_text(node: NodeStatus) -> str:
    cpu = f"{node.cpu.used:.1f} of {node.cpu.total:g}" if node.cpu.total else "?"
    memory, disk = (
        f"{format_size(usage.used)} of {format_size(usage.total)}" if usage.total else "?"
        for usage in (node.memory, node.disk)
    )
    return f"{cpu:<14}{memory:<21}{disk}"


def _format_uptime(seconds: float) -> str:
    for unit, length_s in (("days", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length_s:
            return f"{seconds // length_s:.0f} {unit}"
    return f"{seconds:.0f} s"


def show_status(options: argparse.Namespace) -> int:
    """Print the nodes of a cluster and their jobs."""
    with (
        open_cluster(options.address, options.certs_folder) as session,
        explain_outage_errors(session),
    ):
        status = collect_status(session)
        health = check_health(session)
    print(status_json(status, health) if options.json else status_text(status, health))
    return 0
