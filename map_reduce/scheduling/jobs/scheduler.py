"""Schedules the tasks of one job.

Theory of operation

:class:`JobScheduler` is a state machine with one operation, ``handle(event, now_s) -> effects``.
It never blocks or reads a clock, and it sees ids, sizes and times, but no user data. The job's
master (``scheduling/master/master.py``) feeds it events and executes its effects, both on a real
node and in the simulators.

    NodesKnown, AttemptTaken/Refused/Ended,        ┌──────────────┐     Start, Stop, Commit,
    RecordsReturned, PartialOutputsReady,       ─▶ │ JobScheduler │ ──▶ then Finish
    CapacityAvailable, AttemptsRunning,            └──────────────┘
    Committed, Tick, Cancel
    (after a takeover, TakenOver comes first)

The rules:

1.  **Plan.** A job has one map task per split. Its reduce tasks are created once the sizes of all
    map outputs are known (``partitioning.py``). If a job has only one map task, that task also
    reduces. In a stage without a shuffle, the map tasks store the result themselves, and there are
    no reduce tasks.
2.  **Assign.** A node with a free slot immediately gets a task: the least loaded node first, and
    slow nodes last. While tasks are plentiful, every node that is not slow also gets one queued
    task, so that workers never wait for the network. It gets two per slot if tasks finish faster
    than a message is delivered. Tasks that stay queued too long move to another node. If backups
    are disabled (rule 8), they move only after their node has confirmed that they have not started.
    Jobs are scheduled independently: each starts on its master's node if that has a free slot, or
    else on any node, and a node reports when other jobs occupy its slots. Reduce tasks wait until
    no map output is missing, since each needs all of them. A node prefers tasks whose blocks it
    stores (``task_queue.py``). Any node can get tasks that read files. Unless the client has
    already found the files on that node, the node checks them first. If one is missing, the
    attempt does not count, and the node gets no more such tasks.
3.  **Divide.** An attempt releases its unprocessed records if slots are idle and it still has a
    long way to go, if the records are slow, or if its node preempts it. Its task keeps the other
    records. For idle slots, the released records are immediately split into long parts
    (``task_divider.py``). Slow records are handed out in amounts that let all nodes finish at about
    the same time (``task_sizer.py``). Other attempts at a divided task would exceed its new range,
    so they are stopped. A task that has ever been committed is not divided again, so adjacent
    ledger entries never overlap. If keys are slow and slots are free, the reduce phase restarts
    with more tasks, provided that none of its tasks has finished. If backups are disabled (rule 8),
    there are several reduce tasks per slot from the outset. If such a job starts small, a long
    reduce attempt instead releases its unprocessed partitions, which become these tasks.
    These tasks release partitions in turn if slots are idle and no result depends on that. A
    part of a ``Source`` has its own rules (``spools.py``).
4.  **Commit.** Only a task's first successful attempt counts. Reports about attempts that are not
    in flight (duplicate, late or abandoned) are ignored. Committed results are written to the job's
    ledger in the ring in batches (``commits.py``), before other nodes can observe anything that
    depends on them, such as a reduce task that reads the output, or the job's outcome.
5.  **Retry.** A permanent failure of an attempt fails the job. If the task itself caused any other
    failure (user code raised, the worker died, or the attempt timed out), it is retried with record
    tracing, preferably on another node, until retrying is futile or a bad input record is found
    (``retries.py``). If the cause may be specific to the node, such as a missing package, the task
    is tried on every other node before it fails. An output that omits records with unconfirmed
    failures is held, and is committed only after probes on other nodes have confirmed those
    failures (``bad_record_evidence.py``). An attempt that is lost for an external reason (its node
    is gone or unresponsive, or a map output was unusable) is also retried, up to ``losses_max``
    times. A rejected attempt does not count. The scheduler backs off from its node for a while, or
    until the node reports free capacity.
6.  **Lost output.** A map output is lost if its node is lost, or if a reduce attempt cannot fetch
    or use it. If a reduce task still needs the output, the map task reruns, even in the middle of
    the reduce phase. Committed reduce tasks stay committed. If fetches from a node fail repeatedly,
    all of its outputs count as lost. A lost output is reused if a restarted node finds it on disk
    (WorkRestored) before the task has produced a new one.
7.  **Time out.** Every wait is bounded. An unresponsive node's attempts are lost after
    ``node_silence_s_max``, and an attempt that is missing from its node's heartbeats is lost after
    ``unlisted_s_max``. A job fails after ``no_node_s_max`` if no node accepts its tasks or can read
    its input, but it keeps waiting for busy nodes. A job that has lost its last GPU node waits for
    ``CUT_OFF_S_MAX``, so that the node can reboot. If an unresponsive node turns out to be merely
    slow, the job's timeout grows to twice the observed silence.
8.  **Speculate.** If slots are free and no task is waiting for them, a task that is much slower
    than expected gets a backup attempt on another node, provided that the job and the cluster allow
    it (``backups``). The first attempt to succeed wins, and the other one is stopped.
9.  **Take over.** If the first event is TakenOver, the scheduler resumes another master's work:
    the tasks in the stored ledger are committed, and the attempts that nodes are running are in
    flight (``recovery.py``). Recorded failures still count, but loss counts restart from zero.
10. **Own clock.** Timeouts only advance while the scheduler itself is running. A pause of its
    process is mostly discounted, so that it does not conclude that all other nodes are dead.
11. **Limit calls.** In a stage whose function has a concurrency limit, a rate limit or retries, an
    attempt starts only with a quota (``call_stage.py``), and is never backed up or moved. If all
    calls fail, the job fails (``circuit_breaker.py``). With ``calls_max``, calls are reserved in
    the job's record before they are granted to an attempt (``call_budget.py``).
12. **Stream.** If a client reads the last stage while it runs, output parts are published as soon
    as they are final (``streaming.py``), and tasks start in input order. As in a loop, a failed
    task fails the job only after all records before the failed one have been mapped.
13. **Partial outputs.** If a stage with a concurrency limit streams, its attempts deliver partial
    outputs while they run. After each one, the task is divided and committed, and the attempt
    continues with the new task. An attempt counts as lost if its next output does not start at its
    task's first record.

The cost of handling an event is independent of the number of tasks, with three exceptions: the end
of the map phase, the loss or return of a node, and the start of a reduce task (whose message lists
every map output).
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from map_reduce.messages import (
    AttemptEnded,
    AttemptId,
    AttemptsRunning,
    CapacityAvailable,
    Failed,
    Failure,
    Figures,
    JobSpec,
    MapOutput,
    MapWork,
    OutputPart,
    PartialOutputsReady,
    Progress,
    RecordsReturned,
    ReduceOutput,
    Rest,
    RestoredWork,
    Running,
    Skipping,
    Source,
    WholeWork,
    count_split_records,
    get_partial_output_span,
)
from map_reduce.messages.identifiers import Member
from map_reduce.messages.splits import SourcePart, SplitGroup
from map_reduce.messages.timeouts import (
    NO_NODE_S_MAX,
    QUOTA_LEASE_S,
    TASK_UNLISTED_S,
    TASKS_SILENT_S,
    TASKS_SILENT_TIMES_MAX,
)
from map_reduce.messages.work import Cause, Outcome, Probed
from map_reduce.scheduling.jobs import job_failures
from map_reduce.scheduling.jobs.broken_workers import choose_worker, record_release
from map_reduce.scheduling.jobs.commits import CommitBatcher
from map_reduce.scheduling.jobs.effects import Finish, SchedulerEffect, Share, Start, Stop, Withdraw
from map_reduce.scheduling.jobs.events import (
    AttemptRefused,
    AttemptTaken,
    AttemptWithdrawn,
    Cancel,
    Committed,
    Event,
    NodesKnown,
    TakenOver,
    Tick,
    WorkRestored,
)
from map_reduce.scheduling.jobs.ledger import Ledger
from map_reduce.scheduling.jobs.losses import LossTracker, has_changed_skips
from map_reduce.scheduling.jobs.partitioning import (
    PARTITIONS_PER_SLOT,
    REDUCE_TASKS_PER_SLOT,
    group_partitions,
)
from map_reduce.scheduling.jobs.placement import NodeTable
from map_reduce.scheduling.jobs.progress import ProgressCounter
from map_reduce.scheduling.jobs.retries import RetryPolicy, count_records_to_keep
from map_reduce.scheduling.jobs.running import RunningAttempts
from map_reduce.scheduling.jobs.speculation import BackupPolicy, IdleNodes, choose_new_node
from map_reduce.scheduling.jobs.spools import queue_spooled_records
from map_reduce.scheduling.jobs.stages import check_partial_broadcast
from map_reduce.scheduling.jobs.stall_timeout import StallTimeout
from map_reduce.scheduling.jobs.states import (
    JOB_TRANSITIONS,
    LAST_STEP,
    JobPhase,
    JobStep,
    TaskState,
    TaskStep,
    next_state,
)
from map_reduce.scheduling.jobs.stats import InputMetrics, compute_metrics, estimate_disk_usage
from map_reduce.scheduling.jobs.stored_state import JobEnd
from map_reduce.scheduling.jobs.streaming import PartStream
from map_reduce.scheduling.jobs.task_divider import TaskDivider, is_next_output
from map_reduce.scheduling.jobs.task_queue import TaskQueue, assign_tasks
from map_reduce.scheduling.jobs.tasks import (
    NO_STAGE,
    Attempt,
    FinalTask,
    HeldOutput,
    MapTask,
    NodeState,
    ReduceTask,
    StageTasks,
    Task,
    filter_pending_tasks,
)
from map_reduce.scheduling.jobs.timeline import TimelineRecorder

if TYPE_CHECKING:
    from map_reduce.scheduling.jobs import call_stage

NO_TASKS = TaskQueue()


class SchedulerLimits(Struct, frozen=True, kw_only=True):
    """The limits and defaults that a node applies to all of its job schedulers.

    Attributes:
        attempts_max: maximum number of failed attempts per task, not counting lost attempts.
        timeout_s: the default timeout of an attempt.
        backups: whether stragglers get backup attempts by default.
        node_silence_s_max: how long a node with attempts in flight can be unresponsive.
        no_node_s_max: how long to wait for a node that accepts tasks, or that can read the input.
        losses_max: how many times a task can be lost for external reasons.
        unlisted_s_max: how long an attempt can be missing from its node's heartbeats.
        sources_per_event_max: soft limit on the total number of map outputs in the reduce tasks
            that one event assigns, since listing them takes time. More tasks are assigned as the
            nodes respond.
        allowance_lease_s: how long an attempt's call quota is valid without renewal. Infinite in a
            script, which can starve the embedded node's threads.
        reaches_attempts: whether a running attempt can be sent a new quota. False on an engine.
        replicas: the cluster's replication factor, which determines the nodes that store a block.
    """

    attempts_max: int
    timeout_s: float = 300.0
    backups: bool = True
    node_silence_s_max: float = TASKS_SILENT_S
    no_node_s_max: float = NO_NODE_S_MAX
    losses_max: int = 20
    unlisted_s_max: float = TASK_UNLISTED_S
    sources_per_event_max: int = 1 << 17
    allowance_lease_s: float = QUOTA_LEASE_S
    reaches_attempts: bool = True
    replicas: int = 5


class JobScheduler:
    """The scheduler of one job. Its public attributes are read-only, for tests and invariant
    checks.

    Args:
        spec: the job's specification.
        epoch: this master's epoch in the job's record. It is part of every attempt id.
        now_s: the current time on a monotonic clock. :meth:`handle` must use the same clock.
        elapsed_s: how long the job has already run under earlier masters.
        near: the node that gets the first task. If None, the choice varies from job to job.
        stage: the pipeline stage that the specification describes (``stages.py``).
        timeline: the previous stage's timeline, which this scheduler extends.
        had_gpus: whether the job had a GPU node before this scheduler was created.
    """

    def __init__(
        self,
        spec: JobSpec,
        *,
        limits: SchedulerLimits,
        epoch: int,
        now_s: float,
        elapsed_s: float = 0.0,
        near: Member | None = None,
        stage: StageTasks = NO_STAGE,
        timeline: TimelineRecorder | None = None,
        had_gpus: bool = False,
    ) -> None:
        self.spec = spec
        self.limits = limits
        self.epoch = epoch
        self.timeout_s = spec.rules.timeout_s or limits.timeout_s

        self.phase = JobPhase.WAITING
        self.ledger = Ledger(stage, epoch)
        self.nodes = NodeTable(limits.replicas, zlib.crc32(spec.job_id.encode()), near)
        self._known_readers = frozenset(spec.readers)
        self.retry_policy = RetryPolicy(spec.rules, limits.attempts_max, self.ledger, self.nodes)
        self.connectivity = self.retry_policy.connectivity
        self.nodes.is_excluded = self.connectivity.is_excluded
        self.map_queue = TaskQueue()
        self.final_queue = TaskQueue()
        self.commits = CommitBatcher()
        # A node recovers the open journal of a dead worker, but a dead node's open journals are
        # lost. That is harmless if the node is the script itself, and no cache outlives the script.
        is_embedded = math.isinf(limits.allowance_lease_s) and limits.reaches_attempts
        is_journaled = stage.calls is not None and is_embedded and spec.cache is None
        self.divider = TaskDivider(
            self.ledger, is_journaled=is_journaled, is_cached=spec.cache is not None
        )
        self.stream = PartStream(self.ledger, self.divider) if stage.streams else None
        # The job's outcome, once decided. It may not have been written yet.
        self.ending: JobEnd | None = None
        self.timeline = timeline or TimelineRecorder(now_s)
        self.timeline.start_stage(stage.label, now_s)

        allows_backups = limits.backups if spec.rules.backups is None else spec.rules.backups
        self.backups = BackupPolicy(self.timeout_s, allows_backups and stage.calls is None)
        self.ledger.reduces_per_slot = (
            0 if allows_backups or stage.reduces_quickly else REDUCE_TASKS_PER_SLOT
        )
        self.ledger.can_share_partitions = bool(self.ledger.reduces_per_slot)
        counts = [*map(count_split_records, spec.splits)]
        records = sum(filter(None, counts))
        total = 0 if None in counts else records
        self._items_total = total if stage.batched_items is None else stage.batched_items
        self._progress = ProgressCounter(
            spec.input_bytes,
            now_s - elapsed_s,
            records if stage.calls else 0,
            not stage.is_map_only,
        )
        self._running = RunningAttempts(self.nodes, self._progress)
        self._losses = LossTracker(
            self.ledger, self.nodes, self.commits, self._progress, limits.losses_max
        )
        self.attempts = self._running.attempts
        self.calls: call_stage.CallStage | None = None
        if stage.calls is not None:
            from map_reduce.scheduling.jobs import call_stage

            self.calls = call_stage.CallStage(
                spec,
                self.ledger,
                self.nodes,
                self.attempts,
                epoch=epoch,
                lease_s=limits.allowance_lease_s,
                can_change=limits.reaches_attempts,
            )
        self._input_metrics: InputMetrics | None = None  # computed lazily by figures()
        self._effects: list[SchedulerEffect] = []
        self._stall_timeout = StallTimeout(spec, limits.no_node_s_max, now_s, elapsed_s, had_gpus)
        self._silence_s_max = limits.node_silence_s_max
        self._real_s = now_s
        # The scheduler's own clock, which excludes pauses of this process (rule 10).
        self._now_s = now_s

    def handle(self, event: Event, now_s: float) -> tuple[SchedulerEffect, ...]:
        """Handle an event, and return the effects to execute, in order.

        Events can be late, duplicated or reordered, and can be received after the job has finished.
        """
        awake_s_max = self.limits.node_silence_s_max / 4
        self._now_s += min(max(0.0, now_s - self._real_s), awake_s_max)
        self._real_s = max(self._real_s, now_s)
        match event:
            case AttemptTaken():
                self._on_accepted(event)
            case AttemptsRunning():
                self._on_heartbeat(event.node, event.running)
            case Committed():
                self._on_committed(event.number)
            case _ if self.ending is not None:
                pass
            case AttemptEnded():
                self._on_ended(event)
            case TakenOver():
                self._on_taken_over(event)
            case NodesKnown():
                self._on_nodes_known(event)
            case WorkRestored() if event.stage == self.ledger.stage.number:
                self._record_restored_work(event.node, event.work)
                self._reclaim_outputs()
            case AttemptRefused():
                self._on_rejected(event)
            case AttemptWithdrawn():
                self._on_withdrawn(event)
            case CapacityAvailable():
                self._on_capacity_available(event.node)
            case RecordsReturned():
                self._on_records_released(event)
            case PartialOutputsReady():
                self._on_partial_outputs(event)
            case Tick():
                self._on_tick()
            case Cancel():
                self._fail(job_failures.cancelled(event.reason), JobPhase.CANCELLED)
        if self.calls is not None and (failure := self.calls.verdict()) is not None:
            self._fail(failure)
        if self.ending is None:
            # Scan the idle nodes only after a change, or on the next tick. Otherwise, a thousand
            # heartbeats per second would cause a thousand scans.
            if isinstance(event, AttemptTaken) and not event.behind_others:
                # The previous event may have hit sources_per_event_max, so assign more reduce
                # tasks.
                if not self.ledger.maps_missing:
                    self._assign()
            else:
                self._advance(
                    backs_up=not isinstance(event, AttemptsRunning | AttemptTaken)
                    or self._waits_behind_others(event.node)
                )
            if self.calls is not None and isinstance(event, Tick | AttemptEnded | RecordsReturned):
                self._effects += self.calls.rebalance(self._waiting_tasks, self._now_s)
            if self.calls is not None and (calls := self.calls.plan_reservation()) is not None:
                self.commits.reserve(calls)
            if self._now_s >= self.timeline.next_mark_s:
                self._sample_progress()
        self._commit()
        effects = tuple(self._effects)
        self._effects.clear()
        return effects

    def progress(self, now_s: float) -> Progress:
        """Return the job's progress, which never decreases."""
        progress = self._progress.show(self.phase, self.ledger, now_s)
        if self.ending is not None:
            return progress
        items = self._running.count_items(self._items_total, self.retry_policy.failures)
        return replace(progress, items=items, calls=self.calls and self.calls.progress())

    @property
    def parts_ready(self) -> int:
        """The number of output parts that a client can read while the job is running."""
        return 0 if self.stream is None else len(self.stream.ready)

    @property
    def had_gpus(self) -> bool:
        """Whether the job needs GPUs and has had a node with enough of them."""
        return self._stall_timeout.had_gpus

    @property
    def awaits_gpus(self) -> bool:
        """Whether the job is waiting because it has lost its last GPU node."""
        return self._stall_timeout.has_lost_gpus(self.nodes) and self.ending is None

    def figures(self) -> Figures:
        """Return the metrics of the committed tasks. Takes linear time in the number of tasks."""
        if self._input_metrics is None:
            self._input_metrics = InputMetrics.of(self.spec)
        figures = compute_metrics(
            self._input_metrics, self.spec.partitions, self.ledger, self.nodes, self.limits.replicas
        )
        if self.calls is None or self.calls.budget is None:
            return figures
        return replace(figures, calls_charged=self.calls.budget.charged)

    def _sample_progress(self) -> None:
        ledger = self.ledger
        progress = self._progress
        missing = ledger.maps_missing + ledger.finals_missing
        tasks = ledger.maps_total + len(ledger.finals) - ledger.replaced - missing
        busy_nodes = [attempt.node for attempt in self.attempts.values() if not attempt.is_queued]
        memory_bytes = sum(node.memory_bytes for node in set(busy_nodes))
        self.timeline.mark(
            self._now_s,
            progress.records,
            progress.input_bytes,
            tasks,
            len(busy_nodes),
            memory_bytes,
        )

    def awake_time_s(self, now_s: float) -> float:
        """Convert a time to the scheduler's own clock, which excludes process pauses (rule 10)."""
        return self._now_s + max(0.0, now_s - self._real_s)

    def _advance(self, backs_up: bool) -> None:
        """Plan the next phase if it is due, then assign tasks or finish the job."""
        ledger = self.ledger
        slots = self.nodes.slots_total
        splits = self.spec.splits
        if self.phase is JobPhase.WAITING and splits:
            if not slots:
                return
            ledger.create_map_tasks(self.spec)
            self._create_runs()
            if self.calls is not None:
                self.calls.divide_tasks()
            self._fill_queues()
            self._advance_phase(JobStep.PLANNED)
        elif not (ledger.maps_missing or ledger.reduce_planned) and splits:
            ledger.plan_reduce(slots)
            self._fill_queues()
            if ledger.finals:
                self.commits.add_boundaries()
                self._advance_phase(JobStep.ALL_MAPPED)
        if self.stream and self.stream.failure and not (self.attempts or self.map_queue):
            self._fail(self.stream.failure)
        elif ledger.maps_missing or ledger.finals_missing:
            self._assign()
            if backs_up and self.calls is None:
                self._use_idle_slots()
        elif ledger.stage.groups_parts:
            # Imported lazily, because few jobs read a Source.
            from map_reduce.scheduling.jobs.part_files import list_grouped_outputs

            self._end(JobPhase.DONE, parts=list_grouped_outputs(ledger))
        else:
            self._end(JobPhase.DONE, parts=ledger.parts())

    def _create_runs(self) -> None:
        if not any(isinstance(split, SourcePart) for split in self.ledger.splits):
            return
        # Imported lazily, because few jobs read a Source.
        from map_reduce.scheduling.jobs.part_runs import can_have_runs, create_runs

        # The backup of a slow part would repeat the earlier parts of its run.
        if not self.backups.on and can_have_runs(self.spec, self.ledger.stage):
            create_runs(self.ledger, self.nodes.slots_total)

    def _shorten_run(self, attempt: Attempt, parts: int, next_failed: Failed | None = None) -> None:
        """Queue the tasks of the parts after the first ``parts`` of an attempt's run, if any.

        ``next_failed`` is the outcome of the first of those parts, if the attempt has failed in it.
        """
        task = attempt.task
        if not (isinstance(task, MapTask) and 0 < parts < task.parts):
            return
        for other in task.attempts:
            if other is not attempt:
                self._drop(other, stop=True)
        released = self.ledger.shorten_run(task, parts)
        attempt.size_bytes = task.size_bytes
        # Keep the input order, so that a job with a failing part reads few later parts.
        self.map_queue.put_back_parts(released if next_failed is None else released[1:])
        if next_failed is not None:
            self._on_part_failed(attempt, released[0], next_failed)

    def _on_part_failed(self, run: Attempt, task: MapTask, failed: Failed) -> None:
        """Handle a part's failure in a run as if the part had had its own attempt."""
        id_ = replace(run.id, task=task.index, number=task.attempts_begun)
        task.attempts_begun += 1
        task.step(TaskStep.STARTED)
        self._on_attempt_failed(replace(run, id=id_, task=task), failed)

    def _on_taken_over(self, event: TakenOver) -> None:
        """Resume a previous master's job (rule 9).

        Running attempts are adopted before the queues are filled, so that no running task is
        reassigned.
        """
        self.nodes.update([node.for_job(self.spec.rules) for node in event.nodes], self._now_s)
        self._stall_timeout.update_nodes(self.nodes)
        if self.spec.splits:
            from map_reduce.scheduling.jobs.recovery import adopt, restore

            restore(self.ledger, self.nodes, self._progress, self.spec, event)
            for unwanted in adopt(self.ledger, self.nodes, self._running, event, self._now_s):
                self._stop_unwanted(*unwanted)
            self._create_runs()
            if self.calls is not None:
                self.calls.take_over(event.written.calls_reserved, self._now_s)
                self.calls.divide_tasks()
            for member, holding in event.holdings.items():
                self._record_restored_work(member, holding.restored)
            if self.stream is not None:
                self.stream.restore()
            self._fill_queues()
            self._reclaim_outputs()
            self._advance_phase(JobStep.PLANNED)
            if event.written.cuts:
                self._advance_phase(JobStep.ALL_MAPPED)

    def _record_restored_work(self, member: Member, work: RestoredWork) -> None:
        self.ledger.attempt_counts.add(work.begun)
        if (node := self.nodes.get(member)) is not None:
            for name in work.outputs:
                node.restored.setdefault(self.spec.job_id + name, True)

    def _reclaim_outputs(self) -> None:
        """Recommit the lost outputs that restarted nodes have found on disk (rule 6)."""
        if self.ending is not None or not (found := self._losses.find_recovered_outputs()):
            return
        for task, node in found:
            self._stop_attempts(task)
            self._losses.reclaim(task, node, self._now_s)
        self._fill_queues()

    def _fill_queues(self) -> None:
        """Rebuild the queues of pending tasks. Tasks whose lost output may reappear go last."""
        maps = sorted(self.ledger.map_tasks(), key=lambda task: task.lost is not None)
        self.map_queue = TaskQueue(filter_pending_tasks(maps))
        self.final_queue = TaskQueue(filter_pending_tasks(self.ledger.order_final_tasks()))

    def _fail(self, failure: Failure, phase: JobPhase = JobPhase.FAILED) -> None:
        if self.ending is not None:
            return
        for attempt in list(self.attempts.values()):
            self._drop(attempt, stop=True)
        self._end(phase, failure=failure)

    def _end(
        self, phase: JobPhase, parts: tuple[OutputPart, ...] = (), failure: Failure | None = None
    ) -> None:
        """Decide the job's outcome, which is announced only after it has been written."""
        self._sample_progress()
        self._progress.close(self._real_s)
        self.commits.ended()
        tally = self.ledger.final_tally(parts if phase is JobPhase.DONE else None)
        if self.stream is not None and phase is JobPhase.FAILED:
            parts = self.ledger.parts()
        if secrets := self.spec.functions.secrets:
            # Imported lazily, because few jobs have secrets.
            from map_reduce.scheduling.jobs import redaction

            failure = redaction.redact_failure(failure, secrets)
            tally = redaction.redact_tally(tally, secrets)
        progress = self._progress.show(phase, self.ledger, self._real_s)
        figures = self.figures()
        if failure is not None:
            # Include the calls of unfinished tasks, which were paid for too.
            if self.calls is not None:
                started = max(figures.calls_started, self.calls.progress().started)
                figures = replace(figures, calls_started=started)
            needed_bytes = estimate_disk_usage(self.spec, figures, progress, self.limits.replicas)
            failure = job_failures.append_required_space(failure, needed_bytes, figures.nodes)
        self.ending = JobEnd(
            progress,
            parts,
            failure,
            tally=tally,
            figures=figures,
            name=self.spec.name,
            submitted_at_s=self.spec.submitted_at_s,
            timeline=self.timeline.condensed_snapshot(self._now_s),
            owner=self.spec.owner,
            title=self.spec.title,
        )

    def _commit(self) -> None:
        """Start writing a batch to the stored ledger, if one is due."""
        if not self.phase.ended and self.commits.is_due(self.ledger, self.ending, self._now_s):
            self._effects.append(self.commits.batch(self.ledger, self.ending))
            if self.stream is not None:
                self.stream.start_batch()

    def _on_committed(self, number: int) -> None:
        batch = self.commits.written(number)
        if batch is not None and self.stream is not None:
            self.stream.end_batch()
        if batch is not None and batch.calls_reserved and self.calls and self.calls.budget:
            self.calls.budget.reserved = batch.calls_reserved
        if batch is None or batch.ending is None:
            return
        self._effects.append(Finish(batch.ending))
        self._advance_phase(LAST_STEP[JobPhase(batch.ending.progress.phase)])

    def _advance_phase(self, step: JobStep) -> None:
        self.phase = next_state(JOB_TRANSITIONS, self.phase, step)

    def _assign(self) -> None:
        maps = self.ledger.maps_total
        sources_max = self.limits.sources_per_event_max
        in_order = self.stream is not None or self.calls is not None
        assigned = assign_tasks(self._queue, self.nodes, maps, sources_max, in_order=in_order)
        if self.calls is None or not self.calls.shares.is_limited:
            for task, node in assigned:
                self.divider.trim(task, self.map_queue, self.nodes.slots_total)
                self._start(task, node)
            return
        wanted = self.calls.count_startable(self._waiting_tasks)
        openings = self.calls.shares.count_startable(wanted, self._now_s)
        for left, (task, node) in zip(range(openings, 0, -1), assigned, strict=False):
            if self.calls.has_short_tasks:
                self.divider.shorten(task, self.calls.task_records(), self.map_queue)
            else:
                self.divider.trim(task, self.map_queue, self.nodes.slots_total)
            self._start(task, node, left)

    @property
    def _waiting_tasks(self) -> int:
        """The number of waiting map tasks.

        Tasks with slow records will be divided among all slots, so they count as at least one per
        slot.
        """
        waiting = len(self.map_queue)
        if waiting and (
            self.divider.sizer.has_slow_records or (self.calls and self.calls.has_short_tasks)
        ):
            return max(waiting, self.nodes.slots_total)
        return waiting

    def _use_idle_slots(self) -> None:
        """Use idle slots: move queued attempts to them, and start backups for stragglers."""
        if self._queue is NO_TASKS:
            return  # reduce tasks cannot start yet
        free = self._list_free_nodes()
        if not (free := [n for n in free if not self._queue.has_task_for_node(n, self.nodes)]):
            return
        idle = IdleNodes(free, self.nodes.slots_total)
        kind = MapTask if self.ledger.maps_missing else FinalTask
        for attempt, node in self.backups.choose_attempts_to_move(
            self.attempts, kind, idle, self._now_s
        ):
            if self.backups.on:
                self._move(attempt, node, stop=True)
            # The attempt may just have started, and it must not run twice, so its node has to
            # confirm the withdrawal.
            elif attempt.taken:
                self._effects.append(Withdraw(attempt.node.member, attempt.id))
        for task, node in self.backups.wanted(self.attempts, kind, idle, self._now_s):
            self._start(task, node)

    def _list_free_nodes(self) -> list[NodeState]:
        """Return the nodes that can take over a queued attempt, or run a backup."""
        free = self.nodes.with_capacity(readers_only=False, queueing=False)
        return [node for node in free if not self.connectivity.is_excluded(node)]

    def _on_withdrawn(self, event: AttemptWithdrawn) -> None:
        attempt = self._running.find(event.attempt, event.node)
        if attempt is None:
            return
        # A reduce task has to wait if a map output was lost since the withdrawal was sent.
        can_start = isinstance(attempt.task, MapTask) or self._queue is self.final_queue
        free = self._list_free_nodes() if can_start else []
        self._move(attempt, choose_new_node(attempt, free, self._now_s), stop=False)

    def _move(self, attempt: Attempt, node: NodeState | None, stop: bool) -> None:
        """Move a queued attempt's task to another node, or requeue it if ``node`` is None."""
        task = attempt.task
        task.moves += attempt.behind_others_s > 0
        task.withdrawn += 1
        self._drop(attempt, stop, kind="")
        if node is None:
            self._requeue(task)
        else:
            task.step(TaskStep.ALL_ATTEMPTS_GONE)
            self._start(task, node)

    @property
    def _queue(self) -> TaskQueue:
        """The queue of tasks that can be assigned now."""
        if self.ledger.maps_missing:
            return self.map_queue
        return self.final_queue if self.commits.maps_written else NO_TASKS

    def _start(self, task: Task, node: NodeState, openings: int = 1) -> None:
        """Start an attempt at a task on a node.

        ``openings`` is the number of new attempts that share the free quota (rule 11).
        """
        if self.connectivity.is_in_doubt(node):
            self.connectivity.start_probe(node, self._now_s)
            self.divider.shorten_to_probe(task, self.map_queue)
        number = task.attempts_begun
        task.attempts_begun += 1
        index, first = task.place
        stage = self.ledger.stage.number
        id_ = AttemptId(self.spec.job_id, task.phase, index, number, self.epoch, first, stage)
        work = self.ledger.work(task, self.divider.patience_s(task))
        if self.calls is not None:
            verdict = self.connectivity.make_verdict(node, task)
            work = self.calls.start_attempt(id_, task, work, openings, self._now_s, verdict)
        is_slow = self.calls is not None or self.divider.sizer.has_slow_records
        if is_slow and self.stream and self.spec.cache is not None and isinstance(work, MapWork):
            work = replace(work, stores_soon=True)
        size_bytes = self.ledger.size_bytes(task)
        attempt = self._running.start_attempt(id_, task, node, size_bytes, self._now_s)
        attempt.round = self.connectivity.round
        # A task that was split off as a long part already has the right size for one slot. Any
        # slots that are still idle will get parts of other tasks.
        is_long_part = isinstance(task, MapTask) and task.patience_s is not None
        if (
            isinstance(work, MapWork | WholeWork)
            and not is_long_part
            and self._offer_slots(attempt)
        ):
            work = replace(work, has_idle_slots=True)
        known = self._known_readers
        if task.readers_only and known and node.member.address not in known:
            work = replace(work, checks_files=True)
        skipping = self._get_skip_rules(task, node)
        self._effects.append(
            Start(node.member, id_, work, task.needs_tracing, skipping, choose_worker(task))
        )

    def _offer_slots(self, attempt: Attempt) -> bool:
        """Update the number of parts for an attempt's work. Return whether to notify it."""
        before = attempt.parts_offered
        parts = self.divider.count_parts_of(attempt.task, self.nodes.slots_total)
        # Never reduce the number of parts offered to an attempt. Otherwise, the tasks split off
        # from the first attempt would use up the slots that were offered to the others.
        attempt.parts_offered = max(before, parts)
        return parts > 0 and not before

    def _get_skip_rules(self, task: Task, node: NodeState) -> Skipping | None:
        """Return which records the next attempt can skip, and whether it is a probe (rule 5)."""
        skipping = self.retry_policy.skipping(task, node)
        if skipping is None or not isinstance(task, MapTask):
            return skipping
        if task.held is not None:
            return Skipping(has_other_nodes=True, probe=task.held.unconfirmed.numbers)
        # Probing is not used for stages with call limits, which have their own retries, or for
        # split groups, whose records are not numbered.
        can_probe = self.calls is None and not isinstance(self.spec.splits[task.index], SplitGroup)
        return replace(skipping, keeps_output=can_probe)

    def _on_records_released(self, event: RecordsReturned) -> None:
        attempt = self._running.find(event.attempt, event.node)
        if attempt is not None:
            self._mark_healthy(attempt.node)
            if not event.rest.first:
                self._repartition_reduce(attempt.task)
            elif isinstance(attempt.task, ReduceTask):
                self._divide_reduce(attempt, attempt.task, event.rest.first)
            elif self.ledger.reads_source(attempt.task):
                self._shorten_run(attempt, event.rest.first)
            else:
                self._divide(attempt, event.rest)

    def _divide(self, attempt: Attempt, rest: Rest) -> bool:
        """Move an attempt's released records to a new task. Return whether it should continue."""
        task = attempt.task
        if not isinstance(task, MapTask) or task.settled or rest.first <= task.first:
            self._drop(attempt, stop=True)
            self._requeue(task)
            return False
        if (end := task.end) is not None and rest.first >= end:
            return True  # The task already ends at or before this record.
        for other in task.attempts:
            if other is not attempt:
                self._drop(other, stop=True)
        self._offer_slots(attempt)
        record_release(task, rest)
        if rest.is_for_idle_slots:
            self.ledger.shared_splits.add(task.index)
        self.divider.requeue_released(task, rest, self.map_queue, attempt.parts_offered)
        attempt.size_bytes = task.size_bytes
        return True

    def _divide_reduce(self, attempt: Attempt, task: ReduceTask, last: int) -> bool:
        """Truncate a reduce task at the partition where its attempt will stop.

        Return whether the attempt should continue. An attempt that was started by an earlier master
        can cover partitions that now belong to other tasks.
        """
        if not task.first < last <= task.last:
            self._drop(attempt, stop=True)
            self._requeue(task)
            return False
        if last < task.last:
            self._truncate_reduce(task, last)
            attempt.size_bytes = self.ledger.size_bytes(task)
        return True

    def _truncate_reduce(self, task: ReduceTask, last: int) -> None:
        """Queue new tasks for a reduce task's partitions from ``last`` on."""
        for rest in self.ledger.divide_reduce(task, last):
            self.final_queue.add(rest)
        self.commits.add_boundaries()

    def _repartition_reduce(self, task: Task) -> None:
        """Restart the reduce phase with more tasks, if there are free slots for them (rule 3)."""
        if not self.backups.on or not self.nodes.with_capacity(readers_only=False, queueing=False):
            return
        if isinstance(task, MapTask):
            if not self.ledger.is_single_task or self.ledger.partitions == 1 or task.endings:
                return
            self.ledger.reduces_per_slot = PARTITIONS_PER_SLOT
        elif not self.ledger.repartition_reduces(self.nodes.slots_total):
            return
        for attempt in list(self.attempts.values()):
            self._drop(attempt, stop=True)
        if isinstance(task, MapTask):
            self._requeue(task)
        else:
            self._fill_queues()
            self.commits.add_boundaries()

    def _on_accepted(self, event: AttemptTaken) -> None:
        attempt = self._running.find(event.attempt, event.node)
        if attempt is None:
            self._stop_unwanted(event.attempt, event.node)
            return
        attempt.taken = True
        self._mark_healthy(attempt.node)
        if event.behind_others and not attempt.waits:
            self._running.mark_queued_behind_others(attempt, self._now_s)

    def _waits_behind_others(self, member: Member) -> bool:
        """Return whether a node has just reported an attempt that is queued behind other jobs."""
        node = self.nodes.get(member)
        waiting = () if node is None else node.attempts.values()
        return any(attempt.behind_others_s == self._now_s for attempt in waiting)

    def _on_heartbeat(self, member: Member, running: tuple[Running, ...]) -> None:
        node = self.nodes.get(member)
        if node is not None:
            self._record_contact(node)
            node.memory_bytes = sum(status.memory_bytes for status in running)
        for status in running:
            attempt = self._running.find(status.attempt, member)
            if attempt is None:
                self._stop_unwanted(status.attempt, member)
                continue
            self._running.record_status(attempt, status, self._now_s)
            if self.calls is not None and status.calls is not None:
                verdict = self.connectivity.record_status(attempt, status.calls, self._now_s)
                self._effects += self.calls.record_status(
                    attempt, status.calls, self._now_s, verdict
                )

    def _on_rejected(self, event: AttemptRefused) -> None:
        attempt = self._running.find(event.attempt, event.node)
        if attempt is None:
            return
        node = attempt.node
        if self.calls is not None and event.busy:
            self.calls.settle(attempt, 0)
        self._drop(attempt, stop=not event.busy, kind="", is_over=event.busy)
        if event.busy:
            attempt.task.withdrawn += 1
            node.heard_s = self._now_s
            self._stall_timeout.reset_timeout(self._now_s)
        else:
            self._stall_timeout.record_rejection(node.member, event.reason)
        self.nodes.rest(node, node.record_rejection(), self._now_s)
        self._requeue(attempt.task)

    def _on_capacity_available(self, member: Member) -> None:
        node = self.nodes.get(member)
        if node is not None:
            self._mark_healthy(node)
            self.nodes.wake(node)

    def _on_ended(self, event: AttemptEnded) -> None:
        if (attempt := self._on_partial_outputs(event)) is None:
            return
        task = attempt.task
        outcome = event.outcome
        if isinstance(outcome, Failed) and outcome.cause is Cause.MISSING_FILES:
            self._on_files_missing(attempt)
            return
        if task.held is not None or isinstance(outcome, Probed):
            self._on_probe_ended(attempt, outcome)
            return
        if isinstance(outcome, MapOutput) and not is_next_output(task, outcome):
            self._abandon_lost_attempt(attempt, "a piece of its output is missing", stop=False)
            return
        rest = outcome.rest if isinstance(outcome, MapOutput | Failed) else None
        # A part of a Source is divided only when its output is committed.
        if self.ledger.reads_source(task):
            rest = None
            if isinstance(outcome, MapOutput):
                self._shorten_run(attempt, outcome.parts, outcome.next_failed)
            else:
                # The node has found no finished part, so the failure counts against the first.
                self._shorten_run(attempt, 1)
            if self.ending is not None:
                return
        if rest is not None and not self._divide(attempt, rest):
            return
        last = outcome.last_partition if isinstance(outcome, ReduceOutput) else 0
        if last and isinstance(task, ReduceTask) and not self._divide_reduce(attempt, task, last):
            return
        if self.calls is not None and isinstance(outcome, MapOutput):
            self.calls.record_output(attempt, outcome, event.pieces, self._now_s)
        elif self.calls is not None and isinstance(outcome, Failed):
            self.calls.record_failure(attempt, outcome.calls_started)
            if outcome.cause is Cause.DISCONNECTED:
                self.calls.breaker.retract(attempt.id)
        kind = "failed" if isinstance(outcome, Failed) else task.phase
        self._drop(attempt, kind=kind, is_over=True)
        self.nodes.wake(attempt.node)
        if isinstance(outcome, Failed):
            self._on_attempt_failed(attempt, outcome)
        elif isinstance(outcome, MapOutput | ReduceOutput) and self.ledger.is_valid_outcome(
            task, outcome
        ):
            self.backups.record_duration(attempt, self._now_s)
            self.nodes.record_task_time(self._now_s - attempt.since_s)
            if outcome.unconfirmed is None:
                self._stop_attempts(task)
                self._accept(task, attempt, outcome)
            else:
                self._hold_unconfirmed_output(HeldOutput(attempt, outcome, outcome.unconfirmed))
        else:
            failure = job_failures.make_invalid_output_failure(attempt.id, event.node, outcome)
            self._on_attempt_failed(attempt, Failed(failure, retry=True))

    def _on_files_missing(self, attempt: Attempt) -> None:
        """Requeue an attempt's task, and send its node no more tasks that read files (rule 2)."""
        attempt.node.reader = False
        attempt.task.withdrawn += 1
        if self.calls is not None:
            self.calls.settle(attempt, 0)
        self._drop(attempt, kind="", is_over=True)
        self.nodes.wake(attempt.node)
        self._requeue(attempt.task)

    def _hold_unconfirmed_output(self, held: HeldOutput) -> None:
        """Hold back an output until probes have confirmed its failed records (rule 5).

        If the failures cannot be confirmed, treat the attempt as failed instead.
        """
        task = held.attempt.task
        failed = held.unconfirmed.failed
        after = task.evidence.after(held.attempt.node.member, failed.doubtful, failed.is_local)
        if task.attempts or not after.can_confirm(failed.doubtful):
            self._on_attempt_failed(held.attempt, failed)
            return
        task.held = held
        self.retry_policy.record_connection_errors(held.attempt, failed, self._now_s)
        self.retry_policy.record_unconfirmed_failures(held.attempt, failed)
        self._commit_or_probe(task, held)

    def _on_probe_ended(self, probe: Attempt, outcome: Outcome) -> None:
        """Handle the outcome of a probe (rule 5).

        If the task has no held output, the probe was started by an earlier master.
        """
        task = probe.task
        held = probe.task.held
        self._drop(probe, is_over=True)
        self.nodes.wake(probe.node)
        if held is None:
            self._requeue(task)
            return
        self._stop_attempts(task)
        if isinstance(outcome, Probed) and {*outcome.doubtful} >= {*held.doubtful}:
            self.retry_policy.record_unconfirmed_failures(probe, outcome)
            self._commit_or_probe(task, held)
        else:
            self._progress.attempts_failed += 1
            task.held = None
            task.step(TaskStep.ALL_ATTEMPTS_GONE)
            self._start(task, probe.node)

    def _commit_or_probe(self, task: Task, held: HeldOutput) -> None:
        """Commit a held output if it is confirmed and still available. Otherwise requeue its
        task."""
        if task.evidence.confirmed.issuperset(held.doubtful):
            task.held = None
            node = held.attempt.node
            if self.nodes.get(node.member) is node and self.ledger.is_valid_outcome(
                task, held.output
            ):
                self._accept(task, held.attempt, held.output)
                return
        self._requeue(task)

    def _stop_attempts(self, task: Task) -> None:
        for attempt in task.attempts:
            self._drop(attempt, stop=True)

    def _on_partial_outputs(self, event: PartialOutputsReady | AttemptEnded) -> Attempt | None:
        """Commit a report's new partial outputs (rule 13). Return its attempt if still in
        flight."""
        if (attempt := self._running.find(event.attempt, event.node)) is None:
            return None
        self._mark_healthy(attempt.node)
        for piece in event.pieces:
            task = attempt.task
            if get_partial_output_span(piece).end <= task.place[1]:
                continue
            if (rest := self.divider.divide_after_partial_output(task, piece)) is None:
                self._abandon_lost_attempt(attempt, "a piece of its output does not fit", stop=True)
                return None
            self._running.advance_to_next_task(attempt, rest, piece.counts)
            attempt.piece_skips += piece.tally.records_skipped + piece.tally.extra_failed
            self._accept(task, attempt, piece)
            if self.ending is not None:
                return None
        return attempt

    def _accept(self, task: Task, attempt: Attempt, output: MapOutput | ReduceOutput) -> None:
        """Commit an attempt's output as the result of a task (rule 4)."""
        self.connectivity.record_output(attempt, task, output, self._now_s)
        if isinstance(task, MapTask) and isinstance(output, MapOutput):
            if has_changed_skips(task, output):
                self._restart_reduce_tasks(task)
                if self.ending is not None:
                    return
            if output.spool:
                queue_spooled_records(
                    task, output, self.divider, self.map_queue, self.nodes.slots_total
                )
        winner = replace(attempt.id, first=task.place[1])
        done = self.ledger.commit(task, winner, attempt.node.member, output)
        if isinstance(done, MapTask):
            attempt.node.outputs[done] = None
            counts = output.counts
            self.divider.sizer.record_finished_task(
                counts.records_in, counts.wall_s, counts.seek_s, counts.bytes_out
            )
            if self.stream is not None:
                self.stream.add(done)
        self.commits.add_committed_task(done, self._now_s)
        if not isinstance(done, ReduceTask):
            self._progress.add(output.counts)
        if (failure := self.retry_policy.check_limits(self.ledger)) is not None:
            self._fail(failure)
        if (failure := check_partial_broadcast(self.ledger, output.counts)) is not None:
            self._fail(failure)

    def _restart_reduce_tasks(self, changed: MapTask) -> None:
        """Restart the reduce tasks that can have read a task's lost output, or fail if too late."""
        tasks = [task for task in self.ledger.finals if isinstance(task, ReduceTask)]
        if any(task.state is TaskState.COMMITTED for task in tasks):
            self._fail(job_failures.changed_skips(changed))
            return
        for attempt in [attempt for task in tasks for attempt in task.attempts]:
            self._abandon_lost_attempt(attempt, "a map output has changed", stop=True)

    def _on_attempt_failed(self, attempt: Attempt, outcome: Failed) -> None:
        task = attempt.task
        self._progress.attempts_failed += 1
        self.retry_policy.record_connection_errors(attempt, outcome, self._now_s)
        if outcome.cause is Cause.DISCONNECTED:
            self._requeue_moved_records(attempt)
        elif outcome.lost_sources and isinstance(task, ReduceTask):
            self._on_sources_lost(attempt, outcome.lost_sources)
        elif outcome.leaked_bytes and self._divide_after_leak(task):
            self.retry_policy.warn_if_crowded(attempt.node, outcome)
            self._stop_attempts(task)
            self._requeue(task)
        elif (failure := self.retry_policy.verdict(attempt, outcome)) is None:
            self.divider.shorten_retry(task, count_records_to_keep(task, outcome), self.map_queue)
            self.commits.failed(task, self._now_s)
            self._requeue(task)
        elif self.stream and isinstance(task, MapTask) and self.stream.postpone_failure(failure):
            self._abandon_remaining_tasks(task)
            if self.stream.truncate_at_failure(task, outcome, self.map_queue):
                self._requeue(task)
        else:
            self._fail(failure)

    def _requeue_moved_records(self, attempt: Attempt) -> None:
        """Requeue a task whose held records move. The records after them usually stay."""
        task = attempt.task
        self.commits.failed(task, self._now_s)
        # Serial calls must stay in order.
        is_serial = self.calls is None or self.calls.limits.concurrency == 1
        stays = not is_serial and self.connectivity.keeps_remaining_records(
            attempt, skips=self.spec.rules.skips
        )
        rest = self.divider.cut_off_after_moved_records(task) if stays else None
        if rest is None:
            self._requeue(task)
            return
        # The attempt's journal can have outcomes of later records.
        rest.is_repeat = True
        # A paused node needs no records for a probe.
        if not self.connectivity.is_excluded(attempt.node):
            rest.avoid = frozenset(node.member for node in self.nodes if node is not attempt.node)
            rest.avoid |= rest.unfit
        self._requeue(task)
        # The earlier records get the freed quota first.
        self._assign()
        self.map_queue.put_back(rest, in_order=self.stream is not None)

    def _divide_after_leak(self, task: Task) -> bool:
        """Spread a task's keys over several reduce tasks. Return False if that is impossible."""
        ledger = self.ledger
        if not isinstance(task, ReduceTask):
            # The job's only task has both mapped and reduced. Its retry only maps.
            ledger.reduces_per_slot = PARTITIONS_PER_SLOT
            return True
        sizes = ledger.partition_bytes[task.first : task.last]
        ranges = group_partitions(sizes, PARTITIONS_PER_SLOT)
        for first, _ in reversed(ranges[1:]):
            self._truncate_reduce(task, task.first + first)
        return len(ranges) > 1

    def _abandon_remaining_tasks(self, task: MapTask) -> None:
        """Abandon this task and all tasks with later input (rule 12)."""
        for attempt in list(self.attempts.values()):
            if attempt.task.place >= task.place:
                self._drop(attempt, stop=True)
        self.map_queue = TaskQueue(other for other in self.map_queue if other.place < task.place)

    def _on_nodes_known(self, event: NodesKnown) -> None:
        slots_before = self.nodes.slots_total
        usable = [node.for_job(self.spec.rules) for node in event.nodes]
        gone = self.nodes.update(usable, self._now_s)
        self._stall_timeout.update_nodes(self.nodes)
        for node in gone:
            for attempt in list(node.attempts.values()):
                self._abandon_lost_attempt(attempt, f"{node.member} is gone", stop=False)
            self._lose_outputs(node, list(node.outputs))
        # A node can reappear at a new address before its old address is reported as gone.
        if gone:
            self._reclaim_outputs()
        if not slots_before and self.nodes.slots_total:
            self._stall_timeout.reset_timeout(self._now_s)

    def _on_tick(self) -> None:
        now_s = self._now_s
        self.nodes.end_expired_backoffs(now_s)
        if self.phase is not JobPhase.WAITING:
            self._progress.sample(self.ledger, now_s)
        if self.calls is not None:
            self.calls.sample(now_s)
        for attempt, why in self._running.find_timed_out(
            now_s, self._silence_s_max, self.limits.unlisted_s_max
        ):
            self._abandon_lost_attempt(attempt, why, stop=True)
        for attempt in self.attempts.values():
            if attempt.taken and self._offer_slots(attempt):
                self._effects.append(Share(attempt.node.member, attempt.id))
        # If a commit is stuck, the problem is the ledger's storage, so do not blame the nodes.
        is_active = self.commits.in_flight is not None or any(
            attempt.taken for attempt in self.attempts.values()
        )
        failure = self._stall_timeout.check(now_s, self.nodes, self._queue, is_active)
        if failure is not None:
            self._fail(failure)

    def _on_sources_lost(self, attempt: Attempt, sources: Sequence[Source]) -> None:
        """Handle a reduce attempt that could not fetch or use these map outputs."""
        self._count_loss(attempt.task, self._losses.record_lost_sources(attempt, sources))
        self._requeue(attempt.task)
        for node, tasks in self._losses.find_unusable_sources(sources):
            self._lose_outputs(node, tasks)
        self._reclaim_outputs()

    def _lose_outputs(self, node: NodeState, tasks: Iterable[MapTask]) -> None:
        """Mark these outputs of a node as lost, and requeue the tasks that are still needed."""
        for task in self._losses.abandon_outputs(node, tasks):
            self._count_loss(task, f"its output on {node.member} is lost")
            # Queue the task last, since its node may come back with the output.
            self.map_queue.add(task)
            if task.lost is not None and task.lost.output.spool is not None:
                self._discard_spooled_tasks(task)

    def _discard_spooled_tasks(self, head: MapTask) -> None:
        for task in self.ledger.map_tasks(head.index, head.index + 1):
            self._stop_attempts(task)
        self._losses.discard_spooled_tasks(head)
        self._fill_queues()

    def _abandon_lost_attempt(self, attempt: Attempt, why: str, stop: bool) -> None:
        """Abandon an attempt that was lost for an external reason, and requeue its task."""
        if self.ending is not None:
            return
        self._progress.attempts_failed += 1
        self._drop(attempt, stop, kind="failed")
        self._count_loss(attempt.task, why)
        self._requeue(attempt.task)

    def _count_loss(self, task: Task, why: str) -> None:
        if (failure := self._losses.count(task, why)) is not None:
            self._fail(failure)

    def _mark_healthy(self, node: NodeState) -> None:
        """Record that a node is healthy: it accepted or finished an attempt, or has capacity."""
        self._record_contact(node)
        self._stall_timeout.reset_timeout(self._now_s)
        node.refusals = 0

    def _record_contact(self, node: NodeState) -> None:
        """Record that a message was received from a node.

        If the node had timed out, it was merely slow, so raise the timeout for all nodes (rule 7).
        """
        if node.silent_since_s is not None:
            longest_s = TASKS_SILENT_TIMES_MAX * self.limits.node_silence_s_max
            needed_s = min(2 * (self._now_s - node.silent_since_s), longest_s)
            self._silence_s_max = max(self._silence_s_max, needed_s)
        node.heard_s = self._now_s
        node.silent_since_s = None

    def _drop(
        self, attempt: Attempt, stop: bool = False, kind: str = "stopped", is_over: bool = False
    ) -> None:
        """Remove an attempt from the set of attempts in flight.

        Args:
            kind: the attempt's ``Span`` kind in the timeline, or "" if it never ran.
            is_over: whether its node has confirmed that it is not running.
        """
        if self.calls is not None:
            self.calls.end(attempt, self._now_s, may_run=not is_over)
        if kind and not attempt.waits:
            self.timeline.ended(attempt, kind, self._now_s)
        node = self._running.end(attempt, self._now_s)
        if stop:
            self._effects.append(Stop(node.member, attempt.id))

    def _requeue(self, task: Task) -> None:
        if task.attempts or self.ending is not None:
            return
        task.step(TaskStep.ALL_ATTEMPTS_GONE)
        task.is_repeat = True
        queue = self.map_queue if isinstance(task, MapTask) else self.final_queue
        queue.put_back(task, in_order=self.stream is not None)

    def _stop_unwanted(self, attempt_id: AttemptId, member: Member) -> None:
        """Stop an attempt that is no longer needed, unless it is its task's winner."""
        if attempt_id.job_id == self.spec.job_id and not self.ledger.is_winner(attempt_id):
            self._effects.append(Stop(member, attempt_id))
