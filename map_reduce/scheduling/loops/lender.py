"""Lends the workers of a node to loops.

The node does no scheduling for a loop. It passes the script's attempts to its pool, where they
share the slots with the attempts of jobs, and buffers their events until the script fetches them.
Data that is too large for a message in either direction is passed in files.

If a script stops responding, the node *clears* its link: it frees the slots, processes and files,
but does not end the loop, so the script can resume later
(``docs/decisions/0062-absent-scripts.md``).
"""

from __future__ import annotations

import itertools
import logging
import math
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec
from msgspec.structs import astuple, replace

from map_reduce.errors import MapReduceError, Refused
from map_reduce.messages import names
from map_reduce.messages.base import Busy, Done, Message, Rejected
from map_reduce.messages.call_streams import CallStreamResults, FeedCallStream
from map_reduce.messages.calls import CallWork
from map_reduce.messages.history import PastJob
from map_reduce.messages.jobs import NoJob
from map_reduce.messages.local_files import BAD_RECORDS_FILE, LocalInput
from map_reduce.messages.loops import (
    AwaitLoopResultsCached,
    BatchEnded,
    BatchShortened,
    BatchWithdrawn,
    CallStreamStatus,
    DropData,
    EndLoop,
    GetLoopData,
    GetLoopEvents,
    KeepLoopAlive,
    LinesPrinted,
    LinkCleared,
    LoopCapacity,
    LoopData,
    LoopEvent,
    LoopEvents,
    LoopFinished,
    LoopOrder,
    PutData,
    SendLoopOrders,
    ShowLoop,
    UseCachedLoopData,
    keep_alive_name,
)
from map_reduce.messages.orders import SetCallQuota, StopAttempt
from map_reduce.messages.splits import BlockItems, BlockRef, InlineItems
from map_reduce.messages.timeouts import SCRIPT_ABSENT_S
from map_reduce.messages.work import (
    AttemptId,
    BatchProgressed,
    LaneWork,
    MapOutput,
    MapWork,
    Outcome,
    OutputPart,
    StartAttempt,
    WrittenLine,
)
from map_reduce.scheduling.jobs.job_failures import CANCELLED
from map_reduce.scheduling.loops.job_listing import LoopRegistry
from map_reduce.system.files import discard_file
from map_reduce.workers.call_channel import CallStreamLink
from map_reduce.workers.interface import Assignment, OutputData, WorkerPool

if TYPE_CHECKING:
    from map_reduce.cache.call_results.reader import CallResultReader
    from map_reduce.cache.call_results.writer import CallResultWriter
    from map_reduce.scheduling.loops.journals import CallStreamJournal, LoopJournals
    from map_reduce.scheduling.loops.lent_loop import LentLoop
    from map_reduce.scheduling.loops.lookups import LoopLookups

log = logging.getLogger(__name__)

LOOPS_MAX = 4096
"""Maximum number of concurrent loops on a node, and of finished loops that it remembers."""

CLEARED_LOOPS_MAX = 256
"""Maximum number of loops with a disconnected script that a node remembers."""

CLEARED_BYTES_MAX = 64 << 20
"""Maximum total size of the events that a node buffers for disconnected scripts."""

EVENTS_BYTES_MAX = 1 << 20
"""Soft limit on the size of the events in one reply. The last event can exceed it."""

INLINE_PART_BYTES_MAX = 16 << 10
"""Maximum size of the printed lines or early results in an event. Larger data goes in a file."""

STORE_HOLD_S = 1.0
"""Maximum time that a script's request blocks while call results are being stored."""

STORE_S_MAX = 10.0
"""Maximum time that a node waits at shutdown for call results to be stored."""

CLOSING = "the node is closing"
LEFT = "its script left the loop"


