"""Asks nodes which attempts and outputs they have for a job.

A master does this when it takes over a job. It also queries nodes that join later, because they may
have restarted with map outputs on their disks.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

from map_reduce.dht.transport.effects import AskAll
from map_reduce.messages import (
    AdoptJob,
    GetRestoredWork,
    JobAdopted,
    Message,
    OutputKey,
    RestoredWork,
)
from map_reduce.messages.identifiers import Member
from map_reduce.scheduling.effects import Steps, to_bitmap
from map_reduce.scheduling.jobs.events import (
    Event,
    LedgerContents,
    NodesKnown,
    TakenOver,
    WorkRestored,
)
from map_reduce.scheduling.master.context import MasterContext
from map_reduce.scheduling.master.journal import Journal

ADOPTION_TIMEOUT_S = 0.5
"""Time that a new master waits for the nodes' responses. It is extended if this node is lagging.

Late responses are ignored, so the attempts on those nodes run again.
"""

FAILED_QUERIES_MAX = 10
"""Number of failed queries after which a master stops asking a node for its restored work."""


def collect_holdings(
    context: MasterContext, journal: Journal, written: LedgerContents
) -> Steps[TakenOver]:
    """Query all nodes concurrently for their attempts and outputs of a job.

    Return the result as the first event for the new master's scheduler.
    """
    nodes = context.nodes()
    outputs: dict[Member, list[OutputKey]] = {}
    for win in written.maps:
        key = OutputKey(win.task, win.number, win.epoch, win.first)
        outputs.setdefault(win.node, []).append(key)
    listed = {node.member for node in nodes}
    # Only map outputs on current nodes are listed as committed. An output that is no longer needed,
    # or that was on a lost node, may have been recomputed without any node knowing.
    useful = [win for win in written.maps if win.node in listed]
    maps = to_bitmap(win.task for win in useful if not win.first)
    parts = tuple((win.task, win.first) for win in useful if win.first)
    finals = to_bitmap(won.task for won in written.finals)
    master = context.me.member.address
    messages = {
        node.member: AdoptJob(
            journal.job_id,
            journal.epoch,
            master,
            maps,
            finals,
            tuple(outputs.get(node.member, ())),
            parts,
            journal.stage,
        )
        for node in nodes
    }
    replies: dict[Member, Message] = yield AskAll(
        messages, ADOPTION_TIMEOUT_S + context.me.allowance_s
    )
    holdings = {node: reply for node, reply in replies.items() if isinstance(reply, JobAdopted)}
    return TakenOver(nodes, written, holdings)


class RestoredWorkSearch:
    """Queries new nodes for the work that they have kept from before a restart.

    Each node is queried until it gives one complete response, or fails to respond
    ``FAILED_QUERIES_MAX`` times. Nodes that were present when the job started have no such work,
    and are skipped. Thread-safe.

    Args:
        first: the master's first event.
        on_event: called with a ``WorkRestored`` event for each response that lists any work.
    """

    def __init__(self, job_id: str, first: Event, on_event: Callable[[Event], object]) -> None:
        self._job_id = job_id
        self._on_event = on_event
        self._lock = threading.Lock()
        self._is_querying = False
        self._listed: set[Member] = set()
        # This maps each node that still has to be queried to its number of failed queries.
        self._failed_queries: dict[Member, int] = {}
        if isinstance(first, NodesKnown):
            self._listed = {node.member for node in first.nodes}
        elif isinstance(first, TakenOver):
            self._listed = {at for at, has in first.holdings.items() if has.restored.is_complete}
            self.update_nodes(NodesKnown(first.nodes))

    def update_nodes(self, event: NodesKnown) -> None:
        members = [node.member for node in event.nodes]
        with self._lock:
            self._failed_queries = {
                member: self._failed_queries.get(member, 0)
                for member in members
                if member in self._failed_queries or member not in self._listed
            }
            self._listed = set(members)

    def next_round(self, stage: int) -> Steps[None] | None:
        """Return the steps that query the remaining nodes.

        Return None if no nodes remain, or if the previous round is still running.
        """
        with self._lock:
            if self._is_querying or not self._failed_queries:
                return None
            self._is_querying = True
            return self._query(list(self._failed_queries), stage)

    def _query(self, members: list[Member], stage: int) -> Steps[None]:
        request = GetRestoredWork(self._job_id, stage)
        replies = yield AskAll(dict.fromkeys(members, request), ADOPTION_TIMEOUT_S)
        responses = {at: reply for at, reply in replies.items() if isinstance(reply, RestoredWork)}
        with self._lock:
            self._is_querying = False
            for member in self._failed_queries.keys() & members:
                work = responses.get(member)
                self._failed_queries[member] += work is None
                if self._failed_queries[member] >= FAILED_QUERIES_MAX or (
                    work and work.is_complete
                ):
                    del self._failed_queries[member]
        for member, work in responses.items():
            if work.outputs or work.begun:
                self._on_event(WorkRestored(member, stage, work))
