"""A script is told of the calls that it has asked for, but that are never made."""

import subprocess
import sys
from contextlib import closing

import pytest
from waiting import hang

from map_reduce import ServerInterface
from map_reduce.errors import MapReduceWarning

pytestmark = pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning")


@pytest.mark.parametrize("kind", [list, iter])
def test_dropped_results_warn_at_the_line_of_their_map(server, kind):
    with pytest.warns(MapReduceWarning, match="never read") as caught:
        server.map(str, kind([1]))
    assert [warning.filename for warning in caught] == [__file__]


@pytest.mark.parametrize("use", [list, next, lambda results: results.close()])
def test_results_that_are_used_give_no_warning(server, recwarn, use):
    use(server.map(str, [1, 2]))
    server.map(str, [])
    assert not recwarn.list


@pytest.mark.long
def test_results_that_are_kept_warn_at_exit():
    code = "import map_reduce; results = map_reduce.ServerInterface('inline').map(str, [1])"
    run = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert run.stderr.count("never read") == 1


@pytest.fixture
def own_server():
    with closing(ServerInterface("embedded", slots=1, quiet=True)) as server:
        yield server


def test_close_warns_once_of_the_calls_that_it_cancels(own_server):
    future = own_server.executor().submit(hang)
    with pytest.warns(MapReduceWarning, match="cancelled calls"):
        own_server.close()
    assert future.done()


def test_close_is_silent_after_the_last_result(own_server, recwarn):
    executor = own_server.executor()
    assert executor.submit(abs, -1).result() == 1
    own_server.close()
    assert not recwarn.list


def test_close_is_silent_during_an_exception(own_server):
    own_server.executor().submit(hang)
    with pytest.raises(KeyError), closing(own_server):
        raise KeyError


def test_close_tells_of_the_job_that_it_stops(own_server, capsys):
    job = own_server.read([1]).map(lambda _: hang()).start()
    own_server.close()
    assert f"job {job.id[:6]}" in capsys.readouterr().err
