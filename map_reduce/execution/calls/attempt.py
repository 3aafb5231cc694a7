"""Runs a map attempt's calls concurrently with its map loop, and passes their outcomes to it."""

from __future__ import annotations

import asyncio
import math
import threading
from bisect import bisect_left
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from map_reduce.calls import Retry
from map_reduce.counters import Origin, counter, providing_origins
from map_reduce.errors import (
    BadRecordsError,
    FunctionError,
    MapReduceError,
    TaskTimeoutError,
)
from map_reduce.execution.batches import ALL_RECORDS, NO_ORIGIN_UNIT, Batch, record_location
from map_reduce.execution.calls.batch_calls import BatchCall
from map_reduce.execution.calls.batch_search import BadItemSearch, CulpritSearch
from map_reduce.execution.calls.changed_files import FileCheck
from map_reduce.execution.calls.dispatcher import Dispatcher, DispatchRules
from map_reduce.execution.calls.function import DryRunPlaceholder, FailedItem, ManagedFunction
from map_reduce.execution.calls.inline import ScriptInvoker, temporary_event_loop
from map_reduce.execution.calls.invocation import CallTimeoutError, Invoker, get_event_loop
from map_reduce.execution.calls.journal import JournalIndex, JournalWriter
from map_reduce.execution.calls.lookup_channel import LookupChannel
from map_reduce.execution.calls.outages import StreakWatch
from map_reduce.execution.calls.outcomes import RecordCall, is_final
from map_reduce.execution.calls.partial_outputs import PartialOutputSplitter
from map_reduce.execution.calls.previous_outcomes import CallOutcomeRestorer
from map_reduce.execution.calls.printing import divert_streams, write_printed
from map_reduce.execution.calls.rate_limiter import Pacer
from map_reduce.execution.calls.read_ahead import RecordGroups
from map_reduce.execution.calls.reorder_buffer import ReorderBuffer
from map_reduce.execution.calls.shared_results import UsedResultIds
from map_reduce.execution.diagnostics.error_causes import is_inline_interruption
from map_reduce.execution.diagnostics.error_text import format_error
from map_reduce.execution.diagnostics.worker_health import HEALTH
from map_reduce.execution.failures import CallsHandedOverError, CallsMovedError, UserCodeFailure
from map_reduce.execution.files.file_log import pass_on
from map_reduce.execution.inputs.batch_reader import read_batches
from map_reduce.execution.seeding.placed import without_place
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.fingerprints.stage_items import StageDigester
from map_reduce.messages.local_files import LocalInput
from map_reduce.messages.splits import count_split_records
from map_reduce.messages.tally import BadRecord, Skipping, format_bad_records
from map_reduce.messages.work import MapOutput, MapWork, StartAttempt
from map_reduce.util.deferred_signals import deferred_signals
from map_reduce.util.job_local import JobLocal, is_in_script
from map_reduce.util.user_warnings import Warnings, context_for_warnings, join_warnings

JOURNAL_S = 2.0
"""Interval at which the journal of call outcomes is passed to the node."""

JOURNAL_S_AFTER_FAILURE = 0.25
"""Interval at which the journal is passed to the node after an earlier attempt has failed."""

TRACED_ATTEMPT = 2
"""Zero-based number of the first attempt that runs calls serially to find a crash's cause.

While calls run concurrently, a crash cannot be attributed to one record. So from this attempt on,
the calls that were in flight during the last crash run one at a time.
"""

LOOK_BACK_RECORDS = 1000
"""Maximum number of records before a task's first record that are checked for duplicates.

Only records with the same origin as the first record are counted.
"""

GROUP_RECORDS_MIN, GROUP_RECORDS_MAX = 32, 1024
"""Size range for a group of cache lookups. The first group is small, so that calls start early."""

GROUP_BYTES_MAX = 4 << 20
"""Maximum size of the records, or of their cached results, in one group of lookups."""


class _StageState(threading.local):
    """The state that a worker's thread keeps between consecutive attempts of the same stage."""

    stage: tuple[str, int] | None = None

    def enter(self, stage: tuple[str, int], retry: Retry | None, *, is_serial: bool) -> None:
        if stage != self.stage:
            self.stage = stage
            self.invoker = Invoker(is_serial=is_serial)
            self.pacer = Pacer()
            self.search = BadItemSearch(retry)


