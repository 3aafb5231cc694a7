"""Commands, the dashboard and scripts report a cluster's health consistently."""

import dataclasses
import json
import socket
import time
from unittest import mock

import pytest
from msgspec.structs import replace

from map_reduce import ServerInterface
from map_reduce.cli.command_groups import OTHER
from map_reduce.cli.entry_point import main
from map_reduce.cli.parser import build_parser
from map_reduce.client import bootstrap
from map_reduce.client.cluster import connect
from map_reduce.client.cluster.findings import diagnose_nodes
from map_reduce.client.cluster.health import ClusterHealth
from map_reduce.client.cluster.jobs import JobInfo
from map_reduce.client.dashboard.sources import ClusterSource
from map_reduce.client.history import listing
from map_reduce.client.reporting.formatting import format_cluster, format_timestamp
from map_reduce.dht.ring.census import SilentMember
from map_reduce.dht.transport.connection_pool import _connect_socket
from map_reduce.dht.transport.pyro import PyroTransport
from map_reduce.errors import NoNodeError, NotTrusted, Unreachable
from map_reduce.messages import GetChunk, GetNode, GetRingView, HealthProblem, MissingNode
from map_reduce.messages.identifiers import Address, Member
from map_reduce.server.discovery import ClusterLocation
from map_reduce.session import cluster


@pytest.mark.long
def test_embedded_node_reports_healthy():
    with ServerInterface("embedded", slots=1, quiet=True) as server:
        before_s = time.time()
        health = server.health()
    assert (health.healthy, health.status, str(health)) == (True, 0, "the cluster is healthy")
    assert health.seen_at_s >= before_s


@pytest.mark.long
def test_all_health_views_show_same_problem_first(local_cluster, monkeypatch, capsys):
    address, call = str(local_cluster.nodes[0].address), PyroTransport.call
    assert main(["ring", "--wait", "60", "--address", address]) == 0

    def busy_and_full(transport, peer, request, timeout_s):
        if (
            str(peer) == address
            and isinstance(request.body, GetNode | GetRingView)
            and timeout_s < 2
        ):
            raise Unreachable(f"{peer} needs 2 s")
        reply = call(transport, peer, request, 30)
        if str(peer) == address and isinstance(request.body, GetNode):
            return replace(reply, problems=(HealthProblem("disk", "the disk is full"),))
        return reply

    with ServerInterface(address, quiet=True) as server:
        job = server.startup(["a"], lambda _, line: [(line, 1)], lambda _, ones: sum(ones))
        job.wait(60)
        monkeypatch.setattr(PyroTransport, "call", busy_and_full)
        expected = f"{address}: the disk is full"
        assert [problem.description for problem in server.health().problems] == [expected]
        page = ClusterSource(server._session, "")
        for question in (f"job/{job.id}", "jobs", "ring"):
            view = page.get_data(question)
            assert [problem["description"] for problem in view["health"]["problems"]] == [expected]
        assert all(node["disk"]["total"] and node["cpu"]["total"] for node in view["nodes"])
        statuses = {"ring": 5, "doctor": 5, "status": 0, "jobs": 0, f"show {job.id}": 0}
        for command, status in statuses.items():
            capsys.readouterr()
            assert main([*command.split(), "--address", address]) == status
            assert expected in "".join(capsys.readouterr().out.splitlines()[:2])
        main(["status", "--json", "--address", address])
        told = json.loads(capsys.readouterr().out)
        assert (told["health"]["status"], told["silent"]) == (5, [])
        job.release()


