"""Tells the user of a script about the problems of its cluster, each of them once.

Every job begins by asking the nodes for their slots, and their answers include their problems. So
this needs no requests of its own.
"""

from __future__ import annotations

import sys

from map_reduce.session.cluster import LISTED_MAX, Session


def greet(access: Session) -> None:
    """Tell the problems of a cluster that a script has just connected to.

    A job that follows at once uses the same answers. A large ring is asked only for the first job.
    """
    if 0 < len(access.last_members) <= LISTED_MAX:
        access.ask_nodes(access.last_members)
        tell_new_problems(access)


def tell_new_problems(access: Session) -> None:
    """Print on standard error the problems that are new to the session, unless it is quiet."""
    if access.is_quiet or sys.stderr is None or not (access.ill_nodes or access.dead_nodes):
        return
    from map_reduce.client.cluster import findings  # late: most clusters are healthy

    new = []
    for finding in findings.diagnose_nodes(access.ill_nodes, access.dead_nodes):
        subject = f"{finding.word}: {sorted(finding.nodes)}"  # the text has figures that change
        if subject not in access.notices:
            access.notices.add(subject)
            new.append(finding)
    for line in findings.format_findings(new):
        print(f"map-reduce: {line}", file=sys.stderr)
