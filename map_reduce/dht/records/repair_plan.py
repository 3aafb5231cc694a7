"""Decides when a record's lost members are replaced, and by which replicas.

A record has no leader. Each current member regularly checks whether another member is gone, and
replaces it by :meth:`Proposer.reconfigure`: identity write, joint configuration, final one. Several
members can do this at once without harm, but they waste each other's time. So they take turns: the
first member that is not gone starts, and the next one follows later if work remains. Each waits for
a random part of its turn. A member also finishes a change that another one left half done.

A replica counts as **gone** (:class:`ReplicaTracker`) if

- another replica has started at its address and answers there: the old one's memory is lost;
- or for ``gone_after_s``, it has not been in the ring, or its node has answered that it keeps no
  records.

This is a guess, as always between computers. A wrong one costs a needless replacement: the replica
is then a former member with old knowledge, which is harmless.

Without new candidates, gone members stay, and count again if they return. A record shrinks only if
the ring expects no node back: a member that never returns only makes the majority harder to reach.
It grows up to ``members_max`` as soon as there are nodes, so a record created on a ring of one
survives its first node. It grows and shrinks to odd numbers: four members tolerate no more losses
than three, and cost one more request.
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
        now_s: monotonic seconds.
        pause_s_max: after a longer time between two rounds, this node itself was stopped, so the
            absence of other replicas is counted from the new round on.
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
        self._round_began_s = now_s()
        self._identities: dict[Address, int] = {}
        self._unseen_since_s: dict[Address, float] = {}
        self._away: set[Replica] = set()  # replicas that answer at another address than their first

    def begin_round(self) -> None:
        """Begin a round of observations."""
        now_s = self._now_s()
        if now_s - self._round_began_s > self._pause_s_max:
            self._unseen_since_s.clear()
        self._round_began_s = now_s

    def saw(self, replica: Replica, *, away: bool = False) -> None:
        """The replica answered as itself; ``away``: at another address than its first."""
        if away:
            self._away.add(replica)
            return
        self._identities[replica.address] = replica.identity
        self._unseen_since_s.pop(replica.address, None)

    def missed(self, address: Address) -> None:
        """The replica is not at its address, or keeps no records."""
        self._away = {replica for replica in self._away if replica.address != address}
        self._unseen_since_s.setdefault(address, self._now_s())

    def keep(self, addresses: Iterable[Address]) -> None:
        """Forget all other addresses."""
        kept = set(addresses)
        self._away = {replica for replica in self._away if replica.address in kept}
        for address in self._identities.keys() - kept:
            del self._identities[address]
        for address in self._unseen_since_s.keys() - kept:
            del self._unseen_since_s[address]

    def gone(self, replica: Replica) -> bool:
        """Whether to replace the replica."""
        if replica in self._away:
            return False
        if self._identities.get(replica.address, replica.identity) != replica.identity:
            return True
        since_s = self._unseen_since_s.get(replica.address)
        return since_s is not None and self._now_s() - since_s >= self._gone_after_s


class _Turn(msgspec.Struct):
    """The time at which this node tries to change the members of a record."""

    epoch: int
    due_s: float
    failures: int = 0


class ReconfigurationPlanner:
    """Decides which members a record should have, and when this node makes the change.

    Args:
        me: this node's replica.
        now_s: monotonic seconds.
        draw: a random number, evenly from 0 to 1.
        members_max: how many members a record should have.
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
        self._turns: dict[str, _Turn] = {}

    def needed(self, held: Held, gone: Callable[[Replica], bool], nodes: int) -> bool:
        """Whether a change can be due, in a ring of ``nodes`` nodes."""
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
        """The members that the record should get; None if this node has nothing to do yet.

        Args:
            candidates: live replicas, the preferred ones first.
            whole_ring: the number of nodes in the ring; None if it expects more.
        """
        state = held.state
        assert state is not None
        last = state.configs[-1]
        lost = [replica for replica in last if gone(replica)]
        target = next_config(last, lost, candidates, self._members_max)
        present = [replica for replica in target if replica not in lost]
        if lost and len(present) == whole_ring:  # so no further candidate exists
            target = tuple(present[: round_down_to_odd(len(present))])
        elif len(target) > len(last):
            target = target[: max(len(last), round_down_to_odd(len(target)))]
        if len(state.configs) == 1 and set(target) == set(last):
            self._turns.pop(held.name, None)
            return None
        turn = self._turns.get(held.name)
        if turn is None or turn.epoch != state.epoch:  # first seen, or another member changes it
            wait_s = self._turn_s * (self._rank(state, gone) + self._draw())
            turn = self._turns[held.name] = _Turn(state.epoch, self._now_s() + wait_s)
        return target if self._now_s() >= turn.due_s else None

    def moved(self, name: str) -> None:
        """The record has its new members."""
        self._turns.pop(name, None)

    def failed(self, name: str) -> None:
        """The change failed: try again later, with growing pauses."""
        turn = self._turns.get(name)
        if turn is not None:
            turn.failures += 1
            wait_s = min(self._turn_s * 2.0 ** min(turn.failures, 20), RETRY_S_MAX)
            turn.due_s = self._now_s() + wait_s * (0.5 + self._draw())

    def _rank(self, state: RecordState, gone: Callable[[Replica], bool]) -> int:
        """How many present members come before this one."""
        present = [replica for replica in distinct_members(state.configs) if not gone(replica)]
        return present.index(self._me) if self._me in present else len(present)
