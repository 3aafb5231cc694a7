"""Defines the events that go into a job's scheduler.

Events are plain values without times. A node's report about an attempt is an event as it comes: a
message.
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
    """A node that can be given tasks, and how many it runs at once (0: none for now)."""

    member: Member
    slots: int
    gpus: int = 0

    def for_job(self, rules: TaskRules) -> NodeSlots:
        """The node with only the slots that a job with these rules can use."""
        slots = min(self.slots, rules.workers_per_node or self.slots)
        if rules.gpus_per_worker:
            slots = min(slots, self.gpus // rules.gpus_per_worker)
        if self.member in rules.avoided_nodes:
            slots = 0
        return self if slots == self.slots else NodeSlots(self.member, slots, self.gpus)


class NodesKnown(msgspec.Struct, frozen=True):
    """The whole list of usable nodes. A node that is missing since the last list is lost."""

    nodes: tuple[NodeSlots, ...]


class LedgerContents(NamedTuple):
    """The contents of a job's ledger."""

    cuts: tuple[int, ...] | None
    maps: tuple[MapWin, ...]
    finals: tuple[FinalWin, ...]
    failure_histories: tuple[FailureHistory, ...] = ()
    begun: tuple[AttemptsBegun, ...] = ()
    calls_reserved: int = 0


class TakenOver(msgspec.Struct, frozen=True):
    """The first event of a job that had another master: the contents of its ledger, the answers of
    the nodes, and the usable nodes."""

    nodes: tuple[NodeSlots, ...]
    written: LedgerContents
    holdings: Mapping[Member, JobAdopted]


class WorkRestored(msgspec.Struct, frozen=True):
    """A node has told what it has of a stage from before its start."""

    node: Member
    stage: int
    work: RestoredWork


class Committed(msgspec.Struct, frozen=True):
    """The batch with this number is in the ledger."""

    number: int


class AttemptTaken(msgspec.Struct, frozen=True):
    """The node accepted a Start: the attempt runs, or waits in the node's queue.

    ``behind_others``: attempts of other jobs have all its slots.
    """

    attempt: AttemptId
    node: Member
    behind_others: bool = False


class AttemptRefused(msgspec.Struct, frozen=True):
    """The node refused a Start, or did not answer.

    ``busy``: it has no room now. Otherwise it refused or could not be reached, and the attempt may
    even have started. ``reason`` is a sentence for users.
    """

    attempt: AttemptId
    node: Member
    busy: bool
    reason: str = ""


class AttemptWithdrawn(msgspec.Struct, frozen=True):
    """The node has followed a Withdraw: the attempt has not begun, and never will."""

    attempt: AttemptId
    node: Member


class Tick(msgspec.Struct, frozen=True):
    """Time has passed. Needed at least every quarter of ``node_silence_s_max``."""


class Cancel(msgspec.Struct, frozen=True):
    """A client wants the job to end. ``reason`` is a sentence for users."""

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
