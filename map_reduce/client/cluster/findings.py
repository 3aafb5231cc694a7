"""Diagnoses a cluster's problems from its ring report.

Each problem has a category, which determines the command's exit status and the suggested fix.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import groupby
from typing import Any, NamedTuple

from msgspec.structs import asdict

from map_reduce.client.cluster.jobs import iter_job_lines, latest_job_lines
from map_reduce.client.cluster.ring_report import RingReport
from map_reduce.client.reporting.formatting import format_timestamp, short_id
from map_reduce.dht.records.health import RecordsHealth
from map_reduce.dht.ring.census import SilentMember
from map_reduce.messages import ENDED, HealthProblem, MissingNode, NodeStatus, names
from map_reduce.messages.identifiers import Address, Member
from map_reduce.server.health import hint_for_problem
from map_reduce.util.plurals import format_count

JOBS_SHOWN_MAX = 10


EXIT_STATUSES = {"ring": 1, "records": 3, "copies": 4, "disk": 5, "nodes": 6, "certificates": 7}
"""The exit status for each category of problem. Status 2 is reserved for usage errors."""


WORST_FIRST = ("ring", "nodes", "records", "disk", "certificates", "copies")


WAIT_HINT = (
    "wait a minute and look again; if the problem remains, read the logs of the nodes that it names"
)


class Finding(NamedTuple):
    """A problem that was found in a cluster. The field names are part of the JSON output.

    Attributes:
        word: the category of the problem, a key of :data:`EXIT_STATUSES`.
        node: the address of the affected node, or "" if the problem concerns the whole cluster.
        missing: the nodes that the ring has lost.
        silent: the addresses of nodes that are still in the ring, but do not respond.
    """

    word: str
    node: str
    text: str
    missing: tuple[MissingNode, ...] = ()
    silent: tuple[str, ...] = ()

    @classmethod
    def of_problem(cls, problem: HealthProblem, node: str) -> Finding:
        """Create a finding from a problem that a node has reported."""
        return cls(problem.word, node, problem.text, problem.missing)

    def __str__(self) -> str:
        return f"problem with {self.word} (status {EXIT_STATUSES[self.word]}): {self.description}"

    @property
    def description(self) -> str:
        """The problem's message, with the affected node and the time when nodes went missing."""
        text = self.text
        if times := [format_timestamp(at_s) for at_s in sorted(n.since_s for n in self.missing)]:
            text += f" ({'' if times[0] == times[-1] else 'the first '}since {times[0]})"
        if not self.node or text.startswith(f"{self.node} "):
            return text
        return f"{self.node}: {text}"

    @property
    def nodes(self) -> tuple[str, ...]:
        """The addresses of all nodes that have this problem."""
        lost = [str(node.address) for node in self.missing if not node.is_address_taken]
        return (*lost, *self.silent) or ((self.node,) if self.node else ())

    @property
    def advice(self) -> str:
        """A hint on how to fix the problem, or "" if the message already includes one."""
        if self.word == "ring":
            return "" if self.node else WAIT_HINT
        if self.missing and all(node.distrust for node in self.missing):
            # These nodes are running, and each is reported separately as a certificate problem.
            return ""
        return hint_for_problem(self.word)

    def as_dict(self) -> dict[str, Any]:
        """Return the finding as a JSON-serializable dict."""
        return {
            "word": self.word,
            "node": self.node,
            "text": self.text,
            "status": EXIT_STATUSES[self.word],
            "description": self.description,
            "advice": self.advice,
            "nodes": [*self.nodes],
            "missing": [{**asdict(node), "address": str(node.address)} for node in self.missing],
        }


def exit_status(findings: Iterable[Finding]) -> int:
    """Return the lowest exit status among the findings, or 0 if there are none."""
    return min((EXIT_STATUSES[finding.word] for finding in findings), default=0)


def sort_by_severity(findings: Iterable[Finding]) -> list[Finding]:
    """Sort findings by severity, dropping duplicates and categories from newer versions."""
    known = [finding for finding in dict.fromkeys(findings) if finding.word in EXIT_STATUSES]
    return sorted(known, key=lambda finding: WORST_FIRST.index(finding.word))


def format_findings(findings: Sequence[Finding]) -> Iterator[str]:
    """Yield a line for each finding, and one hint for each category."""
    for _, same in groupby(findings, lambda finding: finding.word):
        *_, last = group = [*same]
        yield from map(str, group)
        if last.advice:
            yield f"  fix: {last.advice}"