@pytest.mark.long
def test_script_reports_each_problem_once(local_cluster, monkeypatch, capsys):
    address, call = str(local_cluster.nodes[0].address), PyroTransport.call
    problems = [HealthProblem("disk", "the disk is full")]

    def ill_or_busy(transport, peer, request, timeout_s):
        if not isinstance(request.body, GetNode):
            return call(transport, peer, request, timeout_s)
        if str(peer) != address:
            raise Unreachable(f"{peer} is busy")
        return replace(call(transport, peer, request, 30), problems=tuple(problems))

    def told_by_a_job(server):
        server.startup(["a"], lambda _, line: [(line, 1)], lambda _, ones: sum(ones)).result(60)
        return capsys.readouterr().err

    monkeypatch.setattr(PyroTransport, "call", ill_or_busy)
    monkeypatch.setattr(cluster, "CAPACITY_VALID_S", 0)
    with ServerInterface(address, quiet=True) as server:
        assert told_by_a_job(server) == ""
    with ServerInterface(address) as server:
        _, problem, _ = capsys.readouterr().err.splitlines()
        assert problem == f"map-reduce: problem with disk (status 5): {address}: the disk is full"
        assert told_by_a_job(server) == ""
        problems.append(HealthProblem("certificates", "the certificates end in 1 day"))
        assert told_by_a_job(server).count("problem with") == 1


@pytest.mark.long
def test_all_health_views_explain_why_isolated_node_is_unavailable(
    local_cluster, monkeypatch, capsys
):
    address, call = str(local_cluster.nodes[0].address), PyroTransport.call
    why = f"{address} is cut off"

    def cut_off(transport, peer, request, timeout_s):
        reply = call(transport, peer, request, 30)
        if str(peer) == address and isinstance(request.body, GetNode):
            return replace(reply, problems=(HealthProblem("ring", why),))
        return reply

    monkeypatch.setattr(PyroTransport, "call", cut_off)
    monkeypatch.setattr(cluster.Session, "members", mock.Mock(side_effect=Unreachable("no ring")))
    with ServerInterface(address) as server:
        assert why in capsys.readouterr().err
        page = ClusterSource(server._session, "")
        assert page.get_data("ring")["health"]["problems"][0]["nodes"] == [address]
        with pytest.raises(Unreachable, match=why):
            page.get_data("jobs")
    for command in ("status", "jobs"):
        assert main([command, "--address", address]) == 1
        assert capsys.readouterr().err.startswith(f"map-reduce: {why}")


def test_missing_node_report_uses_timestamp_from_oldest_node():
    def witness(up_s, since_s):
        problem = HealthProblem("nodes", "missing: n:3", (MissingNode(Address("n", 3), since_s),))
        return mock.Mock(up_s=up_s, problems=[problem])

    nodes = {"restarted": witness(5, 2e9), "old": witness(900, 1e9), "new": witness(9, 2e9)}
    [problem] = ClusterHealth.of_nodes(nodes, {}).as_dict()["problems"]
    assert problem["description"] == f"missing: n:3 (since {format_timestamp(1e9)})"
    assert (problem["nodes"], problem["missing"][0]["since_s"]) == (["n:3"], 1e9)


def test_untrusted_node_is_reported_without_hint_to_wait():
    one, other = (Member(Address("n", port), 1) for port in (1, 2))
    silent = [SilentMember(one, "it has expired", True), SilentMember(other, "refused")]
    expired, dead = diagnose_nodes({}, silent)
    assert (expired.description, expired.advice) == ("n:1: it has expired", "")
    assert (dead.description, dead.nodes) == ("n:2 does not answer: refused", ("n:2",))


def test_expired_certificate_is_reported_as_expired(monkeypatch, tmp_path, capsys):
    location = ClusterLocation((Address("127.0.0.1", 1),), "the file", False, None, tmp_path)
    expired = mock.Mock(**{"call.side_effect": NotTrusted("the certificate has expired")})
    monkeypatch.setattr(connect, "find_cluster", lambda address: location)
    monkeypatch.setattr(bootstrap, "_discover", lambda address: location)
    for module in (cluster, connect):
        monkeypatch.setattr(
            module,
            "connect_to_location",
            lambda *_, **__: cluster.connect(location.addresses, expired),
        )
    with pytest.raises(NoNodeError, match=r"^the certificate has expired$"):
        ServerInterface()
    for command in ("ring", "status", "jobs"):
        assert main([command]) == 1
        assert capsys.readouterr().err.endswith("the certificate has expired\n")


