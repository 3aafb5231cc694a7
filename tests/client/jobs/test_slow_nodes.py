"""A script waits for slow nodes that still accept connections, and does not treat them as lost."""

from __future__ import annotations

import math
from types import SimpleNamespace

import msgspec
import pytest

from map_reduce.client.cluster import outage
from map_reduce.client.cluster.status import fetch_node_statuses
from map_reduce.client.jobs import acceptance, monitor
from map_reduce.client.jobs.monitor import JobMonitor
from map_reduce.client.jobs.submission import SubmittedJob
from map_reduce.dht.transport import peers
from map_reduce.dht.transport.deadlines import ResponseTimeExtension
from map_reduce.errors import ClusterError, JobLostError, NotListening, Refused, Unreachable
from map_reduce.messages import Done, HealthProblem, JobStatus, NodeStatus, Ping, Progress
from map_reduce.messages.identifiers import Address
from map_reduce.messages.timeouts import CLUSTER_SILENT_S, JOB_LOST_S, SLOW_S_MAX
from map_reduce.server.configs import ClusterConfig
from map_reduce.session import cluster
from map_reduce.session.cluster import Session
from map_reduce.session.waiter import ChangeWaiter

HERE, ELSEWHERE = Address("127.0.0.1", 9), Address("192.0.2.1", 9)
DONE = JobStatus("a job", "", Progress("done"), (), 0, None, None)
BLOCKED = msgspec.structs.replace(DONE, progress=Progress("map"), waiting_for=(HERE,))
CALL_S = 2.0
OVERLOAD_S = SLOW_S_MAX / 2


class Nodes:
    """A fake transport and clock. The nodes are slow at first, and then either recover or die."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.slow_until_s = OVERLOAD_S
        self.are_gone_then = False

    def monotonic(self) -> float:
        return self.now_s

    def call(self, *_: object) -> Done:
        self.now_s += CALL_S
        if self.now_s < self.slow_until_s:
            error = Unreachable("no reply")
            error.connected = error.is_overdue = True
            raise error
        if self.are_gone_then:
            raise NotListening("no program listens there")
        return Done()


@pytest.fixture
def nodes(monkeypatch):
    made = Nodes()
    for module in (acceptance, cluster, monitor, outage, peers):
        monkeypatch.setattr(module, "time", made)
    monkeypatch.setattr(outage, "RETRY_S", 0.0)
    monkeypatch.setattr(ChangeWaiter, "pause", lambda *_, **__: None)
    return made


@pytest.fixture(params=[HERE, ELSEWHERE], ids=["here", "elsewhere"])
def session(request, nodes):
    made = Session(
        peers=peers.Peers(nodes, timeout_s=1.0, deadlines=ResponseTimeExtension(1.0)),
        entries=[request.param],
        cluster=ClusterConfig(),
        cluster_id="",
        closers=[],
    )
    made.refresh_members_if_stale = lambda: None
    yield made
    made.close()


def ask(session):
    session.peers.send(HERE, Ping())
    return DONE


def wait(session, status=ask):
    submitted = SubmittedJob("a job", None)
    job = JobMonitor(session, submitted, "", show_progress=False, began_s=None, inputs=())
    job._poller.status = lambda *_, **__: status(session)
    return job.wait(0.0, None)


def submit(session):
    return session.with_retries(lambda: ask(session))


def fetch(session):
    return outage.retry_during_outage(session, lambda: ask(session))


def assert_told_once(caplog):
    assert len(caplog.messages) == 1
    assert "nodes of the cluster are slow" in caplog.text


@pytest.mark.parametrize("step", [submit, wait, fetch])
def test_client_waits_for_slow_nodes_and_warns_once(session, nodes, caplog, step):
    assert step(session) == DONE
    nodes.slow_until_s += OVERLOAD_S
    assert step(session) == DONE
    assert_told_once(caplog)


@pytest.mark.parametrize("step", [submit, wait, fetch])
def test_wait_for_slow_nodes_eventually_times_out(session, nodes, step):
    nodes.slow_until_s = math.inf
    kind = JobLostError if step is wait else Unreachable
    with pytest.raises(kind, match="no reply" if step is fetch else "overloaded"):
        step(session)
    assert SLOW_S_MAX <= nodes.now_s < SLOW_S_MAX + CLUSTER_SILENT_S


def test_status_request_times_out_instead_of_waiting_for_overloaded_nodes(session, nodes):
    session.members = lambda: ask(session)
    with pytest.raises(Unreachable, match="has not answered"):
        fetch_node_statuses(session)
    assert nodes.now_s < 2 * CLUSTER_SILENT_S


def test_job_is_reported_lost_soon_after_slow_nodes_exit(session, nodes):
    nodes.are_gone_then = True
    with pytest.raises(JobLostError):
        wait(session)
    assert OVERLOAD_S < nodes.now_s < OVERLOAD_S + JOB_LOST_S + 2 * CALL_S


def test_job_is_not_reported_lost_while_nodes_are_loading_it(session, nodes):
    def status(_):
        nodes.now_s += CLUSTER_SILENT_S
        if nodes.now_s < OVERLOAD_S:
            raise Refused("the nodes that know it are still reading its record")
        return DONE

    assert wait(session, status) == DONE


@pytest.mark.parametrize("slow_until_s", [OVERLOAD_S, 0.0], ids=["no answers", "late answers"])
def test_a_new_job_waits_for_slow_nodes_to_write_its_record(
    session, nodes, caplog, monkeypatch, slow_until_s
):
    nodes.slow_until_s = slow_until_s

    def has_master(*_):
        try:
            return ask(session) == DONE and nodes.now_s > OVERLOAD_S
        except ClusterError:
            return False

    monkeypatch.setattr(acceptance, "_has_master", has_master)
    monkeypatch.setattr(acceptance, "_is_written", lambda *_: False)
    monkeypatch.setattr(acceptance, "find_lost_members", lambda *_: ())
    monkeypatch.setattr(acceptance, "may_become_quorum", lambda *_: True)
    birth = SimpleNamespace(name="a job", members=(), record=lambda: None)
    assert acceptance.await_acceptance(session, birth, None)
    assert_told_once(caplog)


def wait_while_blocked(session, nodes, until_s):
    def status(_):
        nodes.now_s += CALL_S
        return BLOCKED if nodes.now_s < until_s else DONE

    wait(session, status)


def test_warning_names_full_disks_of_running_nodes(session, nodes, caplog):
    full = HealthProblem("records", "No space left on device")
    nodes.call = lambda *_: NodeStatus(None, 1, 1, 0, 0, 0, (), None, (), "", "", problems=(full,))
    wait_while_blocked(session, nodes, 2 * CLUSTER_SILENT_S)
    (message,) = caplog.messages
    assert f"{HERE}: No space left on device" in message


def test_warning_does_not_suggest_restarting_slow_nodes(session, nodes, caplog):
    wait_while_blocked(session, nodes, OVERLOAD_S + CLUSTER_SILENT_S / 2)
    assert_told_once(caplog)


@pytest.mark.parametrize("slow_until_s", [0.0, math.inf], ids=["replaced", "frozen"])
def test_warning_suggests_restarting_nodes_after_long_wait(session, nodes, caplog, slow_until_s):
    nodes.slow_until_s = slow_until_s
    wait_while_blocked(session, nodes, 2 * SLOW_S_MAX)
    assert caplog.text.count("Start them again") == 1
