"""The work for one event does not grow with the number of tasks."""

import sys
from collections import deque

import pytest
from scheduling_fakes import items, job, member, scheduler_of

from map_reduce.messages import (
    AttemptEnded,
    AttemptsRunning,
    Counts,
    MapOutput,
    MapWork,
    OutputPart,
    ReduceOutput,
    Running,
)
from map_reduce.scheduling.jobs.effects import Commit, Finish, Start
from map_reduce.scheduling.jobs.events import Committed, NodesKnown, NodeSlots

pytestmark = pytest.mark.long


def steps_of(call):
    """Count the Python lines that a call executes. Unlike time, this is independent of load."""
    lines = 0

    def trace(frame, event, argument):
        nonlocal lines
        lines += event == "line"
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        result = call()
    finally:
        sys.settrace(before)
    return lines, result


def end_of(start):
    work = start.work
    if isinstance(work, MapWork):
        output = MapOutput(f"{start.attempt.task}", (1,) * work.partitions, Counts(1, 1))
    else:
        output = ReduceOutput(OutputPart(1, b"", None), Counts())
    return AttemptEnded(start.attempt, start.attempt.epoch, start.node, output)


def steps_of_median_map_end(tasks):
    scheduler = scheduler_of(job(*map(items, range(tasks))))
    nodes = tuple(NodeSlots(member(port), 4) for port in range(10))
    starts = deque(scheduler.handle(NodesKnown(nodes), 0.0))
    counted = []
    for _ in range(200):
        event = end_of(starts.popleft())
        steps, effects = steps_of(lambda event=event: scheduler.handle(event, 0.0))
        counted.append(steps)
        starts.extend(effect for effect in effects if isinstance(effect, Start))
    return sorted(counted)[100]


def test_map_completion_cost_is_independent_of_task_count():
    assert steps_of_median_map_end(20_000) <= steps_of_median_map_end(500) * 1.2


def steps_of_a_heartbeat(nodes):
    """Count the lines executed for one heartbeat, in a job that leaves most nodes idle."""
    scheduler = scheduler_of(job(*map(items, range(8))))
    listed = tuple(NodeSlots(member(port), 4) for port in range(1, nodes + 1))
    [start, *_] = scheduler.handle(NodesKnown(listed), 0.0)
    sign = AttemptsRunning("job", start.node, (Running(start.attempt, 1, 1),))
    steps, _ = steps_of(lambda: scheduler.handle(sign, 0.1))
    return steps


def test_heartbeat_cost_is_independent_of_idle_node_count():
    assert steps_of_a_heartbeat(1000) <= steps_of_a_heartbeat(10) * 1.2


@pytest.mark.slow
def test_job_with_twenty_thousand_tasks_completes():
    scheduler = scheduler_of(job(*map(items, range(20_000))))
    nodes = tuple(NodeSlots(member(port), 4) for port in range(10))
    effects = deque(scheduler.handle(NodesKnown(nodes), 0.0))
    while effects:
        effect = effects.popleft()
        if isinstance(effect, Start):
            effects.extend(scheduler.handle(end_of(effect), 0.0))
        elif isinstance(effect, Commit):
            effects.extend(scheduler.handle(Committed(effect.number), 0.0))
    assert isinstance(effect, Finish)
    assert scheduler.progress(0.0).map_tasks_done == 20_000
