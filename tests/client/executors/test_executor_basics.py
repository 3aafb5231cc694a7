"""Quick smoke tests of the executor and the joblib backend, with real workers."""

import os

import pytest

pytestmark = pytest.mark.long


@pytest.mark.long
def test_each_future_has_its_own_result_or_error(server):
    with server.executor() as pool:
        futures = [pool.submit(int, text, base=16) for text in ("a", "x", "ff")]
        assert [*pool.map(int, map(str, range(300)))] == [*range(300)]
    assert (futures[0].result(), futures[2].result()) == (10, 255)
    assert isinstance(futures[1].exception(), ValueError)


def test_map_sees_function_state_changed_by_generator_backed_iterable(server):
    settings = {}

    class ProgressBar:
        def __len__(self):
            return 3

        def __iter__(self):
            for settings["level"] in range(3):
                yield "level"

    with server.executor() as pool:
        assert [*pool.map(settings.get, ProgressBar())] == [0, 1, 2]


@pytest.fixture
def joblib(server):
    joblib = pytest.importorskip("joblib")
    with joblib.parallel_config(backend=server.joblib_backend()):
        yield joblib


@pytest.mark.long
def test_joblib_runs_calls_in_workers_and_preserves_order(joblib):
    results = joblib.Parallel()(joblib.delayed(lambda n: (n, os.getpid()))(n) for n in range(200))
    assert [n for n, _ in results] == [*range(200)]
    assert os.getpid() not in {pid for _, pid in results}


@pytest.mark.long
def test_joblib_reraises_exception_from_call(joblib):
    with pytest.raises(ValueError, match="invalid literal"):
        joblib.Parallel()(joblib.delayed(int)(text) for text in "1x3")
