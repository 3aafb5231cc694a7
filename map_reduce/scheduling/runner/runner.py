"""Implements the task runner, which runs the attempts that masters send to this node.

An attempt goes through these states::

    StartAttempt ──▶ accepted ──▶ fetching ──▶ queued or running ──▶ storing ──▶ reported
       handler                    a thread     the worker pool       a thread    the sender

*Fetching* copies an attempt's input into local files (``fetch.py``): blocks from the ring and, for
a reduce task, the map outputs of other nodes. It happens before the attempt takes a slot, so that
slots never wait for the network. *Storing* makes the output available to its readers
(``output_store.py``). The attempt's outcome is then *reported* to its master (``reporter.py``).
``state.py`` decides which orders are accepted and which reports are due.

Slow work is written as steps (``scheduling/effects.py``), so that the job simulator can run this
code too.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple
from weakref import WeakValueDictionary

import msgspec

from map_reduce.dht.transport import Clock
from map_reduce.dht.transport.batching import handle_each
from map_reduce.errors import MapReduceError
from map_reduce.messages import (
    AdoptJob,
    AttemptId,
    CheckFunctions,
    DeleteStageData,
    Done,
    Failed,
    Failure,
    GetRestoredWork,
    ItemResponse,
    JobAdopted,
    MapOutput,
    MapWork,
    Message,
    Order,
    OrderBatch,
    Outcome,
    Queued,
    ReduceOutput,
    Rejected,
    Rest,
    RestoredWork,
    SetCallQuota,
    StartAttempt,
    StopAttempt,
    WholeWork,
    WrittenLine,
    get_split_block,
    get_split_chunks,
    names,
)
from map_reduce.messages.base import NOT_DECODABLE
from map_reduce.messages.local_files import LocalInput
from map_reduce.messages.splits import SourcePart
from map_reduce.messages.work import is_part_run
from map_reduce.scheduling.effects import Driver, Steps, ThreadGroup, as_steps
from map_reduce.scheduling.master.context import LocalPeer
from map_reduce.scheduling.runner.checks import FunctionChecker
from map_reduce.scheduling.runner.fetch import InputFetcher, IsWanted, fetch_failure
from map_reduce.scheduling.runner.output_store import OutputStore, is_inline
from map_reduce.scheduling.runner.reporter import MasterContact, MasterReporter
from map_reduce.scheduling.runner.state import TaskRunnerState
from map_reduce.scheduling.runner.task_output import PrintedLines
from map_reduce.scheduling.runner.work_totals import WorkCounter
from map_reduce.system.files import discard_file
from map_reduce.workers.interface import Assignment, OutputData, WorkerPool

if TYPE_CHECKING:
    from map_reduce.cache.store import CacheStore
    from map_reduce.messages.orders import ClaimResult, FindResultOwner, StoreItemResults
    from map_reduce.scheduling.runner.attempt_files import AttemptFiles, PartialOutputFiles
    from map_reduce.scheduling.runner.call_journals import CallJournals
    from map_reduce.scheduling.runner.entry_uploads import EntryUploads
    from map_reduce.scheduling.runner.failed_runs import Replay
    from map_reduce.scheduling.runner.item_results import JobItemCaches
    from map_reduce.scheduling.runner.restart_state import RestoredJobs
    from map_reduce.scheduling.runner.stage_call_cache import StageCallResults

log = logging.getLogger(__name__)

JOURNALS_WAIT_S = 3.0
"""Maximum time to wait for a stopped attempt's journals to be uploaded.

