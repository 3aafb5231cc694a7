"""Messages of the Chord protocol and of its failure detector."""

import msgspec

from map_reduce.messages.base import Bytes20, ClientRequest, NodeRequest, Response
from map_reduce.messages.identifiers import Address, Member


class Ping(ClientRequest, frozen=True):
    """Ask whether the member answers. -> Pong"""


class Pong(Response, frozen=True):
    member: Member


class GetNeighbours(ClientRequest, frozen=True):
    """Ask for a member's place in the ring. -> Neighbours"""


class Neighbours(Response, frozen=True):
    member: Member
    predecessor: Member | None
    successors: tuple[Member, ...]  # nearest first, without the member itself unless alone


class GetPlace(ClientRequest, frozen=True):
    """Ask for all that a member knows of its place, even during a change. Used to inspect a ring;
    members use GetNeighbours. -> Place"""


class Place(Response, frozen=True):
    member: Member
    standing: str  # "outside", "member" or "left": see dht/ring/member.py
    cut_off: bool
    predecessor: Member | None
    successors: tuple[Member, ...]
    suspects: tuple[Member, ...]  # known members whose last request failed
    dead: tuple[Member, ...]  # known members that it considers dead
    contacts: tuple[Address, ...]  # other known addresses


class Notify(NodeRequest, frozen=True):
    """The sender believes that it is the receiver's predecessor (Zave's rectify). -> Done"""

    member: Member


class Leaving(NodeRequest, frozen=True):
    """The sender leaves in order, and names its neighbours on both sides. -> Done"""

    member: Member
    predecessor: Member | None
    successors: tuple[Member, ...]


class FindSuccessor(ClientRequest, frozen=True):
    """One step of an iterative lookup. -> Route"""

    target: Bytes20


class Route(Response, frozen=True):
    """If ``owns``, members[0] is the owner of the target and the rest are its successors in order.
    Otherwise, they are members closer to the target, best first, to ask next."""

    owns: bool
    members: tuple[Member, ...]


class HeardOf(NodeRequest, frozen=True):
    """Ask for the last signs of life of members that the sender cannot reach. -> Accounts"""

    members: tuple[Member, ...]


class Account(msgspec.Struct, frozen=True, array_like=True):
    """A witness's report about a suspected member: its own last contact with it."""

    member: Member
    ago_s: float | None  # since the last sign of life of this incarnation; None: never
    failing: bool  # the last request to it failed
    refused: bool  # because no process listens at its address
    ended: bool  # it left, or a later incarnation was heard


class Accounts(Response, frozen=True):
    """One account for each member in the request. Accounts are missing if the answering member is
    in no ring, and so cannot confirm anything."""

    accounts: tuple[Account, ...]


class Sighting(msgspec.Struct, frozen=True, array_like=True):
    """A gossiped statement that a member is alive or gone.

    ``dht/ring/view.py`` says which of two statements counts.
    """

    member: Member
    version: int
    gone: bool
    silent_s: float  # if gone: how long it has been silent
    left: bool = False  # if gone: it said that it leaves, and did not die


class Gossip(NodeRequest, frozen=True):
    """Exchange news about the ring's members. -> Gossiped

    ``digests`` are 64 bits each, of the members in each sector; empty if they should not be
    compared.
    """

    news: tuple[Sighting, ...]
    digests: tuple[int, ...]


class Gossiped(Response, frozen=True):
    """``rest``: all sightings of the sectors whose digests differ."""

    news: tuple[Sighting, ...]
    rest: tuple[Sighting, ...]
