"""Stores the journals in which attempts log the outcomes of their calls.

Journals are temporary blocks of their job, so they survive the loss of a node. If the job has a
cache, their successful calls are also stored there. See ``docs/internals/calls.md``.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from pathlib import Path

from map_reduce.cache.store import CacheStore, EntryOwner
from map_reduce.dht.blocks.service import RingBlocks
from map_reduce.errors import MapReduceError
from map_reduce.execution.calls.journal import close_journal
from map_reduce.messages import AttemptId, BlockRef, CallWork, MapWork, names
from map_reduce.messages.base import NOT_DECODABLE
from map_reduce.messages.entry_names import journal_records
from map_reduce.messages.local_files import OPEN_JOURNAL_FILE
from map_reduce.scheduling.runner.stage_call_cache import StageCallResults
from map_reduce.system.files import discard_file

log = logging.getLogger(__name__)


class CallJournals:
    """Stores and fetches call journals for one node.

    Losing a journal is harmless, except that its calls are repeated.

    Args:
        list_blocks: returns the blocks in the ring whose names start with a given prefix.
        scratch: a temporary folder for files that are about to be added to the cache.
    """

    def __init__(
        self,
        blocks: RingBlocks,
        list_blocks: Callable[[str], Iterable[BlockRef]],
        cache: CacheStore,
        scratch: Path,
    ) -> None:
        self._blocks = blocks
        self._list_blocks = list_blocks
        self._cache = cache
        self._scratch = scratch

    def open_call_results(self, job_id: str, calls: CallWork) -> StageCallResults:
        """Open the cached call results of a stage. The results are read later, on demand."""
        owner = EntryOwner(job_id, calls.label)
        return StageCallResults(self._cache, calls.limits.cache_key, owner, self._scratch)

    def put(
        self,
        attempt: AttemptId,
        answers: StageCallResults | None,
        is_wanted: Callable[[], bool],
        name: str,
        path: Path,
    ) -> None:
        """Store a journal, and delete its file.

        If the attempt has been stopped, the journal only goes to the cache, because the job has
        probably finished and nodes would reject its blocks.
        """
        if name == OPEN_JOURNAL_FILE and not (name := _close(path)):
            discard_file(path)
            return
        # Write to the cache first, because storing a block can stall while the ring shuts down.
        if answers is not None:
            answers.add_journal(path)
        try:
            digest = self._blocks.digest_of_file(path)
            ref = BlockRef(names.journals(attempt) + name, path.stat().st_size, digest)
            if is_wanted():
                self._blocks.put_file(ref, path)
        except (MapReduceError, OSError) as error:
            log.info("cannot store a call journal of %s: %s", attempt, error)
        discard_file(path)

    def fetch(self, attempt: AttemptId, work: MapWork, folder: Path) -> tuple[Path, ...]:
        """Fetch the journals of earlier attempts that overlap this attempt's records."""
        paths = []
        for ref in {ref.name: ref for ref in self._list_blocks(names.journals(attempt))}.values():
            name = ref.name.rpartition("/")[2]
            first, last = journal_records(name)
            if last > work.first and (work.last is None or first < work.last):
                try:
                    paths.append(self._blocks.fetch(ref, folder / name))
                except MapReduceError as error:
                    log.info("the journal %s cannot be read: %s", ref.name, error)
        return tuple(paths)


def _close(path: Path) -> str:
    try:
        return close_journal(path)
    except (OSError, *NOT_DECODABLE) as error:
        log.info("the open journal of a stopped attempt cannot be read: %s", error)
        return ""
