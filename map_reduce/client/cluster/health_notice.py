"""Tells the user of a script about the problems of its cluster, each of them once.

Every job begins by asking the nodes for their slots, and their answers include their problems. So
a ring that works gets no further requests.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from map_reduce.client.reporting.progress_bar import print_notice
from map_reduce.errors import NotTrusted
from map_reduce.session.cluster import LISTED_MAX, Session

if TYPE_CHECKING:
    from map_reduce.client.cluster import findings


def tell_first_problems(session: Session) -> None:
    """Tell the problems of a cluster that a script has just connected to.

    A job that follows at once uses the same answers. A large or slow ring is asked only for the
    first job.
    """
    if 0 < len(session.last_members) <= LISTED_MAX:
        session.ask_nodes(session.last_members)
        tell_new_problems(session)
    elif not session.last_members and not session.peers.silences:  # the node is in no ring
        from map_reduce.client.cluster import health

        _tell_once(session, health.check_health(session).problems)


def tell_new_problems(session: Session) -> None:
    """Tell the problems that the nodes had when they were last asked."""
    if not session.is_quiet and (session.ill_nodes or session.dead_nodes):
        from map_reduce.client.cluster import findings
        from map_reduce.dht.ring import census

        dead = [
            census.SilentMember(member, str(error), isinstance(error, NotTrusted))
            for member, error in session.dead_nodes.items()
        ]
        _tell_once(session, findings.diagnose_nodes(session.ill_nodes, dead))


def _tell_once(session: Session, problems: Iterable[findings.Finding]) -> None:
    from map_reduce.client.cluster import findings

    new = []
    for problem in problems:
        subject = f"{problem.word}: {sorted(problem.nodes)}"  # the text has numbers that change
        if subject not in session.notices:
            session.notices.add(subject)
            new.append(problem)
    for line in findings.format_findings(new):
        print_notice(line)
