"""Lists the running jobs of the nodes that ``up`` has started, whatever their protocol is."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable

from map_reduce.cli.ssh_setup.fleet import Fleet
from map_reduce.cli.ssh_setup.hosts import HostError
from map_reduce.cli.ssh_setup.state import Deployment, lock_deployment
from map_reduce.client.cluster.jobs import describe_running_jobs
from map_reduce.dht.transport.protocol_version import PROTOCOL_NUMBER
from map_reduce.messages import ENDED

POLL_S = 2.0
"""Delay between two queries, each of which starts a Python process on a host."""


def query_running_jobs(deployment: Deployment, fleet: Fleet) -> dict[str, str]:
    """Return the unfinished jobs' names by id. Raises HostError if no running node lists them."""
    problems = []
    for name in fleet.usable_hosts:
        if name in fleet.facts and name in fleet.running:
            try:
                jobs = fleet.request(name, "list_jobs", port=deployment.port)
            except HostError as error:
                problems.append(f"{name}: {error}")
            else:
                return {job["id"]: job["name"] for job in jobs if job["phase"] not in ENDED}
    if problems:
        raise HostError(f"the running jobs cannot be listed: {problems[0]}")
    return {}


def query_jobs_of_other_protocol() -> dict[str, str]:
    """Log in to the hosts and list their running jobs, if their nodes have another protocol.

    Raises HostError, or ConfigError if ``up`` or ``down`` is running.
    """
    with lock_deployment() as deployment:
        if not deployment.is_up or deployment.protocol == PROTOCOL_NUMBER:
            return {}
        with contextlib.closing(Fleet(deployment, deployment.hosts, lambda _: None)) as fleet:
            fleet.connect()
            return query_running_jobs(deployment, fleet)


def announce_running_jobs(
    deployment: Deployment, fleet: Fleet, wait_s: float, show: Callable[[str], None]
) -> None:
    """Name the running jobs before all nodes stop.

    If this version could not continue these jobs, wait up to ``wait_s`` for them to finish.
    """
    until_s = time.monotonic() + wait_s
    try:
        if not (jobs := query_running_jobs(deployment, fleet)):
            return
        show(describe_running_jobs(jobs))
        if deployment.protocol == PROTOCOL_NUMBER or not wait_s:
            return
        show(
            f"this version cannot continue such jobs, so down waits up to {wait_s:g} s for them. "
            "To wait longer, press Ctrl-C and run it again with --wait"
        )
        while jobs and (left_s := until_s - time.monotonic()) > 0:
            time.sleep(min(POLL_S, left_s))
            jobs = query_running_jobs(deployment, fleet)
    except HostError as error:
        # A broken cluster must still be stoppable.
        show(str(error))
        return
    if jobs:
        show(f"{describe_running_jobs(jobs)}. Submit such jobs again after the upgrade")
