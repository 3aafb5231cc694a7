"""The data that the dashboard receives about real jobs and rings."""

from __future__ import annotations

import contextlib
import json
from typing import Any

import pytest
from waiting import eventually

from map_reduce.client.dashboard.sources import ClusterSource
from map_reduce.client.server_interface import ServerInterface
from map_reduce.errors import JobLostError, UserCodeError

pytestmark = pytest.mark.long


def inverse(number: int, item: int) -> list[tuple[int, float]]:
    return [(item % 7, 1 / item)]


def told(shown: ClusterSource, question: str) -> Any:
    return json.loads(json.dumps(shown.get_data(question), allow_nan=False))


def test_healthy_ring_is_reported_as_complete(ring_of: Any) -> None:
    shown = ClusterSource(ring_of(3), "here")
    # Successor lists take a moment to fill after the nodes join.
    eventually(lambda: told(shown, "ring")["whole"])
    ring = told(shown, "ring")
    assert not ring["flaws"]
    assert sum(node["share"] for node in ring["nodes"]) == pytest.approx(1.0)
    assert told(shown, "jobs")["nodes"] == 3


def test_job_details_describe_successful_and_failed_jobs(server: ServerInterface) -> None:
    shown = ClusterSource(server._session, "here")
    job = server.startup(range(1, 5000), inverse, lambda key, values: sum(values), name="<b>")
    job.wait()
    done = told(shown, f"job/{job.id}")
    assert (done["name"], done["state"], done["failure"]) == ("<b>", "done", None)
    assert done["progress"]["records"] == 4999
    counted = [span for span in done["timeline"]["spans"] if span[5] in ("map", "reduce")]
    assert sum(span[4] for span in counted) == done["report"]["tasks"]
    assert [line["state"] for line in told(shown, "jobs")["jobs"] if line["id"] == job.id] == [
        "done"
    ]
    job.release()

    job = server.startup([1, 0], inverse, lambda key, values: sum(values))
    eventually(lambda: job.progress.phase == "failed")
    failed = told(shown, f"job/{job.id}")
    assert failed["failure"]["what"] == "ZeroDivisionError: division by zero"
    assert failed["failure"]["frames"][-1]["source"] == "return [(item % 7, 1 / item)]"
    with pytest.raises(UserCodeError):
        job.result()


def test_cancelling_finished_job_says_that_it_has_finished(server: ServerInterface) -> None:
    shown = ClusterSource(server._session, "here")
    job = server.startup([1], inverse, lambda key, values: sum(values))
    for finish in (job.wait, job.result):
        finish()
        with pytest.raises(JobLostError, match="already finished, and its state is done"):
            shown.cancel(job.id)


def test_unknown_job_raises_job_lost_error(server: ServerInterface) -> None:
    with pytest.raises(JobLostError):
        ClusterSource(server._session, "").get_data(f"job/{'0' * 64}")


@pytest.mark.parametrize("question", ["", "job/", "job/../ring", "ring/1", f"job/{'g' * 64}"])
def test_unknown_query_raises_key_error(server: ServerInterface, question: str) -> None:
    with pytest.raises(KeyError):
        ClusterSource(server._session, "").get_data(question)


def test_job_stays_listed_after_results_are_released(server: ServerInterface) -> None:
    shown = ClusterSource(server._session, "here")
    ids = []
    for last in (1, 0):
        job = server.startup([1, 2, last], inverse, lambda key, values: sum(values), name="again")
        ids.append(job.id)
        with contextlib.suppress(UserCodeError):
            job.result()
    done, failed = (told(shown, f"job/{job_id}") for job_id in ids)
    assert (done["state"], failed["state"]) == ("done", "failed")
    assert failed["failure"]["what"] == "ZeroDivisionError: division by zero"
    assert done["timeline"]["spans"]
    assert [run["id"] for run in done["runs"]] == [failed["id"]]
    listed = [job["id"] for job in told(shown, "jobs")["jobs"]]
    assert set(ids) <= set(listed)


def test_each_printed_line_is_reported_once(server: ServerInterface) -> None:
    def talk(number: int, item: str) -> list[tuple[str, int]]:
        print("looked at", item)
        return [(item, 1)]

    shown = ClusterSource(server._session, "here")
    job = server.startup(["<b>"], talk, lambda key, values: sum(values))
    job.wait()
    for _ in range(2):
        (line,) = told(shown, f"prints/{job.id}")["lines"]
        assert line[2] == "looked at <b>"
    job.release()
