"""Messages of the Chord protocol and of its failure detector."""

import msgspec

from map_reduce.messages.base import Bytes20, ClientRequest, NodeRequest, Response
from map_reduce.messages.identifiers import Address, Member


class Ping(ClientRequest, frozen=True):
    """Check whether a member is alive. Response: Pong."""


class Pong(Response, frozen=True):
    member: Member


class GetNeighbours(ClientRequest, frozen=True):
    """Request a member's predecessor and successors. Response: Neighbours."""


class Neighbours(Response, frozen=True):
    member: Member
    predecessor: Member | None
    successors: tuple[Member, ...]  # nearest first; includes the member only if it is alone


class GetRingView(ClientRequest, frozen=True, tag="GetPlace"):
    """Request a member's full view of its ring position, even during a change. Response: RingView.

    This is used to inspect a ring. Members use GetNeighbours instead.
    """


class RingView(Response, frozen=True, tag="Place"):
    member: Member
    standing: str  # "outside", "member" or "left": see dht/ring/member.py
    cut_off: bool
    predecessor: Member | None
    successors: tuple[Member, ...]
    suspects: tuple[Member, ...]  # members to which the last request failed
    dead: tuple[Member, ...]  # members that this member considers dead
    contacts: tuple[Address, ...]  # other known addresses


class Notify(NodeRequest, frozen=True):
    """Notify a member that the sender may be its predecessor (Zave's rectify).

    Response: Done.
    """

    member: Member


class Leaving(NodeRequest, frozen=True):
    """Announce that the sender is leaving gracefully, and name its neighbours. Response: Done."""

    member: Member
    predecessor: Member | None
    successors: tuple[Member, ...]


class FindSuccessor(ClientRequest, frozen=True):
    """Perform one step of an iterative Chord lookup. Response: Route."""

    target: Bytes20


class Route(Response, frozen=True):
    """The result of one lookup step.

    If ``owns`` is true, ``members[0]`` owns the target and the rest are its successors, in order.
    Otherwise ``members`` are closer to the target and should be queried next, best first.
    """

    owns: bool
    members: tuple[Member, ...]


class GetWitnessReports(NodeRequest, frozen=True, tag="HeardOf"):
    """Ask a witness when it last heard from members that the sender cannot reach.

    Response: WitnessReports.
    """

    members: tuple[Member, ...]


class WitnessReport(msgspec.Struct, frozen=True, array_like=True):
    """A witness's report of its own last contact with a suspected member.

    Attributes:
        ago_s: the time since the witness last heard from this incarnation, or None if it never has.
        failing: whether the witness's last request to the member failed.
        refused: whether that request failed because no process listens at the member's address.
        ended: whether the member has left, or the witness has heard from a later incarnation.
    """

    member: Member
    ago_s: float | None
    failing: bool
    refused: bool
    ended: bool


class WitnessReports(Response, frozen=True, tag="Accounts"):
    """A witness's reports, one for each member in the request.

    They are omitted if the witness is not in a ring, and so cannot confirm anything.
    """

    reports: tuple[WitnessReport, ...]


class Sighting(msgspec.Struct, frozen=True, array_like=True):
    """A gossiped claim that a member is alive or gone.

    ``dht/ring/view.py`` defines which of two conflicting claims wins.

    Attributes:
        silent_s: for a member that is gone, how long it has been unresponsive.
        left: for a member that is gone, whether it left gracefully rather than died.
    """

    member: Member
    version: int
    gone: bool
    silent_s: float
    left: bool = False


class Gossip(NodeRequest, frozen=True):
    """Exchange updates about the ring's membership. Response: GossipResponse.

    ``digests`` has a 64-bit digest of the members in each sector. It is empty if the views should
    not be compared.
    """

    updates: tuple[Sighting, ...]
    digests: tuple[int, ...]


class GossipResponse(Response, frozen=True, tag="Gossiped"):
    """Response to Gossip. ``rest`` has all sightings in the sectors whose digests differ."""

    updates: tuple[Sighting, ...]
    rest: tuple[Sighting, ...]
