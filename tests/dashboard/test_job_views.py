"""The time left and the failure of a job, as the dashboard shows them."""

from __future__ import annotations

import pytest

from map_reduce.client.dashboard.time_left import time_left
from map_reduce.client.dashboard.views import failure_view
from map_reduce.errors import MapError
from map_reduce.execution.failures import UserCodeFailure
from map_reduce.messages import AttemptId, Failure, PaceMark, Progress
from map_reduce.workers.crashes import describe_exception


def marks(*at: tuple[float, int, int]) -> list[PaceMark]:
    """(seconds, bytes, tasks)"""
    return [PaceMark(round(1000 * at_s), 0, size, tasks, 1) for at_s, size, tasks in at]


def mapping(done: int, elapsed_s: float) -> Progress:
    return Progress(
        "map", 1, 10, input_bytes_done=done, input_bytes_total=1000, elapsed_s=elapsed_s
    )


def test_the_time_left_is_not_estimated_too_early() -> None:
    assert time_left(mapping(10, 5.0), []) is None
    assert time_left(mapping(500, 0.5), []) is None
    assert time_left(Progress("waiting"), []) is None
    assert time_left(Progress("reduce", 10, 10, 0, 4, elapsed_s=9.0), []) is None


def test_a_steady_job_has_a_narrow_estimate_and_reducing_widens_it() -> None:
    steady = marks(*((float(second), 50 * second, 0) for second in range(11)))
    low_s, high_s = time_left(mapping(500, 10.0), steady) or (0, 0)
    assert low_s == pytest.approx(10.0)
    assert 10.0 < high_s < 20.0


def test_a_job_that_slows_down_gets_a_wide_estimate() -> None:
    slowing = marks((0, 0, 0), (5, 400, 0), (7, 480, 0), (9, 490, 0))
    low_s, high_s = time_left(mapping(500, 10.0), slowing) or (0, 0)
    assert low_s == pytest.approx(10.0)
    assert high_s > 75.0


def test_reducing_is_measured_from_its_own_beginning() -> None:
    reducing = Progress("reduce", 10, 10, 0, 4, elapsed_s=104.0)
    low_s, high_s = time_left(reducing, marks((50.0, 0, 5), (100.0, 0, 9)), 0.5) or (0, 0)
    assert low_s < 4.0 < high_s < 8.0


def inverse(number: int) -> float:
    return 1 / number


def failure(error: BaseException, advice: str = "") -> Failure:
    where = "in map, at line 18 of /data/a: b.txt: '0'"
    attempt = AttemptId("0" * 64, "map", 3, 0, 1)
    return UserCodeFailure(MapError, where, original=error).failure(
        attempt, "10.0.0.1:9000", advice
    )


def test_a_failure_message_is_parsed_into_its_parts() -> None:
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


def test_any_other_failure_is_shown_in_full() -> None:
    text = "for 30 s there has been no node.\nStart one."
    shown = failure_view(Failure("NoNodeError", text))
    assert (shown["what"], shown["where"], shown["frames"]) == (text, "", [])
    reported = describe_exception(
        RecursionError("too deep"), AttemptId("0" * 64, "map", 3, 0, 1), "a:1"
    ).failure
    assert "nested too deep" in failure_view(reported)["what"]
