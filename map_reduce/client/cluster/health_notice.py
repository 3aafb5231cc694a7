"""Notifies a script's user of each problem in the cluster, once per problem.

Every job starts by querying the nodes for their slots, and the responses include the nodes'
problems. So a healthy ring receives no extra requests.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from map_reduce.client.reporting.progress_bar import print_notice
from map_reduce.errors import NotTrusted
from map_reduce.session.cluster import LISTED_MAX, Session

if TYPE_CHECKING:
    from map_reduce.client.cluster import findings


def report_initial_problems(session: Session) -> None:
    """Report the problems of a cluster that the script has just connected to.

    A job that starts immediately afterwards reuses the same responses. A large or slow ring is not
    queried until the first job.
    """
    if 0 < len(session.last_members) <= LISTED_MAX:
        session.query_capacities(session.last_members)
        report_new_problems(session)
    elif not session.last_members and not session.peers.silences:
        # The node responds, but is not a member of any ring.
        from map_reduce.client.cluster import health

        _report_once(session, health.check_health(session).problems)


def report_new_problems(session: Session) -> None:
    """Report any new problems that the most recent query of the nodes revealed."""
    if not session.is_quiet and (session.unhealthy_nodes or session.dead_nodes):
        from map_reduce.client.cluster import findings
        from map_reduce.dht.ring import census

        dead = [
            census.SilentMember(member, str(error), isinstance(error, NotTrusted))
            for member, error in session.dead_nodes.items()
        ]
        _report_once(session, findings.diagnose_nodes(session.unhealthy_nodes, dead))


def _report_once(session: Session, problems: Iterable[findings.Finding]) -> None:
    from map_reduce.client.cluster import findings

    new = []
    for problem in problems:
        # Identify a problem by its category and nodes, because its message contains changing
        # numbers.
        subject = f"{problem.word}: {sorted(problem.nodes)}"
        if subject not in session.notices:
            session.notices.add(subject)
            new.append(problem)
    for line in findings.format_findings(new):
        print_notice(line)
