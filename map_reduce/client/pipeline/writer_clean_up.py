"""Makes a ``write`` wait until the workers that wrote have cleaned up their ``per_worker`` values.

A value can buffer what the function has written, so a receipt is final only after the clean-up.
Values that only earlier steps use do not count (``workers/values.py``).
Workers clean up once, when their job has finished. The receipts name their workers
(``execution/pipeline/receipts.py``), and each node records the outcomes
(``workers/clean_up_log.py``).

A clean-up that has failed fails the write. A clean-up that has not run causes only a warning,
because a write must survive a dead worker, and most functions leave nothing in a buffer.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import defaultdict
from functools import partial
from typing import Any

from map_reduce.client.pipeline.handle import PipelineHandle
from map_reduce.dht.transport.threads import map_concurrently
from map_reduce.errors import ClusterError, FunctionError, NotListening
from map_reduce.execution.pipeline.receipts import load_signature
from map_reduce.messages import CleanUpStatus, CleanUpWorkers
from map_reduce.messages.identifiers import Address
from map_reduce.messages.timeouts import CLUSTER_SILENT_S
from map_reduce.session.cluster import Session
from map_reduce.shipping.items import unpickle_next
from map_reduce.util.plurals import format_count
from map_reduce.util.user_warnings import warn
from map_reduce.workers.frames import CLEAN_UP_S_MAX

log = logging.getLogger(__name__)

WAIT_S_MAX = CLEAN_UP_S_MAX + CLUSTER_SILENT_S
"""Time after which a clean-up counts as lost, if its node has not reported an outcome."""

POLL_S_MIN = 0.002
POLL_S_MAX = 0.1

_FLUSH_HINT = "If the function flushes or commits each batch before it returns, nothing is missing"


def await_final_receipts(handle: PipelineHandle[Any]) -> list[Any]:
    """Wait for a write's job and then for the clean-up of its workers, and return the receipts."""
    writers = _Writers(handle._session, handle.id)
    handle._load_next = partial(unpickle_next, replaced=(load_signature, writers.add))
    receipts = handle.result()
    writers.await_clean_up()
    return receipts


class _Writers:
    """The workers that have returned receipts of a write, and have values to clean up."""

    def __init__(self, session: Session, job_id: str) -> None:
        self._session = session
        self._job_id = job_id
        self._ids_by_node: dict[str, set[str]] = defaultdict(set)

    def add(self, node: str, values_id: str) -> list[Any]:
        """Record a worker. This replaces ``receipts.load_signature``, so it returns no receipts."""
        self._ids_by_node[node].add(values_id)
        return []

    def await_clean_up(self) -> None:
        """Wait for the workers' clean-ups, and warn if one has not run.

        Raises:
            FunctionError: a clean-up has failed.
        """
        if not self._ids_by_node:
            return
        if self._session.uses_engine:
            warn(
                "on an engine, write() cannot wait for the clean-up of per_worker values, so the "
                f"data that such a value buffers may be missing. {_FLUSH_HINT}"
            )
            return
        statuses = map_concurrently(self._await_node, [*self._ids_by_node])
        for status in statuses:
            if status.failure:
                raise FunctionError(
                    "write() has failed and has not called commit, because a worker's batches may "
                    f"be incomplete: {status.failure}"
                )
        if lost := sum(status.lost + status.pending for status in statuses):
            warn(
                f"{format_count(lost, 'worker')} of this write() died or stopped responding before "
                "the clean-up of per_worker values, or could not close a value outside the thread "
                "that created it. The receipts still count, so the data that such a value buffered "
                f"may be missing. {_FLUSH_HINT}. Otherwise, run the write again"
            )

    def _await_node(self, node: str) -> CleanUpStatus:
        """Poll a node until its clean-ups have finished, and return their last known status."""
        session = self._session
        address = session.entries[0] if session.is_embedded else Address.parse(node)
        request = CleanUpWorkers(self._job_id, tuple(self._ids_by_node[node]))
        status = CleanUpStatus(pending=len(request.values_ids))
        deadline_s = time.monotonic() + WAIT_S_MAX
        pause_s = POLL_S_MIN
        while session.is_open and time.monotonic() < deadline_s:
            try:
                status = session.peers.request(address, request, CleanUpStatus)
            except NotListening:
                break
            except ClusterError as error:
                log.debug("node %s did not report its clean-ups: %s", node, error)
            if not status.pending:
                break
            # Waiting on an event is a sleep that Ctrl-C interrupts immediately.
            threading.Event().wait(pause_s)
            pause_s = min(POLL_S_MAX, 2 * pause_s)
        return status
