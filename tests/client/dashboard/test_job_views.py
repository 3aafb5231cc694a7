"""The failure and the balance of a job, as the dashboard shows it."""

from __future__ import annotations

import pytest

from map_reduce.client.dashboard.views import failure_view, job_entry, job_page_view
from map_reduce.client.history.records import status_to_past_job
from map_reduce.errors import MapError
from map_reduce.execution.failures import UserCodeFailure
from map_reduce.messages import (
    AttemptId,
    Failure,
    JobLine,
    JobStatus,
    JobTasks,
    Progress,
    SlowTask,
    TimeLeft,
    Timeline,
)
from map_reduce.messages.identifiers import Address
from map_reduce.messages.jobs import ItemProgress
from map_reduce.messages.stages import StageProgress
from map_reduce.messages.tally import Failures
from map_reduce.messages.timeline import Lane, Span
from map_reduce.workers.crashes import describe_exception


def inverse(number: int) -> float:
    return 1 / number


def failure(error: BaseException, advice: str = "") -> Failure:
    where = "in map, at line 18 of /data/a: b.txt: '0'"
    attempt = AttemptId("0" * 64, "map", 3, 0, 1)
    return UserCodeFailure(MapError, where, original=error).failure(
        attempt, "10.0.0.1:9000", advice
    )


def test_failure_message_is_parsed_into_fields() -> None:
    with pytest.raises(ZeroDivisionError) as raised:
        inverse(0)
    reported = failure(raised.value, "an advice")
    again = "The same has happened in attempt 1 on 10.0.0.2:9000, so it was not tried again."
    shown = failure_view(Failure(reported.kind, f"{reported.message}\n{again}"))
    assert shown["what"] == "ZeroDivisionError: division by zero"
    assert shown["where"] == "in map, at line 18 of /data/a: b.txt: '0'"
    assert shown["on"] == "on node 10.0.0.1:9000, map task 3, attempt 1"
    assert shown["notes"] == ["an advice"]
    assert shown["tries"] == again
    last = shown["frames"][-1]
    assert (last["file"], last["function"], last["source"]) == (
        __file__,
        "inverse",
        "return 1 / number",
    )


INDENTED = """2 validation errors for User
name
  Field required [type=missing]
    For further information, see the manual
  File "model.py", line 3, in check
age
  at least 18"""


def test_error_with_indented_lines_and_its_cause_each_stay_in_one_piece() -> None:
    error = ValueError(INDENTED)
    error.__cause__ = TypeError(INDENTED)
    shown = failure_view(failure(error, "an advice"))
    assert shown["what"] == f"ValueError: {INDENTED}"
    assert shown["causes"] == f"caused by TypeError: {INDENTED}"
    assert (shown["notes"], shown["frames"]) == (["an advice"], [])
    assert shown["where"].startswith("in map, at line 18")


def test_unstructured_failure_message_is_shown_in_full() -> None:
    text = "for 30 s there has been no node.\nStart one."
    shown = failure_view(Failure("NoNodeError", text))
    assert (shown["what"], shown["where"], shown["frames"]) == (text, "", [])
    reported = describe_exception(
        RecursionError("too deep"), AttemptId("0" * 64, "map", 3, 0, 1), "a:1"
    ).failure
    assert "nested too deep" in failure_view(reported)["what"]


def test_running_job_entry_shows_item_counts_and_first_failure() -> None:
    progress = Progress("map", items=ItemProgress(103, 200, Failures(11, "KeyError: 'txet'")))
    items = job_entry(JobLine("0" * 64, "labels", progress), "")["items"]
    assert (items["counts"], items["first"]) == ("103/200, 11 failed", "KeyError: 'txet'")


NODE = Address("127.0.0.1", 9000)


def page(phase="map", for_s=10.0, expected_s=None, done=None, **balance):
    """Return the page of a job on 18 slots that has 5 s left at most, and one running task."""
    slow = (SlowTask(phase, 0, 0, NODE, for_s, expected_s, done, "runs"),)
    tasks = JobTasks("0" * 64, 1, 0, Timeline(), slow, 0, "", (), 1, slots=18, **balance)
    progress = Progress(phase, left=TimeLeft(1.0, 3.0, 5.0))
    status = JobStatus(tasks.job_id, "job", progress, (), 0, failure=None, master=None)
    return job_page_view(status_to_past_job(status), tasks, replicas=1)


@pytest.mark.parametrize(
    ("fields", "why"),
    [
        ({}, "No task is waiting"),
        ({"phase": "reduce"}, "frequent or slow key"),
        ({"idle_warning": "it has state"}, "it has state"),
        ({"slow_nodes": (NODE,)}, "on a slow node"),
        ({"slow_nodes": (NODE,), "work_unit": "item"}, "on a slow node"),
        ({"work_unit": "item"}, "One slow item holds up the job"),
        ({"work_unit": "chunk"}, "Smaller chunks"),
    ],
)
def test_idle_slots_are_shown_with_their_reason(fields, why) -> None:
    balance = page(idle_slots=17, **fields)["balance"]
    assert (balance["idle"], balance["slots"]) == (17, 18)
    assert why in balance["why"]


def test_few_or_briefly_idle_slots_are_not_shown_but_a_slow_node_is() -> None:
    assert page(idle_slots=8)["balance"] is None
    assert page(idle_slots=17, for_s=1.0)["balance"] is None
    balance = page(slow_nodes=(NODE,))["balance"]
    assert (balance["idle"], balance["slow_nodes"]) == (0, [str(NODE)])


@pytest.mark.parametrize(
    ("fields", "has_estimate"),
    [
        ({"expected_s": 8.0}, True),
        ({"expected_s": 1.0, "for_s": 4.0}, True),
        ({"expected_s": 1.0, "for_s": 4.0, "idle_slots": 17}, False),
        ({"expected_s": 1.0, "done": 1.0}, False),
        ({"done": 0.2}, True),
        ({"done": 0.2, "idle_slots": 17}, False),
        ({"done": 0.8, "idle_slots": 17}, True),
    ],
)
def test_estimate_is_omitted_if_a_straggler_contradicts_it(fields, has_estimate) -> None:
    assert page(**fields)["left"] == ((1.0, 5.0) if has_estimate else None)


@pytest.mark.parametrize("phase", ["done", "failed", "cancelled"])
def test_finished_job_shows_no_running_work_from_its_last_report(phase) -> None:
    timeline = Timeline((Lane(NODE, 0),), (Span(0, 0, 9, 9, 1, "running"),))
    slow = (SlowTask("map", 0, 0, NODE, 9.0, None, None, "runs"),)
    tasks = JobTasks("0" * 64, 1, 9, timeline, slow, waiting=3, slots=2, idle_slots=1)
    progress = Progress(phase, stages=(StageProgress("map(f)", "map", is_open=True),))
    status = JobStatus(tasks.job_id, "job", progress, (), 0, failure=None, master=None)
    shown = job_page_view(status_to_past_job(status), tasks, replicas=1)
    assert [span[-1] for span in shown["timeline"]["spans"]] == ["stopped"]
    assert [state for state, _ in shown["pipeline"]["rows"]] == [phase]
    assert (shown["tasks"]["slow"], shown["tasks"]["waiting"], shown["balance"]) == ([], 0, None)
    assert not shown["progress"]["is_open"]