Both a closing node and a new attempt wait for these uploads.
"""


class TaskRunnerSettings(NamedTuple):
    """The settings of a task runner.

    Attributes:
        attempts_max: the number of concurrent attempts above which the node responds with Busy.
        give_up_s: the node abandons a job once no node has known it for this long.
        alone: whether this is a standalone node, which stores all data itself and never has peers.
            If so, small operations run in the calling thread.
    """

    attempts_max: int
    give_up_s: float
    alone: bool = False


class ExecutorObservers(msgspec.Struct, frozen=True):
    """The node components that observe the task runner's work.

    Attributes:
        printed: stores the lines that user code prints.
        totals: accumulates statistics about the attempts.
        on_verdict: called with a check's id when its verdict is ready.
    """

    printed: PrintedLines = msgspec.field(default_factory=PrintedLines)
    totals: WorkCounter = msgspec.field(default_factory=WorkCounter)
    on_verdict: Callable[[str], None] = lambda check_id: None


class TaskRunner:
    """The task runner, which runs the attempts that masters send to one node. Thread-safe.

    Args:
        driver: runs slow steps. Closing the task runner closes the driver, the fetcher and the
            report sender.
        fetching: a factory for the input fetcher.
        cache: the cache store, for jobs that use the cache.
        scratch: a folder for temporary files. It is required with ``cache``.
        journals: returns the call journals, for jobs that have any.
        restored: preserves work across restarts. Only set if the node has a data folder.
    """

    def __init__(
        self,
        *,
        me: LocalPeer,
        clock: Clock,
        driver: Driver,
        pool: WorkerPool,
        fetching: Callable[[IsWanted], InputFetcher],
        outputs: OutputStore,
        masters: MasterContact,
        settings: TaskRunnerSettings,
        observers: ExecutorObservers | None = None,
        cache: CacheStore | None = None,
        scratch: Path | None = None,
        journals: Callable[[], CallJournals] | None = None,
        restored: RestoredJobs | None = None,
    ) -> None:
        self._cache = cache
        self._scratch = scratch
        self._journals = journals
        observers = observers or ExecutorObservers()
        self._me = me
        self._driver = driver
        self._pool = pool
        self._outputs = outputs
        self._masters = masters
        self._restored = restored
        self._printed = observers.printed
        self._totals = observers.totals
        self._alone = settings.alone
        self._fetcher = fetching(self._is_wanted)
        # The lock protects ``_state``, ``_uploads``, ``_answers`` and ``_item_caches``.
        self._lock = threading.Lock()
        self._answers: dict[tuple[str, int], StageCallResults] = {}  # keyed by job id and stage
        self._item_caches: JobItemCaches | None = None
        self._uploads: WeakValueDictionary[AttemptId, EntryUploads] = WeakValueDictionary()
        self._state = TaskRunnerState(
            now_s=clock.now_s,
            attempts_max=settings.attempts_max,
            give_up_s=settings.give_up_s,
            is_over=masters.is_over,
            has_output=outputs.has,
            slots=pool.slots,
        )
        self._reporter = MasterReporter(
            me, driver, masters, self._state, self._lock, partial(self.end_job, blocks=False)
        )
        self._checker = FunctionChecker(
            me, clock, driver, pool, self._fetcher, observers.printed, observers.on_verdict
        )

    def handle_orders(self, message: OrderBatch) -> Message:
        """Execute a batch of orders from masters, and return the responses."""
        return handle_each(message.orders, self._handle_order)

    def _handle_order(self, order: Order) -> ItemResponse:
        if isinstance(order, SetCallQuota):
            return self.update_quota(order)
        return self.start(order) if isinstance(order, StartAttempt) else self.stop(order)

    def start(self, order: StartAttempt) -> ItemResponse:
        """Accept and start an attempt, or reject it."""
        if reason := self._outputs.check_capacity():
            return Rejected(reason)
        with self._lock:
            response, should_start = self._state.take(order)
            if should_start and self._state.is_blocked_by_other_jobs(order, self._pool.slots):
                response = Queued()
        if should_start:
            if self._restored is not None:
                self._restored.log_attempt(order.attempt)
            local = self._local_input(order)
            if local is not None:
                self._submit(order, local)
            elif self._alone:
                self._driver.finish(self._fetch_and_submit(order))
            else:
                self._driver.start(ThreadGroup.FETCHERS, self._fetch_and_submit(order))
        return response

    def adopt(self, message: AdoptJob) -> Message:
        """Switch a job to its new master, and resend the outcomes that its ledger is missing."""
        with self._lock:
            response, to_resend = self._state.adopt(message)
        if to_resend:
            self._driver.start(
                ThreadGroup.STORERS, as_steps(partial(self._reporter.report_outcomes, to_resend))
            )
        if isinstance(response, JobAdopted):
            return msgspec.structs.replace(response, restored=self.restored_work(message))
        return response

    def restored_work(self, message: GetRestoredWork | AdoptJob) -> RestoredWork:
        """Return a job's map outputs and attempts that this node restored after a restart."""
        if self._restored is None:
            return RestoredWork()
        return self._restored.describe(message.job_id, message.stage)

    @property
    def has_jobs(self) -> bool:
        return self._state.has_jobs or self.has_restored_jobs

    @property
    def has_restored_jobs(self) -> bool:
        return self._restored is not None and not self._restored.is_empty

    def verify_restored_jobs(self) -> Steps[None]:
        """Verify the map outputs from before a restart, and delete those of finished jobs."""
        if self._restored is not None:
            yield from self._restored.verify_and_prune(self._masters, self._is_serving_job)

    def _is_serving_job(self, job_id: str) -> bool:
        with self._lock:
            return job_id in self._state.masters()

    def stop(self, order: StopAttempt) -> ItemResponse:
        attempt = order.attempt
        with self._lock:
            master = self._state.masters().get(attempt.job_id)
            if (rejection := self._state.check_epoch(order)) is not None:
                return rejection
            if order.if_waiting and not self._pool.withdraw(attempt):
                return Rejected(f"{attempt} does not wait for a slot")
            self._state.forget(attempt)
        if master is not None:
            self._reporter.withdraw(master, attempt)
        self._reporter.announce_free_capacity()
        self._fetcher.stop(attempt)
        self._pool.stop(*msgspec.structs.astuple(attempt))
        return Done()

    def update_quota(self, order: SetCallQuota) -> ItemResponse:
        """Forward a quota update to its attempt, unless the attempt has finished."""
        with self._lock:
            rejection = self._state.check_epoch(order)
            link = self._state.call_links.get(order.attempt)
            if order.has_idle_slots and rejection is None and order.attempt in self._state.orders:
                # The attempt's slot checks this set after each progress report.
                self._state.sharing.add(order.attempt)
        if rejection is not None:
            return rejection
        if link is not None:
            link.update_quota(order.allowance)
        return Done()

    def end_job(self, job_id: str, *, blocks: bool) -> None:
        """Stop a job's attempts, and delete this node's data for the job."""
        with self._lock:
            self._state.end_job(job_id)
            ended = [self._answers.pop(key) for key in list(self._answers) if key[0] == job_id]
        self._pool.stop(job_id)
        for answers in ended:
            self._driver.start(ThreadGroup.STORERS, as_steps(answers.close))
        if self._item_caches is not None:
            self._item_caches.end_job(job_id)
        if self._restored is not None:
            self._restored.forget(job_id)
        self._outputs.delete_job(job_id, blocks=blocks)
        self._fetcher.forget_job(job_id)
        self._reporter.announce_free_capacity()

    def stop_calls(self) -> None:
        """Stop all attempts that make calls, and wait until all results of calls are stored."""
        with self._lock:
            attempts = list(self._state.call_links)
            for attempt in attempts:
                self._state.forget(attempt)
        for attempt in attempts:
            self._pool.stop(*msgspec.structs.astuple(attempt))
        self._await_journals()
        if self._item_caches is not None:
            self._item_caches.store_all_results(JOURNALS_WAIT_S)

    def _await_journals(self) -> None:
        """Wait until the last call results of stopped attempts are stored."""
        with self._lock:
            running = self._state.call_links
            stopped = [each for each in self._uploads.items() if each[0] not in running]
        for attempt, uploads in stopped:
            if not uploads.wait(JOURNALS_WAIT_S):
                log.warning(
                    "the last results of %s were not stored; calls may be repeated", attempt
                )
                return

    def delete_stage_data(self, message: DeleteStageData) -> Message:
        """Delete this node's copy of stage data that no later stage needs."""
        prefixes = names.stage_prefixes(message.job_id, message.shuffles, message.outputs)
        self._pool.forget_outputs(prefixes)
        self._outputs.delete(prefixes)
        self._fetcher.forget_stages(message.job_id, message.shuffles, message.outputs)
        return Done()

    def handle_item_request(
        self, message: FindResultOwner | ClaimResult | StoreItemResults
    ) -> Message:
        """Respond to another node's request about results that are cached by item."""
        return self._get_item_caches().handle(message)

    def store_due_results(self) -> None:
        """Start to store the collected results by item that have waited long enough."""
        if self._item_caches is not None:
            self._item_caches.store_due_results()

    def _get_item_caches(self) -> JobItemCaches:
        # Imported lazily, because few jobs cache by item.
        from map_reduce.scheduling.runner.item_results import JobItemCaches

        assert self._cache is not None
        assert self._scratch is not None
        with self._lock:
            self._item_caches = self._item_caches or JobItemCaches(
                self._me.member,
                self._cache,
                self._scratch,
                self._driver,
                self._masters.is_over,
                alone=self._alone,
            )
            return self._item_caches

    def check(self, message: CheckFunctions) -> Message:
        """Start a check of a job's functions."""
        return self._checker.start(message)

    def verdict(self, check_id: str) -> Message:
        return self._checker.verdict(check_id)

    def has_verdict(self, check_id: str) -> bool:
        return self._checker.has_verdict(check_id)

    def send_heartbeats(self) -> Steps[None]:
        """Send one round of heartbeats to the masters that this node works for."""
        yield from self._reporter.send_heartbeats(self._pool.running())

    def _is_wanted(self, order: StartAttempt) -> bool:
        with self._lock:
            return self._state.is_wanted(order)

    def _local_input(self, order: StartAttempt) -> LocalInput | None:
        """Return an attempt's input if it is all available locally, and otherwise None."""
        work = order.work
        if not isinstance(work, MapWork | WholeWork) or get_split_block(work.split) is not None:
            return None
        if get_split_chunks(work.split):
            return None
        if order.side_inputs or (isinstance(work, MapWork) and _may_reuse_earlier_results(work)):
            return None
        if order.functions.ref is None:
            return LocalInput()
        functions = self._fetcher.find_functions_file(order.attempt.job_id)
        return None if functions is None else LocalInput(functions)

    def _fetch_and_submit(self, order: StartAttempt) -> Steps[None]:
        if isinstance(order.work, MapWork) and order.work.calls is not None:
            # A run that was cancelled a moment ago may still be storing results that this attempt
            # can reuse.
            self._await_journals()
        try:
            local = yield from self._fetcher.fetch(order)
            if (answers := self._open_call_results(order)) is not None:
                local = local._replace(has_answers=answers.has_any())
        except Exception as error:  # noqa: BLE001
            # Every error must be reported, because the master is waiting for an outcome.
            yield from self._finish(
                order, fetch_failure(self._me.member.address, order, error), None
            )
            return
        if self._is_wanted(order):
            self._submit(order, local, answers)
        else:
            self._fetcher.forget(order.attempt)

    def _open_call_results(self, order: StartAttempt) -> StageCallResults | None:
        """Return the cached call results for an attempt's stage, or None if it caches no calls."""
        calls = order.work.calls if isinstance(order.work, MapWork) else None
        if calls is None or not calls.limits.cache_key or self._journals is None:
            return None
        journals = self._journals()
        stage = (order.attempt.job_id, order.attempt.stage)
        with self._lock:
            if stage not in self._answers and self._state.is_wanted(order):
                self._answers[stage] = journals.open_call_results(order.attempt.job_id, calls)
            return self._answers.get(stage)

    def _submit(
        self,
        order: StartAttempt,
        local: LocalInput,
        answers: StageCallResults | None = None,
        replay: Replay | None = None,
    ) -> None:
        files: AttemptFiles | None = None

        def ended(outcome: Outcome, output: OutputData) -> None:
            journal = None if files is None else files.run_journal
            if journal is not None and self._replay(order, local, journal, outcome):
                return
            if replay is not None:
                outcome = replay.conclude(outcome)
            bad_records = None if files is None else files.bad_records
            spool = None if files is None else files.spool
            is_small = not isinstance(outcome, MapOutput | ReduceOutput) or is_inline(outcome)
            if bad_records is not None or spool is not None:
                steps = self._finish(order, outcome, output, bad_records, spool)
                self._driver.start(ThreadGroup.STORERS, steps)
            elif isinstance(output, bytes) or (output is None and (is_small or self._alone)):
                # No file and no other node is involved, so a thread would cost more than the work.
                self._driver.finish(self._finish(order, outcome, output))
            else:
                self._driver.start(ThreadGroup.STORERS, self._finish(order, outcome, output))

        try:
            on_rest = partial(self._return_records, order)
            wrote = partial(self._store_printed_lines, order)
            local = local._replace(
                digests=self._outputs.digests, compresses=self._outputs.compresses
            )
            assignment = Assignment(order, local, ended, on_rest, wrote)
            assignment.has_idle_slots = partial(self._has_idle_slots, order)
            with self._lock:
                assignment.calls = self._state.call_links.get(order.attempt)
            if answers is not None and assignment.calls is not None:
                look_up = partial(answers.look_up, assignment.calls)
                assignment.look_up = lambda request: self._driver.start(
                    ThreadGroup.FETCHERS, as_steps(partial(look_up, request))
                )
            put = self._make_store_callback(order, answers)
            is_by_item = order.rules.item_cache is not None and assignment.calls is None
            if is_by_item:
                put = self._get_item_caches().serve(assignment, put)
            is_part = isinstance(getattr(order.work, "split", None), SourcePart)
            can_spool = is_part or is_part_run(order.work)
            put_note = self._make_note_callback(order)
            if put is not None or put_note or order.skipping is not None or can_spool:
                from map_reduce.scheduling.runner import attempt_files

                files = attempt_files.AttemptFiles()
                assignment.made_entry = files.add
                if is_part_run(order.work):
                    files.take_entry = files.keep_run_journal
            if (store := put or put_note) is not None and files is not None:
                from map_reduce.scheduling.runner import entry_uploads

                uploads = entry_uploads.EntryUploads(self._driver, store, in_order=is_by_item)
                if put is not None:
                    files.take_entry = uploads.add
                if put_note is not None:
                    files.take_file_note = lambda name, path: uploads.start(
                        as_steps(partial(put_note, name, path))
                    )
                files.take_partial_output = lambda piece: uploads.start(
                    self._store_partial_output(order, piece)
                )
                if assignment.calls is not None:
                    assignment.supervised = uploads.hold_open
                    with self._lock:
                        self._uploads[order.attempt] = uploads
                assignment.ended = lambda *end: uploads.when_stored(partial(ended, *end))
            self._pool.submit(assignment)
        except Exception as error:  # noqa: BLE001
            # Every error must be reported, because the master is waiting for an outcome.
            failed = fetch_failure(self._me.member.address, order, error)
            self._driver.start(ThreadGroup.STORERS, self._finish(order, failed, None))

    def _replay(self, order: StartAttempt, local: LocalInput, path: Path, outcome: Outcome) -> bool:
        """Start to replay the journal of a failed run. Return False if that is of no use."""
        from map_reduce.scheduling.runner.failed_runs import plan_replay

        replay = plan_replay(path, outcome)
        if replay is None or not self._is_wanted(order):
            return False
        self._submit(order, local._replace(run_journal=replay.journal), replay=replay)
        return True

    def _return_records(self, order: StartAttempt, rest: Rest) -> None:
        """Report an attempt's unprocessed records to the master, so that other tasks can map them.

        The attempt's split file is kept for those tasks.
        """
        self._fetcher.share_split(order)
        self._reporter.report_returned_records(order, rest)

    def _has_idle_slots(self, order: StartAttempt) -> bool:
        with self._lock:
            return order.attempt in self._state.sharing

    def _store_printed_lines(self, order: StartAttempt, lines: Sequence[WrittenLine]) -> None:
        """Store an attempt's printed lines.

        The lines of a probe attempt are dropped, because they are duplicates.
        """
        if order.skipping is None or not order.skipping.probe:
            self._printed.add(order.attempt.job_id, lines)

    def _make_store_callback(
        self, order: StartAttempt, answers: StageCallResults | None
    ) -> Callable[[str, Path], object] | None:
        """Return a callback that stores a running attempt's files, or None if it produces none."""
        work = order.work
        store = self._cache
        if not isinstance(work, MapWork):
            return None
        if work.calls is not None:
            if self._journals is None:
                return lambda name, path: discard_file(path)
            return partial(
                self._journals().put, order.attempt, answers, partial(self._is_wanted, order)
            )
        if work.cache is None or store is None:
            return None
        from map_reduce.cache import store as cache_store

        owner = cache_store.EntryOwner(order.attempt.job_id, work.cache.label)
        locate = work.cache.locate
        return lambda file_name, path: store.put(*locate(file_name), path, owner)

    def _make_note_callback(self, order: StartAttempt) -> Callable[[str, Path], object] | None:
        """Return a callback that stores an attempt's file notes, if its stage is cached."""
        rules = order.rules.files
        if rules is None or self._cache is None or order.attempt.stage not in rules.editions:
            return None
        from map_reduce.cache.store import EntryOwner

        owner = EntryOwner(order.attempt.job_id, rules.label)
        return partial(self._cache.put, rules.editions[order.attempt.stage], owner=owner)

    def _store_partial_output(self, order: StartAttempt, files: PartialOutputFiles) -> Steps[None]:
        """Store and report a running attempt's partial output. On error, fail the attempt."""
        if not self._is_wanted(order):
            _delete_files(*files)
            return
        try:
            piece = yield from self._store(
                order, files.read_output(), files.results, files.bad_records
            )
        except (OSError, *NOT_DECODABLE) as error:
            piece = self._make_storage_failure(error)
        _delete_files(files.description, files.bad_records)
        if not isinstance(piece, MapOutput):
            self._pool.stop(*msgspec.structs.astuple(order.attempt))
            yield from self._finish(order, piece, files.results)
            return
        with self._lock:
            is_wanted = self._state.record_partial_output(order, piece)
        if not is_wanted:
            self._outputs.discard(piece)
        self._totals.add_output(order.attempt.phase, piece)
        self._reporter.report_partial_outputs([order.attempt])

    def _store(
        self,
        order: StartAttempt,
        outcome: Outcome,
        output: OutputData,
        bad_records: Path | None,
        spool: Path | None = None,
    ) -> Steps[Outcome]:
        """Store an attempt's output, and return the outcome with the block names added.

        If the output cannot be stored, return a failed outcome instead.
        """
        try:
            outcome = yield from self._outputs.put(order, outcome, output)
            if bad_records is not None:
                outcome = yield from self._outputs.put_bad_records(
                    order.attempt, outcome, bad_records
                )
            if spool is not None:
                outcome = yield from self._outputs.put_spool(order.attempt, outcome, spool)
        except Exception as error:
            # Whether the cause is a full disk or a bug, the master must receive an outcome.
            if not isinstance(error, MapReduceError | OSError):
                log.exception("the output of %s could not be kept", order.attempt)
            return self._make_storage_failure(error)
        return outcome

    def _make_storage_failure(self, error: Exception) -> Failed:
        message = f"node {self._me.member.address} could not store a result: {error}"
        failure = Failure("ClusterError", message)
        return Failed(failure, retry=True, is_local=isinstance(error, OSError))

    def _finish(
        self,
        order: StartAttempt,
        outcome: Outcome,
        output: OutputData,
        bad_records: Path | None = None,
        spool: Path | None = None,
    ) -> Steps[None]:
        """Store the output of a finished attempt, and report its outcome."""
        self._fetcher.forget(order.attempt)
        if not self._is_wanted(order):
            _delete_files(output, bad_records, spool)
            return
        outcome = yield from self._store(order, outcome, output, bad_records, spool)
        _delete_files(bad_records, spool)
        if isinstance(outcome, MapOutput | ReduceOutput) and self._printed.has_unseen_lines(
            order.attempt.job_id
        ):
            tally = msgspec.structs.replace(outcome.tally, has_printed=True)
            outcome = msgspec.structs.replace(outcome, tally=tally)
        with self._lock:
            self._state.ended(order, outcome)
            was_stopped = order.attempt not in self._state.orders
        # The job's blocks may have been deleted just before these were stored, so discard them.
        if was_stopped:
            self._outputs.discard(outcome)
        self._totals.attempt_ended(order.attempt.phase, outcome)
        self._reporter.report_outcomes([order])

    def close(self) -> None:
        with self._lock:
            self._state.orders.clear()
        self._fetcher.close()
        self._driver.close()
        # Do not merge the small call result files at shutdown. The next run merges them.
        self._answers.clear()
        self._reporter.close()


def _delete_files(*outputs: OutputData) -> None:
    for output in outputs:
        if isinstance(output, Path):
            discard_file(output)


def _may_reuse_earlier_results(work: MapWork) -> bool:
    if work.calls is not None:
        return work.calls.is_repeat or bool(work.calls.limits.cache_key)
    return work.cache is not None and bool(work.cache.split.ranges)
