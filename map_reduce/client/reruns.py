"""Queues a cached run behind an equal job that is running on a cluster without its script.

Both jobs would otherwise make the remaining calls (``docs/decisions/0073-a-rerun-waits.md``).

- A cached job has a *work key*: a digest of its owner, its input and its cached code. Nodes list it
  with the job.
- A script *claims* each of its cached jobs, with a request that one node holds open and lists. The
  claim ends with the process, and at Ctrl-C.
- A run is queued if an equal job is running without a claim. Its input is stored and its handle is
  returned as usual. A thread looks up the cache and submits the job when the other job has ended.
- A queued run's claim has a *ticket*, the time at which the run started. Later runs wait for that
  run and then for its job, so only one run continues the work of a job that has failed.
"""

from __future__ import annotations

import logging
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from typing import Any, Literal, Protocol, TypeVar

from map_reduce.client.cluster.job_poller import JobPoller
from map_reduce.client.formatting import short_id
from map_reduce.client.progress_bar import print_notice
from map_reduce.errors import ClusterError, JobLostError, JobTimeoutError, Unreachable
from map_reduce.jobs.scheduling.job_failures import CANCELLED, cancelled
from map_reduce.messages import (
    CLAIM_PREFIX,
    ENDED,
    AttendParts,
    CancelJob,
    JobLine,
    JobStatus,
    NodeStatus,
    Ping,
    Progress,
    ReleaseJob,
)
from map_reduce.messages.identifiers import Member
from map_reduce.messages.timeouts import CUT_OFF_S_MAX
from map_reduce.session.attendance import ATTEND_S, SEND_S_MAX
from map_reduce.session.cluster import Session
from map_reduce.transport import Posted
from map_reduce.transport.threads import map_at_once
from map_reduce.util.user_warnings import context_for_warnings

log = logging.getLogger(__name__)

POLL_S = 0.5

GRACE_POLLS = 3
"""Number of pauses before a run that has found an equal job decides whether to wait for it. A node
needs up to a second to notice that a claim has ended, and a cancelled job needs time to stop."""

CLAIMS_MAX = 32
"""Each claim needs a connection. Further jobs are claimed only once the script waits for them."""

NO_TICKET = 0
"""The ticket in the claim of a job that has been submitted."""


class AcceptedJob(Protocol):
    """A job that the cluster has accepted."""

    @property
    def job_id(self) -> str: ...

    @property
    def master(self) -> Member | None: ...


J = TypeVar("J", bound=AcceptedJob)


def choose_predecessors(
    work_key: str,
    ticket: int,
    lines: Collection[JobLine],
    claims: Mapping[str, int],
    awaited: Iterable[str] = (),
) -> set[str]:
    """Return the ids of the jobs and queued runs that a run must wait for, unless they have ended.

    Args:
        lines: the jobs that the nodes list, as masters or as watchers.
        claims: the tickets of the claimed runs with this work key, by job id.
        awaited: the predecessors at the previous check.
    """
    unclaimed = {line.job_id for line in lines if line.work_key == work_key} - claims.keys()
    queued_earlier = {job_id for job_id, other in claims.items() if NO_TICKET < other < ticket}
    ended = {line.job_id for line in lines if line.progress.phase in ENDED}
    return {*unclaimed, *queued_earlier, *awaited} - ended


