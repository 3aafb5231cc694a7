"""In-memory Paxos replicas, where each test controls which replicas are reachable."""

from __future__ import annotations

from map_reduce.dht.records.paxos import Acceptor, BackOff, Persist, Proposer, Reply
from map_reduce.dht.records.record import Birth
from map_reduce.dht.transport.effects import AskAll
from map_reduce.dht.transport.peers import perform
from map_reduce.messages import Message
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.records import Replica


def replica(number: int, identity: int = 0) -> Replica:
    return Replica(Address(f"n{number}", 1), identity or number)


def member(number: int, incarnation: int = 1) -> Member:
    return Member(Address(f"p{number}", 1), incarnation)


class Cluster:
    """Holds ``size`` replicas (n1, n2, ...), and a record on the first ``members`` of them."""

    def __init__(self, size: int = 5, members: int = 3) -> None:
        self.replicas = tuple(replica(number) for number in range(1, size + 1))
        self.acceptors = {one: Acceptor(one) for one in self.replicas}
        self.record = Birth(b"about", b"nonce", self.replicas[:members]).record()
        self.requests: list[tuple[Replica, Message]] = []

    def answer(self, to: Replica, message: Message) -> Message:
        self.requests.append((to, message))
        effects = self.acceptors[to].handle(message)
        assert effects is not None
        assert all(isinstance(effect, Persist) for effect in effects[:-1])
        assert isinstance(effects[-1], Reply)
        return effects[-1].message

    def run(self, procedure, reach=None, backed_off=None):
        """Run a procedure, delivering requests only to the replica numbers in ``reach``.

        ``reach`` can also be a function that returns these numbers for a request.
        """

        def ask_all(ask: AskAll):
            replies: dict[Replica, Message] = {}
            enough = False
            for to, message in ask.messages.items():
                wanted = reach(message) if callable(reach) else reach
                if wanted is None or int(to.address.host[1:]) in wanted:
                    reply = self.answer(to, message)
                    if not enough:
                        replies[to] = reply
                        enough = ask.enough(replies)
            return replies

        def carry_out(wanted: AskAll | BackOff):
            if isinstance(wanted, AskAll):
                return ask_all(wanted)
            if backed_off is not None:
                backed_off.append(wanted.attempt)
            return {}

        return perform(procedure, carry_out)


def proposer(number: int = 1, incarnation: int = 1, kind: type[Proposer] = Proposer, **options):
    return kind(member(number, incarnation), **options)
