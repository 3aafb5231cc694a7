"""Defines the events that a job's scheduler consumes.

Events are plain values without timestamps. The messages in which nodes report on their attempts
serve as events without conversion.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from map_reduce.messages import (
    AttemptId,
    AttemptReport,
    AttemptsBegun,
    AttemptsRunning,
    JobAdopted,
    RestoredWork,
    TaskRules,
)
from map_reduce.messages.identifiers import Member
from map_reduce.scheduling.jobs.stored_state import FailureHistory, FinalWin, MapWin


class NodeSlots(msgspec.Struct, frozen=True):
    """A node and the number of tasks that it can run concurrently, which can currently be 0."""

    member: Member
    slots: int
    gpus: int = 0

    def for_job(self, rules: TaskRules) -> NodeSlots:
        """Return a copy that counts only the slots that a job with these rules can use."""
        slots = rules.count_usable_slots(self.slots, self.gpus)
        if self.member in rules.avoided_nodes:
            slots = 0
        return self if slots == self.slots else NodeSlots(self.member, slots, self.gpus)


class NodesKnown(msgspec.Struct, frozen=True):
    """The complete list of usable nodes. Any node that has dropped off the list counts as lost."""

    nodes: tuple[NodeSlots, ...]


class LedgerContents(NamedTuple):
    """A job's ledger, as read from its stored records."""

    cuts: tuple[int, ...] | None
    maps: tuple[MapWin, ...]
    finals: tuple[FinalWin, ...]
    failure_histories: tuple[FailureHistory, ...] = ()
    begun: tuple[AttemptsBegun, ...] = ()
    calls_reserved: int = 0


class TakenOver(msgspec.Struct, frozen=True):
    """The first event after a master takes over a job.

    It carries the usable nodes, the stored ledger, and each node's response to the takeover.
    """

    nodes: tuple[NodeSlots, ...]
    written: LedgerContents
    holdings: Mapping[Member, JobAdopted]


class WorkRestored(msgspec.Struct, frozen=True):
    """Event that reports the work for a stage that a restarted node has recovered from disk."""

    node: Member
    stage: int
    work: RestoredWork


class Committed(msgspec.Struct, frozen=True):
    """Event that confirms that the commit batch with this number has been stored."""

    number: int


class AttemptTaken(msgspec.Struct, frozen=True):
    """Event that confirms that a node accepted an attempt, which is now running or queued there.

    ``behind_others`` is set if other jobs occupy all of the node's slots.
    """

    attempt: AttemptId
    node: Member
    behind_others: bool = False


class AttemptRefused(msgspec.Struct, frozen=True):
    """Event that reports that a node rejected an attempt, or did not respond.

    ``busy`` is set if the node merely has no free capacity. Otherwise it rejected the attempt or
    was unreachable, and the attempt may even have started. ``reason`` is a user-facing message.
    """

    attempt: AttemptId
    node: Member
    busy: bool
    reason: str = ""


class AttemptWithdrawn(msgspec.Struct, frozen=True):
    """Event that confirms a Withdraw: the attempt has not started, and never will."""

    attempt: AttemptId
    node: Member


class Tick(msgspec.Struct, frozen=True):
    """Timer event. It must be delivered at least every ``node_silence_s_max / 4`` seconds."""


class Cancel(msgspec.Struct, frozen=True):
    """A client's request to cancel the job. ``reason`` is a user-facing message."""

    reason: str


Event = (
    NodesKnown
    | TakenOver
    | WorkRestored
    | Committed
    | AttemptTaken
    | AttemptRefused
    | AttemptWithdrawn
    | AttemptReport
    | AttemptsRunning
    | Tick
    | Cancel
)
