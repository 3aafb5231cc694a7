"""Executes the effects of steps (``scheduling/effects.py``) with the threads and transport of a
node."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from map_reduce.dht.blocks.service import RingBlocks
from map_reduce.dht.records.effects import execute_record_effect
from map_reduce.dht.records.parallel import ParallelRequester
from map_reduce.dht.records.service import Records
from map_reduce.dht.transport.effects import Ask, AskAll
from map_reduce.dht.transport.peers import Peers, perform
from map_reduce.dht.transport.threads import DaemonThreadPool
from map_reduce.scheduling.effects import (
    AcquireLock,
    FetchBlock,
    PutFile,
    StepEffect,
    Steps,
    StoreBlock,
    ThreadGroup,
)

T = TypeVar("T")

THREADS_MAX = {
    ThreadGroup.MASTERS: 1000,
    ThreadGroup.EVENTS: 8,
    ThreadGroup.SENDERS: 8,
    ThreadGroup.WRITERS: 16,
    ThreadGroup.FETCHERS: 8,
    ThreadGroup.STORERS: 8,
    ThreadGroup.CHECKERS: 2,
}
"""Threads of each group. A master whose record cannot be reached keeps its thread until it can."""


class ThreadDriver:
    """Runs steps in threads. Safe to use from many threads.

    Args:
        parallel: asks all nodes at once, for masters only. Closed with this object.
    """

    def __init__(
        self,
        peers: Peers,
        records: Records,
        blocks: RingBlocks,
        parallel: ParallelRequester | None = None,
    ) -> None:
        self._peers = peers
        self._records = records
        self._blocks = blocks
        self._parallel = parallel
        self._groups = {
            group: DaemonThreadPool(f"map-reduce-{group.value}", threads_max=threads_max)
            for group, threads_max in THREADS_MAX.items()
        }

    def start(self, group: ThreadGroup, steps: Steps[None]) -> None:
        """Run steps soon, in a thread of the group. After :meth:`close` they are dropped."""
        self._groups[group].run(partial(self.finish, steps))

    def finish(self, steps: Steps[T]) -> T:
        """Run steps in this thread. Raises what they raise."""
        return perform(steps, self._execute)

    def _execute(self, effect: StepEffect) -> Any:
        match effect:
            case AcquireLock(lock):
                return lock.acquire()
            case FetchBlock(ref):
                return self._blocks.get(ref)
            case StoreBlock(name, data):
                return self._blocks.put(name, data)
            case PutFile(ref, path):
                return self._blocks.put_file(ref, Path(path))
            case Ask():
                return self._peers.ask(effect)
            case AskAll(messages, timeout_s, enough):
                assert self._parallel is not None, "only masters ask all nodes at once"
                assert timeout_s is not None, "masters say how long they wait"
                return self._parallel.ask(messages, timeout_s, enough)
            case _:
                return execute_record_effect(self._records, effect)

    def close(self) -> None:
        """Drop waiting steps, and return when the running ones have ended."""
        for threads in self._groups.values():
            threads.close()
        if self._parallel is not None:
            self._parallel.close()
