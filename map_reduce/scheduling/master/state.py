"""Holds a master's view of its job, and builds the responses to status requests from it."""

from __future__ import annotations

import threading
import time

from map_reduce.messages import (
    BlockRef,
    Busy,
    Figures,
    GetJob,
    JobLine,
    JobStatus,
    Message,
    NoJob,
    OutputPart,
    Progress,
    StreamPosition,
    Tally,
)
from map_reduce.messages.identifiers import Address
from map_reduce.scheduling.jobs.scheduler import JobScheduler
from map_reduce.scheduling.jobs.stages import StageSequence
from map_reduce.scheduling.jobs.stored_state import JobEnd, get_parts_page
from map_reduce.scheduling.jobs.task_report import describe_tasks
from map_reduce.scheduling.master.context import MasterContext
from map_reduce.scheduling.master.journal import Journal

COUNTERS_IN_LINE_MAX = 20
"""Maximum number of counters per job in a node's job list."""


class MasterState:
    """The part of a master's state that other threads can read.

    Only the master modifies its public attributes, with ``lock`` held. Status requests acquire the
    same lock, so they never see a partial update.

    Args:
        is_takeover: whether the job has had a master before.
    """

    def __init__(
        self, context: MasterContext, job_id: str, spec: BlockRef, *, is_takeover: bool
    ) -> None:
        self._context = context
        self._job_id = job_id
        self._spec_ref = spec
        self._is_takeover = is_takeover
        self.lock = threading.Lock()
        self.name = self.owner = self.title = self.work_key = ""
        self.submitted_at_s = 0.0  # 0.0 if unknown
        self.journal: Journal | None = None
        self.stages: StageSequence | None = None  # set earlier than ``scheduler``
        self.scheduler: JobScheduler | None = None
        self.waiting_for: tuple[Address, ...] = ()  # unresponsive members of the job's record
        self.ending: JobEnd | None = None  # the job's final state, once it is written
        # The script's warning about idle slots, and the number of the stage to which it applies.
        self._idle_warning = "", 0

    def status(self, message: GetJob) -> JobStatus | Busy:
        """Handle a client's request for the job's progress and results."""
        with self.lock:
            if self.stages is None and self._is_takeover:
                # Make the client retry until the specification is loaded. Otherwise, a pipeline
                # would be reported as a plain job.
                return Busy()
            if message.idle_warning and self.scheduler is not None:
                self._idle_warning = message.idle_warning, self.scheduler.ledger.stage.number
            ending = self.ending
            first_part = message.first_part
            with_details = message.tally or (ending is not None and not first_part)
            parts = () if ending is None else ending.parts
            return JobStatus(
                self._job_id,
                self.name,
                self.progress(),
                get_parts_page(first_part, parts),
                len(parts),
                failure=None if ending is None else ending.failure,
                master=self._context.me.member,
                epoch=self._epoch,
                waiting_for=self.waiting_for,
                tally=self._tally() if with_details else Tally(),
                figures=self._metrics() if with_details else Figures(),
                owner=self.owner,
                title=self.title,
                spec=self._spec_ref,
                ready=() if message.position is None else self._read_new_parts(message.position),
                awaits_gpus=self.scheduler is not None and self.scheduler.awaits_gpus,
            )

    def is_ahead_of(self, position: StreamPosition) -> bool:
        """Return whether the job has new parts or a new master since this stream position."""
        with self.lock:
            return self._epoch > position.epoch or bool(self._read_new_parts(position))

    @property
    def _epoch(self) -> int:
        return 0 if self.journal is None else self.journal.epoch

    def _read_new_parts(self, position: StreamPosition) -> tuple[OutputPart, ...]:
        scheduler = self.scheduler
        if scheduler is None or scheduler.stream is None:
            return ()
        if scheduler.ending is not None and scheduler.ending.failure is not None:
            # The parts are sent together with the failure, unless the job restarts.
            return ()
        return scheduler.stream.read(position.parts if position.epoch == self._epoch else 0)

    def tasks(self) -> Message:
        """Return the states of the job's tasks, as far as this master knows them."""
        with self.lock:
            if self.scheduler is None:
                return NoJob(self._job_id)
            text, stage = self._idle_warning
            warning = text if stage == self.scheduler.ledger.stage.number else ""
            return describe_tasks(self.scheduler, self._context.clock.now_s(), warning)

    def line(self, counters: bool = True) -> JobLine:
        """Summarize the job for the node's list of jobs."""
        with self.lock:
            tally = self._tally()
            journal = self.journal if self.ending is None else None
            return JobLine(
                self._job_id,
                self.name,
                self.progress(),
                tally.counters[:COUNTERS_IN_LINE_MAX] if counters else (),
                tally.records_skipped + tally.keys_skipped,
                self._epoch,
                self.waiting_for,
                figures=Figures() if self.ending is None else self.ending.figures,
                owner=self.owner,
                title=self.title,
                unwritten_on=() if journal is None else journal.unwritten_on,
                work_key=self.work_key,
            )

    def _tally(self) -> Tally:
        if self.ending is not None:
            written = None if self.journal is None else self.journal.state.ending
            # Prefer the written state, in which a long list of blocks has been moved to a block.
            return (written or self.ending).tally
        return Tally() if self.scheduler is None else self.scheduler.ledger.tally.shown()

    def _metrics(self) -> Figures:
        if self.ending is not None:
            return self.ending.figures
        if self.scheduler is None or self.stages is None:
            return Figures()
        return self.stages.figures(self.scheduler.figures())

    def progress(self) -> Progress:
        """Return the job's progress. The caller holds the lock."""
        if self.ending is not None:
            return self.ending.progress
        if self.stages is None:
            return Progress("waiting", elapsed_s=self.elapsed_s(self._is_takeover))
        if self.scheduler is None:
            elapsed_s = max(0.0, self.elapsed_s(self._is_takeover) - self.stages.elapsed_s)
            return self.stages.progress(Progress("waiting", elapsed_s=elapsed_s))
        return self.stages.progress(self.scheduler.progress(self._context.clock.now_s()))

    def elapsed_s(self, is_takeover: bool) -> float:
        """Return how long the job has run under earlier masters.

        This compares the clocks of two machines, so it is only an estimate.
        """
        known = is_takeover and self.submitted_at_s
        return max(0.0, time.time() - self.submitted_at_s) if known else 0.0
