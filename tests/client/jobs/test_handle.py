"""How long a client waits for nodes that it cannot reach."""

from __future__ import annotations

import contextlib
import math
import threading
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest

from map_reduce.client.cluster import outage
from map_reduce.client.cluster.outage import MISSING_S_MAX
from map_reduce.client.jobs import monitor
from map_reduce.client.jobs.handle import JobHandle
from map_reduce.client.jobs.submission import SubmittedJob
from map_reduce.errors import JobLostError, NotListening, Unreachable
from map_reduce.messages import HOLD_S_MAX, JobStatus, Progress
from map_reduce.messages.identifiers import Address
from map_reduce.messages.timeouts import CLUSTER_SILENT_S, CUT_OFF_S_MAX, JOB_LOST_S
from map_reduce.session.cluster import Session
from map_reduce.session.waiter import ChangeWaiter

DONE = JobStatus("a job", "", Progress("done"), (), 0, None, None)
HELD_S = HOLD_S_MAX - 1.0


class Clock:
    """A fake clock that advances only when the code under test waits."""

    def __init__(self) -> None:
        self.now_s = 100.0

    def monotonic(self) -> float:
        return self.now_s

    def wait(self, timeout: float) -> None:
        self.now_s += timeout


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    fake_clock = Clock()
    monkeypatch.setattr(monitor, "time", fake_clock)
    monkeypatch.setattr(outage, "time", fake_clock)
    return fake_clock


def make_job(clock: Clock, replies: Iterator[Any]) -> JobHandle:
    """Return a job handle with scripted replies. Each has a duration, and a status or an error."""
    pauses = SimpleNamespace(wait=clock.wait, clear=lambda: None)
    waiter = ChangeWaiter(cast(threading.Event, pauses), is_notified=False)
    access = SimpleNamespace(
        subscribed=lambda name: contextlib.nullcontext(waiter),
        is_open=True,
        is_closed=False,
        is_embedded=False,
        inline=None,
        is_tunnelled=False,
        entries=(Address("127.0.0.1", 9),),
        check_usable=lambda: None,
        hold_s_max=lambda waited_s: HOLD_S_MAX,
        refresh_members_if_stale=lambda: None,
        peers=SimpleNamespace(silences=0, overdue_at_s=-math.inf),
        last_members=(),
        flags="",
        open_jobs={},
        claims={},
        end_claim=lambda job_id: None,
    )
    job = JobHandle(cast(Session, access), SubmittedJob("a job", None), "", show_progress=False)

    def status(*_: Any, **__: Any) -> JobStatus:
        took_s, reply = next(replies)
        clock.now_s += took_s
        if isinstance(reply, Exception):
            raise reply
        return cast(JobStatus, reply)

    job._monitor._poller.status = status  # type: ignore[method-assign]
    return job


def test_job_lost_timeout_starts_when_request_fails_not_when_it_is_sent(
    clock: Clock,
) -> None:
    lost = Unreachable("the node was killed")
    job = make_job(clock, iter([(HELD_S, lost), (1.0, lost), (0.0, DONE)]))
    job.wait()
    assert job.progress.phase == "done"


def test_an_unreachable_job_is_reported_as_lost(clock: Clock) -> None:
    lost = Unreachable("no node answers")
    job = make_job(clock, iter(lambda: (1.0, lost), None))
    with pytest.raises(JobLostError, match="could not be reached"):
        job.wait()
    assert JOB_LOST_S < clock.now_s - 100.0 < JOB_LOST_S + 3.0


def test_unresponsive_nodes_get_longer_timeout(clock: Clock) -> None:
    job = make_job(clock, iter([(10.0, Unreachable("busy"))] * 3 + [(0.0, DONE)]))
    ask = job._monitor._poller.status

    def status(*parts: Any, **options: Any) -> JobStatus:
        job._session.peers.silences += 1
        return ask(*parts, **options)

    job._monitor._poller.status = status  # type: ignore[method-assign]
    job.wait()
    assert JOB_LOST_S < clock.now_s - 110.0 < CLUSTER_SILENT_S


def make_remote_job(clock, silent_s, probed=Unreachable):
    """Return a job whose nodes are unreachable for ``silent_s``. Failed probes raise ``probed``."""
    job = make_job(clock, iter(()))
    session, until_s = job._session, clock.now_s + silent_s
    session.entries = (Address("192.0.2.1", 9),)

    def probe(*_):
        # The network recovers 15 seconds before the job responds.
        if clock.now_s < until_s - 15.0:
            raise probed("from the probe")

    def status(*_, **__):
        clock.now_s += 5.0
        if clock.now_s > until_s:
            return DONE
        session.peers.silences += 1
        raise Unreachable("no reply")

    session.peers.with_timeout = lambda timeout_s: SimpleNamespace(send=probe)
    job._monitor._poller.status = status
    return job


def test_client_without_network_warns_once_and_keeps_waiting(clock, caplog):
    make_remote_job(clock, 10 * CLUSTER_SILENT_S).wait()
    assert len(caplog.messages) == 1
    assert "has this machine lost its network?" in caplog.text


@pytest.mark.parametrize(
    ("probed", "limit_s"),
    [(Unreachable, CUT_OFF_S_MAX), (NotListening, CLUSTER_SILENT_S)],
)
def test_long_timeout_applies_only_if_client_has_lost_its_network(clock, probed, limit_s):
    with pytest.raises(JobLostError, match="could not be reached"):
        make_remote_job(clock, 2 * CUT_OFF_S_MAX, probed).wait()
    assert limit_s < clock.now_s - 100.0 < limit_s + 15.0


def test_transfer_is_retried_only_if_nodes_are_remote(clock, monkeypatch):
    monkeypatch.setattr(outage, "RETRY_S", 0.0)
    job = make_remote_job(clock, 10 * CLUSTER_SILENT_S)
    assert outage.retry_during_outage(job._session, job._monitor._poller.status) == DONE
    job = make_remote_job(clock, 10.0)
    job._session.entries = (Address("127.0.0.1", 9),)
    with pytest.raises(Unreachable):
        outage.retry_during_outage(job._session, job._monitor._poller.status)


def test_loopback_address_of_ssh_tunnel_is_treated_as_remote(clock):
    job = make_remote_job(clock, 10 * CLUSTER_SILENT_S)
    job._session.entries, job._session.is_tunnelled = (Address("127.0.0.1", 9),), True
    job.wait()
    assert clock.now_s > 10 * CLUSTER_SILENT_S


def test_a_waiting_client_warns_once_of_missing_nodes(
    clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    waits = msgspec.structs.replace(
        DONE, progress=Progress("map"), waiting_for=(Address("gone", 9),)
    )
    job = make_job(clock, iter([*[(MISSING_S_MAX, waits)] * 4, (0.0, DONE)]))

    def refuse(*_: object) -> None:
        raise NotListening("no program listens there")

    job._session.peers.with_timeout = lambda timeout_s: SimpleNamespace(send=refuse)
    job.wait()
    assert len(caplog.messages) == 1
    assert "job a job is waiting for gone:9: most nodes with its state" in caplog.text


def test_iterating_over_job_raises_with_hint_to_call_result(clock: Clock) -> None:
    job = make_job(clock, iter([(0.0, DONE)]))
    for use in (list, dict, iter):
        with pytest.raises(TypeError, match=r"job\.result\(\)"):
            use(job)
