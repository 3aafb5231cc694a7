"""Counts the responses and timeouts of a lookup."""

from __future__ import annotations

from dataclasses import dataclass

from map_reduce.dht.transport import Ask, Procedure, T, translate_effects
from map_reduce.errors import ClusterError
from map_reduce.messages import Message
from map_reduce.messages.identifiers import Address


@dataclass
class Cost:
    """The responses and timeouts of one lookup, excluding a member's requests to itself."""

    answers: int = 0
    timeouts: int = 0

    @property
    def path(self) -> int:
        """Path length: the number of members that responded, excluding the owner.

        The owner only confirms the result. This matches SIGCOMM 2001, section 6.3, where ½ log2 N
        does not include the hop to the owner.
        """
        return max(0, self.answers - 1)


def count_cost(procedure: Procedure[T], cost: Cost, asker: Address | None = None) -> Procedure[T]:
    """Wrap a procedure so that it adds its requests to ``cost``, except those to ``asker``."""

    def counting(ask: Ask) -> Procedure[Message]:
        is_remote = ask.address != asker
        try:
            reply = yield ask
        except ClusterError:
            cost.timeouts += is_remote
            raise
        cost.answers += is_remote
        return reply

    return translate_effects(procedure, counting)
