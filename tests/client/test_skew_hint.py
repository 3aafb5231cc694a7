"""A job's explanation reports a slow map task only if the task has delayed the job."""

import statistics

import pytest

from map_reduce.client.explain import explain_from_metrics
from map_reduce.messages.jobs import Figures, Progress, Spread


@pytest.mark.parametrize(
    ("tasks_s", "slots", "is_reported"),
    [
        pytest.param([1, 1, 1, 20], 2, True, id="straggler"),
        pytest.param([1] * 100 + [20], 32, True, id="straggler-on-many-slots"),
        pytest.param([0.1] * 8 + [3] * 4, 2, False, id="small-first-tasks"),
        pytest.param([0.001, 0.001, 0.05], 32, False, id="short-job"),
    ],
)
def test_slow_task_is_reported_if_it_takes_most_of_the_run(tasks_s, slots, is_reported):
    spread = Spread(len(tasks_s), sum(tasks_s), statistics.median(tasks_s), max(tasks_s))
    figures = Figures(map_s=spread, slots=slots)
    hints = explain_from_metrics(figures, Progress("done"), combines=None).advice
    assert any("one map task took" in hint for hint in hints) == is_reported
