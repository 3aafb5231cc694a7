"""Decides when a record's lost members are replaced, and which replicas replace them.

A record has no leader. Each current member regularly checks whether another member is gone, and
replaces it with :meth:`Proposer.reconfigure`, which performs an identity write, and then writes the
joint and the final configuration. Concurrent attempts are safe but waste time, so members take
turns. The first member that is not gone starts, and the next one follows later if work remains.
Each member also waits for a random fraction of its turn. A member completes any change that another
member left unfinished.

A replica counts as **gone** (:class:`ReplicaTracker`) if either of the following holds:

- a different replica responds at its address, which means that the old replica's state is lost;
- for ``gone_after_s``, its node has been absent from the ring or has reported storing no records.

Like all failure detection, this is a guess. A wrong guess only costs a needless replacement. The
replica then becomes a former member with stale state, which is harmless.

If there are no new candidates, gone members stay in the configuration, and count again if they
return. A configuration shrinks only if the ring expects no node to return, because a member that
never returns only makes a majority harder to reach. It grows up to ``members_max`` as soon as nodes
are available, so a record that was created in a one-node ring can outlive that node. It grows and
shrinks to odd sizes, because four members tolerate no more failures than three, and cost one more
request.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

import msgspec

from map_reduce.dht.records.health import round_down_to_odd
from map_reduce.dht.records.paxos import Held
from map_reduce.dht.records.quorums import distinct_members, next_config
from map_reduce.messages.identifiers import Address
from map_reduce.messages.records import Config, RecordState, Replica
from map_reduce.messages.timeouts import RECORD_MOVE_AFTER_S, RECORD_PAUSE_S_MAX

TURN_S = 5.0
RETRY_S_MAX = 300.0


class ReplicaTracker:
    """Tracks which of the replicas that share records with this node are gone.

    Args:
        now_s: returns the monotonic time in seconds.
        pause_s_max: a longer gap between rounds means that this node itself was suspended. The
            absence of other replicas is then measured from the new round.
    """

    def __init__(
        self,
        now_s: Callable[[], float],
        *,
        gone_after_s: float = RECORD_MOVE_AFTER_S,
        pause_s_max: float = RECORD_PAUSE_S_MAX,
    ) -> None:
        self._now_s = now_s
        self._gone_after_s = gone_after_s
        self._pause_s_max = pause_s_max
        self._round_started_s = now_s()
        self._identities: dict[Address, int] = {}
        self._unseen_since_s: dict[Address, float] = {}
        # Replicas that respond at a different address than their recorded one.
        self._away: set[Replica] = set()

    def start_round(self) -> None:
        """Start a round of probes, resetting the absence timers if this node was suspended."""
        now_s = self._now_s()
        if now_s - self._round_started_s > self._pause_s_max:
            self._unseen_since_s.clear()
        self._round_started_s = now_s

    def record_response(self, replica: Replica, *, away: bool = False) -> None:
        """Record a replica's response. ``away`` means that it came from a different address."""
        if away:
            self._away.add(replica)
            return
        self._identities[replica.address] = replica.identity
        self._unseen_since_s.pop(replica.address, None)

    def record_absence(self, address: Address) -> None:
        """Record that the replica at this address is absent or stores no records."""
        self._away = {replica for replica in self._away if replica.address != address}
        self._unseen_since_s.setdefault(address, self._now_s())

    def keep(self, addresses: Iterable[Address]) -> None:
        """Stop tracking all addresses except the given ones."""
        kept = set(addresses)
        self._away = {replica for replica in self._away if replica.address in kept}
        for address in self._identities.keys() - kept:
            del self._identities[address]
        for address in self._unseen_since_s.keys() - kept:
            del self._unseen_since_s[address]

    def gone(self, replica: Replica) -> bool:
        """Return whether the replica is considered lost, and should be replaced."""
        if replica in self._away:
            return False
        if self._identities.get(replica.address, replica.identity) != replica.identity:
            return True
        since_s = self._unseen_since_s.get(replica.address)
        return since_s is not None and self._now_s() - since_s >= self._gone_after_s


class _ScheduledAttempt(msgspec.Struct):
    """The scheduled time of this node's next attempt to change a record's members."""

    epoch: int
    due_s: float
    failures: int = 0


class ReconfigurationPlanner:
    """Decides which members a record should have, and when this node attempts the change.

    Args:
        me: this node's replica.
        now_s: returns the monotonic time in seconds.
        draw: returns a uniform random number between 0 and 1.
        members_max: the number of members that a record should have.
    """

    def __init__(
        self,
        me: Replica,
        now_s: Callable[[], float],
        draw: Callable[[], float],
        *,
        members_max: int,
        turn_s: float = TURN_S,
    ) -> None:
        self._me = me
        self._now_s = now_s
        self._draw = draw
        self._members_max = members_max
        self._turn_s = turn_s
        self._turns: dict[str, _ScheduledAttempt] = {}

    def may_need_change(self, held: Held, gone: Callable[[Replica], bool], nodes: int) -> bool:
        """Return whether the record might need different members in a ring of ``nodes`` nodes."""
        state = held.state
        if state is None or self._me not in distinct_members(state.configs):
            return False
        wanted = round_down_to_odd(min(self._members_max, nodes))
        last = state.configs[-1]
        return len(state.configs) == 2 or len(last) < wanted or any(map(gone, last))

    def wanted(
        self,
        held: Held,
        gone: Callable[[Replica], bool],
        candidates: Sequence[Replica],
        whole_ring: int | None = None,
    ) -> Config | None:
        """Return the record's new members, or None if this node has nothing to do yet.

        Args:
            candidates: live replicas, in order of preference.
            whole_ring: the number of nodes in the ring, or None if more nodes are expected.
        """
        state = held.state
        assert state is not None
        last = state.configs[-1]
        lost = [replica for replica in last if gone(replica)]
        target = next_config(last, lost, candidates, self._members_max)
        present = [replica for replica in target if replica not in lost]
        # If all nodes of the ring are already members, lost members cannot be replaced. Reduce the
        # number of members instead.
        if lost and len(present) == whole_ring:
            target = tuple(present[: round_down_to_odd(len(present))])
        elif len(target) > len(last):
            target = target[: max(len(last), round_down_to_odd(len(target)))]
        if len(state.configs) == 1 and set(target) == set(last):
            self._turns.pop(held.name, None)
            return None
        turn = self._turns.get(held.name)
        # Schedule a new attempt if none is scheduled, or if another member has started
        # reconfiguring the record.
        if turn is None or turn.epoch != state.epoch:
            wait_s = self._turn_s * (self._rank(state, gone) + self._draw())
            turn = self._turns[held.name] = _ScheduledAttempt(state.epoch, self._now_s() + wait_s)
        return target if self._now_s() >= turn.due_s else None

    def record_success(self, name: str) -> None:
        """Clear the scheduled turn of a record whose members were changed successfully."""
        self._turns.pop(name, None)

    def failed(self, name: str) -> None:
        """Schedule a retry of a failed reconfiguration, with exponential backoff and jitter."""
        turn = self._turns.get(name)
        if turn is not None:
            turn.failures += 1
            wait_s = min(self._turn_s * 2.0 ** min(turn.failures, 20), RETRY_S_MAX)
            turn.due_s = self._now_s() + wait_s * (0.5 + self._draw())

    def _rank(self, state: RecordState, gone: Callable[[Replica], bool]) -> int:
        """Return how many live members precede this replica in the record's member list."""
        present = [replica for replica in distinct_members(state.configs) if not gone(replica)]
        return present.index(self._me) if self._me in present else len(present)
