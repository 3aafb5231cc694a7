"""How long a job waits for a node with GPUs."""

import pytest
from msgspec.structs import replace
from scheduling_fakes import FakeCluster, items, job, member, scheduler_of

from map_reduce.messages import TaskRules
from map_reduce.messages.timeouts import CUT_OFF_S_MAX
from map_reduce.scheduling.jobs.events import NodesKnown, NodeSlots
from map_reduce.scheduling.jobs.stall_timeout import GPU_WAIT_S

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