class CachedRun(JobPoller):
    """Claims and follows a cached job, and stands in for it while it is queued. Thread-safe."""

    def __init__(self, session: Session, job_id: str, name: str, work_key: str) -> None:
        super().__init__(session, job_id, None)
        self._name = name
        self._work_key = work_key
        self._ticket = time.time_ns()
        self._lock = threading.Lock()
        self._state: Literal["queued", "submitting", "cancelled"] = "submitting"
        self._is_attended = True
        self._is_closing = threading.Event()
        self._has_left_queue = threading.Event()
        self._error: BaseException | None = None
        self._awaited: set[str] = set()
        self._announced: set[str] = set()
        self._claim: Posted | None = None
        self._claimed: tuple[Member, int] | None = None
        self._claimed_s = 0.0

    @property
    def is_queued(self) -> bool:
        return self._state == "queued"

    def start(self, submit: Callable[[bool], J]) -> J | None:
        """Submit the job, or queue it and return None.

        Args:
            submit: its argument is whether another job can have added to the cache meanwhile.
        """
        has_waited = False
        # An unreachable cluster is reported by the submission.
        with suppress(ClusterError):
            for pauses_left in range(GRACE_POLLS, -1, -1):
                predecessors = self._find_predecessors(trusts_claims=not pauses_left)
                if not predecessors:
                    break
                has_waited = True
                if not pauses_left:
                    self._queue(predecessors, submit)
                    return None
                self._is_closing.wait(POLL_S)
        self._ticket = NO_TICKET
        self._session.cached_runs[self._job_id] = self
        if len(self._session.cached_runs) <= CLAIMS_MAX:
            self._renew_claim()
        try:
            return self._submit(submit, has_waited)
        except BaseException:
            self._forget()
            raise
        finally:
            self._has_left_queue.set()

    def attend(self) -> None:
        """Record that the script is waiting for this run."""
        if self._job_id in self._session.cached_runs:
            self._is_attended = True
            self._renew_claim()

    def detach(self) -> None:
        """Give up the claim. A queued run is not submitted until its handle is used again."""
        with self._lock:
            self._is_attended = False
            claim, self._claim, self._claimed = self._claim, None, None
        if claim is not None:
            claim.drop()

    def close(self) -> None:
        """Leave the job to the cluster. A started job must outlive its script, so a queued run is
        submitted now, unless an interrupt or a timeout is ending the script."""
        error = sys.exc_info()[1] or getattr(sys, "last_value", None)
        is_aborted = not self._is_attended or isinstance(error, KeyboardInterrupt | JobTimeoutError)
        was_queued = self.is_queued
        if is_aborted:
            self._cancel_if_queued()
        self._is_closing.set()
        if self._state != "cancelled":
            self._has_left_queue.wait()
        if was_queued and not is_aborted:
            outcome = "starts now, and can repeat the calls of the job that it was waiting for"
            if self._error is not None:
                outcome = f"could not be started: {self._error}"
            print_notice(f"the server is closing, so job {short_id(self._job_id)} {outcome}")
        self._forget()

    def status(self, *args: Any, hold_s: float = 0.0, **kwargs: Any) -> JobStatus:
        if not self._has_left_queue.is_set():
            self._is_attended = True
            self._has_left_queue.wait(min(hold_s, POLL_S))
            hold_s = 0.0
        if self._error is not None:
            raise self._error
        if self._state == "cancelled":
            failure = cancelled(CANCELLED)
            return JobStatus(self._job_id, self._name, Progress("cancelled"), (), 0, failure, None)
        if not self._has_left_queue.is_set():
            return JobStatus(self._job_id, self._name, Progress(), (), 0, None, None)
        status = super().status(*args, hold_s=hold_s, **kwargs)
        if status.progress.phase in ENDED:
            self._forget()
        return status

    def send(self, message: CancelJob | ReleaseJob) -> bool:
        if self._cancel_if_queued():
            return True
        self._has_left_queue.wait()
        return super().send(type(message)(self._job_id))

    def release(self) -> None:
        self._forget()
        if not self._cancel_if_queued():
            self._has_left_queue.wait()
            super().release()

    def _queue(self, predecessors: Mapping[str, bool], submit: Callable[[bool], J]) -> None:
        self._state = "queued"
        self._session.cached_runs[self._job_id] = self
        self._renew_claim()
        self._record(predecessors)
        arguments = self._wait_and_submit, submit
        run = context_for_warnings().run
        threading.Thread(target=run, args=arguments, name="map-reduce-rerun", daemon=True).start()

    def _wait_and_submit(self, submit: Callable[[bool], J]) -> None:
        try:
            while self.is_queued:
                is_due = self._is_closing.wait(POLL_S) or (self._is_attended and self._poll())
                with self._lock:
                    if is_due and self.is_queued:
                        self._state, self._error = "submitting", None
            if self._state == "submitting":
                self._submit(submit, True)
                self._ticket = NO_TICKET
                self._renew_claim()
        except BaseException as error:  # noqa: BLE001  the handle raises it
            self._error = error
            self._forget()
        finally:
            self._has_left_queue.set()

    def _poll(self) -> bool:
        """Return whether all predecessors have ended. The handle reports an outage."""
        self._renew_claim()
        try:
            self._record(self._find_predecessors())
        except ClusterError as error:
            self._error = error if self.is_queued else None
            return False
        self._error = None
        return self._is_attended and not self._awaited

    def _submit(self, submit: Callable[[bool], J], has_waited: bool) -> J:
        submitted = submit(has_waited)
        # The job gets a new id if the nodes for its record have died.
        if submitted.job_id != self._job_id:
            self._session.cached_runs.pop(self._job_id, None)
            self._session.cached_runs[submitted.job_id] = self
            self._claimed = None
        self.point_to(submitted.job_id, submitted.master)
        return submitted

    def _cancel_if_queued(self) -> bool:
        """Remove the run from the queue, and delete its input. Returns False if it has a job."""
        with self._lock:
            if not self.is_queued:
                return self._state == "cancelled"
            self._state, self._error = "cancelled", None
        self._forget()
        with suppress(ClusterError):
            super().send(ReleaseJob(self._job_id))
        return True

    def _forget(self) -> None:
        self._session.cached_runs.pop(self._job_id, None)
        self.detach()

    def _find_predecessors(self, *, trusts_claims: bool = True) -> dict[str, bool]:
        """Return the runs to wait for, and whether each has a job. Raises ClusterError.

        Without ``trusts_claims``, the result includes the equal jobs that other scripts claim.
        """
        nodes = _fetch_statuses(self._session)
        prefix = f"{CLAIM_PREFIX}{self._work_key}/"
        claims: dict[str, int] = {}
        for name in (name for node in nodes for name in node.claims if name.startswith(prefix)):
            job_id, ticket = name.removeprefix(prefix).split("/")
            if trusts_claims or int(ticket) != NO_TICKET:
                claims[job_id] = int(ticket)
        # The nodes can lag behind this session, which knows its own runs.
        for job_id, run in self._session.cached_runs.copy().items():
            claims.pop(job_id, None)
            if isinstance(run, CachedRun) and run._work_key == self._work_key and run._is_attended:
                claims[job_id] = run._ticket
        lines = [line for node in nodes for line in (*node.jobs, *node.watched)]
        chosen = choose_predecessors(self._work_key, self._ticket, lines, claims, self._awaited)
        queued = {job_id for job_id in chosen if claims.get(job_id, NO_TICKET) != NO_TICKET}
        running = {job_id for job_id in chosen - queued if _is_running(self._session, job_id)}
        return {job_id: job_id in running for job_id in queued | running}

    def _record(self, predecessors: Mapping[str, bool]) -> None:
        """Remember the predecessors, and tell the user about each new job among them."""
        self._awaited = {*predecessors}
        jobs = {job_id for job_id, has_job in predecessors.items() if has_job}
        for job_id in sorted(jobs - self._announced):
            print_notice(
                f"waiting for job {short_id(job_id)}, which an earlier run of the same work left "
                "running, to reuse its results. To cancel that job and continue here: "
                f"map-reduce cancel {short_id(job_id)}{self._session.flags}"
            )
        self._announced |= jobs
        if predecessors and not self._announced:
            print_notice("waiting for an earlier run of the same work, which is about to start")
            self._announced.add(self._job_id)

    def _renew_claim(self) -> None:
        """Send the claim if it has changed, is old, or was held by a node that has left."""
        peers, ticket = self._session.peers, self._ticket
        member = min(self._session.last_members, key=lambda node: peers.is_silent(node.address))
        is_fresh = time.monotonic() - self._claimed_s < ATTEND_S
        if not self._is_attended or (is_fresh and self._claimed == (member, ticket)):
            return
        name = f"{CLAIM_PREFIX}{self._work_key}/{self._job_id}/{ticket}"
        try:
            # A request can only be posted over an idle connection, which the ping leaves behind.
            peers.send(member.address, Ping())
        except ClusterError as error:
            log.info("job %s cannot be claimed at %s: %s", self._job_id, member, error)
            return
        claim = peers.post(member.address, AttendParts(name, CUT_OFF_S_MAX), SEND_S_MAX)
        with self._lock:
            if claim is not None and self._is_attended:
                claim, self._claim = self._claim, claim
                self._claimed, self._claimed_s = (member, ticket), time.monotonic()
        if claim is not None:
            claim.drop()


def _fetch_statuses(session: Session) -> list[NodeStatus]:
    """Return the status of each node that answers. Raises ClusterError if none does."""
    replies = map_at_once(session.ask_status, session.listed_members())
    nodes = [reply for reply in replies if isinstance(reply, NodeStatus)]
    if not nodes:
        raise Unreachable(f"no node answers: {'; '.join(map(str, replies))}")
    return nodes


def _is_running(session: Session, job_id: str) -> bool:
    """Ask the job's master, because a watcher also lists finished jobs. Raises ClusterError."""
    try:
        return JobPoller(session, job_id, None).status().progress.phase not in ENDED
    except JobLostError:
        return False
