"""joblib's backend contract, tested against both joblib's own backend and ours."""

import decimal
import os
import signal

import pytest

joblib = pytest.importorskip("joblib")
Parallel, delayed = joblib.Parallel, joblib.delayed

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore:.*threadpoolctl")]


@pytest.fixture(scope="module", params=["loky", "ours"])
def new_backend(request, server):
    yield server.joblib_backend if request.param == "ours" else lambda: "loky"
    if request.param == "loky":
        from joblib.externals.loky import get_reusable_executor

        get_reusable_executor().shutdown()


@pytest.fixture
def backend(new_backend):
    with joblib.parallel_config(backend=new_backend(), n_jobs=2):
        yield


@pytest.mark.parametrize("return_as", ["list", "generator"])
def test_results_are_returned_in_input_order(backend, return_as):
    results = Parallel(return_as=return_as)(delayed(pow)(n, exp=2) for n in range(100))
    assert [*results] == [n * n for n in range(100)]


def test_n_jobs_zero_raises_value_error(backend):
    with pytest.raises(ValueError, match="n_jobs"):
        Parallel(n_jobs=0)([delayed(int)("1")])


def test_parallel_object_is_reusable_after_error(backend):
    with Parallel() as parallel:
        with pytest.raises(ValueError, match="invalid literal"):
            parallel([delayed(signal.pause)(), delayed(int)("x")])
        assert parallel([delayed(int)("1")]) == [1]


def test_nested_parallel_runs_in_same_worker_process(backend):
    def nested():
        return {os.getpid(), *Parallel(2)(delayed(os.getpid)() for _ in range(4))}

    assert [len(pids) for pids in Parallel()([delayed(nested)()])] == [1]


def test_reused_parallel_sees_current_globals(backend):
    script = {"__name__": "__main__", "weights": [0]}
    exec("def helper(): return weights[0]\ndef read(): return helper()", script)
    with Parallel() as parallel:
        for weight in (1, 1, 2):
            script["weights"][0] = weight
            assert parallel(delayed(script["read"])() for _ in range(3)) == [weight] * 3


def test_the_initializer_runs_in_each_worker(backend):
    parallel = Parallel(initializer=decimal.setcontext, initargs=(decimal.Context(prec=2),))
    inverse = delayed(lambda n: str(1 / decimal.Decimal(n)))
    assert parallel(inverse(n) for n in (3, 7)) == ["0.33", "0.14"]


def test_inner_max_num_threads_sets_openblas_thread_limit(new_backend):
    with joblib.parallel_config(backend=new_backend(), inner_max_num_threads=3):
        assert Parallel(2)([delayed(os.getenv)("OPENBLAS_NUM_THREADS")]) == ["3"]
