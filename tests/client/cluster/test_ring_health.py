"""The health check of ``map-reduce ring``: its messages, exit statuses and requests."""

from __future__ import annotations

import json
import socket
from dataclasses import replace
from typing import Any
from unittest import mock

import msgspec
import pytest

from map_reduce.cli import health as commands
from map_reduce.cli.health import ping, ring
from map_reduce.cli.ssh_setup import membership
from map_reduce.cli.ssh_setup.hosts import SshHost
from map_reduce.cli.ssh_setup.state import Deployment
from map_reduce.client.cluster.findings import diagnose_ring, exit_status
from map_reduce.client.cluster.health import ClusterHealth
from map_reduce.client.cluster.ring_formatting import format_ring_report
from map_reduce.client.cluster.ring_report import RingReport
from map_reduce.dht.blocks.health import ArcHealth, BlocksHealth
from map_reduce.dht.records.health import RecordsHealth
from map_reduce.dht.ring.census import Census
from map_reduce.errors import ConfigError, NoNodeError
from map_reduce.messages import HealthProblem, JobLine, NodeStatus, Progress, RingView
from map_reduce.messages.identifiers import Address, Member
from map_reduce.server import contact

JOB = "0123456789abcdef"
A, B = (Member(Address("n", port), 1) for port in (1, 2))


def node(member: Member, *problems: tuple[str, str]) -> NodeStatus:
    reported = tuple(HealthProblem(*problem) for problem in problems)
    return NodeStatus(member, 1, 1, 0, 0, 0, (), None, (), "3.11", "1", problems=reported)


def place(member: Member) -> RingView:
    return RingView(member, "member", False, None, (), (), (), ())


WELL = RingReport(
    "c",
    5,
    Census((place(A), place(B)), ()),
    {A: node(A), B: node(B)},
    BlocksHealth((ArcHealth(A, 10, 10, 0, True),), ()),
    RecordsHealth(3, (), (), ()),
    (),
    (),
)


def list_findings(
    report: RingReport, nodes: int | None = None, *, complete: bool = False
) -> list[str]:
    return [str(finding) for finding in diagnose_ring(report, nodes, complete=complete)]


def test_healthy_ring_has_no_findings() -> None:
    assert list_findings(WELL, complete=True) == []
    assert exit_status([]) == 0
    assert format_ring_report(WELL).endswith("the ring is consistent")


def test_ring_with_missing_node_is_not_reported_as_ideal() -> None:
    text = format_ring_report(WELL, ClusterHealth.of_ring(WELL, 3))
    assert "consistent" not in text
    assert text.startswith("problem with nodes (status 6): 2 of 3 nodes are in the ring\n  fix:")
    assert "2 nodes, degraded" in text


def test_text_report_omits_rule_numbers() -> None:
    report = replace(WELL, wrong=("R3: 2 rings instead of one",))
    assert "2 rings instead of one" in format_ring_report(report)
    assert "R3" not in format_ring_report(report) + format_ring_report(WELL)


def test_wait_prints_repeated_reason_only_once(monkeypatch, capsys) -> None:
    answers = [NoNodeError("no cluster is known"), NoNodeError("no cluster is known"), WELL]
    monkeypatch.setattr(commands, "ring_report", mock.Mock(side_effect=answers))
    monkeypatch.setattr(commands, "POLL_S", 0.0)
    assert ring(None, None, wait_s=600)[1] == 0
    assert capsys.readouterr().err.count(" s: no cluster is known\n") == 1


def test_lowest_exit_status_is_used_if_there_are_several_problems() -> None:
    sick = {
        A: node(A, ("certificates", "end"), ("nodes", "2 of 3"), ("a word of a later version", "")),
        B: node(B, ("disk", "full"), ("copies", "few"), ("nodes", "2 of 3"), ("records", "none")),
    }
    flaws = "n:3 does not answer", "more"
    report = replace(WELL, nodes=sick, wrong=("R1: a rule",), flaws=flaws)
    assert list_findings(report) == [
        "problem with ring (status 1): n:3 does not answer; map-reduce ring lists 2 more",
        "problem with nodes (status 6): 2 of 3",
        "problem with records (status 3): n:2: none",
        "problem with disk (status 5): n:2: full",
        "problem with certificates (status 7): n:1: end",
        "problem with copies (status 4): n:2: few",
    ]
    assert exit_status(diagnose_ring(report)) == 1
    assert exit_status(diagnose_ring(replace(report, wrong=(), flaws=()))) == 3


def test_expected_node_count_argument_overrides_count_reported_by_nodes() -> None:
    report = replace(WELL, nodes={A: node(A, ("nodes", "2 of 3"))})
    assert list_findings(report, 2) == []
    assert list_findings(report, 4) == [
        "problem with nodes (status 6): 2 of 4 nodes are in the ring"
    ]