def diagnose_ring(
    report: RingReport, nodes: int | None = None, *, complete: bool = False
) -> list[Finding]:
    """Return the problems that a ring report reveals, most severe first.

    Args:
        nodes: the expected number of nodes, if known.
        complete: whether to also report copies that are missing only until replication finishes.
    """
    findings = []
    records = report.records
    ring_size = len(report.census.ring())
    if waiting := waiting_jobs(report.nodes, records):
        job_ids = [*map(short_id, waiting[:JOBS_SHOWN_MAX])]
        if (omitted := len(waiting) - JOBS_SHOWN_MAX) > 0:
            job_ids.append(f"and {omitted} more")
        text = f"jobs wait because most nodes with their records are missing: {', '.join(job_ids)}"
        findings.append(Finding("records", "", text))
    findings += [
        finding
        for finding in _list_reported_problems(report.nodes)
        if finding.word != "nodes" or nodes is None
    ]
    if not report.whole and all(finding.word != "ring" for finding in findings):
        findings += _diagnose_broken_ring(report)
    for original, clone in records.clones:
        text = (
            f"{clone} and {original} use copies of the same data folder; "
            f"stop {clone}, empty its data folder, and start it again"
        )
        findings.append(Finding("ring", str(clone), text))
    if nodes is not None and ring_size < nodes:
        findings.append(Finding("nodes", "", f"{ring_size} of {nodes} nodes are in the ring"))
    if complete and report.health.short:
        blocks = format_count(report.health.short, "block")
        findings.append(Finding("copies", "", f"there are too few copies of {blocks}"))
    # Blocked records are excluded, because they cannot get new copies.
    if complete and (incomplete := set(records.short) - set(records.blocked)):
        job_records = format_count(len(incomplete), "job record")
        findings.append(Finding("records", "", f"there are too few copies of {job_records}"))
    return sort_by_severity(findings)


def without_new_blocks(
    report: RingReport, earlier: RingReport | None, nodes: int | None
) -> RingReport:
    """Return a copy of the report that ignores blocks that became under-replicated during a wait.

    A busy ring always has blocks that are being written or deleted. So once missing copies are the
    only problem, the wait covers only the blocks that were under-replicated at that moment. Any
    other problem restarts the wait, since writers might have skipped a node in the meantime.

    Args:
        earlier: this function's result for the previous report of the same wait.
    """
    if earlier is None:
        return report
    if any(finding.word != "copies" for finding in diagnose_ring(earlier, nodes, complete=True)):
        return report
    return replace(report, health=report.health.intersect_with_earlier(earlier.health))


def diagnose_nodes(
    nodes: Mapping[Member, NodeStatus], silent: Sequence[SilentMember]
) -> list[Finding]:
    """Return findings for the problems that nodes report, and for unresponsive nodes."""
    return sort_by_severity(
        [*_list_reported_problems(nodes), *_diagnose_unresponsive_nodes(silent)]
    )


def _diagnose_broken_ring(report: RingReport) -> list[Finding]:
    """Return the findings that explain why a ring is broken.

    If any nodes are unresponsive, only those are reported, since they explain the other flaws.
    """
    if report.census.silent:
        return [*_diagnose_unresponsive_nodes(report.census.silent)]
    first, *others = *report.flaws, *map(strip_rule_number, report.wrong)
    more = f"; map-reduce ring lists {len(others)} more" if others else ""
    return [Finding("ring", "", f"{first}{more}")]


def _diagnose_unresponsive_nodes(silent: Sequence[SilentMember]) -> Iterator[Finding]:
    """Yield findings for unresponsive nodes.

    Untrusted nodes are reported separately, because waiting will not fix them.
    """
    for node in silent:
        if node.is_untrusted:
            yield Finding("ring", str(node.member), _unreachable_reason(node))
    if unreachable := [node for node in silent if not node.is_untrusted]:
        first, *others = unreachable
        text = (
            f"{first.member} does not answer{': ' if first.why else ''}{_unreachable_reason(first)}"
        )
        if others:
            text += (
                f"; {len(others)} more {'is' if len(others) == 1 else 'are'} not answering either"
            )
        yield Finding("ring", "", text, silent=tuple(str(node.member) for node in unreachable))


def _unreachable_reason(node: SilentMember) -> str:
    return node.why.removeprefix(f"{node.member}: ")


def _list_reported_problems(nodes: Mapping[Member, NodeStatus]) -> Iterator[Finding]:
    """Yield the problems that the nodes report.

    Every node reports the missing nodes. The report from the node with the longest uptime is used,
    because it knows best when they went missing.
    """
    shortages: dict[frozenset[Address] | str, tuple[float, HealthProblem]] = {}
    for member, node in nodes.items():
        for problem in node.problems:
            if problem.word != "nodes":
                yield Finding.of_problem(problem, str(member))
                continue
            subject = frozenset(lost.address for lost in problem.missing) or problem.text
            if subject not in shortages or node.up_s > shortages[subject][0]:
                shortages[subject] = node.up_s, problem
    for _, problem in shortages.values():
        yield Finding.of_problem(problem, "")
        for lost in problem.missing:
            if lost.distrust:
                yield Finding("certificates", str(lost.address), lost.distrust)


def strip_rule_number(violation: str) -> str:
    """Strip the rule number, such as "R1: ", from an invariant violation, to show it to users."""
    return re.sub(r"^R\d: ", "", violation)


def waiting_jobs(nodes: Mapping[Member, NodeStatus], records: RecordsHealth) -> list[str]:
    """Return the ids of jobs that are blocked because nodes that store their records are lost.

    If no responding node stores a job's record, only the job's watchers know about the job. A
    finished job needs no majority, because a single member knows its result.
    """
    blocked = set(map(names.get_job_id, records.blocked))
    return [
        line.job_id
        for line, master in latest_job_lines(iter_job_lines(nodes))
        if (line.job_id in blocked or line.job_id not in records.jobs)
        and (line.waiting_for or (master and line.job_id in blocked))
        and line.progress.phase not in ENDED
    ]
