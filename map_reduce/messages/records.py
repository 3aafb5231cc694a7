"""Messages about records, which a group of replicas keeps by Paxos.

All but :class:`GetReplica` are requests of a proposer to one *replica*, and its answers.
A request names the identity of its replica. A node with another identity at that address answers
:class:`~map_reduce.messages.No`, and never in the old replica's place.
"""

import msgspec

from map_reduce.messages.base import ClientRequest, NodeRequest, Response
from map_reduce.messages.identifiers import Address, Member


class Replica(msgspec.Struct, frozen=True, array_like=True, order=True):
    """A node's memory of records, until it is lost.

    ``identity`` (63 bits) is a random number that is drawn when the memory is created, and stored
    in it. After a restart that finds the memory, the replica is the same, even at another address;
    otherwise it is a new one. So replicas are equal if their identities are. The address is where
    to ask first.
    """

    address: Address
    identity: int

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Replica) and self.identity == other.identity

    def __hash__(self) -> int:
        return self.identity

    def __str__(self) -> str:
        return str(self.address)


Config = tuple[Replica, ...]
"""Replicas that decide by majority: distinct, at least one."""


class Ballot(msgspec.Struct, frozen=True, array_like=True, order=True):
    """The number of one attempt to change a record; never used twice.

    ``epoch`` is at least that of the configuration that was read. ``proposer`` is an incarnation of
    a *process* (not of its memory), so that a restart cannot repeat a ballot. ``step`` counts the
    further writes of that proposer: no ballot of another one is between two steps.
    """

    epoch: int
    number: int
    proposer: Member
    step: int = 0


NO_BALLOT = Ballot(0, 0, Member(Address("", 0), 0))
"""Lower than every ballot."""


class RecordState(msgspec.Struct, frozen=True, array_like=True):
    """A record at one point of its history, with the members that decide about it.

    ``configs`` is (C,), or (C, C') while the members change from C to C'; ``epoch`` counts those
    changes, two for each replacement. ``version`` counts all changes, and ``writers`` are the
    ballots at which the last of them were first written, newest last. ``born`` are the members in
    the birth certificate, so the state is enough to reach the record.
    """

    value: bytes | None  # None: never written
    configs: tuple[Config, ...]
    epoch: int
    version: int
    writers: tuple[Ballot, ...]
    deleted: bool = False
    born: Config = ()


class GetReplica(ClientRequest, frozen=True):
    """Ask a node for its replica. -> ReplicaIs; No if the replica has failed"""


class ReplicaIs(Response, frozen=True):
    """The receiving node's replica."""

    replica: Replica


class RecordLine(msgspec.Struct, frozen=True, array_like=True):
    """A record's members, as one replica knows them."""

    name: str
    epoch: int
    configs: tuple[Config, ...]


class ListRecords(ClientRequest, frozen=True):
    """Ask which records a replica holds, in the order of their names, after this one. Used to
    inspect a ring. -> RecordLines"""

    after: str


class RecordLines(Response, frozen=True):
    replica: Replica
    lines: tuple[RecordLine, ...]
    more: bool


class GetRecord(ClientRequest, frozen=True):
    """Read a replica's state of a record, without a promise. -> RecordHeld, RecordBuried"""

    name: str
    identity: int


class PrepareRecord(NodeRequest, frozen=True):
    """Promise to accept nothing below this ballot (phase 1).

    -> RecordHeld, RecordConflict, RecordBuried
    """

    name: str
    identity: int
    ballot: Ballot


class AcceptRecord(NodeRequest, frozen=True):
    """Accept this state at this ballot (phase 2).

    -> RecordAccepted, RecordConflict, RecordBuried
    """

    name: str
    identity: int
    ballot: Ballot
    state: RecordState


class RecordHeld(Response, frozen=True):
    """The last state that the replica accepted. After PrepareRecord, this is also its promise."""

    accepted: Ballot  # NO_BALLOT if it accepted nothing; then state is None
    state: RecordState | None


class RecordAccepted(Response, frozen=True):
    """The state is accepted and on disk."""


class RecordBuried(Response, frozen=True):
    """The record was deleted long ago; the replica remembers nothing else about it."""


class RecordConflict(Response, frozen=True):
    """The replica has promised another proposer a higher ballot."""

    promised: Ballot
