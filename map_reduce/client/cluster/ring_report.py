"""Reports the health of a ring."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Any, NamedTuple

from map_reduce.blocks.health import ArcHealth, Health, health
from map_reduce.client.cluster.jobs import latest_of, lines_of, short
from map_reduce.client.cluster.status import column_of, open_cluster
from map_reduce.errors import ClusterError
from map_reduce.messages import (
    ENDED,
    GetNode,
    NodeStatus,
    Place,
    names,
)
from map_reduce.messages.identifiers import RING_SIZE, Address, Member, distance
from map_reduce.records.health import RecordsHealth, records_health
from map_reduce.ring.census import Census, census
from map_reduce.ring.invariants import (
    disordered_lists,
    flaws,
    not_one_ring,
    principals,
    without_live_successor,
)
from map_reduce.server.discovery import find_cluster
from map_reduce.server.health import ADVICE
from map_reduce.session.cluster import Access
from map_reduce.transport.peers import perform

# ----------------------------------------------------------------------
# Describe a ring from outside: its members, its problems, and its copies.
#
# The report asks all reachable nodes one after the other. If the ring changes meanwhile, it can
# look less whole than it was at any moment, but never more.


FLAWS_SHOWN_MAX = 20
JOBS_SHOWN_MAX = 10


@dataclass(frozen=True)
class RingReport:
    """A ring at one moment.

    Attributes:
        census: each node's own view of its place, in ring order.
        nodes: the status of each node; missing if a node has gone meanwhile.
        health: of the copies, from the members that answered.
        records: the health of the records, from the members that answered.
        wrong: descriptions of the broken invariants, R1 to R5.
        flaws: other ways in which the ring is not ideal.
    """

    cluster_id: str
    replicas: int
    census: Census
    nodes: dict[Member, NodeStatus]
    health: Health
    records: RecordsHealth
    wrong: tuple[str, ...]
    flaws: tuple[str, ...]

    @property
    def whole(self) -> bool:
        """Whether all lists and predecessors are right, and all nodes in them answer."""
        return not (self.wrong or self.flaws)

    def arc_share(self, member: Member) -> float:
        """Return the share of the circle that the member owns; 0 if it did not answer."""
        members = [arc.owner for arc in self.health.arcs]
        if member not in members:
            return 0.0
        before = members[members.index(member) - 1]
        return (distance(before.identifier, member.identifier) or RING_SIZE) / RING_SIZE

    def arc(self, member: Member) -> ArcHealth | None:
        """Return the blocks that the member owns; None if it is not in the ring."""
        return next((arc for arc in self.health.arcs if arc.owner == member), None)


def ring_report(address: str | None, certs: Path | None = None) -> RingReport:
    """Ask all nodes, beginning with the one at ``address`` or those that are discovered.

    Raises:
        NoNodeError: none of the first nodes answers.
    """
    with open_cluster(address, certs) as access:
        found = find_cluster(address)
        return report_of_ring(access, found.addresses if found is not None else ())


def report_of_ring(access: Access, start: Sequence[Address]) -> RingReport:
    """Return the report of the ring that ``access`` belongs to, beginning with ``start``.

    If a node of another cluster listens at an old address of ours, it counts as silent.
    """
    peers = access.peers.of_cluster(access.cluster_id)
    found = perform(census(start), peers.ask)
    nodes: dict[Member, NodeStatus] = {}
    problems: list[str] = []
    for place in found.places:
        try:
            nodes[place.member] = peers.request(place.member.address, GetNode(), NodeStatus)
        except ClusterError as error:
            problems.append(f"{place.member} stopped answering: {error}")
    ring = found.ring()
    wrong = [*without_live_successor(ring), *disordered_lists(ring), *not_one_ring(ring)]
    if ring and not principals(ring):
        wrong.append("R5: every member is missing in some list of successors")
    not_ideal = [f"{silent.member} does not answer: {silent.why}" for silent in found.silent]
    not_ideal += [
        f"{member} is cut off: it owns no keys and answers no requests for them"
        for member in found.cut_off()
    ]
    not_ideal += [] if ring else ["no node is a member of the ring"]
    not_ideal += flaws(ring, access.cluster.successors) + problems
    serving = [member for member in ring if member not in found.cut_off()]
    return RingReport(
        access.cluster_id,
        access.cluster.replicas,
        found,
        nodes,
        perform(health(serving, replicas=access.cluster.replicas), peers.ask),
        perform(records_health(serving, access.cluster.replicas), peers.ask),
        tuple(wrong),
        tuple(not_ideal),
    )


# ------------------------------------------------------------------ for programs


def report_fields(report: RingReport) -> dict[str, Any]:
    """``{"whole", "broken", "flaws", "members": [{"address", "successors", …}], "silent", …}``."""
    return {
        "cluster_id": report.cluster_id,
        "whole": report.whole,
        "broken": report.wrong,
        "flaws": report.flaws,
        "members": [_member(report, place) for place in report.census.places],
        "silent": [
            {"address": str(silent.member), "why": silent.why} for silent in report.census.silent
        ],
        "replicas": report.replicas,
        "blocks": sum(arc.blocks for arc in report.health.arcs),
        "blocks_short_of_copies": report.health.short,
        "copies_counted_exactly": all(arc.exact for arc in report.health.arcs),
        "copies_not_asked": report.health.problems,
        "records": report.records.records,
        "records_short_of_members": report.records.short,
        "records_blocked": report.records.blocked,
    }


def _member(report: RingReport, place: Place) -> dict[str, Any]:
    node, arc = report.nodes.get(place.member), report.arc(place.member)
    return {
        "address": str(place.member),
        "id": f"{place.member.identifier:040x}",
        "incarnation": place.member.incarnation,
        "pid": None if node is None else node.pid,
        "standing": place.standing,
        "cut_off": place.cut_off,
        "predecessor": None if place.predecessor is None else str(place.predecessor),
        "successors": [str(member) for member in place.successors],
        "suspects": [str(member) for member in place.suspects],
        "dead": [str(member) for member in place.dead],
        "arc_share": report.arc_share(place.member),
        "keys_owned": 0 if arc is None else arc.blocks,
        "keys_short_of_copies": 0 if arc is None else arc.short,
        "blocks_held": None if node is None else node.blocks,
        "bytes_held": None if node is None else node.block_bytes,
    }


# ------------------------------------------------------------------ for people


def report_text(report: RingReport, findings: Sequence[Finding] = ()) -> str:
    """Return a table and the problems. Members are numbered in ring order, and silent nodes as x1,
    x2 and so on; the lists of successors use these numbers."""
    numbers = {place.member: str(n) for n, place in enumerate(report.census.places, 1)}
    numbers |= {silent.member: f"x{n}" for n, silent in enumerate(report.census.silent, 1)}
    state = "whole" if report.whole else "NOT WHOLE"
    size = len(report.census.ring())
    lines = [f"cluster {report.cluster_id}: a ring of {size}, {state}", ""]
    width = column_of(numbers)
    lines.append(
        f"{'':>4} {'address':<{width}}{'id':<10}{'arc':>6}{'keys':>8}{'short':>7}"
        f"{'held':>8}{'MB':>9}  {'pred':<5}successors"
    )
    for place in report.census.places:
        lines.append(_line(report, place, numbers, width))
    for silent in report.census.silent:
        lines.append(f"{numbers[silent.member]:>4} {silent.member!s:<{width}}{silent.why}")
    lines += ["", *_copies(report), *_suspicions(report, numbers), *_verdict(report)]
    if report.whole and not findings:
        lines.append("the ring is ideal")
    return "\n".join([*lines, *told(findings)])


def _line(report: RingReport, place: Place, numbers: dict[Member, str], width: int) -> str:
    entry = _member(report, place)
    held = "?" if entry["blocks_held"] is None else str(entry["blocks_held"])
    megabytes = "?" if entry["bytes_held"] is None else f"{entry['bytes_held'] / 1e6:.1f}"
    before = "-" if place.predecessor is None else _number(place.predecessor, numbers)
    after = "cut off" if place.cut_off else _list(place, numbers)
    if place.standing != "member":
        after = f"is no member: {place.standing}"
    return (
        f"{numbers[place.member]:>4} {entry['address']:<{width}}{entry['id'][:8]:<10}"
        f"{entry['arc_share']:>6.1%}{entry['keys_owned']:>8}{entry['keys_short_of_copies']:>7}"
        f"{held:>8}{megabytes:>9}  {before:<5}{after}"
    )


def _number(member: Member, numbers: dict[Member, str]) -> str:
    return numbers.get(member, str(member))


def _list(place: Place, numbers: dict[Member, str]) -> str:
    """Return a list of successors as numbers, with ranges for three or more in a row."""
    if place.successors == (place.member,):
        return "alone"
    runs: list[list[str]] = []
    for member in place.successors:
        text = _number(member, numbers)
        last = runs[-1][-1] if runs else ""
        if text.isdigit() and last.isdigit() and int(text) == int(last) + 1:
            runs[-1].append(text)
        else:
            runs.append([text])
    return " ".join(f"{run[0]}-{run[-1]}" if len(run) > 2 else " ".join(run) for run in runs)


def _copies(report: RingReport) -> list[str]:
    blocks = sum(arc.blocks for arc in report.health.arcs)
    copies = min(report.replicas, len(report.health.arcs))
    if report.health.short:
        least = "" if all(arc.exact for arc in report.health.arcs) else "at least "
        text = f"copies: {least}{report.health.short} of {blocks} blocks have fewer than {copies}"
    else:
        text = f"copies: all of {blocks} blocks have {copies}"
    lines = [text, *(f"copies: unknown: {problem}" for problem in report.health.problems)]
    records = report.records
    if records.records:
        text = f"records: {len(records.short)} of {records.records} have too few members"
        if records.blocked:
            text += f"; {len(records.blocked)} have lost a majority of their members"
        lines.append(text)
    return lines


def _suspicions(report: RingReport, numbers: dict[Member, str]) -> list[str]:
    lines = []
    for place in report.census.places:
        for what, members in (("suspects", place.suspects), ("takes for dead", place.dead)):
            if members:
                named = " ".join(_number(member, numbers) for member in members)
                lines.append(f"detector: {numbers[place.member]} {what} {named}")
    return lines


def _verdict(report: RingReport) -> list[str]:
    held = [rule for rule in ("R1", "R2", "R3", "R5") if not _breaks(report, rule)]
    lines = [f"invariants: {' '.join(held).replace('R3', 'R3 R4')} hold"] if held else []
    lines += [f"invariants: {text}" for text in report.wrong]
    lines += [f"not ideal: {text}" for text in report.flaws[:FLAWS_SHOWN_MAX]]
    if (more := len(report.flaws) - FLAWS_SHOWN_MAX) > 0:
        lines.append(f"not ideal: {more} more; --json lists them")
    return lines


def _breaks(report: RingReport, rule: str) -> bool:
    return any(text.startswith(rule) for text in report.wrong)


# ------------------------------------------------------------------ commands


STATUSES = {"ring": 1, "records": 3, "copies": 4, "disk": 5, "nodes": 6, "certificates": 7}
"""2 is for mistakes on the command line."""

WAIT = (
    "wait a minute and run this again; if the problem remains, read the logs of the nodes that it "
    "names"
)


class Finding(NamedTuple):
    """A problem; ``node`` is its address, or "" if it concerns the whole cluster."""

    word: str
    node: str
    text: str

    def __str__(self) -> str:
        return f"problem with {self.word} (status {STATUSES[self.word]}): {self.told}"

    @property
    def told(self) -> str:
        """The text, which begins with the name of the node."""
        if not self.node or self.text.startswith(f"{self.node} "):
            return self.text
        return f"{self.node}: {self.text}"

    @property
    def advice(self) -> str:
        """What to do; "" if the text says it."""
        if self.word == "ring":
            return "" if self.node else WAIT
        return ADVICE[self.word]


def told(findings: Sequence[Finding]) -> Iterator[str]:
    """Yield lines for people: the problems, and once for each word what to do."""
    for _, same in groupby(findings, lambda finding: finding.word):
        *_, last = found = [*same]
        yield from map(str, found)
        if last.advice:
            yield f"  to do: {last.advice}"


def findings_of(
    report: RingReport, nodes: int | None = None, *, complete: bool = False
) -> list[Finding]:
    """Return the problems of a ring. ``complete``: also report copies that are just being made."""
    found = []
    records, here = report.records, len(report.census.ring())
    if waiting := waiting_jobs(report.nodes, records):
        named = [*map(short, waiting[:JOBS_SHOWN_MAX])]
        if (left_out := len(waiting) - JOBS_SHOWN_MAX) > 0:
            named.append(f"and {left_out} more")
        text = f"jobs wait because most nodes with their records are missing: {', '.join(named)}"
        found.append(Finding("records", "", text))
    for member, node in report.nodes.items():
        for word, text in ((problem.word, problem.text) for problem in node.problems):
            if word != "nodes":
                found.append(Finding(word, str(member), text))
            elif nodes is None:  # all nodes report it
                found.append(Finding(word, "", text))
    if not report.whole and all(finding.word != "ring" for finding in found):
        wrong = [*report.flaws, *report.wrong]  # the silent nodes first
        more = f", and {len(wrong) - 1} more" if len(wrong) > 1 else ""
        found.append(Finding("ring", "", f"{wrong[0]}{more}"))
    if nodes is not None and here < nodes:
        found.append(Finding("nodes", "", f"{here} of {nodes} nodes are in the ring"))
    if complete and report.health.short:
        found.append(Finding("copies", "", f"{report.health.short} blocks have too few copies"))
    if complete and (few := set(records.short) - set(records.blocked)):  # these get no new ones
        found.append(Finding("records", "", f"{len(few)} have too few members"))
    known = [finding for finding in dict.fromkeys(found) if finding.word in STATUSES]
    return sorted(known, key=lambda finding: STATUSES[finding.word])


def waiting_jobs(nodes: Mapping[Member, NodeStatus], records: RecordsHealth) -> list[str]:
    """Return the ids of the jobs that wait for lost members of their records.

    If no node that answers is a member, only the nodes that watch the job know of it. A job that
    has ended needs no majority: one member knows its result.
    """
    blocked = set(map(names.job_of, records.blocked))
    return [
        line.job_id
        for line, master in latest_of(lines_of(nodes))
        if (line.job_id in blocked or line.job_id not in records.jobs)
        and (line.waiting_for or (master and line.job_id in blocked))
        and line.progress.phase not in ENDED
    ]
