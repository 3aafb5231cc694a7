"""Decides when an unconfirmed failure proves that a record is bad.

Some errors, such as a missing file or a refused connection, can be caused by either the record or
the node. An attempt reports all records with such errors
(``execution/skipping/unconfirmed_failures.py``), and the task is retried in *rounds*. A round
consists of one attempt on every node that can run the task, and of at least two attempts. Two nodes
are enough if the errors are responses from a server. Records that fail in every attempt of a round
are *confirmed*, and later attempts skip them if they fail again. The last attempt of a round can
already do so, and usually completes the task.

Usually only the first attempt maps all records. The scheduler *holds* its output, and the round's
other attempts are *probes*, which map only the records that failed. If the round confirms all of
these, the held output is committed. If a probe has any other outcome, the output is discarded, the
probe does not count as evidence, and the whole task reruns on the probe's node.

Neither the evidence nor a held output is written to the stored ledger. A new master collects the
evidence again, because an output that is reported to it is still marked as unconfirmed.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from map_reduce.messages.identifiers import Member


class Evidence(NamedTuple):
    """The evidence that a task's attempts have collected about its unconfirmed failures."""

    confirmed: frozenset[int] = frozenset()
    nodes: tuple[Member, ...] = ()  # the node of each attempt in this round
    common: frozenset[int] = frozenset()  # records that failed in every attempt of this round
    is_local: bool = False  # whether an error in this round can depend on the node

    def after(self, node: Member, doubtful: Collection[int], is_local: bool) -> Evidence:
        """Return a copy of the evidence that includes one more failed attempt."""
        common = self.common.intersection(doubtful) if self.nodes else frozenset(doubtful)
        return Evidence(self.confirmed, (*self.nodes, node), common, self.is_local or is_local)

    def is_complete(self, able: Collection[Member]) -> bool:
        """Return whether enough nodes have tried the task to finish this round of attempts.

        ``able`` lists the nodes that can run the task.
        """
        tried = set(self.nodes)
        is_enough = tried.issuperset(able) or (len(tried) > 1 and not self.is_local)
        return len(self.nodes) > 1 and is_enough

    def can_confirm(self, doubtful: Collection[int]) -> bool:
        """Return whether each of these records is confirmed as bad, or could be by this round."""
        return (self.confirmed | self.common).issuperset(doubtful)

    def finish_round(self) -> Evidence:
        """Finish the round, and return the evidence with which the next round starts."""
        return Evidence(self.confirmed | self.common)

    def get_confirmed_records(self, node: Member, able: Collection[Member]) -> frozenset[int]:
        """Return the records that the next attempt on ``node`` should skip if they fail."""
        is_last = self._replace(nodes=(*self.nodes, node)).is_complete(able)
        return self.confirmed | self.common if is_last else self.confirmed


NO_EVIDENCE = Evidence()
