"""The failure of a job, as the dashboard shows it."""

from __future__ import annotations

import pytest

from map_reduce.client.dashboard.views import failure_view, job_entry
from map_reduce.errors import MapError
from map_reduce.execution.failures import UserCodeFailure
from map_reduce.messages import AttemptId, Failure, JobLine, Progress
from map_reduce.messages.jobs import ItemProgress
from map_reduce.messages.tally import Failures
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
