"""Finds the records that have lost members, for the report of ``map-reduce ring``.

Every node is asked which records it holds, and who their members are. For each record, the copy
with the highest epoch is trusted, which is the best information available without a majority. A
member counts as live if a node responds as that replica. The result can be slightly stale.

No node holds a record that was never written, but its job will still need a majority of the initial
members. The job's master therefore reports these members, and all of a job's unwritten records
count as one.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from map_reduce.dht.records.paxos import Held
from map_reduce.dht.ring.placement import majority
from map_reduce.dht.transport import Ask, Procedure
from map_reduce.errors import ClusterError, Refused
from map_reduce.messages import Message, names
from map_reduce.messages.identifiers import Member
from map_reduce.messages.records import Config, ListRecords, RecordSummaries, RecordSummary, Replica

LINES_MAX = 200
"""Maximum number of records to list in one response, which then has about 60 kB."""

ASKS_MAX = 1000
"""Maximum number of listing requests per node. This is enough for 200,000 records."""


class RecordsHealth(NamedTuple):
    """The replication status of the records on all nodes that responded.

    Attributes:
        records: the number of records, excluding deleted ones.
        short: the names of the records that have an unresponsive member, or fewer members than the
            ring could provide.
        blocked: the names of the records that have no majority until members return.
        problems: an error message for each node that could not be queried.
        jobs: the ids of the jobs that these records belong to.
        clones: pairs of nodes that respond as the same replica, in the order of their start.
    """

    records: int
    short: tuple[str, ...]
    blocked: tuple[str, ...]
    problems: tuple[str, ...]
    jobs: frozenset[str] = frozenset()
    clones: tuple[tuple[Member, Member], ...] = ()


def handle_list_records(me: Replica, held: Iterable[Held], message: ListRecords) -> Message:
    """Respond to ListRecords with the next page of this replica's records."""
    lines = [
        RecordSummary(entry.name, entry.state.epoch, entry.state.configs)
        for entry in held
        if entry.state is not None and not entry.state.deleted and entry.name > message.after
    ]
    lines.sort(key=lambda line: line.name)
    return RecordSummaries(me, tuple(lines[:LINES_MAX]), len(lines) > LINES_MAX)


def records_health(
    members: Sequence[Member], members_max: int, unwritten: Iterable[tuple[str, Config]] = ()
) -> Procedure[RecordsHealth]:
    """Query all ``members`` and return the records' health. Unresponsive members count as gone.

    Args:
        members_max: the number of members that a record should have.
        unwritten: pairs of a job id and the initial members of its possibly unwritten records.
    """
    live: dict[Replica, Member] = {}
    clones = []
    latest: dict[str, RecordSummary] = {}
    problems: list[str] = []
    for member in sorted(members, key=lambda member: member.incarnation):
        try:
            replica, lines = yield from _list_records(member)
        except ClusterError as error:
            problems.append(str(error))
            continue
        original = live.setdefault(replica, member)
        if original != member:
            clones.append((original, member))
        for line in lines:
            if line.name not in latest or latest[line.name].epoch < line.epoch:
                latest[line.name] = line
    short = []
    blocked = []
    wanted = round_down_to_odd(min(members_max, len(live)))
    for name, line in sorted(latest.items()):
        live_counts = [sum(replica in live for replica in config) for config in line.configs]
        sizes = [len(config) for config in line.configs]
        if live_counts != sizes or sizes[-1] < wanted:
            short.append(name)
        if any(count < majority(size) for count, size in zip(live_counts, sizes, strict=True)):
            blocked.append(name)
    jobs = frozenset(map(names.get_job_id, latest))
    short_unwritten = {
        f"{job_id}/unwritten"
        for job_id, first in unwritten
        if len(first) < wanted or first - live.keys()
    }
    short += sorted(short_unwritten)
    records = len(latest) + len(short_unwritten)
    return RecordsHealth(
        records, tuple(short), tuple(blocked), tuple(problems), jobs, tuple(clones)
    )


def _list_records(member: Member) -> Procedure[tuple[Replica, list[RecordSummary]]]:
    lines: list[RecordSummary] = []
    for _ in range(ASKS_MAX):
        reply = yield Ask(member, ListRecords(lines[-1].name if lines else ""))
        if not isinstance(reply, RecordSummaries):
            break
        lines += reply.lines
        if not reply.more or not reply.lines:
            return reply.replica, lines
    raise Refused(f"{member} did not list its records: {reply}")


def round_down_to_odd(members: int) -> int:
    """Return the largest odd number that does not exceed ``members``."""
    return members - 1 + members % 2
