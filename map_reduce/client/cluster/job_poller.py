"""Sends the requests for the status of one job, to whichever node is its master."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from functools import partial

import msgspec

from map_reduce.client.progress import keep_counts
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
"""Pause before the next round if all nodes answered that they do not know yet; it grows."""


BUSY_S_MAX = 30.0


class JobPoller:
    """Asks for one job: first the node that answered last, then the nodes at its place on the ring.

    Args:
        master: the member that is probably its master.
    """

    def __init__(self, session: Session, job_id: str, master: Member | None) -> None:
        self._session = session
        self._job_id = job_id
        self._preferred: Address | None = None if master is None else master.address
        self._preferred_is_master = master is not None
        self._progress = Progress()
        self.asked_s = 0.0
        """When the last request that got an answer was sent."""

    def status(
        self,
        first_part: int = 0,
        tally: bool = False,
        *,
        hold_s: float = 0.0,
        begun: bool = True,
        position: StreamPosition | None = None,
    ) -> JobStatus:
        """Return the master's answer, or else the newest one that another node has.

        Args:
            hold_s: how long the master may hold its answer until the job has ended or, if it is not
                known to have ``begun``, until it begins. The master may always answer earlier.
            position: as in :class:`GetJob`.

        Raises:
            JobLostError: all nodes that should know the job and are there answered, and none knows
                it.
            NotListening: none of these nodes is there.
            ClusterError: some nodes do not answer now, or are still reading the job's record.
        """
        pause = threading.Event()  # never set: a sleep that Ctrl-C ends at once
        pause_s = RETRY_S
        deadline_s = time.monotonic() + BUSY_S_MAX
        while time.monotonic() < deadline_s:
            message = GetJob(self._job_id, first_part, tally, hold_s, begun, position)
            status = self._ask_round(message)
            if status is not None:
                self._progress = keep_counts(self._progress, status.progress)
                return msgspec.structs.replace(status, progress=self._progress)
            pause.wait(pause_s)
            pause_s = min(1.5 * pause_s, RETRY_S_MAX)
        raise Refused(
            f"job {self._job_id}: the nodes that know it are still reading its record; try again "
            "in a few seconds"
        )

    def _ask_round(self, message: GetJob) -> JobStatus | None:
        """Ask each node once. None if the nodes that know the job are still reading its record."""
        newest: JobStatus | None = None
        problems: list[str] = []
        answered = busy = silent = False
        named_masters: list[Address] = []
        for address in self._candidates(named_masters):
            try:
                reply = self._ask_node(address, message)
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
                f"no node knows job {self._job_id} any more: its results were released or have "
                "expired. Submit the job again"
            )
        problem = "the nodes that may know it do not answer" if answered else "no node answers"
        error_type = Unreachable if silent else NotListening
        raise error_type(f"job {self._job_id}: {problem}; {'; '.join(problems)}")

    def _ask_node(self, address: Address, message: GetJob) -> JobStatus | Busy | NoJob:
        may_hold = self._preferred_is_master and address == self._preferred
        if not may_hold:
            message = msgspec.structs.replace(message, hold_s=0.0)
        self.asked_s = time.monotonic()
        try:
            return self._session.peers.request(address, message, JobStatus, Busy, NoJob)
        except ClusterError:
            if may_hold:
                self._preferred_is_master = False  # from now on, first ask it for a sign of life
            raise

    def release(self) -> None:
        """Release the job. If its master is known, do not wait for the answer.

        Raises:
            ClusterError: no node answers.
        """
        message = ReleaseJob(self._job_id)
        peers = self._session.peers
        if self._preferred is not None and self._preferred_is_master:
            posted = peers.post(self._preferred, message, peers.timeout_s)
            if posted is not None:
                self._session.read_later(posted, partial(self.send, message))
                return
        self.send(message)

    def send(self, message: CancelJob | ReleaseJob | MarkFetched) -> bool:
        """Send the message to a node that knows the job; False if no node does.

        Raises:
            ClusterError: no node answers.
        """
        problems = []
        answered = False
        for address in self._candidates([]):
            try:
                reply = self._session.peers.request(address, message, Done, NoJob)
            except ClusterError as error:
                problems.append(str(error))
                continue
            answered = True
            if isinstance(reply, Done):
                return True
        if not answered:
            raise Unreachable(f"job {self._job_id}: no node answers; {'; '.join(problems)}")
        return False

    def _candidates(self, named_masters: list[Address]) -> Iterator[Address]:
        """Yield each node to ask once: those that answers have ``named_masters`` first."""
        tried: set[Address] = set()
        preferred = self._nodes_by_preference()
        while (
            address := named_masters.pop() if named_masters else next(preferred, None)
        ) is not None:
            if address not in tried:
                tried.add(address)
                yield address

    def _nodes_by_preference(self) -> Iterator[Address]:
        """Yield the nodes that may know the job, best first. Look up the ring only if the first one
        does not help."""
        if self._preferred is not None:
            yield self._preferred
        try:
            successors = self._session.locate(identifier_of(self._job_id))
        except ClusterError:
            successors = self._session.members()  # another way into the ring
            successors = self._session.locate(identifier_of(self._job_id)) if successors else ()
        for member in replica_group(successors, self._session.cluster.replicas):
            yield member.address