class LenderHooks(NamedTuple):
    """The callbacks through which a lender uses the rest of its node.

    Attributes:
        on_events: called with the id of a loop that has new events, or the name of an
            ``KeepLoopAlive`` request that has ended. It must not block.
        refusal: returns the reason why the node cannot accept data now, or "".
        wrote: receives the lines that a loop's attempts print.
        attempt_ended: receives the phase and outcome of each attempt.
        loop_ended: receives the final state of a loop that this node listed, and whether to notify
            the other nodes.
        open_writer: returns a writer for a loop's call results, given its id and call settings.
        open_reader: returns a reader for the call results under a cache key.
        take_kept: moves a script's earlier upload to a path, and returns whether it still existed.
        has_unseen_lines: returns whether a loop has printed lines that the node only stores.
    """

    on_events: Callable[[str], None]
    refusal: Callable[[], str]
    wrote: Callable[[str, Sequence[WrittenLine]], None]
    attempt_ended: Callable[[str, Outcome], None]
    loop_ended: Callable[[PastJob, bool], None]
    open_writer: Callable[[str, CallWork], CallResultWriter]
    open_reader: Callable[[str], CallResultReader]
    take_kept: Callable[[str, Path], bool] | None = None
    has_unseen_lines: Callable[[str], bool] = lambda job_id: False


