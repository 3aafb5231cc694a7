"""Signals to the cluster that a cached job's script is still alive.

See ``client/jobs/duplicate_jobs.py`` for how claims are used.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Sequence

from map_reduce.dht.transport import Posted
from map_reduce.dht.transport.peers import Peers
from map_reduce.errors import ClusterError
from map_reduce.messages import CLAIM_PREFIX, KeepPartsAlive, Ping
from map_reduce.messages.identifiers import Member
from map_reduce.messages.timeouts import CUT_OFF_S_MAX
from map_reduce.session.heartbeat import LIVENESS_RENEW_S, SEND_S_MAX

log = logging.getLogger(__name__)


class Claim:
    """A script's claim on a job, which shows that the script still needs the job.

    The claim is a request that one node keeps open and includes in its list of open requests. The
    claim lasts until it is dropped or this process exits.

    Attributes:
        is_active: False between a call to :meth:`drop` and the next :meth:`renew`.
    """

    def __init__(self, peers: Peers, work_key: str, job_id: str, ticket: int) -> None:
        self.name = f"{CLAIM_PREFIX}{work_key}/{job_id}/{ticket}"
        self.is_active = True
        self._peers = peers
        self._lock = threading.Lock()
        self._posted: Posted | None = None
        self._posted_s = 0.0

    def renew(self, members: Sequence[Member]) -> None:
        """Send the claim request, unless a recent one is still open on a responsive node."""
        self.is_active = True
        address = min((member.address for member in members), key=self._peers.is_silent)
        is_recent = time.monotonic() - self._posted_s < LIVENESS_RENEW_S
        if (posted := self._posted) is not None and posted.peer == address and is_recent:
            return
        try:
            # Posting a request requires an idle connection, so open one with a ping.
            self._peers.send(address, Ping())
        except ClusterError as error:
            log.info("%s cannot be sent to %s: %s", self.name, address, error)
            return
        if posted := self._peers.post(
            address, KeepPartsAlive(self.name, CUT_OFF_S_MAX), SEND_S_MAX
        ):
            self._replace(posted)
        # Another thread may have dropped the claim in the meantime.
        if not self.is_active:
            self.drop()

    def drop(self) -> None:
        """Release the claim by closing its request's connection."""
        self.is_active = False
        self._replace(None)

    def _replace(self, posted: Posted | None) -> None:
        with self._lock:
            previous = self._posted
            self._posted = posted
            self._posted_s = time.monotonic()
        if previous is not None:
            previous.drop()