_state = _StageState()

_digesters: JobLocal[dict[int, StageDigester]] = JobLocal(lambda: defaultdict(StageDigester))
"""Maps each stage number to the stage's digester.

Unlike ``_state``, a digester is kept while the worker runs attempts of other stages.
"""


class AttemptCalls:
    """Manages the calls of one map attempt. ``run_attempt`` describes the arguments.

    Attributes:
        can_end_partial_output: returns whether the output so far can be passed to the node.
        partial_output_end: the record before which the current partial output has ended, or 0 if it
            is open.
    """

    def __init__(
        self,
        order: StartAttempt,
        local: LocalInput,
        output: Path,
        tracker: ProgressTracker,
        managed: ManagedFunction,
    ) -> None:
        assert isinstance(order.work, MapWork)
        assert order.work.calls is not None
        self._order = order
        self._work = order.work
        self._calls = order.work.calls
        self._local = local
        self._journal = JournalWriter(
            output.with_name("journal"), self._calls.tokens, tracker.on_entry, tracker.open_journal
        )
        self._tracker = tracker
        self._managed = managed
        self._is_serial = is_in_script() or not self._calls.limits.concurrency
        self._serial_calls = math.inf if self._is_serial else 0
        is_traced = order.careful and order.attempt.number >= TRACED_ATTEMPT
        skipping = order.skipping or Skipping()
        self._known_bad = {
            bad.position for bad in skipping.known if bad.phase == "map" and not bad.call
        }
        self._culprits = CulpritSearch(skipping, self._calls.limits.concurrency)
        if (is_traced or skipping.broken_workers) and not self._is_serial:
            self._serial_calls = 4 * self._calls.limits.concurrency + skipping.broken_workers
        self._handovers = {handover.number: handover for handover in self._calls.handovers}
        # Calls run one at a time until each record that has declared a worker broken has had one.
        declared = [handover.number for handover in self._calls.handovers if handover.is_declared]
        ahead_from = max(declared) + 1 if declared else -1
        self._buffer = ReorderBuffer(math.inf if self._serial_calls else ahead_from)
        self._thread_id = threading.get_ident()
        # The error of the last record, or the errors of the items in the last batch.
        self._last_errors: list[BaseException | None] = []
        self._first_error = ""
        self._last_length = 1
        self._extra_failed = 0
        self._skips_left = skipping.left if skipping.left >= 0 else math.inf
        # Increments for the fields of Counts since the last partial output.
        self._counts: Counter[str] = Counter()
        self._answers = UsedResultIds()
        self._warnings: Warnings = ()
        self._has_reconnected = False
        limits = self._calls.limits
        self._files = FileCheck(limits.files, limits.cache_key, limits.step, is_dry=managed.is_dry)
        self._has_changes = False
        self._failures = StreakWatch(managed.retry, limits.concurrency)
        end = count_split_records(order.work.split) if order.work.last is None else order.work.last
        self._records = range(order.work.first, end or 0)
        self._cutter = PartialOutputSplitter(self._records, self._calls.pieces_max, self._buffer)
        # The numbers of calls that earlier partial outputs have already reported.
        self._started = self._retried = 0
        self.can_end_partial_output: Callable[[], bool] = lambda: False
        self.partial_output_end = 0

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the calls while the ``with`` block maps. Raises OSError and MapReduceError."""
        _state.enter(
            (self._order.attempt.job_id, self._order.attempt.stage),
            self._managed.retry,
            is_serial=self._calls.limits.concurrency <= 1,
        )
        divert_streams()
        if not self._is_serial:
            self._tracker.window.reserve_records_before(math.inf)
        with ExitStack() as stack:
            if self._managed.seeder is not None and self._calls.limits.concurrency > 1:
                # Imported lazily, because few jobs have a seed.
                from map_reduce.execution.seeding import seeders

                seeder = self._managed.seeder
                function = self._managed.function
                stack.enter_context(seeders.watch_concurrent_calls(seeder, function))
            journals = None
            if self._local.journals:
                journals = stack.enter_context(closing(JournalIndex(self._local.journals)))
            digester = None
            if self._calls.limits.cache_key and not self._managed.has_version:
                digester = _digesters.get()[self._order.attempt.stage]
                stack.enter_context(digester.attempt())
            thread = stack.enter_context(ThreadPoolExecutor(1, "read-ahead"))
            channel = stack.enter_context(closing(LookupChannel(self._tracker)))
            earlier = CallOutcomeRestorer(
                self._managed,
                journals,
                channel.find if self._local.has_answers else None,
                self._calls.tokens,
                has_cache=bool(self._calls.limits.cache_key),
                digester=digester,
                has_old_results=channel.has_old_results,
                files=self._files,
            )
            dispatcher = self._create_dispatcher()
            loop = (
                stack.enter_context(temporary_event_loop()) if is_in_script() else get_event_loop()
            )
            self._tracker.call_status = lambda: replace(
                dispatcher.status(), streak=self._failures.streak
            )
            self._buffer.on_capacity = partial(loop.call_soon_threadsafe, dispatcher.wake)
            self._managed.take_result = self._take_result
            stack.enter_context(providing_origins(self._query_origin))
            run = dispatcher.run(self._restore_groups(earlier), thread, self._needs_call)
            # In inline mode, Ctrl-C could otherwise leave the future locked.
            with deferred_signals:
                # Use a fresh context, because pausing the clock in this thread's context would
                # pause the map loop's clock.
                ended = context_for_warnings().run(asyncio.run_coroutine_threadsafe, run, loop)
                ended.add_done_callback(
                    lambda _: self._buffer.fail(ended.exception() or EOFError())
                )
                stack.callback(ended.result)
                stack.callback(loop.call_soon_threadsafe, dispatcher.end)
            try:
                yield
            except UserCodeFailure as failure:
                failure.culprit = self._culprits.culprit or failure.culprit
                failure.handovers = dispatcher.handovers
                self._mark_if_final(failure)
                dispatcher.is_repeated = failure.is_retried
                raise

    def _create_dispatcher(self) -> Dispatcher:
        order = self._order
        rules = DispatchRules(
            self._calls.allowance,
            records=len(self._records),
            timeout_s=order.rules.timeout_s,
            journal_s=JOURNAL_S_AFTER_FAILURE if order.careful else JOURNAL_S,
            stops_at_error=order.skipping is None,
            can_move=self._calls.can_move,
            limits=self._calls.limits,
        )
        invoker = ScriptInvoker(self._buffer.hand_over) if is_in_script() else _state.invoker
        if (skipping := order.skipping) is not None:
            _state.search.is_last_node = bool(skipping.confirmed) or not skipping.has_other_nodes
        return Dispatcher(
            self._managed,
            rules,
            self._tracker,
            invoker,
            _state.pacer,
            self._journal,
            self._buffer,
            _state.search,
            self._culprits,
        )

    def _restore_groups(self, earlier: CallOutcomeRestorer) -> RecordGroups:
        """Yield the attempt's records in groups, with any earlier outcomes restored."""
        for records in self._read_groups():
            group = []
            size_bytes = 0
            restored = earlier.restore(records)
            self._journal.set_tokens(earlier.list_tokens())
            for call in restored:
                if call.number >= self._records.start:
                    group.append(call)
                    size_bytes += call.size_bytes
                if size_bytes >= GROUP_BYTES_MAX:
                    yield group
                    group = []
                    size_bytes = 0
            if group:
                yield group

    def _read_groups(self) -> Iterator[deque[RecordCall]]:
        group: deque[RecordCall] = deque()
        length = GROUP_RECORDS_MIN
        start_bytes = 0
        for call, bytes_in in self._read_records():
            group.append(call)
            if len(group) >= length or bytes_in - start_bytes >= GROUP_BYTES_MAX:
                yield group
                group = deque()
                length = min(2 * length, GROUP_RECORDS_MAX)
                start_bytes = bytes_in
        yield group

    def _read_records(self) -> Iterator[tuple[RecordCall, int]]:
        """Yield a call for each of the attempt's records, with the number of bytes read so far.

        The records are read separately from the map loop, so the calls cannot mutate the loop's
        records.

        Records of the preceding task that have the same origin as the first record are yielded
        first. Otherwise, an equal record of this task would receive their cached result instead of
        its own.
        """
        work = self._work
        look_back = LOOK_BACK_RECORDS if self._calls.limits.cache_key else 0
        before: deque[tuple[Batch, int]] = deque(maxlen=look_back)
        needed = ALL_RECORDS[max(0, work.first - look_back) : work.last]
        for batch in read_batches(work.split, self._local.split, needed=needed):
            start = bisect_left(batch.positions, needed.start)
            for index, number in enumerate(batch.positions[start:], start):
                if number >= needed.stop:
                    return
                if number < work.first:
                    before.append((batch, index))
                elif number not in self._known_bad:
                    origin = record_location(work.split, batch, index)
                    while before:
                        passed, at = before.popleft()
                        if record_location(work.split, passed, at) == origin:
                            call = self._create_call(passed, at, origin)
                            yield call, passed.bytes_in
                    yield self._create_call(batch, index, origin), batch.bytes_in

    def _create_call(self, batch: Batch, index: int, origin: Origin) -> RecordCall:
        number = batch.positions[index]
        record = batch.values[index]
        kind = BatchCall if self._managed.per_item else RecordCall
        call = kind(number, origin, self._managed.pick(without_place(record)))
        call.has_origin = batch.unit != NO_ORIGIN_UNIT
        call.is_moved = number in self._calls.moved
        call.earlier_causes = tuple(name for at, name in self._calls.causes if at == number)
        call.resume(self._handovers.get(number))
        if self._calls.limits.has_batches:
            call.length = len(call.item)
        if (seeder := self._managed.seeder) is not None:
            call.seed = seeder.name_call(record.place)
            if self._calls.limits.concurrency <= 1:
                call.set_seeds = partial(seeder.prepare, self._managed.function, record.place)
            else:
                call.check_draws = seeder.find_concurrent_draw
        return call

    def _needs_call(self, call: RecordCall) -> bool:
        if call.is_restored:
            return False
        if (stand_in := self._managed.stand_in) is not None:
            call.set_substitute_result(stand_in())
            return False
        if self._managed.is_dry:
            call.result = DryRunPlaceholder(call.item)
            call.is_restored = True
            return False
        self._serial_calls -= 1
        if not self._serial_calls:
            self._buffer.ahead_from = call.number + 1
        return True

    def _take_result(self) -> Any:
        """Return the result of the call for the map loop's current record, or raise its error."""
        number = self._tracker.window.record_number()
        if number >= self._buffer.ahead_from and self._tracker.note is not None:
            # Clear the crash trace, because any call in flight can cause a crash.
            self._tracker.note("", -1, "", "")
        try:
            call = self._buffer.take(number)
        except Exception as error:
            if is_inline_interruption(error):
                raise
            if isinstance(error, MapReduceError | OSError):
                raise FunctionError(f"the calls cannot continue: {error}") from None
            raise FunctionError(f"Retry(on=…) raised {format_error(error)}") from error
        # Another attempt calls this record again, so this attempt must not count it.
        if call.error is not None and HEALTH.is_inconclusive(call.error):
            raise call.error
        write_printed(call.printed)
        if isinstance(call.error, CallsMovedError | CallsHandedOverError):
            raise call.error
        pass_on([state for one in call.list_items() for state in one.files])
        self._last_errors = [call.error]
        self._last_length = call.length
        self._counts["extra_items"] += call.length - 1
        if self._calls.pieces_max and (call.error is None or self._order.skipping is not None):
            self._end_partial_output_if_due(number + 1)
        if call.error is not None:
            self._first_error = call.describe_first_error()
            raise call.error
        if self._managed.per_item:
            self._last_errors = [one.error for one in call.result if type(one) is FailedItem]
        for name, amount in call.counters.items():
            counter(name).add(amount)
        self._counts["records_reused"] += call.is_cached
        self._counts["items_reused"] += call.count_cached()
        limits = self._calls.limits
        self._has_changes |= any(one.changes_item for one in call.list_items())
        if limits.cache_key and not (self._managed.dedupes or self._warnings):
            self._warnings = self._answers.add(limits.step, call.list_result_ids())
        self._failures.add_success()
        self._has_reconnected |= call.is_moved
        return call.result

    def _end_partial_output_if_due(self, following: int) -> None:
        stops = self._order.skipping is None
        if self.can_end_partial_output() and self._cutter.ends_before(
            following, stops_at_error=stops
        ):
            self._tracker.window.end_partial_output()
            self.partial_output_end = self._tracker.window.last or 0

    def start_next_partial_output(self) -> None:
        """Let the map loop continue with the records after the finished partial output."""
        self._tracker.window.start_next_partial_output(self._work.last)
        self._cutter.start_partial_output(self.partial_output_end)
        self.partial_output_end = 0

    def _query_origin(self) -> Origin | None:
        if threading.get_ident() != self._thread_id and not self._is_serial:
            raise FunctionError(
                "origin() was called in a thread that user code started, and several records are "
                "in flight: call it in the function itself, and pass it to the thread"
            )
        return self._tracker.query_origin()

    def _mark_if_final(self, failure: UserCodeFailure) -> None:
        error = failure.original
        if error is None or id(error) not in map(id, self._last_errors):
            return
        failure.first_error = self._first_error
        if is_final(error):
            failure.is_final = True
            if isinstance(error, CallTimeoutError):
                failure.kind = TaskTimeoutError

    def record_failure(self, failure: UserCodeFailure) -> None:
        """Record that a skippable record has failed, and count consecutive final failures.

        The failure is first marked as final if it qualifies.

        Raises:
            UserCodeFailure: too many consecutive calls have failed
                (``scheduling/jobs/circuit_breaker.py``), or a batch exceeds ``on_bad_record``.
        """
        self._mark_if_final(failure)
        if not failure.is_separated and self._last_length > 1:
            self._count_failed_batch(self._last_length, failure.bad_record(), failure.is_final)
        if failure.is_final and not failure.is_additional_item:
            self._failures.add_failure(failure)

    def record_crash(self, record: Any, bad: BadRecord) -> None:
        """Count the items of a record that is skipped because it has ended an earlier attempt."""
        if self._calls.limits.has_batches and (length := len(self._managed.pick(record))) > 1:
            self._counts["extra_items"] += length - 1
            self._count_failed_batch(length, bad, is_final=True)

    def _count_failed_batch(self, length: int, bad: BadRecord, is_final: bool) -> None:
        self._extra_failed += length - 1
        # The scheduler checks the limit only when the attempt ends, after further paid calls.
        self._skips_left -= length * is_final
        if self._skips_left < 0:
            text = (
                "too many records failed: more than on_bad_record allows. A failed batch counts "
                f"with its {length:,} items:{format_bad_records([bad])}"
            )
            raise UserCodeFailure(BadRecordsError, "", text)

    def add_to(self, output: MapOutput) -> MapOutput:
        """Return ``output`` with the call metrics added. Raises OSError.

        The metrics cover the calls since the last partial output.
        """
        if self._calls.limits.cache_key:
            # Flush the journal now, so that every result that the script receives is cached even if
            # this process is killed.
            self._journal.flush()
        status = self._tracker.call_status()
        assert status is not None
        counts = replace(
            output.counts,
            **self._counts,
            calls_started=status.started - self._started,
            calls_retried=status.retried - self._retried,
        )
        warnings = join_warnings(output.tally.warnings, self._warnings)
        tally = replace(
            output.tally,
            warnings=warnings,
            # Do not cache the stage, because another run's later steps could see the changes.
            uncertain=int(output.tally.uncertain or self._has_changes),
            file_change=self._files.change,
            answers=self._answers.get_attempt_ids(),
            extra_failed=self._extra_failed,
        )
        self._extra_failed = 0
        self._started = status.started
        self._retried = status.retried
        self._counts.clear()
        self._answers = UsedResultIds()
        return replace(
            output,
            counts=counts,
            tally=tally,
            streak=self._failures.streak,
            has_succeeded=status.last_success > 0,
            has_reconnected=self._has_reconnected,
            error_round=status.error_round,
        )
