"""Defines the requests that steps on records yield to their driver."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeVar

from map_reduce.messages.identifiers import Identifier, Member
from map_reduce.messages.records import Config, Replica
from map_reduce.records.lease import ValueChange
from map_reduce.records.paxos import Record

if TYPE_CHECKING:
    from map_reduce.records.service import Records

T = TypeVar("T")


class ReadRecord(NamedTuple):
    """Returns the record's RecordState. Raises Unreachable."""

    record: Record
    within_s: float


class ChangeRecord(NamedTuple):
    """Returns the Settled outcome. Raises Unreachable, Undecided, Refused."""

    record: Record
    change: ValueChange
    within_s: float


class MoveRecord(NamedTuple):
    """Returns the RecordState once the record has these members. Raises as ChangeRecord."""

    record: Record
    members: Config
    within_s: float


class ForgetRecord(NamedTuple):
    """Drops what is known of the record's members, because this node no longer uses it."""

    record: Record


class FindSilent(NamedTuple):
    """Returns the addresses of the record's members that do not answer now."""

    record: Record


class FindOwners(NamedTuple):
    """Returns the owner of a place on the ring, and its successors. Raises ClusterError."""

    place: Identifier


class FindReplicas(NamedTuple):
    """Returns the replicas of the nodes that answer, by node."""

    members: tuple[Member, ...]


class SeeReplicas(NamedTuple):
    """Returns the replica that answers at each one's address; None if a node says that it has none.
    Replicas that do not answer are left out."""

    replicas: Sequence[Replica]


class Flag(Protocol):
    """Ends a pause early: a ``threading.Event``."""

    def wait(self, timeout: float) -> bool: ...


class Pause(NamedTuple):
    """Returns after ``seconds``, or as soon as ``until`` is set."""

    seconds: float
    until: Flag


RecordWish = (
    ReadRecord
    | ChangeRecord
    | MoveRecord
    | ForgetRecord
    | FindSilent
    | FindOwners
    | FindReplicas
    | SeeReplicas
    | Pause
)
RecordSteps = Generator[RecordWish, Any, T]


def grant(records: Records, wish: RecordWish) -> Any:
    """Carry out the request in this thread, and return the answer."""
    match wish:
        case ChangeRecord(record, change, within_s):
            return records.change(record, change, within_s=within_s)
        case ReadRecord(record, within_s):
            return records.read(record, within_s=within_s)
        case MoveRecord(record, members, within_s):
            return records.reconfigure(record, members, within_s=within_s)
        case ForgetRecord(record):
            return records.forget(record)
        case FindSilent(record):
            return records.silent(record)
        case FindOwners(place):
            return records.locate(place)
        case FindReplicas(nodes):
            return records.replicas_of(nodes)
        case SeeReplicas(replicas):
            return records.sights(replicas)
        case Pause(seconds, until):
            return until.wait(seconds)
