"""Executes scheduling effects (``scheduling/effects.py``) with a node's threads and transport."""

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
"""Maximum number of threads in each group.

The limit for masters is high, because a master blocks its thread for as long as its record is
unreachable.
"""


class ThreadDriver:
    """A driver that runs scheduling procedures in threads. Thread-safe.

    Args:
        parallel: sends concurrent requests to many nodes, which only masters do. It is closed with
            the driver.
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
        """Schedule a procedure on a thread of the group. After :meth:`close`, it is discarded."""
        self._groups[group].run(partial(self.finish, steps))

    def finish(self, steps: Steps[T]) -> T:
        """Run a procedure to completion in the calling thread. Its exceptions propagate."""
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
        """Discard the queued procedures, and wait for the running ones to finish."""
        for threads in self._groups.values():
            threads.close()
        if self._parallel is not None:
            self._parallel.close()
