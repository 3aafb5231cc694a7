"""The state machines of jobs and tasks."""

import pytest

from map_reduce.messages import Progress
from map_reduce.scheduling.jobs.states import (
    FINAL_TASK_TRANSITIONS,
    JOB_TRANSITIONS,
    MAP_TASK_TRANSITIONS,
    JobPhase,
    JobStep,
    TaskState,
    TaskStep,
    next_state,
)


def test_next_state_follows_transition_table():
    assert next_state(JOB_TRANSITIONS, JobPhase.MAP, JobStep.ALL_MAPPED) is JobPhase.REDUCE


def test_illegal_transition_error_names_state_and_step():
    with pytest.raises(AssertionError, match=r"output_lost .* committed"):
        next_state(FINAL_TASK_TRANSITIONS, TaskState.COMMITTED, TaskStep.OUTPUT_LOST)


def test_only_map_tasks_can_leave_committed_state():
    lost = next_state(MAP_TASK_TRANSITIONS, TaskState.COMMITTED, TaskStep.OUTPUT_LOST)
    assert lost is TaskState.PENDING
    assert not FINAL_TASK_TRANSITIONS[TaskState.COMMITTED]


def test_every_active_phase_can_reach_every_terminal_phase():
    ended = {phase for phase in JobPhase if phase.ended}
    assert ended == {JobPhase.DONE, JobPhase.FAILED, JobPhase.CANCELLED}
    for phase in set(JobPhase) - ended:
        assert ended <= set(JOB_TRANSITIONS[phase].values())


def test_job_phases_only_move_forward():
    order = list(JobPhase)
    for phase, steps in JOB_TRANSITIONS.items():
        assert all(order.index(phase) < order.index(next_) for next_ in steps.values())


def test_transition_tables_cover_all_states():
    assert set(JOB_TRANSITIONS) == set(JobPhase)
    assert set(MAP_TASK_TRANSITIONS) == set(FINAL_TASK_TRANSITIONS) == set(TaskState)


def test_progress_starts_in_waiting_phase():
    assert Progress().phase == JobPhase.WAITING.value