def test_missing_replicas_are_reported_only_in_complete_check() -> None:
    health = BlocksHealth((ArcHealth(A, 10, 10, 4, True),), ())
    report = replace(WELL, health=health, records=RecordsHealth(3, ("a",), (), ()))
    assert list_findings(report) == []
    assert [finding.word for finding in diagnose_ring(report, complete=True)] == [
        "records",
        "copies",
    ]
    lost = replace(WELL, records=RecordsHealth(3, ("a",), ("a",), ()))
    assert list_findings(lost, complete=True) == [], (
        "it gets no new members, however long one waits"
    )


def lacking(*blocks: str, **changes: Any) -> RingReport:
    arc = ArcHealth(A, 10, 10, len(blocks), True, frozenset(blocks))
    return replace(WELL, health=BlocksHealth((arc,), ()), **changes)


@pytest.mark.parametrize("command", ["ring", "up"])
@pytest.mark.parametrize(
    "reports",
    [
        [lacking("a"), lacking("b")],
        [lacking("lost", "a"), lacking("lost", "b"), lacking("lost", "c"), lacking("c")],
        [lacking("a", flaws=("a list is old",)), lacking("missed"), lacking("b")],
        [lacking("a"), NoNodeError("no node answers"), lacking("missed"), lacking("b")],
    ],
    ids=["busy", "lost copy", "unsettled ring", "outage"],
)
def test_waiting_for_healthy_ring_ignores_newly_written_blocks(
    command, reports, monkeypatch
) -> None:
    ask = mock.Mock(side_effect=reports)
    if command == "ring":
        monkeypatch.setattr(commands, "POLL_S", 0)
        monkeypatch.setattr(commands, "ring_report", ask)
        assert ring(None, None, wait_s=60)[1] == 0
    else:
        monkeypatch.setattr(membership, "POLL_S", 0)
        monkeypatch.setattr(membership, "_open_session", mock.MagicMock())
        monkeypatch.setattr(membership, "collect_ring_report", ask)
        hosts = [SshHost("host", "n")] * 2
        assert not membership.await_health(
            Deployment(), hosts, 60, print, complete=True, accept=False
        )
    assert ask.call_count == len(reports)


def watching(phase: str, *lost: Member) -> dict[Member, NodeStatus]:
    """Return two node statuses. Node B reports a job in ``phase`` that waits for ``lost``."""
    line = JobLine(JOB, "", Progress(phase), waiting_for=tuple(member.address for member in lost))
    reported = {"watched": (line,)} if phase == "watched" else {"jobs": (line,)}
    return {A: node(A), B: msgspec.structs.replace(node(B), **reported)}


@pytest.mark.parametrize(
    ("phase", "lost", "blocked", "kept", "waits"),
    [
        ("watched", [A], [JOB], [JOB], True),
        ("watched", [A], [], [], True),  # no remaining node has the job's record
        ("watched", [A], [], [JOB], False),  # enough other replicas still respond
        ("watched", [], [], [], False),  # a new job
        ("map", [], [f"{JOB}/maps-0"], [JOB], True),
        ("done", [], [JOB], [JOB], False),  # its master has the result
    ],
)
def test_health_check_reports_jobs_waiting_for_lost_records(
    phase: str, lost: list[Member], blocked: list[str], kept: list[str], waits: bool
) -> None:
    records = RecordsHealth(len(kept), (), tuple(blocked), (), frozenset(kept))
    report = replace(WELL, nodes=watching(phase, *lost), records=records)
    assert [JOB[:8] in text and "(status 3)" in text for text in list_findings(report)] == [
        True
    ] * waits


@pytest.mark.parametrize("wrong", [{"wait_s": -1.0}, {"wait_s": float("nan")}, {"nodes": 0}])
def test_invalid_wait_time_or_node_count_is_rejected(wrong: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=r"--(wait|nodes) must be .*, got (-1|nan|0)$"):
        ring(None, None, **wrong)


def test_ping_json_keeps_its_wording_for_an_unreachable_node(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(contact, "CONNECT_TIMEOUT_S", 0.1)
    monkeypatch.setattr(commands, "PING_S_MAX", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        text, _ = ping(f"127.0.0.1:{frozen.getsockname()[1]}", None, as_json=True)
    assert json.loads(text)["problems"][0]["text"].startswith("no node answers: ")


def test_ping_times_out_on_frozen_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(contact, "CLUSTER_SILENT_S", float("inf"))
    monkeypatch.setattr(contact, "CONNECT_TIMEOUT_S", 0.1)
    monkeypatch.setattr(commands, "PING_S_MAX", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        address = f"127.0.0.1:{frozen.getsockname()[1]}"
        with pytest.raises(NoNodeError, match=f"{address}: no reply"):
            ping(address, None, alive=True)
