"""Count the cost of one lookup."""

from __future__ import annotations

from dataclasses import dataclass

from map_reduce.dht.transport import Ask, Procedure, T, translated
from map_reduce.errors import ClusterError
from map_reduce.messages import Message
from map_reduce.messages.identifiers import Address


@dataclass
class Cost:
    """The cost of one lookup, without the asker's requests to itself."""

    answers: int = 0
    timeouts: int = 0

    @property
    def path(self) -> int:
        """Members asked on the way, without the owner, which only confirms (as in SIGCOMM 2001,
        section 6.3: ½ log2 N does not include the hop to the owner)."""
        return max(0, self.answers - 1)


def count_cost(procedure: Procedure[T], cost: Cost, asker: Address | None = None) -> Procedure[T]:
    """The same procedure, which also counts its requests to others than ``asker``."""

    def counting(ask: Ask) -> Procedure[Message]:
        elsewhere = ask.address != asker
        try:
            reply = yield ask
        except ClusterError:
            cost.timeouts += elsewhere
            raise
        cost.answers += elsewhere
        return reply

    return translated(procedure, counting)
