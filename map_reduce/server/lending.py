"""Creates the node components that loops need. A script that only runs loops needs no others."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from map_reduce.messages.calls import CallWork
from map_reduce.messages.history import PastJob
from map_reduce.scheduling.history.store import History
from map_reduce.scheduling.loops.lender import Lender, LenderHooks
from map_reduce.scheduling.master.change_notifier import ChangeListeners
from map_reduce.scheduling.runner.task_output import PrintedLines
from map_reduce.scheduling.runner.work_totals import WorkCounter
from map_reduce.server.configs import NodeConfig
from map_reduce.server.worker_pool import NodeWorkers
from map_reduce.system.machine import find_gpus
from map_reduce.util.scratch import ScratchFolder
from map_reduce.util.user_folders import history_folder

if TYPE_CHECKING:
    from map_reduce.cache.call_results.reader import CallResultReader
    from map_reduce.cache.call_results.writer import CallResultWriter
    from map_reduce.cache.store import CacheStore


class LendingParts(NamedTuple):
    """A node's lender, together with the components that both loops and jobs use.

    The owner must close ``history``.
    """

    lender: Lender
    history: History
    printed: PrintedLines
    done: WorkCounter
    changes: ChangeListeners


class RingHooks(NamedTuple):
    """The callbacks that loops use on a node in a ring. An embedded node has none.

    Attributes:
        refusal: returns why the node's disk cannot accept data right now, or "" if it can.
        announce: broadcasts a finished loop's id and history entry to all nodes.
        take_kept: see :class:`LenderHooks`.
        confirmed_s: returns the Unix time that a majority of the nodes confirms, or 0.
    """

    refusal: Callable[[], str]
    announce: Callable[[str, bytes], None]
    take_kept: Callable[[str, Path], bool] | None
    confirmed_s: Callable[[], float]


def open_lending(
    config: NodeConfig,
    workers: NodeWorkers,
    changes: ChangeListeners,
    ring: RingHooks | None,
    get_cache: Callable[[], CacheStore],
) -> LendingParts:
    """Create a node's lender and the components it uses. ``ring`` is None for an embedded node."""
    history = _open_history(config, workers.scratch, ring)
    printed = PrintedLines()
    done = WorkCounter()

    def record_end(job: PastJob, notifies_others: bool) -> None:
        line = history.record(job)
        done.job_ended(job.progress.phase)
        if ring is not None and notifies_others:
            ring.announce(job.job_id, line)

    def open_writer(job_id: str, calls: CallWork) -> CallResultWriter:
        # Import the cache modules lazily, because few loops use the cache.
        from map_reduce.cache.call_results.writer import CallResultWriter
        from map_reduce.cache.store import EntryOwner

        owner = EntryOwner(job_id, calls.label)
        return CallResultWriter(get_cache(), calls.limits.cache_key, owner, workers.scratch.path)

    def open_reader(key: str) -> CallResultReader:
        from map_reduce.cache.call_results.reader import CallResultReader

        return CallResultReader(get_cache(), key)

    # An embedded node never rejects data, so use str as a callback that always returns "".
    refusal = str if ring is None else ring.refusal
    hooks = LenderHooks(
        changes.notify,
        refusal,
        printed.add,
        done.attempt_ended,
        record_end,
        open_writer,
        open_reader,
        None if ring is None else ring.take_kept,
        printed.has_unseen_lines,
    )
    gpus = len(find_gpus(config.gpus))
    folder = workers.scratch.path / "fetched"
    return LendingParts(Lender(workers.pool, gpus, folder, hooks), history, printed, done, changes)


def _open_history(config: NodeConfig, scratch: ScratchFolder, ring: RingHooks | None) -> History:
    """Open the node's job history. By default, an embedded node uses the user's own history."""
    alone = ring is None
    if config.data_folder is not None:
        folder = config.data_folder / "history"
    else:
        folder = history_folder() if alone else scratch.path / "history"
    return History(
        folder,
        jobs_max=config.history_jobs_max,
        days_max=config.history_days_max,
        later=alone,
        wall_s=time.time if ring is None else ring.confirmed_s,
    )
