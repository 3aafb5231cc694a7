"""A node's registry of job masters, in a simulated ring."""

from __future__ import annotations

import logging
import time
from types import SimpleNamespace
from typing import Any

import pytest
from simulated_ring import advance, cut_off, masters_of, start_run

from map_reduce.dht.records.lease import Lease
from map_reduce.errors import Unreachable
from map_reduce.messages import (
    OVER,
    AdoptJob,
    AttemptId,
    Busy,
    CheckWork,
    Done,
    Functions,
    GetJob,
    JobStatus,
    MarkFetched,
    Queued,
    Rejected,
    ReleaseJob,
    StopAttempt,
    TaskRules,
)
from map_reduce.messages.identifiers import Address, Member
from map_reduce.scheduling.effects import ThreadGroup, to_bitmap
from map_reduce.scheduling.jobs.effects import Start, Stop
from map_reduce.scheduling.jobs.events import AttemptRefused, AttemptTaken
from map_reduce.scheduling.jobs.stored_state import shard_labels
from map_reduce.scheduling.jobs.tasks import StageTasks
from map_reduce.scheduling.master import retention
from map_reduce.scheduling.master.orders import Orders
from map_reduce.testing.virtual_cluster.world import SECOND_US

NODE, ATTEMPT = Member(Address("n", 1), 1), AttemptId("job", "map", 0, 0)


@pytest.mark.long
@pytest.mark.parametrize("ttl_s", [0.0, 60.0])
def test_results_expire_after_ttl(ttl_s: float, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "UNFETCHED_TTL_S", 120.0)
    run = start_run(rules=TaskRules(result_ttl_s=ttl_s))
    advance(run, 20)
    [master] = masters_of(run)
    run.world.now_us += int((ttl_s or retention.UNFETCHED_TTL_S) * SECOND_US) - 30 * SECOND_US
    advance(run, 1)
    assert masters_of(run) == [master]
    run.world.now_us += 30 * SECOND_US
    advance(run, 1)
    assert masters_of(run) == []
    assert all(node.masters.watcher.lines() == () for node in run.nodes)


