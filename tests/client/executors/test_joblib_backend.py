"""``server.joblib_backend``, alone and under scikit-learn."""

import os

import pytest
from waiting import take_time

from map_reduce import ServerInterface
from map_reduce.errors import InputTypeError, MapReduceWarning
from map_reduce.session.local_cluster import LocalCluster

joblib = pytest.importorskip("joblib")
numpy = pytest.importorskip("numpy")
Parallel, delayed = joblib.Parallel, joblib.delayed

pytestmark = pytest.mark.long


@pytest.fixture
def backend(server):
    with joblib.parallel_config(backend=server.joblib_backend()):
        yield


def test_call_runs_in_worker_process_even_with_one_slot():
    with ServerInterface(slots=1, quiet=True) as server:
        assert Parallel(backend=server.joblib_backend())([delayed(os.getpid)()]) != [os.getpid()]


def test_unpicklable_argument_raises_even_if_late_in_input(backend):
    with pytest.raises(InputTypeError, match="generator"):
        Parallel()(delayed(repr)(value) for value in [*range(20), (n for n in [1])])


def test_two_parallel_objects_can_run_concurrently(backend):
    first = Parallel(return_as="generator")(delayed(abs)(-n) for n in range(30))
    assert next(first) == 0
    assert Parallel()(delayed(str)(n) for n in range(3)) == ["0", "1", "2"]
    assert [*first] == [*range(1, 30)]


def test_n_jobs_limits_concurrent_calls(tmp_path):
    def count_company(number):
        (tmp_path / str(number)).touch()
        # Give the other calls time to start.
        take_time(0.1)
        company = len(os.listdir(tmp_path))
        (tmp_path / str(number)).unlink()
        return company

    with ServerInterface(slots=4, quiet=True) as server:
        parallel = Parallel(2, backend=server.joblib_backend())
        assert max(parallel(delayed(count_company)(number) for number in range(6))) <= 2


@pytest.mark.parametrize("argument", [{"mmap_mode": "r+"}, {"idle_worker_timeout": 5}])
def test_ignored_parallel_argument_warns(backend, argument):
    with pytest.warns(MapReduceWarning, match=f"{next(iter(argument))}=.* has no effect"):
        assert Parallel(**argument)([]) == []


def test_reused_parallel_object_keeps_its_workers(backend):
    with Parallel() as parallel:
        pids = {parallel([delayed(lambda: os.getpid())()])[0] for _ in range(5)}
    assert len(pids) <= 2


def test_a_shared_array_is_fetched_once(server, backend):
    def look(array, at):
        from map_reduce.util.running_task import running_task

        (path,) = running_task().shared_files.values()
        return array[at], path.name, path.stat().st_ino

    array = numpy.arange(1 << 18)
    results = Parallel()(delayed(look)(array, at) for at in range(20))
    assert [result[0] for result in results] == [*range(20)]
    assert len({result[1:] for result in results}) == 1


@pytest.mark.slow
def test_a_grid_search_on_three_nodes_survives_the_death_of_its_master(monkeypatch):
    selection = pytest.importorskip("sklearn.model_selection")
    from sklearn.linear_model import Ridge

    random = numpy.random.default_rng(0)
    features = random.normal(size=(20_000, 8))
    target = features @ numpy.arange(8) + random.normal(size=len(features))

    def search():
        grid = selection.GridSearchCV(Ridge(), {"alpha": [0.1, 1e2, 1e3, 1e4, 1e5]}, cv=4)
        return grid.fit(features, target).cv_results_["mean_test_score"]

    with (
        LocalCluster(3, slots=1) as cluster,
        ServerInterface(str(cluster.nodes[0].address), quiet=True) as server,
    ):

        def kill_the_master():
            (job,) = server.jobs()
            (node,) = (node for node in cluster.nodes if str(node.address) == job.master)
            node.process.kill()
            killed.append(node.process.wait())

        killed = []
        monkeypatch.setattr(
            joblib.parallel.AutoBatchingMixin,
            "batch_completed",
            lambda *_: killed or kill_the_master(),
        )
        with joblib.parallel_config(backend=server.joblib_backend()):
            scores = search()
    assert killed
    assert scores == pytest.approx(search(), rel=1e-12)
