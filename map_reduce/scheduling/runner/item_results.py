"""Finds and stores a job's results by item, for all workers of a node."""

from __future__ import annotations

import logging
import os
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable
from functools import partial
from pathlib import Path

from map_reduce.cache.call_results.file_format import AnswerRow
from map_reduce.cache.call_results.reader import CallResultReader
from map_reduce.cache.call_results.writer import CallResultWriter
from map_reduce.cache.store import CacheStore, EntryOwner
from map_reduce.errors import MapReduceError
from map_reduce.execution.cache.by_item.channel import encode_reply
from map_reduce.execution.calls.lookup_channel import build_reply
from map_reduce.messages import AttemptId, Busy, Done, Message, Rejected
from map_reduce.messages.base import NOT_DECODABLE, msgpack_decoder
from map_reduce.messages.cache import ItemCachePlan
from map_reduce.messages.call_cache import CachedCallResult
from map_reduce.messages.entry_names import REUSED_KEYS_PREFIX, USED_IDS_PREFIX
from map_reduce.messages.identifiers import Member
from map_reduce.messages.item_cache import (
    JOURNAL_FILE,
    RESULTS_FILE,
    RUN_IDS_FILE,
    ItemQuery,
    ItemReply,
    NewResults,
    UseRecord,
)
from map_reduce.messages.orders import ClaimResult, FindResultOwner, StoreItemResults
from map_reduce.scheduling.effects import Driver, Steps, ThreadGroup, as_steps
from map_reduce.scheduling.runner.result_claims import Claim, IdSet, ResultClaims
from map_reduce.scheduling.runner.result_collector import ResultCollector
from map_reduce.system.files import discard_file
from map_reduce.workers.call_channel import ReplyLink
from map_reduce.workers.interface import Assignment

log = logging.getLogger(__name__)

SHARED_RESULTS_MIN = 8
"""Number of results for one item from which lookups remember their position among them."""


PutFile = Callable[[str, Path], object]


class JobItemCaches:
    """The results by item of all jobs that run on a node. Thread-safe.

    Args:
        scratch: a folder for temporary files, which outlasts the jobs.
        is_over: returns whether a job is known to have finished.
        alone: whether the node has no peers, so that a lookup never waits for the network, and
            results are cheap enough to store immediately.
    """

    def __init__(
        self,
        me: Member,
        store: CacheStore,
        scratch: Path,
        driver: Driver,
        is_over: Callable[[str], bool],
        *,
        alone: bool,
    ) -> None:
        self._store = store
        self._scratch = scratch
        self._driver = driver
        self._is_over = is_over
        self._alone = alone
        self._lock = threading.Lock()
        self._claims: defaultdict[str, ResultClaims] = defaultdict(partial(ResultClaims, me))
        self._results: dict[str, ItemResults] = {}

    def serve(self, assignment: Assignment, put_other: PutFile | None) -> PutFile:
        """Answer an attempt's lookups, and return the function that stores its files.

        That function must be called for one file at a time, in the order of their creation.
        """
        attempt = assignment.order.attempt
        plan = assignment.order.rules.item_cache
        assert plan is not None
        with self._lock:
            if attempt.job_id not in self._results:
                self._results[attempt.job_id] = self._open_results(attempt.job_id, plan)
            results = self._results[attempt.job_id]
        link = assignment.replies = ReplyLink()
        # A thread would cost more than a lookup on this machine.
        start = partial(self._driver.start, ThreadGroup.FETCHERS)
        run = self._driver.finish if self._alone else start
        assignment.look_up = lambda request: run(results.look_up(attempt, link, request))

        def put(name: str, path: Path) -> None:
            if name == RUN_IDS_FILE or name.startswith((RESULTS_FILE, JOURNAL_FILE)):
                results.put(name, path)
            elif put_other is None:
                discard_file(path)
            else:
                put_other(name, path)

        return put

    def _open_results(self, job_id: str, plan: ItemCachePlan) -> ItemResults:
        owner = EntryOwner(job_id, plan.label)
        open_writer = partial(CallResultWriter, self._store, owner=owner, scratch=self._scratch)
        open_automatic = partial(open_writer, is_automatic=True)
        collector = ResultCollector(self._driver, open_automatic, is_collecting=not self._alone)
        return ItemResults(owner, plan, self._store, self._claims[job_id], collector, open_writer)

    def store_due_results(self) -> None:
        """Start to store the results that have waited long enough. Call this periodically."""
        for collector in self._list_collectors():
            collector.store_if_due()

    def store_all_results(self, timeout_s: float) -> None:
        """Store the collected results of all jobs, because the node is shutting down."""
        deadline_s = time.monotonic() + timeout_s
        collectors = self._list_collectors()
        for collector in collectors:
            collector.stop_collecting()
        if not all(collector.wait(deadline_s - time.monotonic()) for collector in collectors):
            log.warning("the last results by item were not stored; calls may be repeated")

    def _list_collectors(self) -> list[ResultCollector]:
        with self._lock:
            return [results.collector for results in self._results.values()]

    def handle(self, request: FindResultOwner | ClaimResult | StoreItemResults) -> Message:
        if isinstance(request, StoreItemResults):
            if (results := self._results.get(request.job_id)) is None:
                return Done()
            results.collector.stop_collecting()
            return Done() if results.collector.wait(0) else Busy()
        if self._is_over(request.job_id):
            return Rejected("the job has finished")
        with self._lock:
            claims = self._claims[request.job_id]
        return claims.handle(request)

    def end_job(self, job_id: str) -> None:
        with self._lock:
            self._claims.pop(job_id, None)
            results = self._results.pop(job_id, None)
        if results is not None:
            self._driver.start(ThreadGroup.STORERS, as_steps(results.close))