@pytest.mark.long
@pytest.mark.parametrize(("ttl_s", "is_kept"), [(0.0, False), (86400.0, True)])
def test_fetched_results_expire_early_unless_the_job_sets_a_ttl(
    ttl_s: float, is_kept: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("map_reduce.testing.virtual_cluster.node.RESULT_TTL_S", 60.0)
    run = start_run(rules=TaskRules(result_ttl_s=ttl_s))
    advance(run, 20)
    [master] = masters_of(run)
    assert master.masters.watcher.mark_fetched(MarkFetched(run.cluster.spec.job_id)) == Done()
    advance(run, 1)
    run.world.now_us += 100 * SECOND_US
    advance(run, 1)
    assert bool(masters_of(run)) == is_kept


@pytest.mark.parametrize(("released", "messages"), [(True, [True]), (False, [False])])
def test_job_released_on_completion_sends_one_message_per_node(
    released: bool, messages: list[bool]
) -> None:
    run = start_run()
    master, other = run.nodes[:2]
    job_id = run.cluster.spec.job_id
    received: list[bool] = []
    other.jobs.end = lambda job_id, blocks: received.append(blocks)  # type: ignore[method-assign]
    while not master.masters.has_updates(GetJob(job_id, begun=True)):
        advance(run, 0.01)
    if released:
        master.masters.release(ReleaseJob(job_id))
    advance(run, 1)
    assert received == messages


def test_job_completion_is_broadcast_even_if_job_is_deleted_immediately() -> None:
    run = start_run()
    master, other = run.nodes[:2]
    job_id = run.cluster.spec.job_id
    received: list[str] = []
    other.jobs.end = lambda job_id, blocks: received.append(job_id)  # type: ignore[method-assign]
    while not master.masters.has_updates(GetJob(job_id, begun=True)):
        advance(run, 0.01)
    master.masters.over(job_id, blocks=True)
    advance(run, 1)
    assert received == [job_id]


def test_first_tasks_are_dispatched_without_waiting_for_tick() -> None:
    run = start_run()
    run.nodes[0].masters.tick = lambda: None  # type: ignore[method-assign]
    advance(run, 0.5)
    assert len(run.cluster.runs) == 4


def test_status_update_is_available_when_job_starts_and_finishes() -> None:
    run = start_run()
    masters, job_id = run.nodes[0].masters, run.cluster.spec.job_id
    assert not masters.has_updates(GetJob(job_id))
    advance(run, 0.5)
    assert masters.has_updates(GetJob(job_id))
    assert not masters.has_updates(GetJob(job_id, begun=True))
    advance(run, 20)
    assert masters.has_updates(GetJob(job_id, begun=True))
    assert masters.has_updates(GetJob("another"))


def test_master_of_released_job_exits_immediately() -> None:
    run = start_run(100)
    advance(run, 1)
    masters = run.nodes[0].masters
    masters.over(run.cluster.spec.job_id, blocks=True)
    advance(run, 0.1)
    assert masters._context.leases._masters == 0


@pytest.mark.long
def test_long_job_creates_all_shard_records_early() -> None:
    run = start_run(1000)
    advance(run, 3)
    spec = run.cluster.spec
    wanted = len([*shard_labels(len(spec.splits), spec.partitions, spec.partitions)])
    records = [one for one in run.nodes[0]._acceptor.all_entries() if one.state is not None]
    assert len(records) == 1 + wanted > 5


@pytest.mark.long
def test_replaced_master_steps_down() -> None:
    run = start_run(60, submitted_at_s=time.time() - 91)
    advance(run, 1)
    first = run.nodes[0]
    assert first.masters.lines()[0].progress.elapsed_s < 2
    first.paused_until_us = run.world.now_us + 6 * SECOND_US
    advance(run, 8)
    [second] = masters_of(run)
    assert second is not first
    assert first.masters.epoch_of(run.cluster.spec.job_id) in (0, OVER)
    [line] = first.masters.watcher.lines()
    assert "has taken over" in line.note
    assert second.masters.lines()[0].progress.elapsed_s > 91, "since the job was submitted"


def test_master_releases_lease_on_close_but_not_on_drop() -> None:
    run = start_run(60)
    advance(run, 1)
    first, second = run.nodes[:2]
    driver = first.masters._context.driver
    driver.finish = lambda steps: driver.start(ThreadGroup.WRITERS, steps)  # type: ignore[method-assign]
    [job] = first.masters._jobs.values()
    job.drop()
    advance(run, 0.1)
    masters = []
    for _ in range(2):
        state = second._acceptor.held(job.job_id).state
        assert state is not None
        masters.append(Lease.decode(state.value).master)
        job.close()
        advance(run, 0.1)
    assert masters == [first.member, None]


@pytest.mark.long
def test_master_without_quorum_logs_once_and_job_finishes_after_recovery(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO)
    run = start_run(60)
    advance(run, 1)
    cut_off(run)
    advance(run, 3)
    status = run.nodes[0].handle(GetJob(run.cluster.spec.job_id), None)
    assert isinstance(status, JobStatus)
    assert {address.port for address in status.waiting_for} <= {1, 2, 3}
    assert status.waiting_for
    advance(run, 10)
    assert caplog.text.count("is waiting for its stored state") == 1
    run.network.heal()
    advance(run, 30)
    assert {node.masters.epoch_of(run.cluster.spec.job_id) for node in run.nodes} == {OVER}


def test_job_with_invalid_specification_fails_with_reason() -> None:
    run = start_run(partitions=0)
    advance(run, 2)
    status = run.nodes[0].handle(GetJob(run.cluster.spec.job_id), None)
    assert isinstance(status, JobStatus)
    assert (status.progress.phase, status.master) == ("failed", run.nodes[0].member)
    assert status.failure is not None
    assert "partitions" in status.failure.message
    assert run.cluster.takeovers == 0


def test_new_master_starts_no_tasks_of_cancelled_job() -> None:
    run = start_run(60)
    advance(run, 1)
    first, second = run.nodes[:2]
    job_id = run.cluster.spec.job_id
    run.gone_s[first.number] = run.world.now_s()
    first.up = False
    second.masters.cancel(job_id)
    advance(run, 20)
    assert run.cluster.takeovers == 1
    assert {begun.attempt.epoch for begun in run.cluster.runs} == {1}
    assert all(node.masters.epoch_of(job_id) == OVER for node in run.nodes if node.up)


@pytest.mark.long
def test_new_master_counts_only_map_outputs_on_known_nodes() -> None:
    run = start_run(60)
    advance(run, 4)
    received: list[AdoptJob] = []
    for node in run.nodes:

        def adopt(message: AdoptJob, original: Any = node.jobs._request_handlers[AdoptJob]) -> Any:
            received.append(message)
            return original(message)

        node.jobs._request_handlers[AdoptJob] = adopt
    for node in run.nodes[:2]:
        run.gone_s[node.number] = run.world.now_s()
        node.up = False
    while len(received) < 3:
        advance(run, 1)
    here = to_bitmap(output.task for message in received for output in message.outputs)
    assert here
    assert {message.committed_maps for message in received} == {here}


@pytest.mark.parametrize("was_sent", [True, False])
def test_stop_order_is_sent_only_if_start_order_was_sent(was_sent: bool) -> None:
    sent: list[Any] = []
    post: Any = SimpleNamespace(
        withdraw=lambda node, attempt: not was_sent,
        put=lambda node, key, order, answered: sent.append((node, order)),
    )
    spec: Any = SimpleNamespace(rules=TaskRules())
    Orders(post, Address("me", 1), spec, 3, 60.0, sent.append).stop(Stop(NODE, ATTEMPT))
    assert sent == ([(NODE.address, StopAttempt(ATTEMPT, 3))] if was_sent else [])


@pytest.mark.parametrize(
    ("answer", "event"),
    [
        (Done(), AttemptTaken(ATTEMPT, NODE)),
        (Queued(), AttemptTaken(ATTEMPT, NODE, behind_others=True)),
        (Busy(), AttemptRefused(ATTEMPT, NODE, busy=True)),
        (
            Rejected("ends"),
            AttemptRefused(ATTEMPT, NODE, busy=False, reason="n:1 refused it: ends"),
        ),
        (Unreachable("silent"), AttemptRefused(ATTEMPT, NODE, busy=False, reason="silent")),
    ],
)
def test_order_response_is_converted_to_scheduler_event(answer: Any, event: Any) -> None:
    received: list[Any] = []
    post: Any = SimpleNamespace(put=lambda node, key, order, answered: answered(answer))
    spec: Any = SimpleNamespace(rules=TaskRules(), functions=Functions(b"", None, b""))
    orders = Orders(post, Address("me", 1), spec, 3, 60.0, received.append)
    orders.start(Start(NODE, ATTEMPT, CheckWork(), careful=False))
    assert received == [event]


@pytest.mark.parametrize(("label", "shown"), [(1, "stage 1, map"), (0, "map")])
def test_start_order_includes_task_rules_and_stage_label(label: int, shown: str) -> None:
    sent: list[Any] = []
    post: Any = SimpleNamespace(put=lambda node, key, order, answered: sent.append(order))
    rules = TaskRules(gpus_per_worker=2, avoided_nodes=(NODE,))
    spec: Any = SimpleNamespace(rules=rules, functions=Functions(b"", None, b""))
    start = Start(NODE, AttemptId("job", "map", 0, 0, stage=2), CheckWork(), careful=False)
    orders = Orders(post, Address("me", 1), spec, 3, 60.0, sent.append)
    orders.start(start, StageTasks(2, label=label))
    [order] = sent
    assert order.rules == TaskRules(timeout_s=60.0, gpus_per_worker=2)
    assert str(order.display_attempt_id) == f"{shown} task 0, attempt 1"


@pytest.mark.slow
def test_master_without_quorum_still_drops_released_job() -> None:
    run = start_run(1000)
    advance(run, 1)
    cut_off(run)
    advance(run, 10)
    first, job_id = run.nodes[0], run.cluster.spec.job_id
    assert first.masters.lines()
    first.masters.release(ReleaseJob(job_id))
    advance(run, 5)
    assert first.masters.lines() == ()
