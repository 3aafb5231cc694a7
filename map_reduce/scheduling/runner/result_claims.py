"""Ensures that a stored result serves at most one item of a job.

Equal items are often samples of a random function, so they must not share a result. On a ring, the
job's *registry* assigns each chunk of results to the first node that needs it. That *owner* grants
the chunk's results. Neighbouring items have neighbouring results, so most claims stay on one node.

A request for each item would make the node a bottleneck. So an owner also *reserves* the results
that follow a granted one for the same attempt, which later takes or declines them.

If the registry or an owner fails, the results that it has not granted are computed again.
"""

from __future__ import annotations

import logging
import threading
from collections import defaultdict
from collections.abc import Iterable
from enum import Enum, auto

from map_reduce.dht.transport.effects import Ask
from map_reduce.errors import MapReduceError
from map_reduce.messages import AttemptId, Busy, Done, Message, Rejected
from map_reduce.messages.identifiers import Member
from map_reduce.messages.item_cache import CHUNK_BITS
from map_reduce.messages.orders import ClaimResult, FindResultOwner, ResultOwner
from map_reduce.scheduling.effects import Steps

log = logging.getLogger(__name__)

TRIES = 3
"""Number of failed requests in a row after which a node counts as failed for the whole job."""


class Claim(Enum):
    """The outcome of a claim. A ``RESERVED`` result can become free again."""

    GRANTED = auto()
    RESERVED = auto()
    DENIED = auto()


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
        self._reserved: dict[int, AttemptId] = {}
        # The registry has all owners, and any other node has those that it has requested.
        self._owners: dict[int, Member] = {}
        self._failed: set[Member] = set()

    def claim(self, registry: Member, attempt: AttemptId, result_id: int) -> Steps[Claim]:
        """Claim a result for one item of an attempt on this node."""
        chunk = result_id >> CHUNK_BITS
        if registry == self._me:
            self._owners.setdefault(chunk, self._me)
        elif chunk not in self._owners:
            request = FindResultOwner(attempt.job_id, registry, chunk, self._me)
            found = yield from self._ask(registry, request)
            if not isinstance(found, ResultOwner):
                return Claim.DENIED
            self._owners[chunk] = found.owner
        if (owner := self._owners[chunk]) == self._me:
            return self._grant(attempt, result_id)
        claim = ClaimResult(attempt.job_id, owner, attempt, result_id)
        response = yield from self._ask(owner, claim)
        if isinstance(response, Done):
            return Claim.GRANTED
        return Claim.RESERVED if isinstance(response, Busy) else Claim.DENIED

    def is_denied(self, attempt: AttemptId, result_id: int) -> bool:
        """Return True if this node knows that a claim would fail."""
        if self._reserved.get(result_id) == attempt or result_id in self._by_attempt[attempt]:
            return True
        # Only one attempt at a task counts, so a retry can use the same results again.
        return result_id in self._granted and result_id not in self._by_task[_get_task(attempt)]

    def reserve(self, attempt: AttemptId, result_id: int) -> bool:
        """Reserve a result if it is free, and if this node is known to own it."""
        with self._lock:
            is_own = self._owners.get(result_id >> CHUNK_BITS) == self._me
            if not is_own or result_id in self._granted or result_id in self._reserved:
                return False
            self._reserved[result_id] = attempt
            return True

    def settle(self, attempt: AttemptId, taken: Iterable[int], declined: Iterable[int]) -> None:
        """Grant or free the results that are reserved for an attempt."""
        with self._lock:
            for result_id in taken:
                self._add(attempt, result_id)
                self._reserved.pop(result_id, None)
            for result_id in declined:
                self._reserved.pop(result_id, None)

    def handle(self, request: FindResultOwner | ClaimResult) -> Message:
        """Respond to another node."""
        if request.receiver != self._me:
            return Rejected("the node has restarted, and has lost its claims")
        if isinstance(request, FindResultOwner):
            return ResultOwner(self._owners.setdefault(request.chunk, request.sender))
        claim = self._grant(request.attempt, request.result_id)
        if claim is Claim.GRANTED:
            return Done()
        return Busy() if claim is Claim.RESERVED else Rejected("another item has the result")

    def _grant(self, attempt: AttemptId, result_id: int) -> Claim:
        with self._lock:
            if self.is_denied(attempt, result_id):
                return Claim.DENIED
            holder = self._reserved.get(result_id)
            if holder is not None and _get_task(holder) != _get_task(attempt):
                return Claim.RESERVED
            self._add(attempt, result_id)
            return Claim.GRANTED

    def _add(self, attempt: AttemptId, result_id: int) -> None:
        for ids in self._granted, self._by_task[_get_task(attempt)], self._by_attempt[attempt]:
            ids.add(result_id)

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


def _get_task(attempt: AttemptId) -> object:
    return attempt.stage, attempt.phase, attempt.task, attempt.first
