"""Decides when a record with a doubtful error counts as bad.

Some errors, such as a missing file or a refused connection, can be caused by the record or by the
node. An attempt reports all records with such errors
(``execution/skipping/unconfirmed_failures.py``), and the task is repeated in *rounds*. A round has
an attempt on every node that can run the task, and at least two attempts; two nodes are enough if
the errors are answers of a server. Records that failed in every attempt of a round are *confirmed*:
an attempt skips them if they fail again. The last attempt of a round can already do so, and usually
completes the task.

Usually only the first attempt maps all records. The scheduler *holds* its output, and the other
attempts of the round are *probes*, which map only the doubtful records. If the round confirms all
of them, the held output counts. If a probe ends in any other way, the output is dropped, the probe
is no evidence, and the whole task runs on the probe's node.

Neither the evidence nor a held output is written to the ledger. Another master collects the
evidence again: an output that is reported to it still says that it is unconfirmed.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from map_reduce.messages.identifiers import Member


class Evidence(NamedTuple):
    """What the attempts at a task have shown about its doubtful records."""

    confirmed: frozenset[int] = frozenset()
    nodes: tuple[Member, ...] = ()  # of the attempts in this round
    common: frozenset[int] = frozenset()  # the records that failed in all of them
    is_local: bool = False  # whether an error in this round can depend on the node

    def after(self, node: Member, doubtful: Collection[int], is_local: bool) -> Evidence:
        """The evidence with one more failed attempt."""
        common = self.common.intersection(doubtful) if self.nodes else frozenset(doubtful)
        return Evidence(self.confirmed, (*self.nodes, node), common, self.is_local or is_local)

    def is_complete(self, able: Collection[Member]) -> bool:
        """Whether the round is over. ``able``: the nodes that can run the task."""
        tried = set(self.nodes)
        is_enough = tried.issuperset(able) or (len(tried) > 1 and not self.is_local)
        return len(self.nodes) > 1 and is_enough

    def can_confirm(self, doubtful: Collection[int]) -> bool:
        """Whether all these records are confirmed, or can be at the end of this round."""
        return (self.confirmed | self.common).issuperset(doubtful)

    def concluded(self) -> Evidence:
        """The evidence at the start of the next round."""
        return Evidence(self.confirmed | self.common)

    def confirmed_for(self, node: Member, able: Collection[Member]) -> frozenset[int]:
        """The records that the next attempt, on this node, skips if they fail."""
        is_last = self._replace(nodes=(*self.nodes, node)).is_complete(able)
        return self.confirmed | self.common if is_last else self.confirmed


NO_EVIDENCE = Evidence()
