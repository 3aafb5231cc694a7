"""Waits until the cluster has accepted a submitted job.

A job is accepted when its record has been written. That becomes impossible if a majority of the
record's initial members is gone.
"""

from __future__ import annotations

import logging
import time
from functools import partial

from map_reduce.client.cluster.job_poller import JobPoller
from map_reduce.dht.records.quorums import may_become_quorum
from map_reduce.dht.records.record import Birth, Record
from map_reduce.errors import (
    ClusterError,
)
from map_reduce.messages.identifiers import Member
from map_reduce.messages.records import Replica
from map_reduce.messages.timeouts import ACCEPT_S_MAX
from map_reduce.session.cluster import Session
from map_reduce.session.waiter import ChangeWaiter

log = logging.getLogger(__name__)

POLL_S = 0.0005


POLL_S_MAX = 0.25
"""Maximum polling interval. Once it is reached, the client also reads the job's record directly."""


READ_S_MAX = 2.0


def await_acceptance(session: Session, birth: Birth, owner: Member | None) -> bool:
    """Wait until a job's record has been written.

    Args:
        owner: the node that has probably accepted the job.

    Returns:
        True if the record was written, or False if it never can be, because a majority of its
        initial members is gone.

    Raises:
        ClusterError: the outcome is still unknown after 60 seconds, or after 10 minutes if nodes
            are slow.
    """
    poller = JobPoller(session, birth.name, owner)
    with session.subscribed(birth.name) as waiter:
        return _poll_until_accepted(session, birth, poller, waiter)


def _poll_until_accepted(
    session: Session, birth: Birth, poller: JobPoller, waiter: ChangeWaiter
) -> bool:
    start_s = time.monotonic()
    wait_s = POLL_S
    while True:
        hold_s = waiter.listen(POLL_S_MAX)
        if _has_master(poller, hold_s):
            return True
        if waiter.did_poll_time_out:
            wait_s = POLL_S_MAX
        if wait_s >= POLL_S_MAX:
            if _is_written(session, birth.record()):
                return True
            gone = session.with_retries(partial(find_lost_members, session, birth))
            if not may_become_quorum(gone, (birth.members,)):
                log.warning(
                    "job %s lost the nodes %s before it started",
                    birth.name,
                    _format_addresses(gone),
                )
                return False
            waited_s = time.monotonic() - start_s
            if not session.waits_for_slow_nodes(start_s) and waited_s >= ACCEPT_S_MAX:
                raise ClusterError(
                    f"job {birth.name} did not start within {waited_s:.0f} s: no node could "
                    f"write its record, which is stored on {_format_addresses(birth.members)}; "
                    "check these nodes with `map-reduce ring`, then submit the job again"
                )
        waiter.pause(wait_s, POLL_S_MAX, works=False)
        wait_s = min(2 * wait_s, POLL_S_MAX)


def find_lost_members(session: Session, birth: Birth) -> tuple[Replica, ...]:
    """Return the initial members of the job's record that are permanently gone.

    A member is gone if it has lost its state, or if it is unresponsive and has left the ring.
    """
    replies = session.records.probe_replicas(birth.members)
    silent = [member for member in birth.members if member not in replies]
    in_ring = {member.address for member in session.members()} if silent else set()
    return tuple(
        member
        for member in birth.members
        if (member not in replies and member.address not in in_ring)
        or replies.get(member, member) not in (member, None)
    )


def _has_master(poller: JobPoller, hold_s: float) -> bool:
    try:
        return poller.status(hold_s=hold_s, begun=False).epoch > 0
    except ClusterError as error:
        # The nodes that should know the job are unreachable, or have not received it yet.
        log.info("the job has not been accepted yet: %s", error)
        return False


def _is_written(session: Session, record: Record) -> bool:
    try:
        state = session.records.read(record, within_s=READ_S_MAX)
    except ClusterError as error:
        log.info("the job has not been accepted yet: %s", error)
        return False
    return state.deleted or state.version > 0


def _format_addresses(members: tuple[Replica, ...]) -> str:
    return ", ".join(str(member.address) for member in members)
