"""A ``Pool`` on a cluster: cancellation, and nodes that differ from the script's machine."""

import pytest
from waiting import eventually, hang

from map_reduce.client.checks import package_check
from map_reduce.errors import FunctionError, JobCancelledError
from map_reduce.testing import ChaosCluster

pytestmark = pytest.mark.long

WAIT_S = 30


@pytest.fixture(scope="module")
def server():
    with ChaosCluster(2) as ring, ring.server() as server:
        yield server


def list_nodes(server):
    return [str(member.address) for member in server._session.recent_members()]


def make_function_missing_on(nodes):
    """Return a function that reports the node it runs on, and that fails to load on ``nodes``."""

    def load():
        from map_reduce.pickling import PROCESS

        if PROCESS.node in nodes:
            raise ModuleNotFoundError("No module named 'labkit'", name="labkit")
        return PROCESS.node

    class LoadsAsNode:
        def __reduce__(self):
            return load, ()

    return eval("lambda _: node", {"node": LoadsAsNode(), "__name__": "__main__"})


@pytest.mark.filterwarnings("ignore:the pool could not run a call.*JobCancelledError")
def test_cancel_fails_queued_and_later_pool_calls(server, tmp_path):
    def work(number):
        (tmp_path / str(number)).touch()
        hang()

    with server.pool(1) as pool:
        results = [pool.apply_async(work, [number]) for number in range(20)]
        eventually((tmp_path / "0").exists)
        [job] = eventually(lambda: [job for job in server.jobs() if job.phase == "map"])
        server.attach(job.id).cancel()
        for result in results:
            with pytest.raises(JobCancelledError):
                result.get(WAIT_S)
        with pytest.raises(JobCancelledError):
            pool.apply(abs, [-1])
    assert [path.name for path in tmp_path.iterdir()] == ["0"]


def test_pool_avoids_node_that_fails_package_check(server, monkeypatch):
    lacking, other = server._session.recent_members()
    monkeypatch.setattr(package_check, "check_packages", lambda *_: frozenset([lacking]))

    def find_node(_):
        from map_reduce.pickling import PROCESS

        return pytest.__name__ and PROCESS.node

    with server.pool() as pool:
        assert {*pool.map(find_node, range(20), 1)} == {str(other.address)}


def test_pool_moves_calls_from_node_that_cannot_load_the_function(server):
    lacking, other = list_nodes(server)
    with server.pool() as pool:
        assert {*pool.map(make_function_missing_on([lacking]), range(8), 1)} == {other}


def test_pool_stays_usable_if_no_node_can_load_a_function(server):
    with server.pool() as pool:
        with pytest.raises(FunctionError, match="labkit"):
            pool.apply(make_function_missing_on(list_nodes(server)), [0])
        assert pool.apply(abs, [-1]) == 1


def test_traceback_of_pool_call_names_its_node(server, tmp_path):
    with server.pool() as pool, pytest.raises(FileNotFoundError) as caught:
        pool.map(open, [str(tmp_path / "missing")])
    prefixes = tuple(f"on node {node}, in the call with " for node in list_nodes(server))
    assert str(caught.value.__cause__).startswith(prefixes)
