"""Messages about records, which a group of replicas maintains with Paxos.

Apart from :class:`GetReplica`, they are a proposer's requests to one *replica*, and the responses.
A request names the identity of the intended replica. If the node at that address has a different
identity, it responds with :class:`~map_reduce.messages.Rejected`, and never on the old replica's
behalf.
"""

import msgspec

from map_reduce.messages.base import ClientRequest, NodeRequest, Response
from map_reduce.messages.identifiers import Address, Member


class Replica(msgspec.Struct, frozen=True, array_like=True, order=True):
    """Identifies a node's record storage for as long as that storage exists.

    ``identity`` is a random 63-bit number that is chosen when the storage is created, and saved in
    it. A node that restarts with its storage intact is the same replica, even at another address;
    otherwise it is a new replica. Replicas therefore compare equal if their identities do. The
    address is only a hint about where to look first.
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
"""A non-empty group of distinct replicas that decide by majority."""


class Ballot(msgspec.Struct, frozen=True, array_like=True, order=True):
    """A Paxos ballot number, which is unique to one attempt to change a record.

    Attributes:
        epoch: at least the epoch of the configuration that the proposer read.
        proposer: identifies one run of a *process*, rather than its storage, so that a restart
            cannot reuse a ballot.
        step: counts the proposer's follow-up writes. No other proposer's ballot sorts between two
            steps.
    """

    epoch: int
    number: int
    proposer: Member
    step: int = 0


NO_BALLOT = Ballot(0, 0, Member(Address("", 0), 0))
"""A sentinel that is lower than every real ballot."""


class RecordState(msgspec.Struct, frozen=True, array_like=True):
    """One version of a record, together with the replicas that decide on it.

    Attributes:
        value: the record's value, or None if it was never written.
        configs: (C,), or (C, C') while the membership changes from C to C'.
        epoch: the number of configuration changes, two per replacement.
        version: the total number of changes.
        writers: the ballots at which the most recent changes were first written, newest last.
        born: the members in the birth certificate, so that the state alone suffices to reach the
            record.
    """

    value: bytes | None
    configs: tuple[Config, ...]
    epoch: int
    version: int
    writers: tuple[Ballot, ...]
    deleted: bool = False
    born: Config = ()


class GetReplica(ClientRequest, frozen=True):
    """Request a node's replica identity. Response: ReplicaInfo, or Rejected after a failure."""


class ReplicaInfo(Response, frozen=True, tag="ReplicaIs"):
    """Response: the replica of the node that received the request."""

    replica: Replica


class RecordSummary(msgspec.Struct, frozen=True, array_like=True):
    """A record's members, as one replica knows them."""

    name: str
    epoch: int
    configs: tuple[Config, ...]


class ListRecords(ClientRequest, frozen=True):
    """List a replica's records whose names sort after ``after``. Response: RecordSummaries.

    This is used to inspect a ring.
    """

    after: str


class RecordSummaries(Response, frozen=True, tag="RecordLines"):
    replica: Replica
    lines: tuple[RecordSummary, ...]
    more: bool


class GetRecord(ClientRequest, frozen=True):
    """Read a replica's state of a record, without obtaining a promise.

    Response: LastAccepted or RecordTombstoned.
    """

    name: str
    identity: int


class PrepareRecord(NodeRequest, frozen=True):
    """Paxos phase 1: ask a replica to promise that it accepts no ballot below this one.

    Response: LastAccepted, RecordConflict or RecordTombstoned.
    """

    name: str
    identity: int
    ballot: Ballot


class AcceptRecord(NodeRequest, frozen=True):
    """Paxos phase 2: ask a replica to accept this state at this ballot.

    Response: RecordAccepted, RecordConflict or RecordTombstoned.
    """

    name: str
    identity: int
    ballot: Ballot
    state: RecordState


class LastAccepted(Response, frozen=True, tag="RecordHeld"):
    """The last state that a replica accepted. As a response to PrepareRecord, also a promise."""

    accepted: Ballot
    """The ballot of ``state``. If nothing was accepted, it is NO_BALLOT and ``state`` is None."""
    state: RecordState | None


class RecordAccepted(Response, frozen=True):
    """Response: the replica has accepted the state and written it to disk."""


class RecordTombstoned(Response, frozen=True, tag="RecordBuried"):
    """Response: the record was deleted long ago, and the replica only has a tombstone for it."""


class RecordConflict(Response, frozen=True):
    """Response: the replica has promised a higher ballot to another proposer."""

    promised: Ballot