class ItemResults:
    """The results of a job's functions, by item. Thread-safe."""

    def __init__(
        self,
        owner: EntryOwner,
        plan: ItemCachePlan,
        store: CacheStore,
        claims: ResultClaims,
        collector: ResultCollector,
        open_writer: Callable[[str], CallResultWriter],
    ) -> None:
        self.collector = collector
        self._plan = plan
        self._store = store
        self._claims = claims
        self._owner = owner
        self._run = bytes.fromhex(plan.run)[:8]
        self._readers = {
            one.key: CallResultReader(store, one.key, is_automatic=True) for one in plan.functions
        }
        # A fused step's results are not automatic, so they outlast epochs.
        self._writers = {one.key: open_writer(one.key) for one in plan.functions}
        self._keys_with_paid_use: set[str] = set()
        self._lock = threading.Lock()
        self._has_read_notes = False
        self._in_use: IdSet | None = None
        # For items with many results, the results that no lookup has tried yet.
        self._untried: dict[object, deque[int]] = {}

    def look_up(self, attempt: AttemptId, link: ReplyLink, request: bytes) -> Steps[None]:
        """Send an attempt a result for its item, or the reply that there is none."""
        query = msgpack_decoder(ItemQuery).decode(request)
        if query.keys:
            reader = self._readers[query.key]
            link.reply(build_reply(reader.find, query.keys, reader.has_old_results))
            return
        reply = ItemReply()
        try:
            self._claims.settle(attempt, query.taken, query.declined)
            if query.digest:
                reply = yield from self._find(attempt, query)
        except (MapReduceError, OSError) as error:
            log.info("cannot look up a cached result: %s", error)
        finally:
            # The worker is blocked until it gets a reply.
            link.reply(encode_reply(reply))

    def put(self, name: str, path: Path) -> None:
        """Store or collect the contents of an attempt's file, and delete the file."""
        if name == RUN_IDS_FILE:
            note = USED_IDS_PREFIX + os.urandom(8).hex()
            self._store.put(self._plan.notes_key, note, path, self._owner)
            return
        try:
            if name.startswith(JOURNAL_FILE):
                self._writers[name.split("-")[1]].add_journal(path)
                return
            data = path.read_bytes()
            new = msgpack_decoder(NewResults).decode(data)
        except (OSError, *NOT_DECODABLE) as error:
            log.info("cannot cache the results of slow calls: %s", error)
            return
        finally:
            discard_file(path)
        rows = [self._to_row(digest, result) for digest, result in new.results]
        self.collector.add(new.key, new.tokens, rows, len(data))

    def close(self) -> None:
        """Free the indexes, and store the remaining results."""
        for reader in self._readers.values():
            reader.close()
        for writer in self._writers.values():
            writer.close()
        self.collector.close()

    def _to_row(self, digest: bytes, result: CachedCallResult) -> AnswerRow:
        return AnswerRow(
            digest,
            self._run,
            result.id,
            result.pickled,
            result.counters,
            needs_origin=False,
            token_set=0,
            changes_item=result.changes_item,
            edit=result.edit,
            duration_s=result.duration_s,
            is_recorded=result.is_recorded,
            files=result.files,
            is_shared=result.is_shared,
        )

    def _find(self, attempt: AttemptId, query: ItemQuery) -> Steps[ItemReply]:
        if (in_use := self._get_ids_in_use()) is None:
            return ItemReply()
        reader = self._readers[query.key]
        untried = self._get_untried(attempt, query)
        is_reserved = False
        for _ in range(len(untried)):
            try:
                slot = untried.popleft()
            except IndexError:
                # Another thread has taken the remaining results.
                break
            result_id = reader.get_id(slot)
            if result_id in in_use or self._claims.is_denied(attempt, result_id):
                continue
            if not (rows := reader.read(slot, query.offers_max)):
                continue
            (row, result), *following = rows
            # A result that this run has computed already belongs to another item.
            if row.digest != query.digest or row.origin == self._run:
                continue
            claim = yield from self._claims.claim(self._plan.registry, attempt, row.id)
            if claim is Claim.GRANTED:
                self._record_use(query.key, slot)
                return ItemReply(result, self._offer(attempt, following, in_use))
            if claim is Claim.RESERVED:
                is_reserved = True
                untried.append(slot)
        return ItemReply(is_reserved=is_reserved)

    def _record_use(self, key: str, slot: int) -> None:
        """Mark a key's paid results as used if this is one of them, which delays their eviction."""
        if key not in self._keys_with_paid_use and self._readers[key].is_paid(slot):
            self._keys_with_paid_use.add(key)
            self._store.find([key])

    def _offer(
        self, attempt: AttemptId, rows: list[tuple[AnswerRow, CachedCallResult]], in_use: IdSet
    ) -> list[tuple[bytes, CachedCallResult]]:
        """Reserve the free results among these rows, since items usually keep their order."""
        return [
            (row.digest, result)
            for row, result in rows
            if not (row.needs_origin or row.origin == self._run or row.id in in_use)
            and self._claims.reserve(attempt, row.id)
        ]

    def _get_untried(self, attempt: AttemptId, query: ItemQuery) -> deque[int]:
        """Return an item's results. Equal items continue where the previous one has stopped."""
        is_retry = attempt.number > 0 or attempt.epoch > 1
        group = query.key, query.digest, attempt if is_retry else None
        if (untried := self._untried.get(group)) is not None:
            return untried
        untried = deque(self._readers[query.key].list_slots(query.digest))
        if len(untried) < SHARED_RESULTS_MIN:
            return untried
        return self._untried.setdefault(group, untried)

    def _get_ids_in_use(self) -> IdSet | None:
        with self._lock:
            if not self._has_read_notes:
                self._has_read_notes = True
                self._in_use = self._read_ids_in_use()
            return self._in_use

    def _read_ids_in_use(self) -> IdSet | None:
        """Return the results that are in reused entries, or that the run's earlier jobs have used.

        Returns None if they are unknown, because the script's note is missing.
        """
        store = self._store
        notes = store.find([self._plan.notes_key]).get(self._plan.notes_key, [])
        if not any(note.name.startswith(REUSED_KEYS_PREFIX) for note in notes):
            return None
        in_use = IdSet()
        for note in notes:
            if (data := store.read(note)) is None:
                return None
            for result_id in msgpack_decoder(UseRecord).decode(data).ids:
                in_use.add(result_id)
        return in_use
