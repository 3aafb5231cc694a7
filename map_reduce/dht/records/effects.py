"""Defines the effects by which procedures use records.

A procedure yields one of these effects, and receives the result or the error. On a node,
:func:`execute_record_effect` executes them; in the simulators,
``testing/virtual_cluster/driver.py`` does.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from map_reduce.dht.records.lease import ValueChange
from map_reduce.dht.records.record import Record
from map_reduce.dht.transport.effects import Sleep
from map_reduce.messages.identifiers import Identifier, Member
from map_reduce.messages.records import Config, Replica

if TYPE_CHECKING:
    from map_reduce.dht.records.service import Records

T = TypeVar("T")


class ReadRecord(NamedTuple):
    """Read a record. The result is its RecordState. Raises Unreachable."""

    record: Record
    within_s: float


class ChangeRecord(NamedTuple):
    """Change a record's value. The result is a ChangeOutcome. Raises Unreachable, Undecided,
    Refused."""

    record: Record
    change: ValueChange
    within_s: float


class MoveRecord(NamedTuple):
    """Give a record these members. The result is its new RecordState. Raises as ChangeRecord."""

    record: Record
    members: Config
    within_s: float


class ForgetRecord(NamedTuple):
    """Drop what is known of the record's members, because this node no longer uses it."""

    record: Record


class FindSilentMembers(NamedTuple):
    """Find the addresses of the record's members that do not answer now."""

    record: Record


class FindOwners(NamedTuple):
    """Find the owner of a place on the ring, and its successors. Raises ClusterError."""

    place: Identifier


class FindReplicas(NamedTuple):
    """Find the replicas of these nodes. The result is a dictionary by node, of those that
    answer."""

    members: tuple[Member, ...]


class ProbeReplicas(NamedTuple):
    """Ask at the address of each replica which replica is there now. The result is a dictionary,
    with None if the node there has none. Replicas that do not answer are left out."""

    replicas: Sequence[Replica]


RecordEffect = (
    ReadRecord
    | ChangeRecord
    | MoveRecord
    | ForgetRecord
    | FindSilentMembers
    | FindOwners
    | FindReplicas
    | ProbeReplicas
    | Sleep
)
RecordSteps = Generator[RecordEffect, Any, T]


def execute_record_effect(records: Records, effect: RecordEffect) -> Any:
    """Execute the effect in this thread, and return its result."""
    match effect:
        case ChangeRecord(record, change, within_s):
            return records.change(record, change, within_s=within_s)
        case ReadRecord(record, within_s):
            return records.read(record, within_s=within_s)
        case MoveRecord(record, members, within_s):
            return records.reconfigure(record, members, within_s=within_s)
        case ForgetRecord(record):
            return records.forget(record)
        case FindSilentMembers(record):
            return records.silent(record)
        case FindOwners(place):
            return records.locate(place)
        case FindReplicas(nodes):
            return records.find_replicas(nodes)
        case ProbeReplicas(replicas):
            return records.probe_replicas(replicas)
        case Sleep(seconds, until):
            assert until is not None, "a node must be able to end every pause when it stops"
            return until.wait(seconds)
