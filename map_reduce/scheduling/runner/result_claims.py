"""Ensures that a stored result serves at most one item of a job.

Equal items are often samples of a random function, so they must not share a result. On a ring, the
job's *registry* assigns each chunk of results to the first node that needs it. That *owner* grants
the chunk's results. Neighbouring items have neighbouring results, so most claims stay on one node.

If the registry or an owner fails, the results that it has not granted are computed again.
"""

from __future__ import annotations

import logging
import threading
from collections import defaultdict

from map_reduce.dht.transport.effects import Ask
from map_reduce.errors import MapReduceError
from map_reduce.messages import AttemptId, Done, Message, Rejected
from map_reduce.messages.identifiers import Member
from map_reduce.messages.item_cache import CHUNK_BITS
from map_reduce.messages.orders import ClaimResult, FindResultOwner, ResultOwner
from map_reduce.scheduling.effects import Steps

log = logging.getLogger(__name__)

TRIES = 3
"""Number of failed requests in a row after which a node counts as failed for the whole job."""


class IdSet:
    """A set of result ids, which needs about one bit for each id of a chunk."""

    def __init__(self) -> None:
        self._masks: dict[int, int] = {}

    def __contains__(self, result_id: int) -> bool:
        chunk, bit = divmod(result_id, 1 << CHUNK_BITS)
        return bool(self._masks.get(chunk, 0) >> bit & 1)

    def add(self, result_id: int) -> None:
        chunk, bit = divmod(result_id, 1 << CHUNK_BITS)
        self._masks[chunk] = self._masks.get(chunk, 0) | 1 << bit


class ResultClaims:
    """One node's part of a job's claims. Thread-safe."""

    def __init__(self, me: Member) -> None:
        self._me = me
        self._lock = threading.Lock()
        self._granted = IdSet()
        self._by_task: defaultdict[object, IdSet] = defaultdict(IdSet)
        self._by_attempt: defaultdict[AttemptId, IdSet] = defaultdict(IdSet)
        # The registry has all owners, and any other node has those that it has requested.
        self._owners: dict[int, Member] = {}
        self._failed: set[Member] = set()

    def claim(self, registry: Member, attempt: AttemptId, result_id: int) -> Steps[bool]:
        """Return whether an attempt on this node can use a result for one item."""
        chunk = result_id >> CHUNK_BITS
        if registry == self._me:
            self._owners.setdefault(chunk, self._me)
        elif chunk not in self._owners:
            request = FindResultOwner(attempt.job_id, registry, chunk, self._me)
            found = yield from self._ask(registry, request)
            if not isinstance(found, ResultOwner):
                return False
            self._owners[chunk] = found.owner
        if (owner := self._owners[chunk]) == self._me:
            return self._grant(attempt, result_id)
        claim = ClaimResult(attempt.job_id, owner, attempt, result_id)
        return isinstance((yield from self._ask(owner, claim)), Done)

    def handle(self, request: FindResultOwner | ClaimResult) -> Message:
        """Respond to another node."""
        if request.receiver != self._me:
            return Rejected("the node has restarted, and has lost its claims")
        if isinstance(request, FindResultOwner):
            return ResultOwner(self._owners.setdefault(request.chunk, request.sender))
        if self._grant(request.attempt, request.result_id):
            return Done()
        return Rejected("another item has the result")

    def _grant(self, attempt: AttemptId, result_id: int) -> bool:
        with self._lock:
            of_task = self._by_task[attempt.stage, attempt.phase, attempt.task, attempt.first]
            of_attempt = self._by_attempt[attempt]
            # Only one attempt at a task counts, so a retry can use the same results again.
            is_retry = result_id in of_task and result_id not in of_attempt
            if result_id in self._granted and not is_retry:
                return False
            for ids in self._granted, of_task, of_attempt:
                ids.add(result_id)
            return True

    def _ask(self, node: Member, request: Message) -> Steps[Message | None]:
        """Send a request, unless the node has failed. Each timeout would delay one item."""
        if node in self._failed:
            return None
        for _ in range(TRIES):
            try:
                response: Message = yield Ask(node, request)
            except MapReduceError as error:
                log.info("%s cannot grant cached results: %s", node, error)
            else:
                return response
        self._failed.add(node)
        return None
