"""Executes the effects of a simulated node's procedures in virtual time.

The effects are defined in ``scheduling/effects.py`` and ``dht/records/effects.py``.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any, Protocol, TypeVar

from map_reduce.dht.records.effects import (
    ChangeRecord,
    FindOwners,
    FindReplicas,
    FindSilentMembers,
    ForgetRecord,
    MoveRecord,
    ProbeReplicas,
    ReadRecord,
    RecordSteps,
)
from map_reduce.dht.records.paxos import BackOff, Proposer, RecordProcedure
from map_reduce.dht.transport import Ask, translate_effects
from map_reduce.dht.transport.effects import AskAll, Sleep
from map_reduce.messages import BlockRef
from map_reduce.messages.identifiers import Identifier, Member
from map_reduce.messages.records import GetRecord, GetReplica, LastAccepted, ReplicaInfo
from map_reduce.scheduling.effects import (
    AcquireLock,
    FetchBlock,
    PutFile,
    StepEffect,
    Steps,
    StoreBlock,
    ThreadGroup,
)
from map_reduce.testing.virtual_cluster.world import TIMEOUT_S, Host, RandomStream, VirtualProcess

T = TypeVar("T")

LOCK_POLL_S = 0.001
"""Polling interval for a lock that another simulated process holds."""

BACK_OFF_US = 5_000
BACK_OFF_US_MAX = 500_000


class RingServices(Protocol):
    """The ring operations that a driver needs: owner lookup and block storage."""

    def owners(self, place: Identifier) -> VirtualProcess[tuple[Member, ...]]: ...

    def fetch_block(self, ref: BlockRef) -> VirtualProcess[bytes]: ...

    def store_block(self, name: str, data: bytes) -> VirtualProcess[BlockRef]: ...


class VirtualDriver:
    """The effect driver of one simulated host. Its processes terminate with the host.

    Args:
        timeout_s: the timeout for each request to replicas.
    """

    def __init__(
        self,
        host: Host,
        proposer: Proposer,
        ring: RingServices,
        draws: RandomStream,
        *,
        timeout_s: float = TIMEOUT_S,
    ) -> None:
        self.proposer = proposer
        self._host = host
        self._ring = ring
        self._draws = draws
        self._timeout_s = timeout_s

    def start(self, group: ThreadGroup, steps: Steps[None]) -> None:
        self._host.world.start_process(self._host, self.carry_out(steps))

    def finish(self, steps: Steps[T]) -> T:
        """Run a procedure to completion synchronously. It must not yield any effect."""
        try:
            effect = next(steps)
        except StopIteration as end:
            result: T = end.value
            return result
        raise AssertionError(f"{effect} would have to wait")

    def close(self) -> None:
        """Do nothing, because simulated processes terminate with their node."""

    def carry_out(self, steps: Steps[T] | RecordSteps[T]) -> VirtualProcess[T]:
        return translate_effects(steps, self._translate)

    def _translate(self, effect: StepEffect) -> VirtualProcess[Any]:
        proposer = self.proposer
        ring = self._ring
        match effect:
            case ChangeRecord(record, change, within_s):
                return (yield from self.settle(proposer.compare_and_set(record, change), within_s))
            case ReadRecord(record, within_s):
                return (yield from self.settle(proposer.read(record), within_s))
            case MoveRecord(record, members, within_s):
                return (yield from self.settle(proposer.reconfigure(record, members), within_s))
            case ForgetRecord(record):
                proposer.forget(record)
            case AcquireLock(lock):
                while not lock.acquire(blocking=False):
                    yield Sleep(LOCK_POLL_S)
            case Ask() | AskAll() | Sleep():
                return (yield effect)
            case FindOwners(place):
                return (yield from ring.owners(place))
            case FetchBlock(ref):
                return (yield from ring.fetch_block(ref))
            case StoreBlock(name, data):
                return (yield from ring.store_block(name, data))
            case PutFile(ref, path):
                yield from ring.store_block(ref.name, Path(path).read_bytes())
                Path(path).unlink()
            case FindSilentMembers(record):
                replicas = proposer.known(record).members
                ask_all = {
                    replica: GetRecord(record.name, replica.identity) for replica in replicas
                }
                replies = yield AskAll(ask_all, self._timeout_s)
                return tuple(
                    replica.address
                    for replica in replicas
                    if not isinstance(replies.get(replica), LastAccepted)
                )
            case FindReplicas(nodes):
                responses = yield AskAll(dict.fromkeys(nodes, GetReplica()), self._timeout_s)
                return {
                    node: reply.replica
                    for node, reply in responses.items()
                    if isinstance(reply, ReplicaInfo)
                }
            case ProbeReplicas(replicas):
                seen = yield AskAll(dict.fromkeys(replicas, GetReplica()), self._timeout_s)
                return {
                    replica: reply.replica if isinstance(reply, ReplicaInfo) else None
                    for replica, reply in seen.items()
                }
        return None

    def settle(
        self, procedure: RecordProcedure[T], within_s: float = float("inf")
    ) -> VirtualProcess[T]:
        """Run a proposer procedure with a deadline.

        As in a real node (``dht/records/service.py``), no requests are sent after the deadline.
        """
        until_s = self._host.world.now_s() + within_s
        return translate_effects(procedure, partial(self._query_replicas, until_s))

    def _query_replicas(
        self, until_s: float, effect: AskAll | BackOff
    ) -> VirtualProcess[dict[Any, Any]]:
        left_s = until_s - self._host.world.now_s()
        if left_s <= 0:
            return {}
        if isinstance(effect, AskAll):
            responses: dict[Any, Any]
            responses = yield effect._replace(timeout_s=min(self._timeout_s, left_s))
            return responses
        delay_us_max = min(BACK_OFF_US << min(effect.attempt, 10), BACK_OFF_US_MAX)
        yield Sleep(min(self._draws.within(0, delay_us_max) / 1_000_000, left_s))
        return {}
