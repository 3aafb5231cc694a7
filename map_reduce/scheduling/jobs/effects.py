"""Defines the scheduler's decisions, as values that the master carries out in order.

A Start is answered by AttemptTaken or AttemptRefused, and can fail. If a Stop is lost, that only
costs a slot some time. A Commit must be written, however long that takes, and is answered by
Committed; only one is under way at a time. Exactly one Finish follows after the Commit
with the job's end is written, and after it only Stops.
"""

from __future__ import annotations

import msgspec

from map_reduce.messages import Allowance, AttemptId, Skipping, Work
from map_reduce.messages.identifiers import Member
from map_reduce.scheduling.jobs.stored_state import JobEnd, Shard, StageEnd


class Start(msgspec.Struct, frozen=True):
    """Start an attempt on the node. ``careful``: an earlier attempt ended badly, so the worker
    notes each input record. ``skipping``: which bad ones can be skipped."""

    node: Member
    attempt: AttemptId
    work: Work
    careful: bool
    skipping: Skipping | None = None


class Stop(msgspec.Struct, frozen=True):
    """Stop an attempt that is no longer needed. Never one whose output counts."""

    node: Member
    attempt: AttemptId


class Withdraw(msgspec.Struct, frozen=True):
    """Stop an attempt only if it has not begun. If so, the answer is AttemptWithdrawn."""

    node: Member
    attempt: AttemptId


class Allow(msgspec.Struct, frozen=True):
    """Change or renew an attempt's share of the limits for calls. If it is lost, it is repeated."""

    node: Member
    attempt: AttemptId
    allowance: Allowance


class Share(msgspec.Struct, frozen=True):
    """Tell an attempt that slots have become idle. If it is lost, that only costs time."""

    node: Member
    attempt: AttemptId


class Commit(msgspec.Struct, frozen=True):
    """Write this to the ledger, before anything that follows from it.

    Each shard replaces the one that the ledger had under its label. ``cuts`` and ``ending`` go to
    the job's own record if they are not None. ``map_tasks`` are the map tasks that are new in the
    shards. The master replaces an ``ending`` by a ``stage_end`` if more stages follow.
    ``calls_reserved`` also goes to the job's record, unless it is 0.
    """

    number: int
    shards: tuple[tuple[str, Shard], ...]
    cuts: tuple[int, ...] | None
    ending: JobEnd | None
    map_tasks: tuple[int, ...]
    stage_end: StageEnd | None = None
    calls_reserved: int = 0


class Finish(msgspec.Struct, frozen=True):
    """The job has ended, and its record says so."""

    ending: JobEnd


SchedulerEffect = Start | Stop | Withdraw | Allow | Share | Commit | Finish
