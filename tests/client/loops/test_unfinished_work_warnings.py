"""A script is warned about calls that it requested but that never ran."""

import gc
import subprocess
import sys
from contextlib import closing

import pytest
from waiting import eventually, hang

from map_reduce import ServerInterface
from map_reduce.errors import MapReduceWarning

pytestmark = pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning")


@pytest.mark.parametrize("kind", [list, iter])
def test_discarded_unread_results_warn_at_line_of_map_call(server, kind):
    with pytest.warns(MapReduceWarning, match="never read") as caught:
        server.map(str, kind([1]))
    assert [warning.filename for warning in caught] == [__file__]


@pytest.mark.long
@pytest.mark.parametrize("use", [list, next, lambda results: results.close()])
def test_consumed_or_empty_results_do_not_warn(server, recwarn, use):
    use(server.map(str, [1, 2]))
    server.map(str, [])
    assert not recwarn.list


@pytest.mark.long
def test_unread_results_warn_at_exit():
    code = "import map_reduce; results = map_reduce.ServerInterface('inline').map(str, [1])"
    run = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert run.stderr.count("never read") == 1


@pytest.fixture
def own_server():
    with closing(ServerInterface("embedded", slots=1, quiet=True)) as server:
        yield server


@pytest.mark.long
def test_close_warns_once_of_the_calls_that_it_cancels(own_server, capsys):
    future = own_server.executor().submit(hang)
    with pytest.warns(MapReduceWarning, match="cancelled calls"):
        own_server.close()
    assert future.done()
    assert "has not finished" not in capsys.readouterr().err


@pytest.mark.long
def test_close_is_silent_after_the_last_result(own_server, recwarn):
    executor = own_server.executor()
    assert executor.submit(abs, -1).result() == 1
    own_server.close()
    assert not recwarn.list


@pytest.mark.long
def test_close_is_silent_during_an_exception(own_server):
    own_server.executor().submit(hang)
    with pytest.raises(KeyError), closing(own_server):
        raise KeyError


def hang_after_first(number):
    return hang() if number else number


def read_first(results):
    next(results)
    return results


def drop_pipeline(server):
    server.read([1]).map(hang_after_first).start()


def drop_two_jobs(server):
    for _ in range(2):
        server.startup([1], lambda *_: hang(), max)


def finish_unobserved(server):
    server.read([1]).map(str).start()
    eventually(lambda: all(job.phase == "done" for job in server.jobs()))


def read_all_without_exhausting(server):
    return read_first(server.map(str, [1]))


@pytest.mark.long
@pytest.mark.parametrize(
    ("start", "warnings"),
    [
        (drop_pipeline, 1),
        (drop_two_jobs, 2),
        (lambda server: read_first(server.map(hang_after_first, [0, 1], concurrency=2)), 1),
        (lambda server: read_first(server.read([0, 1]).map(hang_after_first).stream()), 1),
        (lambda server: read_first(server.map(hang_after_first, [0, 1])).close(), 0),
        (finish_unobserved, 0),
        (read_all_without_exhausting, 0),
    ],
)
def test_close_warns_once_about_each_unfinished_run(own_server, capsys, start, warnings):
    kept = start(own_server)
    gc.collect()
    own_server.close()
    own_server.close()
    assert capsys.readouterr().err.count("has not finished") == warnings
    del kept


@pytest.mark.long
def test_close_reports_id_of_job_that_it_stops(own_server, capsys):
    job = own_server.read([1]).map(lambda _: hang()).start()
    own_server.close()
    assert f"job {job.id[:6]}" in capsys.readouterr().err
