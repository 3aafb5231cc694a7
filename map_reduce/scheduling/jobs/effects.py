"""Defines the effects that a job's scheduler returns, and that the master executes in order.

- Start can fail. Its response is AttemptTaken or AttemptRefused.
- Stop is best effort. Losing it only wastes some of a slot's time.
- Commit must be written, however long that takes. Its response is Committed, and only one Commit
  is in flight at a time.
- Finish is emitted exactly once, after the Commit with the job's outcome has been written. Only
  Stop effects can follow it.
"""

from __future__ import annotations

import msgspec

from map_reduce.messages import Allowance, AttemptId, Skipping, Work
from map_reduce.messages.identifiers import Member
from map_reduce.messages.work import WorkerChoice
from map_reduce.scheduling.jobs.stored_state import JobEnd, Shard, StageEnd


class Start(msgspec.Struct, frozen=True):
    """Effect that starts an attempt on a node.

    ``careful`` is set if an earlier attempt failed, and makes the worker trace each input record.
    ``skipping`` specifies which bad records the attempt can skip, and ``worker`` its process.
    """

    node: Member
    attempt: AttemptId
    work: Work
    careful: bool
    skipping: Skipping | None = None
    worker: WorkerChoice = WorkerChoice.ANY


class Stop(msgspec.Struct, frozen=True):
    """Effect that stops an unneeded attempt. It never targets a task's winning attempt."""

    node: Member
    attempt: AttemptId


class Withdraw(msgspec.Struct, frozen=True):
    """Effect that cancels an attempt if it is still queued. AttemptWithdrawn confirms success."""

    node: Member
    attempt: AttemptId


class Allow(msgspec.Struct, frozen=True):
    """Effect that changes or renews an attempt's call quota. It is resent if it gets lost."""

    node: Member
    attempt: AttemptId
    allowance: Allowance


class Share(msgspec.Struct, frozen=True):
    """Effect that notifies an attempt of idle slots. Losing the message only costs time."""

    node: Member
    attempt: AttemptId


class Commit(msgspec.Struct, frozen=True):
    """Effect that writes a batch to the stored ledger, before anything that depends on the batch.

    Each shard replaces the stored shard with the same label. ``cuts`` (the reduce task boundaries)
    and ``ending`` (the outcome) are written to the job's own record unless they are None, and so is
    ``calls_reserved`` unless it is 0. ``map_tasks`` lists the newly committed map tasks in the
    shards. If more stages follow, the master replaces ``ending`` with ``stage_end``.
    """

    number: int
    shards: tuple[tuple[str, Shard], ...]
    cuts: tuple[int, ...] | None
    ending: JobEnd | None
    map_tasks: tuple[int, ...]
    stage_end: StageEnd | None = None
    calls_reserved: int = 0


class Finish(msgspec.Struct, frozen=True):
    """Effect that announces a job's outcome, once it is stored in the job's record."""

    ending: JobEnd


SchedulerEffect = Start | Stop | Withdraw | Allow | Share | Commit | Finish
