"""Formats the hint that suggests ``MAP_REDUCE_PRELOAD`` if repeated imports slow a script down."""

from __future__ import annotations

import logging
import os
import time
from typing import TYPE_CHECKING

from map_reduce.dht.transport.threads import map_concurrently
from map_reduce.errors import ClusterError
from map_reduce.messages import GetRepeatedImports, RepeatedImports
from map_reduce.messages.identifiers import Member
from map_reduce.workers.pool.import_costs import COMPARED_JOBS, IMPORT_COSTS
from map_reduce.workers.preload_setting import PRELOAD_VARIABLE

if TYPE_CHECKING:
    from map_reduce.session.cluster import Session

log = logging.getLogger(__name__)

QUERIED_NODES_MAX = 8
"""Maximum number of nodes to query. All nodes import the same modules, so a sample is enough."""


def find_import_hint(session: Session, job_id: str) -> str:
    """Return the hint for a job, or "" if it needs none."""
    if session.is_embedded:
        # The node does not have to be running, so explain() also works after close().
        repeated = IMPORT_COSTS.find_repeated(job_id, time.monotonic())
    else:
        repeated = _query_nodes(session, job_id)
    if not repeated.modules:
        return ""
    packages = dict.fromkeys(name.partition(".")[0] for name in repeated.modules)
    # The setting's "pydantic" includes the submodules that a model needs.
    modules = ("pydantic" if name.startswith("pydantic.") else name for name in repeated.modules)
    if session.is_embedded:
        named = os.environ.get(PRELOAD_VARIABLE, "").replace(",", " ").split()
        remedy = f"set {PRELOAD_VARIABLE}={','.join(dict.fromkeys([*named, *modules]))}"
    else:
        remedy = f"add {','.join(dict.fromkeys(modules))} to each node's {PRELOAD_VARIABLE}"
    return (
        f"new workers spent {repeated.fraction:.0%} of {COMPARED_JOBS} consecutive runs importing "
        f"{', '.join(packages)}. To import only once, {remedy}, unless these modules connect on "
        "import or your code must configure them first"
    )


def take_summary_hint(session: Session, job_id: str) -> str:
    """Return the line to print below a run's summary, or "". A script gets this line only once."""
    if IMPORT_COSTS.has_reported or not (hint := find_import_hint(session, job_id)):
        return ""
    IMPORT_COSTS.has_reported = True
    return f"! {hint}"


def _query_nodes(session: Session, job_id: str) -> RepeatedImports:
    """Return the report of the node on which imports took the largest fraction of the time."""

    def query(member: Member) -> RepeatedImports:
        request = GetRepeatedImports(job_id)
        try:
            session.check_usable()
            return session.peers.request(member.address, request, RepeatedImports)
        except ClusterError as error:
            log.debug("node %s did not report its imports: %s", member, error)
            return RepeatedImports()

    reports = map_concurrently(query, session.last_members[:QUERIED_NODES_MAX])
    return max(reports, key=lambda report: report.fraction, default=RepeatedImports())
