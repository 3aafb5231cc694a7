"""A profile shows how the workers' time is divided among the user's functions."""

from __future__ import annotations

import time

import pytest

from map_reduce import Options, ServerInterface
from map_reduce.client.explain import FunctionTime, function_times
from map_reduce.errors import ConfigError

WAIT_S = 60.0


def busy(seconds: float) -> None:
    until_s = time.monotonic() + seconds
    while time.monotonic() < until_s:
        pass


def parse(line: str) -> int:
    busy(0.3)
    return int(line)


def numbers(number: int, line: str) -> list[tuple[str, int]]:
    return [("sum", parse(line))]


def total(key: str, values: list[int]) -> int:
    return sum(values)


def test_function_times_computes_self_time_and_total_time() -> None:
    stacks = [("a;b", 2.0), ("a", 1.0), ("a;b;a", 4.0)]
    assert function_times(stacks) == (FunctionTime("a", 5.0, 7.0), FunctionTime("b", 2.0, 6.0))


@pytest.mark.long
def test_a_profiled_job_reports_the_time_of_its_functions() -> None:
    with ServerInterface(slots=2, quiet=True) as server:
        options = Options(profile=True)
        job = server.startup(["1", "2", "3"], numbers, total, options=options)
        assert job.result(WAIT_S) == {"sum": 6}
        profile = job.explain().functions
        assert profile[0].name.startswith("busy (test_profile.py:")
        assert profile[0].own_s > 0.3
        names = [of.name.split()[0] for of in profile if of.total_s > 0.3]
        assert {"busy", "parse", "numbers"} <= set(names)
        assert "busy (test_profile.py" in str(server.record(job.id))
        quiet = server.startup(["1"], numbers, total)
        quiet.result(WAIT_S)
        assert quiet.explain().functions == ()
    with pytest.raises(ConfigError, match="profile must be True or False, got 1"):
        Options(profile=1)  # type: ignore[arg-type]