class Lender:
    """Runs the attempts of loops on one node. Thread-safe.

    Args:
        folder: the directory for the loops' data files. Workers must be able to read it.
    """

    def __init__(self, pool: WorkerPool, gpus: int, folder: Path, hooks: LenderHooks) -> None:
        self.board = LoopRegistry()
        self._pool = pool
        self._gpus = gpus
        self._folder = folder
        self._hooks = hooks
        # This lock is never held while calling the pool or a hook.
        self._lock = threading.Lock()
        self._loops: dict[str, LentLoop] = {}
        self._over: OrderedDict[str, LoopFinished] = OrderedDict()
        self._file_numbers = itertools.count()
        self._journals: list[LoopJournals] = []  # includes those of finished loops
        self._is_closing = False

    def answers(self) -> dict[type[Message], Callable[[Any], Message]]:
        """Return the handler for each type of request that a loop's script can send."""
        return {
            SendLoopOrders: self._order,
            UseCachedLoopData: self._take,
            GetLoopEvents: self._get_events,
            GetLoopData: self._get_data,
            KeepLoopAlive: lambda message: Done(),
            AwaitLoopResultsCached: self._await_stored_results,
        }

    def stop_calls(self) -> None:
        """Permanently stop all cached loops, and wait until their call results are stored."""
        with self._lock:
            self._is_closing = True
            loops = [loop for loop in self._loops.values() if loop.journals is not None]
            journals = [*self._journals]
        for loop in loops:
            with loop.ordering:
                loop.refusal = Rejected(CLOSING)
                self._clear(loop)
        if not _await_stored(journals, STORE_S_MAX):
            log.warning("the last results of a loop were not stored, so calls may be repeated")

    def _await_stored_results(self, message: AwaitLoopResultsCached) -> Message:
        self.end(message.job_id, LEFT, notifies_others=True)
        with self._lock:
            journals = [each for each in self._journals if each.job_id == message.job_id]
        return Done() if _await_stored(journals, STORE_HOLD_S) else Busy()

    def has_events(self, message: GetLoopEvents | KeepLoopAlive) -> bool:
        """Return whether a long-polling request can be completed now."""
        if isinstance(message, KeepLoopAlive):
            return message.job_id in self._over
        loop = self._find(message.job_id, message.link, message.ordered)
        if isinstance(loop, Message):
            return True
        with self._lock:
            return loop.ready > message.received or (loop.cleared is not None and not loop.unstored)

    def end(self, job_id: str, reason: str = CANCELLED, *, notifies_others: bool = False) -> None:
        """Stop and remove the loop with this id, if the node has one.

        Args:
            notifies_others: whether to end the loop on the other nodes too, if this node lists it.
        """
        with self._lock:
            loop = self._loops.pop(job_id, None)
            if loop is None:
                return
            # Remember that the loop has ended, so that a late request gets the reason instead of
            # creating a new loop.
            self._over[job_id] = LoopFinished(reason)
            if len(self._over) > LOOPS_MAX:
                self._over.popitem(last=False)
        self._clear(loop)
        if (job := self.board.end(loop.job_id, reason)) is not None:
            self._hooks.loop_ended(job, notifies_others)

    def clear_disconnected_clients(self, is_held: Callable[[str], bool]) -> None:
        """Free the resources of loops whose scripts have disconnected. Call this every few seconds.

        Args:
            is_held: returns whether the :class:`KeepLoopAlive` request with this name is still
                open.
        """
        with self._lock:
            loops = [*self._loops.values()]
        for loop in loops:
            if loop.cleared is None and is_held(keep_alive_name(loop.job_id, loop.link)):
                loop.last_seen_s = time.monotonic()
            elif time.monotonic() - loop.last_seen_s > SCRIPT_ABSENT_S:
                with loop.ordering:
                    self._suspend_disconnected_loop(loop)
        self._evict_suspended_loops()

    def _suspend_disconnected_loop(self, loop: LentLoop) -> None:
        """Suspend a loop whose script has disconnected, so that it can resume later.

        The events of its call streams stay in memory, since those calls may have cost money, and
        count towards ``calls_max``.
        """
        from map_reduce.scheduling.loops.lent_loop import load_results

        with self._lock:
            if not self._is_current(loop):
                return
            loop.last_seen_s = math.inf
            is_new = loop.cleared is None
            loop.cleared = loop.cleared or loop.count_calls()
            events = [event for event, _ in loop.events]
            kept = (name for _, results in loop.events for name in results)
            files = {name: loop.files[name] for name in kept if name in loop.files}
        if is_new:
            loaded = (
                load_results(events, files, CLEARED_BYTES_MAX) if loop.has_call_streams else None
            )
            with self._lock:
                if loaded is None:
                    loop.drop_events()
                else:
                    loop.results, loop.kept_bytes = loaded
            self._clear(loop)
        if (job := self.board.hide(loop.job_id)) is not None:
            self._hooks.loop_ended(job, False)  # noqa: FBT003

    def _evict_suspended_loops(self) -> None:
        """Evict the oldest loops of disconnected scripts, because most scripts never return."""
        with self._lock:
            absent = [
                loop for loop in reversed(self._loops.values()) if loop.last_seen_s == math.inf
            ]
            size_bytes = 0
            for loop in absent:
                if size_bytes + loop.kept_bytes > CLEARED_BYTES_MAX:
                    loop.drop_events()
                size_bytes += loop.kept_bytes
            for loop in absent[CLEARED_LOOPS_MAX:]:
                del self._loops[loop.job_id]
                self.board.forget(loop.job_id)

    def _find(self, job_id: str, link: int, ordered: int) -> LentLoop | Message:
        """Look up or create a loop's state for a link, or return an error response to send instead.

        ``ordered`` is the number of ``SendLoopOrders`` messages that the script has already sent on
        this link.
        """
        # Imported lazily, because only loops need it.
        from map_reduce.scheduling.loops.lent_loop import LentLoop

        with self._lock:
            known = self._loops.get(job_id)
            if job_id in self._over:
                return self._over[job_id]
            if known is not None and known.link == link and known.ordered >= ordered:
                known.last_seen_s = time.monotonic()
                return known.refusal or known
            # Either the node has missed the link's earlier messages, for example because it
            # restarted, or a newer link has replaced this one.
            if ordered or (known is not None and known.link > link):
                return NoJob(job_id)
            if known is None and len(self._loops) >= LOOPS_MAX:
                return Rejected(f"the node is already running {LOOPS_MAX} loops")
            loop = LentLoop(job_id, link)
            self._loops[job_id] = loop
            # Block the new link's commands until the pool has stopped the previous link's attempts.
            loop.ordering.acquire()
        try:
            if known is not None:
                with known.ordering:
                    self._clear(known)
        finally:
            loop.ordering.release()
        return loop

    def _clear(self, loop: LentLoop) -> None:
        """Stop a link's attempts, delete its files, and wake the requests that wait for it."""
        with self._lock:
            loop.attempts.clear()
            files = [*loop.files.values()]
            loop.files = {}
            journals = loop.journals
            loop.journals = None
            lookups = loop.lookups
            loop.lookups = None
        self._pool.stop(loop.job_id)
        if journals is not None:
            journals.close()
        if lookups is not None:
            lookups.close()
        for path in files:
            discard_file(path)
        self._hooks.on_events(keep_alive_name(loop.job_id, loop.link))
        self._hooks.on_events(loop.job_id)

    def _is_current(self, loop: LentLoop) -> bool:
        return self._loops.get(loop.job_id) is loop

    def _order(self, message: SendLoopOrders) -> Message:
        loop = self._find(message.job_id, message.link, message.number)
        if isinstance(loop, Message):
            return loop
        with loop.ordering:
            if not self._is_current(loop):
                return self._over.get(loop.job_id) or NoJob(loop.job_id)
            try:
                # A script resends a message if the reply was lost. Its commands must not run twice.
                if message.number == loop.ordered and loop.refusal is None:
                    self._execute_all(loop, message.orders)
                    loop.ordered += 1
            except (MapReduceError, OSError, KeyError) as error:
                # Remember the error for later requests, because this reply can be lost too.
                loop.refusal = Rejected(f"the node could not run the loop's tasks: {error}")
            # Clean up if a command failed, or if the loop has ended in the meantime.
            if loop.refusal is not None or loop.job_id not in self._loops:
                self._clear(loop)
        if loop.refusal is not None:
            return self._over.get(loop.job_id) or loop.refusal
        return LoopCapacity(self._pool.slots, self._gpus)

    def _execute_all(self, loop: LentLoop, orders: Sequence[LoopOrder]) -> None:
        # Start no more work once the link has been cleared. The script is notified after it has
        # fetched the last event.
        if loop.cleared is not None:
            orders = [order for order in orders if isinstance(order, ShowLoop | EndLoop)]
        needs_space = not loop.ordered or any(isinstance(order, PutData) for order in orders)
        if needs_space and (refusal := self._hooks.refusal()):
            raise Refused(refusal)
        for order in orders:
            self._execute(loop, order)

    def _execute(self, loop: LentLoop, order: LoopOrder) -> None:
        match order:
            case StartAttempt():
                self._start(loop, order)
            case StopAttempt():
                self._stop(loop, order)
            case FeedCallStream() if (link := loop.attempts.get(order.attempt)) is not None:
                splits = (item.split for item in order.items)
                refs = (split.ref for split in splits if isinstance(split, BlockItems))
                link.feed(order, tuple(_find_file(loop, ref) for ref in refs))
            case SetCallQuota() if (link := loop.attempts.get(order.attempt)) is not None:
                link.update_quota(order.allowance)
                # Confirm the new quota here if no worker is connected yet to do so.
                if not link.is_connected:
                    self._add_event(loop, CallStreamStatus(order.attempt, link.status))
            case PutData():
                self._put(loop, order)
            case DropData():
                path = loop.files.pop(order.name)
                [prefix] = names.stage_prefixes(loop.job_id, (), [0])
                block = names.loop_data(loop.job_id, order.name)
                self._pool.forget_outputs([block, prefix + path.name])
                discard_file(path)
            case ShowLoop():
                self.board.show(loop.job_id, order)
            case EndLoop():
                self.end(loop.job_id, LEFT, notifies_others=True)

    def _take(self, message: UseCachedLoopData) -> Message:
        loop = self._find(message.job_id, message.link, message.ordered)
        if isinstance(loop, Message):
            return loop
        take_kept = self._hooks.take_kept
        with loop.ordering:
            # If the file already exists, this message is a duplicate.
            if message.name not in loop.files:
                if take_kept is None or not take_kept(message.kept, path := self._name_file()):
                    return Rejected("the node no longer keeps that upload")
                self._keep(loop, message.name, path)
        return Done()

    def _name_file(self) -> Path:
        """Return the path for a new data file. No file name is a prefix of another."""
        self._folder.mkdir(exist_ok=True)
        return self._folder / f"loop-{next(self._file_numbers)}.data"

    def _put(self, loop: LentLoop, order: PutData) -> None:
        try:
            if order.name not in loop.files:
                loop.files[order.name] = self._name_file()
            with loop.files[order.name].open("ab") as file:
                file.write(order.data)
        except OSError as error:
            raise Refused(
                f"functions, arrays and items cannot be written to {self._folder}: "
                f"{error.strerror or error}. Free some space there, or choose another folder with "
                "TMPDIR (or MR_DATA_FOLDER on a cluster node)"
            ) from error

    def _start(self, loop: LentLoop, order: StartAttempt) -> None:
        id_ = order.attempt
        work = order.work
        link = None
        split = None
        if id_.job_id != loop.job_id or order.functions.ref is None:
            raise Refused(f"{id_} does not belong to this loop")
        journal = None
        if isinstance(work, LaneWork):
            loop.has_call_streams = True
            if work.calls.limits.cache_key:
                journal = self._get_journals(loop, work.calls).open_stream_journal(id_)
            link = CallStreamLink(
                work.calls.allowance,
                time.monotonic,
                lambda status: self._add_event(loop, CallStreamStatus(id_, status)),
                partial(self._on_results, loop, journal),
            )
        elif not (isinstance(work, MapWork) and isinstance(work.split, InlineItems | BlockItems)):
            raise Refused(f"{id_} has no items")
        elif isinstance(work.split, BlockItems):
            split = _find_file(loop, work.split.ref)
        side_inputs = tuple(_find_file(loop, side.end) for side in order.side_inputs)
        local = LocalInput(
            _find_file(loop, order.functions.ref), split, digests=False, side_inputs=side_inputs
        )
        task = Assignment(order, local, partial(self._on_end, loop, id_), calls=link)
        task.wrote = partial(self._hooks.wrote, loop.job_id)
        if order.rules.sends_lines:
            task.wrote = partial(self._send_lines, loop)
        task.made_entry = partial(self._on_entry, loop, id_, journal)
        if journal is not None:
            on_results = partial(self._on_results, loop, journal)
            task.supervised = partial(
                journal.supervising, lambda: id_ not in loop.attempts, on_results
            )
        if isinstance(work, LaneWork) and work.has_answers and link is not None:
            task.look_up = partial(self._get_lookups(loop, work.calls).look_up, link)
        task.gave_back = lambda rest: self._add_event(loop, BatchShortened(id_, rest))
        task.progressed = lambda event: self._send_part(
            loop, event.part, partial(BatchProgressed, event.attempt, event.first)
        )
        with self._lock:
            loop.attempts[id_] = link
        self._pool.submit(task)

    def _get_journals(self, loop: LentLoop, calls: CallWork) -> LoopJournals:
        # Imported lazily, because few loops use the cache.
        from map_reduce.scheduling.loops.journals import LoopJournals

        with self._lock:
            if self._is_closing:
                raise Refused(CLOSING)
            if loop.journals is None:
                open_writer = partial(self._hooks.open_writer, loop.job_id, calls)
                loop.journals = LoopJournals(loop.job_id, open_writer)
                self._journals = [each for each in self._journals if not each.stored.is_set()]
                self._journals.append(loop.journals)
            return loop.journals

    def _get_lookups(self, loop: LentLoop, calls: CallWork) -> LoopLookups:
        # Imported lazily, because few loops use the cache.
        from map_reduce.scheduling.loops.lookups import LoopLookups

        with self._lock:
            if loop.lookups is None:
                loop.lookups = LoopLookups(self._hooks.open_reader(calls.limits.cache_key))
            return loop.lookups

    def _stop(self, loop: LentLoop, order: StopAttempt) -> None:
        id_ = order.attempt
        if id_ not in loop.attempts or (order.if_waiting and not self._pool.withdraw(id_)):
            return
        with self._lock:
            loop.attempts.pop(id_, None)
        if order.if_waiting:
            self._add_event(loop, BatchWithdrawn(id_))
        else:
            self._pool.stop(*astuple(id_))

    def _on_entry(
        self,
        loop: LentLoop,
        id_: AttemptId,
        journal: CallStreamJournal | None,
        name: str,
        path: Path,
    ) -> None:
        """Handle a file from a worker: a call stream's journal, or one item's large result.

        A result file is named after its item's index. The file of skipped records is deleted, since
        loops never read it.
        """
        if name == BAD_RECORDS_FILE:
            discard_file(path)
        elif journal is None or name.isdigit():
            self._keep(loop, f"item-{id_.task}-{name}", path)
        else:
            journal.take(name, path)

    def _keep(self, loop: LentLoop, name: str, path: Path) -> None:
        with self._lock:
            if self._is_current(loop) and loop.cleared is None:
                loop.files[name] = path
                return
        discard_file(path)

    def _send_lines(self, loop: LentLoop, lines: Sequence[WrittenLine]) -> None:
        """Queue printed lines as an event, which the script gets before the attempt's outcome."""
        part = OutputPart(len(lines), msgspec.msgpack.encode(lines), None)
        self._send_part(loop, part, LinesPrinted)

    def _send_part(
        self, loop: LentLoop, part: OutputPart, create_event: Callable[[OutputPart], LoopEvent]
    ) -> None:
        """Queue an event with an inline part. A large part is moved to a file first."""
        data = part.inline
        if len(data) <= INLINE_PART_BYTES_MAX:
            self._add_event(loop, create_event(part))
            return
        path = self._name_file()
        try:
            path.write_bytes(data)
        # Fail the link, so that calls do not count as finished without their printed lines.
        except OSError as error:
            loop.refusal = Rejected(f"the node could not keep printed lines or results: {error}")
        self._keep(loop, path.stem, path)
        part = OutputPart(part.records, b"", BlockRef(path.stem, len(data), b""))
        self._add_event(loop, create_event(part), [path.stem])

    def _on_results(
        self, loop: LentLoop, journal: CallStreamJournal | None, event: CallStreamResults
    ) -> None:
        answers = [*event.results]
        kept = []
        for index, answer in enumerate(answers):
            if isinstance(output := answer.outcome, MapOutput) and get_results_block(output):
                kept.append(f"item-{event.attempt.task}-{answer.number}")
                answers[index] = replace(answer, outcome=_rename_output(output, kept[-1]))
        store_s = 0.0 if (journals := loop.journals) is None else journals.store_s
        self._add_event(
            loop, replace(event, results=tuple(answers), store_s=store_s), kept, journal
        )

    def _on_end(self, loop: LentLoop, id_: AttemptId, outcome: Outcome, data: OutputData) -> None:
        kept = []
        if isinstance(data, Path) and isinstance(outcome, MapOutput):
            kept.append(f"batch-{id_.task}-{id_.first}-{id_.number}")
            outcome = _rename_output(outcome, kept[0])
            self._keep(loop, kept[0], data)
        self._hooks.attempt_ended(id_.phase, outcome)
        self._add_event(loop, BatchEnded(id_, outcome), kept)
        # Remove the attempt only after queueing its final event. If the link were cleared between
        # the two steps, the script would otherwise get no report about this call stream.
        with self._lock:
            loop.attempts.pop(id_, None)

    def _add_event(
        self,
        loop: LentLoop,
        event: LoopEvent,
        kept: Sequence[str] = (),
        journal: CallStreamJournal | None = None,
    ) -> None:
        """Queue an event for the script.

        With a ``journal``, this event and all later ones are withheld until the journal's rows are
        stored. The next run therefore never pays again for a result that the script has received.
        """
        with self._lock:
            number = loop.received + len(loop.events)
            if journal is not None:
                loop.unstored.add(number)
            is_outdated = len(loop.events) > LOOPS_MAX and isinstance(event, CallStreamStatus)
            # Drop excess status events, which would pile up while the script is disconnected.
            if not is_outdated and loop.cleared is None:
                loop.events.append((event, [*kept]))
        if journal is None:
            self._hooks.on_events(loop.job_id)
        else:
            journal.store(partial(self._on_stored, loop, number))

    def _on_stored(self, loop: LentLoop, number: int) -> None:
        with self._lock:
            loop.unstored.discard(number)
        self._hooks.on_events(loop.job_id)

    def _get_events(self, message: GetLoopEvents) -> Message:
        loop = self._find(message.job_id, message.link, message.ordered)
        if isinstance(loop, Message):
            return loop
        fetched: list[Path | None] = []
        with self._lock:
            # Events are kept until a later request acknowledges them, so a lost reply loses
            # nothing.
            while loop.events and loop.received < message.received:
                fetched += (loop.files.pop(name, None) for name in loop.events.popleft()[1])
                loop.received += 1
            waiting = [event for event, _ in loop.events][: loop.ready - loop.received]
            if loop.cleared is not None and not loop.events:
                return loop.cleared
        for path in filter(None, fetched):
            discard_file(path)
        size_bytes = 0
        for count, event in enumerate(waiting[:-1], 1):
            size_bytes += len(msgspec.msgpack.encode(event))
            if size_bytes > EVENTS_BYTES_MAX:
                del waiting[count:]
                break
        return LoopEvents(tuple(waiting), self._hooks.has_unseen_lines(loop.job_id))

    def _get_data(self, message: GetLoopData) -> Message:
        with self._lock:
            loop = self._loops.get(message.job_id)
            path = None if loop is None else loop.files.get(message.name)
            if loop is not None and path is not None:
                loop.last_seen_s = time.monotonic()
            elif loop is not None and loop.cleared is not None:
                if (data := loop.results.get(message.name)) is None:
                    return LinkCleared()
                return LoopData(data[message.offset : message.offset + message.length_bytes])
        if path is None:
            return self._over.get(message.job_id) or NoJob(message.job_id)
        try:
            with path.open("rb") as file:
                left_bytes = file.seek(0, 2) - file.seek(message.offset)
                return LoopData(file.read(max(0, min(message.length_bytes, left_bytes))))
        except OSError as error:
            return Rejected(f"the results cannot be read: {error}")


def _await_stored(journals: Sequence[LoopJournals], timeout_s: float) -> bool:
    deadline_s = time.monotonic() + timeout_s
    return all(each.stored.wait(max(0.0, deadline_s - time.monotonic())) for each in journals)


def get_results_block(output: MapOutput) -> BlockRef | None:
    """Return the reference to an attempt's results, if they are not inline."""
    return None if output.kept is None else output.kept.part.ref


def _rename_output(output: MapOutput, name: str) -> MapOutput:
    assert output.kept is not None
    assert output.kept.part.ref is not None
    part = replace(output.kept.part, ref=replace(output.kept.part.ref, name=name))
    return replace(output, kept=replace(output.kept, part=part))


def _find_file(loop: LentLoop, ref: BlockRef) -> Path:
    return loop.files[names.last_part(ref.name)]
