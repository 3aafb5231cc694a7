"""How loops appear in the job list, the dashboard and the history."""

import subprocess
import sys
import tempfile
from functools import partial
from itertools import count
from pathlib import Path

import pytest
from waiting import eventually, take_time

from map_reduce import Options, ServerInterface, Skip
from map_reduce.client.dashboard.sources import JobViewCache
from map_reduce.client.explain import explain_from_metrics
from map_reduce.client.history.sources import ClusterHistory, find_past_job
from map_reduce.client.progress import format_percent_done
from map_reduce.errors import JobCancelledError, JobLostError, MapError, MapReduceWarning


@pytest.mark.long
def test_loop_over_unsized_input_shows_no_completion_percentage(server):
    results = server.map(abs, count())
    next(results)
    (job,) = server.jobs()
    assert job.fraction == 0
    assert format_percent_done(job.fraction, job.remaining_s, job.stages) == "accepting more items"
    results.close()


@pytest.mark.long
def test_loop_appears_in_dashboard_and_can_be_cancelled(server, gate):
    wait = gate.waiter()
    results = server.map(lambda n: n < 1 or wait(), range(2))
    next(results)
    (job,) = eventually(lambda: [job for job in server.jobs() if job.fraction == 0.5])
    session = server._session
    view = JobViewCache(session, ClusterHistory(session), job.id).view()
    assert (view["id"], view["state"]) == (job.id, "map")
    server.attach(job.id).cancel()
    with pytest.raises(JobCancelledError, match="cancelled"):
        next(results)


@pytest.mark.long
def test_job_list_shows_remaining_time_for_loop_over_list(server):
    results = server.map(take_time, [0.1] * 500)
    assert any(any(job.remaining_s for job in server.jobs()) for _ in results)
    results.close()


@pytest.mark.long
@pytest.mark.parametrize("limits", [{}, {"concurrency": 2}], ids=["batches", "lanes"])
def test_the_explanation_of_a_loop_lists_its_steps(server, limits):
    known = {job.id for job in server.history()}
    with pytest.warns(MapReduceWarning, match="1 bad record"):
        list(server.map(float, "12x", options=Options(on_bad_record="skip"), **limits))
    eventually(lambda: {job.id for job in server.history()} - known)
    (job,) = (job for job in server.history() if job.id not in known)
    past = eventually(lambda: find_past_job(ClusterHistory(server._session), job.id))
    steps = explain_from_metrics(past.figures, past.progress, combines=None, tally=past.tally).steps
    assert [(step.items_in, step.items_out) for step in steps] == [(None, 3), (3, 2), (2, None)]
    assert steps[1].name.startswith("map(float) at test_open_loops.py:")


@pytest.mark.long
def test_history_records_final_state_of_each_loop(server):
    eventually(lambda: not server.jobs())
    known = {job.id for job in server.history()}
    list(server.map(abs, [1]))
    with pytest.raises(MapError):
        list(server.map(int, ["x"]))
    next(server.map(str, count()))

    def list_new():
        return sorted((job.name, job.phase) for job in server.history() if job.id not in known)

    eventually(lambda: len(list_new()) == 3)
    assert list_new() == [("map(abs)", "done"), ("map(int)", "failed"), ("map(str)", "cancelled")]


@pytest.mark.parametrize("limits", [{}, {"concurrency": 2}], ids=str)
@pytest.mark.long
def test_closed_loop_leaves_no_files_on_its_node(server, limits):
    def list_files():
        folder = Path(tempfile.gettempdir())
        return [
            *folder.glob("*/fetched/loop-*"),
            *folder.glob("*/output-*"),
            *folder.glob("*/entry-*"),
        ]

    results = server.map(bytes.upper, (b"a" * 300_000 for _ in count()), **limits)
    next(results)
    assert list_files()
    results.close()
    eventually(lambda: not list_files())


@pytest.mark.long
def test_script_that_only_runs_loops_does_not_import_cluster_modules():
    script = (
        "import sys, map_reduce\n"
        "server = map_reduce.ServerInterface(slots=1, quiet=True)\n"
        "with server, server.executor() as pool:\n"
        "    assert [*server.map(abs, [-1]), *pool.map(abs, [-2])] == [1, 2]\n"
        "print(*sys.modules)"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, check=True)
    loaded = [name.removeprefix("map_reduce.") for name in done.stdout.decode().split()]
    assert "scheduling.loops.batches" in loaded
    unneeded = "dht.ring.", "dht.blocks.", "scheduling.master.", "scheduling.jobs.scheduler"
    assert {name for name in loaded if name.startswith(unneeded)} <= {
        "scheduling.master.change_notifier"
    }


@pytest.mark.long
def test_iterating_after_server_close_raises_with_hint(gate, capfd):
    wait = gate.waiter()

    def block(number):
        return number < 1 or wait()

    with ServerInterface(slots=2, quiet=True) as server:
        mapped = partial(server.map, abs, range(10**9))
        loops = [
            mapped(),
            mapped(options=Options(on_bad_record=Skip(share=0.5))),
            iter(server.read(range(2)).map(block)),
        ]
        not_begun = [mapped(), iter(server.read(range(2)))]
        for loop in loops:
            next(loop)
    for loop in (*loops, *not_begun):
        with pytest.raises(JobLostError, match="Put the loop inside the `with` block"):
            list(loop)
    assert "result()" not in capfd.readouterr().err