def test_connecting_to_listening_node_succeeds_even_if_deadline_has_passed():
    with socket.create_server(("127.0.0.1", 0)) as node, socket.socket() as client:
        _connect_socket(client, node.getsockname(), deadline=time.monotonic() - 1)
        assert client.getpeername() == node.getsockname()


def test_job_list_is_sorted_and_fits_terminal_width(monkeypatch):
    def ended(letter, at_s, kept):
        return JobInfo(letter * 64, "n" * 90, "done", "", 1, time_s=1e4, ended_at_s=at_s, kept=kept)

    running = JobInfo("c" * 64, "short", "map", "a-long-name.example.org:9000", 1)
    running = dataclasses.replace(running, owner="o" * 60, fraction=0.429, remaining_s=190)
    monkeypatch.setattr(listing, "list_cluster_jobs", lambda _: [ended("a", 1e9, True), running])
    monkeypatch.setattr(listing, "ClusterHistory", lambda _: None)
    monkeypatch.setattr(listing, "past_jobs", lambda *_: [ended("b", 2e9, False)])
    jobs = listing.all_jobs(None)
    assert [job.id[0] for job in jobs] == ["c", "b", "a"]
    assert max(map(len, listing._format_table(jobs, 80).splitlines())) == 80
    assert "42 % done, about 3 min left" in listing._format_table(jobs, 80)


def test_only_random_cluster_ids_are_abbreviated():
    assert format_cluster("production") == "cluster production"
    assert format_cluster("0123456789abcdef" * 2) == "cluster 01234567"


def test_every_command_belongs_to_a_help_group():
    text = build_parser().format_help()
    assert "check a cluster:\n  status " in text
    assert OTHER not in text, "add the command to GROUPS in cli/command_groups.py"


@pytest.mark.long
@pytest.mark.parametrize(
    ("blocked", "is_slow", "status"), [(1, False, 0), (2, False, 1), (3, True, 0)]
)
def test_blocked_bulk_ports_fail_only_doctor_and_only_if_jobs_cannot_run(
    local_cluster, monkeypatch, capsys, blocked, is_slow, status
):
    addresses = [node.address for node in local_cluster.nodes]
    address = str(addresses[0])
    assert main(["ring", "--wait", "60", "--address", address]) == 0
    call = PyroTransport.call

    def call_through_firewall(transport, peer, request, timeout_s):
        if peer in addresses[:blocked] and isinstance(request.body, GetChunk):
            error = Unreachable(f"{peer}: timed out")
            error.is_overdue = is_slow
            raise error
        return call(transport, peer, request, 30)

    monkeypatch.setattr(PyroTransport, "call", call_through_firewall)
    for command, expected in (("ring", 0), ("doctor", status)):
        capsys.readouterr()
        assert main([command, "--address", address]) == expected
        output = capsys.readouterr().out
        assert output.count("MR_BULK_PORT") == blocked
        assert "no problems" not in output
    with ServerInterface(address, quiet=True) as server:
        assert server.health().status == 0


@pytest.mark.long
@pytest.mark.parametrize(("factor", "is_reported"), [(0.9, True), (1.1, True), (1, False)])
def test_wrong_clock_is_a_warning(local_cluster, monkeypatch, capsys, factor, is_reported):
    call = PyroTransport.call

    def call_with_wrong_clock(transport, peer, request, timeout_s):
        reply = call(transport, peer, request, 30)
        if isinstance(request.body, GetNode):
            return replace(reply, clock_s=reply.clock_s * factor)
        return reply

    monkeypatch.setattr(PyroTransport, "call", call_with_wrong_clock)
    for command in (["ring", "--wait", "60"], ["doctor"]):
        assert main([*command, "--address", str(local_cluster.nodes[0].address)]) == 0
        output = capsys.readouterr().out
        assert ("the clock of" in output) == is_reported
        assert ("no problems" in output) != is_reported
