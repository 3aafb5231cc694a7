"""Formats a ring report as JSON fields or as text."""

from __future__ import annotations

from typing import Any

from map_reduce.client.cluster.findings import strip_rule_number
from map_reduce.client.cluster.health import ClusterHealth
from map_reduce.client.cluster.ring_report import RingReport
from map_reduce.client.reporting.formatting import address_column_width, format_cluster
from map_reduce.messages import RingView
from map_reduce.messages.identifiers import Member
from map_reduce.util.plurals import format_count

FLAWS_SHOWN_MAX = 20


def ring_report_fields(report: RingReport) -> dict[str, Any]:
    """Return the fields that ``map-reduce ring --json`` prints."""
    return {
        "cluster_id": report.cluster_id,
        "whole": report.whole,
        "broken": report.wrong,
        "flaws": report.flaws,
        "warnings": report.warnings,
        "members": [_member_fields(report, place) for place in report.census.places],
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


def _member_fields(report: RingReport, place: RingView) -> dict[str, Any]:
    node = report.nodes.get(place.member)
    arc = report.arc(place.member)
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


def format_ring_report(report: RingReport, health: ClusterHealth | None = None) -> str:
    """Format a ring report as a list of problems, followed by a table of the nodes.

    Members are numbered in ring order, and unresponsive nodes as x1, x2 and so on. The successor
    lists refer to nodes by these numbers.
    """
    health = health or ClusterHealth.of_ring(report)
    numbers = {place.member: str(n) for n, place in enumerate(report.census.places, 1)}
    numbers |= {silent.member: f"x{n}" for n, silent in enumerate(report.census.silent, 1)}
    state = "healthy" if health.healthy else "has problems"
    if not report.whole or any(problem.word == "nodes" for problem in health.problems):
        state = "degraded"
    size = format_count(len(report.census.ring()), "node")
    width = address_column_width(numbers)
    lines = [
        f"{format_cluster(report.cluster_id)}: {size}, {state}",
        "",
        f"{'':>4} {'address':<{width}}{'id':<10}{'range':>6}{'owned':>8}{'at risk':>9}"
        f"{'stored':>8}{'MB':>9}  {'pred':<5}successors",
        *(_format_row(report, place, numbers, width) for place in report.census.places),
        *(
            f"{numbers[silent.member]:>4} {silent.member!s:<{width}}{silent.why}"
            for silent in report.census.silent
        ),
        "",
        *_format_copies(report),
        *_format_suspicions(report),
        *_format_flaws(report),
        *(f"warning: {text}" for text in report.warnings),
    ]
    if health.healthy and not report.warnings:
        lines.append("no problems: all nodes respond, and the ring is consistent")
    return health.above("\n".join(lines))


def _format_row(report: RingReport, place: RingView, numbers: dict[Member, str], width: int) -> str:
    entry = _member_fields(report, place)
    blocks = "?" if entry["blocks_held"] is None else str(entry["blocks_held"])
    megabytes = "?" if entry["bytes_held"] is None else f"{entry['bytes_held'] / 1e6:.1f}"
    predecessor = "-" if place.predecessor is None else _label(place.predecessor, numbers)
    successors = "isolated" if place.cut_off else _format_successors(place, numbers)
    if place.standing != "member":
        successors = f"not a member: {place.standing}"
    return (
        f"{numbers[place.member]:>4} {entry['address']:<{width}}{entry['id'][:8]:<10}"
        f"{entry['arc_share']:>6.1%}{entry['keys_owned']:>8}{entry['keys_short_of_copies']:>9}"
        f"{blocks:>8}{megabytes:>9}  {predecessor:<5}{successors}"
    )


def _label(member: Member, numbers: dict[Member, str]) -> str:
    return numbers.get(member, str(member))


def _format_successors(place: RingView, numbers: dict[Member, str]) -> str:
    """Format a node's successors by number, collapsing runs of three or more into ranges."""
    if place.successors == (place.member,):
        return "alone"
    runs: list[list[str]] = []
    for member in place.successors:
        text = _label(member, numbers)
        last = runs[-1][-1] if runs else ""
        if text.isdigit() and last.isdigit() and int(text) == int(last) + 1:
            runs[-1].append(text)
        else:
            runs.append([text])
    return " ".join(f"{run[0]}-{run[-1]}" if len(run) > 2 else " ".join(run) for run in runs)


def _format_copies(report: RingReport) -> list[str]:
    blocks = sum(arc.blocks for arc in report.health.arcs)
    copies = min(report.replicas, len(report.health.arcs))
    if report.health.short:
        least = "" if all(arc.exact for arc in report.health.arcs) else "at least "
        text = f"data: {least}{report.health.short} of {blocks} blocks are under-replicated"
    elif not report.health.arcs:
        text = "data: replication is unknown, because no node is serving requests"
    elif not blocks:
        text = "data: no blocks are stored"
    else:
        text = f"data: all blocks ({blocks:,}) are on {copies} node{'s' if copies != 1 else ''}"
    lines = [
        text,
        *(f"data: cannot check replication: {problem}" for problem in report.health.problems),
    ]
    records = report.records
    if records.records:
        text = f"job records: {len(records.short)} of {records.records} are under-replicated"
        if records.blocked:
            text += f"; {len(records.blocked)} have lost their quorum"
        lines.append(text)
    return lines


def _format_suspicions(report: RingReport) -> list[str]:
    return [
        f"{place.member} {verb} {', '.join(map(str, members))}"
        for place in report.census.places
        for verb, members in (
            ("gets no response from", place.suspects),
            ("has marked as dead:", place.dead),
        )
        if members
    ]


def _format_flaws(report: RingReport) -> list[str]:
    lines = [f"broken: {strip_rule_number(text)}" for text in report.wrong]
    lines += [f"problem: {text}" for text in report.flaws[:FLAWS_SHOWN_MAX]]
    if (more := len(report.flaws) - FLAWS_SHOWN_MAX) > 0:
        lines.append(f"problems: {more} more; --json lists them")
    return lines
