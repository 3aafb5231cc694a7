"""Defines the effects through which procedures access records.

A procedure yields one of these effects, and receives its result or error. On a node,
:func:`execute_record_effect` executes them. In the simulators,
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
    """Read a record. The result is its RecordState. Raises Unreachable if no majority responds."""

    record: Record
    within_s: float


class ChangeRecord(NamedTuple):
    """Change a record's value. The result is a ChangeOutcome.

    Raises Unreachable, Undecided or Refused.
    """

    record: Record
    change: ValueChange
    within_s: float


class MoveRecord(NamedTuple):
    """Replace a record's members. The result is the new RecordState.

    Raises the same errors as :class:`ChangeRecord`.
    """

    record: Record
    members: Config
    within_s: float


class ForgetRecord(NamedTuple):
    """Discard the cached members of a record that this node no longer uses."""

    record: Record


class FindSilentMembers(NamedTuple):
    """Find the addresses of a record's members that are not currently responding."""

    record: Record


class FindOwners(NamedTuple):
    """Find the owner of a ring position, and its successors. Raises ClusterError on failure."""

    place: Identifier


class FindReplicas(NamedTuple):
    """Find the replicas of the given nodes. The result maps each responding node to its replica."""

    members: tuple[Member, ...]


class ProbeReplicas(NamedTuple):
    """Check which replica is currently running at each given replica's address.

    The result maps each probed replica to the replica that was found, or to None if the node has no
    replica. Addresses that do not respond are omitted.
    """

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
    """Execute a record effect in the calling thread, and return its result."""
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
        case FindOwners(position):
            return records.locate(position)
        case FindReplicas(nodes):
            return records.find_replicas(nodes)
        case ProbeReplicas(replicas):
            return records.probe_replicas(replicas)
        case Sleep(seconds, until):
            assert until is not None, "a node must be able to end every pause when it stops"
            return until.wait(seconds)
