"""Polls a job's status from whichever node is currently its master."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from functools import partial

import msgspec

from map_reduce.client.progress import merge_progress
from map_reduce.dht.ring.placement import replica_group
from map_reduce.errors import (
    ClusterError,
    JobLostError,
    NotListening,
    Refused,
    Unreachable,
)
from map_reduce.messages import (
    ENDED,
    Busy,
    CancelJob,
    Done,
    GetJob,
    JobStatus,
    MarkFetched,
    NoJob,
    Progress,
    ReleaseJob,
    StreamPosition,
)
from map_reduce.messages.identifiers import Address, Member, identifier_of
from map_reduce.session.cluster import Session

RETRY_S, RETRY_S_MAX = 0.02, 0.5
"""Initial and maximum backoff between polling rounds, while nodes are still loading the job."""


BUSY_S_MAX = 30.0


class JobPoller:
    """Sends requests about one job to the node that responded last, or else to the job's replicas.

    Args:
        master: the member that is probably the job's master.
    """

    def __init__(self, session: Session, job_id: str, master: Member | None) -> None:
        self._session = session
        self._job_id = job_id
        self._preferred: Address | None = None if master is None else master.address
        self._preferred_is_master = master is not None
        self._progress = Progress()
        self.asked_s = 0.0
        """The monotonic time at which the most recent status request was sent."""

    def status(
        self,
        first_part: int = 0,
        tally: bool = False,
        *,
        hold_s: float = 0.0,
        begun: bool = True,
        position: StreamPosition | None = None,
    ) -> JobStatus:
        """Return the job's status from its master, or else the newest status that another node has.

        Args:
            hold_s: the long-poll timeout. The master can delay its response for this long, until
                the job finishes or, if ``begun`` is False, until it starts. It can always respond
                earlier.
            position: see :class:`GetJob`.

        Raises:
            JobLostError: all running nodes that should know the job have responded, and none knows
                it.
            NotListening: none of the nodes that should know the job is running.
            ClusterError: some nodes are not responding, or are still reading the job's record.
        """
        # The event is never set. Waiting on it is a sleep that Ctrl-C interrupts immediately.
        pause = threading.Event()
        pause_s = RETRY_S
        deadline_s = time.monotonic() + BUSY_S_MAX
        while time.monotonic() < deadline_s:
            message = GetJob(self._job_id, first_part, tally, hold_s, begun, position)
            status = self._poll_round(message)
            if status is not None:
                self._progress = merge_progress(self._progress, status.progress)
                return msgspec.structs.replace(status, progress=self._progress)
            pause.wait(pause_s)
            pause_s = min(1.5 * pause_s, RETRY_S_MAX)
        raise Refused(
            f"job {self._job_id}: the nodes are still loading its state; try again in a few seconds"
        )

    def forward_idle_warning(self, text: str) -> None:
        """Send the script's warning about idle slots to the job's master.

        Raises:
            JobLostError, ClusterError: as in :meth:`status`.
        """
        self._poll_round(GetJob(self._job_id, idle_warning=text))

    def _poll_round(self, message: GetJob) -> JobStatus | None:
        """Query each candidate node once. Return None if they are still loading the job."""
        newest: JobStatus | None = None
        problems: list[str] = []
        answered = busy = silent = False
        named_masters: list[Address] = []
        for address in self._iter_candidate_nodes(named_masters):
            try:
                reply = self._query_node(address, message)
            except ClusterError as error:
                problems.append(str(error))
                silent = silent or not isinstance(error, NotListening)
                continue
            answered = True
            busy = busy or isinstance(reply, Busy)
            if not isinstance(reply, JobStatus):
                continue
            is_master = reply.master is not None and reply.master.address == address
            if is_master or reply.progress.phase in ENDED:
                self._preferred = address
                self._preferred_is_master = is_master
                return reply
            if newest is None or reply.epoch > newest.epoch:
                newest = reply
            if reply.master is not None:
                named_masters.append(reply.master.address)
        if newest is not None:
            return newest
        if busy:
            return None
        if answered and not silent:
            raise JobLostError(
                f"job {self._job_id} no longer exists: its results were released or have "
                "expired. Submit the job again"
            )
        problem = (
            "cannot reach the nodes that may store it" if answered else "cannot reach any node"
        )
        error_type = Unreachable if silent else NotListening
        raise error_type(f"job {self._job_id}: {problem}; {'; '.join(problems)}")

    def _query_node(self, address: Address, message: GetJob) -> JobStatus | Busy | NoJob:
        may_hold = self._preferred_is_master and address == self._preferred
        if not may_hold:
            message = msgspec.structs.replace(message, hold_s=0.0)
        self.asked_s = time.monotonic()
        try:
            return self._session.peers.request(address, message, JobStatus, Busy, NoJob)
        except ClusterError:
            if may_hold:
                # Stop long-polling this node until it has responded to a normal request again.
                self._preferred_is_master = False
            raise

    def release(self) -> None:
        """Release the job, without waiting for the response if its master is known.

        Raises:
            ClusterError: no node responds.
        """
        message = ReleaseJob(self._job_id)
        peers = self._session.peers
        if self._preferred is not None and self._preferred_is_master:
            posted = peers.post(self._preferred, message, peers.timeout_s)
            if posted is not None:
                self._session.defer_response(posted, partial(self.send, message))
                return
        self.send(message)

    def send(self, message: CancelJob | ReleaseJob | MarkFetched) -> bool:
        """Send the message to a node that knows the job. Return False if no node knows it.

        Raises:
            ClusterError: no node responds.
        """
        problems = []
        answered = False
        for address in self._iter_candidate_nodes([]):
            try:
                reply = self._session.peers.request(address, message, Done, NoJob)
            except ClusterError as error:
                problems.append(str(error))
                continue
            answered = True
            if isinstance(reply, Done):
                return True
        if not answered:
            raise Unreachable(f"job {self._job_id}: cannot reach any node; {'; '.join(problems)}")
        return False

    def _iter_candidate_nodes(self, named_masters: list[Address]) -> Iterator[Address]:
        """Yield each node that might know the job, without duplicates.

        Addresses that the caller adds to ``named_masters`` during the iteration are yielded next.
        """
        tried: set[Address] = set()
        preferred = self._nodes_by_preference()
        while (
            address := named_masters.pop() if named_masters else next(preferred, None)
        ) is not None:
            if address not in tried:
                tried.add(address)
                yield address

    def _nodes_by_preference(self) -> Iterator[Address]:
        """Yield the nodes that might know the job, most likely first.

        The ring lookup only happens if the caller continues past the preferred node.
        """
        if self._preferred is not None:
            yield self._preferred
        try:
            successors = self._session.locate(identifier_of(self._job_id))
        except ClusterError:
            # Refresh the member list, to find other entry points into the ring.
            successors = self._session.members()
            successors = self._session.locate(identifier_of(self._job_id)) if successors else ()
        for member in replica_group(successors, self._session.cluster.replicas):
            yield member.address
