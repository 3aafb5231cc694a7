"""How long a job waits for nodes, for GPUs, and for a node that can read its input."""

import pytest
from msgspec.structs import replace
from scheduling_fakes import FakeCluster, items, job, lines, member, scheduler_of

from map_reduce.messages import TaskRules
from map_reduce.messages.timeouts import CUT_OFF_S_MAX
from map_reduce.scheduling.jobs.events import NodesKnown, NodeSlots
from map_reduce.scheduling.jobs.placement import NodeTable
from map_reduce.scheduling.jobs.stall_timeout import GPU_WAIT_S, StallTimeout
from map_reduce.scheduling.jobs.task_queue import TaskQueue
from map_reduce.scheduling.jobs.tasks import MapTask

CPU_NODE, GPU_NODE = NodeSlots(member(1), 2), NodeSlots(member(2), 2, gpus=1)


def start_gpu_job(*nodes, **settings):
    spec = replace(job(items(0), items(1)), rules=TaskRules(gpus_per_worker=1))
    cluster = FakeCluster(scheduler_of(spec, **settings))
    cluster.feed(NodesKnown(nodes))
    return cluster


def test_new_job_without_gpu_node_fails_quickly():
    cluster = start_gpu_job(CPU_NODE)
    assert not cluster.scheduler.awaits_gpus
    cluster.wait(GPU_WAIT_S + 2)
    assert "no node has that many GPUs" in cluster.ending.failure.message


def test_new_stage_reports_no_lost_gpu_node_before_it_knows_the_nodes():
    spec = replace(job(items(0)), rules=TaskRules(gpus_per_worker=1))
    cluster = FakeCluster(scheduler_of(spec, had_gpus=True))
    assert not cluster.scheduler.awaits_gpus
    cluster.feed(NodesKnown((CPU_NODE,)))
    assert cluster.scheduler.awaits_gpus


@pytest.mark.parametrize("is_new_scheduler", [False, True])
def test_job_waits_for_lost_gpu_node_until_timeout(is_new_scheduler):
    if is_new_scheduler:
        cluster = start_gpu_job(CPU_NODE, had_gpus=True)
    else:
        cluster = start_gpu_job(CPU_NODE, GPU_NODE)
        cluster.feed(NodesKnown((CPU_NODE,)))
    cluster.wait(CUT_OFF_S_MAX - 1)
    assert cluster.scheduler.awaits_gpus
    cluster.wait(3)
    assert "within 30 minutes" in cluster.ending.failure.message
    assert not cluster.scheduler.awaits_gpus


@pytest.mark.long
def test_timeout_restarts_each_time_gpu_node_is_lost():
    cluster = start_gpu_job(CPU_NODE, had_gpus=True)
    for _ in range(2):
        cluster.wait(CUT_OFF_S_MAX - 1)
        cluster.feed(NodesKnown((CPU_NODE, GPU_NODE)))
        assert not cluster.scheduler.awaits_gpus
        cluster.feed(NodesKnown((CPU_NODE,)))
    assert cluster.ending is None


TIMEOUT_S = 10.0
NEEDS_READER = TaskQueue([MapTask(1, size_bytes=1, readers_only=True)])


def make_timeout(gpus=0, elapsed_s=0.0):
    spec = job(lines(0, "/first"), lines(1, "/second"))
    spec = replace(spec, rules=TaskRules(gpus_per_worker=gpus))
    return StallTimeout(spec, TIMEOUT_S, 100.0, elapsed_s, had_gpus=False)


def make_nodes(slots, reader=True):
    nodes = NodeTable(1)
    nodes.update([NodeSlots(member(1), slots)], 0.0)
    nodes.get(member(1)).reader = reader
    return nodes


@pytest.mark.parametrize("at_work", [False, True])
def test_reader_timeout_counts_from_when_input_was_last_readable(at_work):
    timeout, no_reader = make_timeout(), make_nodes(2, reader=False)
    assert timeout.check(110, no_reader, NEEDS_READER, at_work) is None
    assert timeout.check(500, make_nodes(2), NEEDS_READER, True) is None
    assert timeout.check(505, no_reader, NEEDS_READER, at_work) is None
    assert timeout.check(510, no_reader, NEEDS_READER, at_work) is None
    failure = timeout.check(510.5, no_reader, NEEDS_READER, at_work)
    assert failure.kind == "InputMissingError"
    assert failure.message.startswith("/second ")


@pytest.mark.parametrize(("slots", "kind"), [(0, "NoNodeError"), (2, "Refused")])
def test_node_timeout_counts_from_last_work_or_reset(slots, kind):
    timeout, nodes = make_timeout(), make_nodes(slots)
    timeout.update_nodes(nodes)
    assert not timeout.had_gpus
    assert timeout.check(110, nodes, NEEDS_READER, False) is None
    timeout.reset_timeout(200)
    assert timeout.check(210, nodes, NEEDS_READER, False) is None
    assert timeout.check(300, make_nodes(2), NEEDS_READER, True) is None
    assert timeout.check(310, nodes, NEEDS_READER, False) is None
    timeout.record_rejection(member(1), "first reason")
    timeout.record_rejection(member(1), "last reason")
    failure = timeout.check(310.5, nodes, NEEDS_READER, False)
    assert failure.kind == kind
    assert ("last reason" in failure.message) == bool(slots)


def test_short_gpu_timeout_applies_only_to_new_job_without_slots():
    served = make_timeout(gpus=1)
    served.reset_timeout(100)
    had_gpus = make_timeout(gpus=1)
    had_gpus.update_nodes(make_nodes(2))
    for timeout, slots, wait_s in [
        (make_timeout(gpus=1), 0, GPU_WAIT_S),
        (make_timeout(gpus=1), 2, TIMEOUT_S),
        (make_timeout(gpus=1, elapsed_s=GPU_WAIT_S), 0, TIMEOUT_S),
        (served, 0, TIMEOUT_S),
        (had_gpus, 2, TIMEOUT_S),
        (had_gpus, 0, CUT_OFF_S_MAX),
    ]:
        assert timeout.check(100 + wait_s, make_nodes(slots), TaskQueue(), False) is None
        assert timeout.check(100.5 + wait_s, make_nodes(slots), TaskQueue(), False) is not None
