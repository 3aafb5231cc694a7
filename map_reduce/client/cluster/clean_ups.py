"""Makes a finished job or loop wait until its workers have cleaned up.

Its tally names the nodes that have such workers, and each node records the outcomes
(``workers/clean_up_log.py``). A node that is gone matters only if one of its workers held data.
"""

from __future__ import annotations

import logging
import threading
import time
from functools import partial

from map_reduce.dht.transport.threads import map_concurrently
from map_reduce.errors import ClusterError, FunctionError, NotListening
from map_reduce.messages import CleanUpStatus, CleanUpWorkers, Tally
from map_reduce.messages.identifiers import Address
from map_reduce.messages.timeouts import CLUSTER_SILENT_S
from map_reduce.session.cluster import Session
from map_reduce.workers.clean_up_log import CLEAN_UPS, describe_loss
from map_reduce.workers.frames import CLEAN_UP_S_MAX

log = logging.getLogger(__name__)

WAIT_S_MAX = CLEAN_UP_S_MAX + CLUSTER_SILENT_S
"""Time after which a clean-up counts as lost, if its node has not reported an outcome."""

POLL_S_MIN = 0.001
POLL_S_MAX = 0.1


def await_clean_ups(
    session: Session, job_id: str, tally: Tally, *, is_own: bool = True, is_loop: bool = False
) -> None:
    """Wait for the clean-ups of a successful job's workers.

    Args:
        is_own: whether this client has submitted the job. Otherwise the job can have finished long
            ago, so a node that is gone proves nothing.

    Raises:
        FunctionError: a clean-up has failed, or a worker that held data has died.
    """
    if session.inline is not None:
        session.inline.clean_up(job_id)
    log_ids: dict[str, set[str]] = {}
    for node, log_id in tally.clean_ups:
        log_ids.setdefault(node, set()).update([log_id] if log_id and is_own else [])
    # A request would make an embedded node create all its parts, which a loop does not need.
    if session.inline is not None or (session.is_embedded and is_loop):
        failures = [_await_node(session, job_id, ("", set()))]
    else:
        failures = map_concurrently(partial(_await_node, session, job_id), [*log_ids.items()])
    if failure := next(filter(None, failures), ""):
        raise FunctionError(f"the output of a worker may be incomplete: {failure}")


def _await_node(session: Session, job_id: str, marks: tuple[str, set[str]]) -> str:
    """Poll a node until its clean-ups have finished, and return a failure or "".

    Args:
        marks: the address of the node or "" for this process, and the log ids of held data.
    """
    node, log_ids = marks
    deadline_s = time.monotonic() + WAIT_S_MAX
    pause_s = POLL_S_MIN
    while session.is_open and time.monotonic() < deadline_s:
        try:
            status = _query(session, job_id, node)
        except ClusterError as error:
            log.debug("node %s did not report its clean-ups: %s", node, error)
            if isinstance(error, NotListening) or not log_ids:
                break
        else:
            if log_ids - {status.log_id}:
                break
            if not status.pending:
                return status.failure
        # Waiting on an event is a sleep that Ctrl-C interrupts immediately.
        threading.Event().wait(pause_s)
        pause_s = min(POLL_S_MAX, 1.5 * pause_s)
    return describe_loss(f"node {node}") if log_ids else ""


def _query(session: Session, job_id: str, node: str) -> CleanUpStatus:
    if not node:
        return CLEAN_UPS.get_status(job_id)
    address = session.entries[0] if session.is_embedded else Address.parse(node)
    return session.peers.request(address, CleanUpWorkers(job_id), CleanUpStatus)
