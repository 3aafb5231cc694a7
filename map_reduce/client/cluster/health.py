"""Defines :class:`ClusterHealth`, the status that commands, the dashboard and scripts all show."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from map_reduce.client.cluster.findings import (
    Finding,
    diagnose_nodes,
    diagnose_ring,
    exit_status,
    format_findings,
)
from map_reduce.client.cluster.ring_report import RingReport, survey_ring
from map_reduce.dht.ring.census import SilentMember
from map_reduce.errors import ClusterError, Unreachable
from map_reduce.messages import NodeStatus
from map_reduce.messages.identifiers import Member
from map_reduce.session.cluster import Session


@dataclass(frozen=True)
class ClusterHealth:
    """The result of a cluster health check. ``str()`` lists the problems and how to fix them.

    Attributes:
        problems: the problems that were found, most severe first.
        seen_at_s: when the nodes were queried, as a Unix timestamp.
    """

    problems: tuple[Finding, ...] = ()
    seen_at_s: float = field(default_factory=time.time)

    @classmethod
    def of_ring(
        cls, report: RingReport, nodes: int | None = None, *, complete: bool = False
    ) -> ClusterHealth:
        """Derive the health from a ring report. For the arguments, see :func:`diagnose_ring`."""
        return cls(tuple(diagnose_ring(report, nodes, complete=complete)))

    @classmethod
    def of_nodes(
        cls, nodes: Mapping[Member, NodeStatus], silent: Mapping[Member, str]
    ) -> ClusterHealth:
        """Derive the health from the nodes' own reports, for rings too large to survey often."""
        return cls(tuple(diagnose_nodes(nodes, [SilentMember(*one) for one in silent.items()])))

    @classmethod
    def of_error(cls, error: ClusterError) -> ClusterHealth:
        """Return the health of a cluster that could not be queried."""
        return cls((Finding("ring", "", str(error)),))

    @property
    def healthy(self) -> bool:
        """Whether the cluster has no problems."""
        return not self.problems

    @property
    def status(self) -> int:
        """The exit status of ``map-reduce ring``: the problems' lowest status, or 0 if healthy."""
        return exit_status(self.problems)

    def as_dict(self) -> dict[str, Any]:
        """Return the health as a JSON-serializable dict."""
        return {
            "healthy": self.healthy,
            "status": self.status,
            "problems": [problem.as_dict() for problem in self.problems],
            "seen_at_s": round(self.seen_at_s, 3),
        }

    def above(self, text: str) -> str:
        """Prepend the cluster's problems, if any, to a command's output."""
        return text if self.healthy else f"{self}\n\n{text}"

    def __str__(self) -> str:
        return "\n".join(format_findings(self.problems)) or "the cluster is healthy"


def check_health(session: Session) -> ClusterHealth:
    """Query all nodes, and return the cluster's health. An unreachable cluster is a problem too."""
    try:
        return ClusterHealth.of_ring(survey_ring(session))
    except ClusterError as error:
        return ClusterHealth.of_error(error)


@contextmanager
def explain_outage_errors(session: Session) -> Iterator[None]:
    """Re-raise Unreachable with the ring's problems as its message, if any nodes respond."""
    try:
        yield
    except Unreachable as error:
        report = survey_ring(session)
        problems = ClusterHealth.of_ring(report).problems
        if not (report.nodes and problems):
            raise
        raise Unreachable("\n".join(problem.description for problem in problems)) from error
