"""``per_worker``, and the allocation of workers, GPUs and threads on a node."""

import asyncio
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from waiting import eventually, hang, take_time

from map_reduce import Options, Retry, ServerInterface, per_worker
from map_reduce.errors import ConfigError, FunctionError, MapError, NoNodeError
from map_reduce.scheduling.jobs import stall_timeout
from map_reduce.server.configs import NodeConfig
from map_reduce.session.local_cluster import LocalCluster, divide_gpus
from map_reduce.system.machine import find_gpus, processors
from map_reduce.testing import ChaosCluster
from map_reduce.util.environment import THREAD_VARIABLES
from map_reduce.workers.pool import idle

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[3]


def note(path, text):
    with open(path, "a") as file:
        file.write(f"{text}\n")


def noted(path):
    return path.read_text().splitlines() if path.exists() else []


def logged_model(log):
    @per_worker
    def model():
        note(log, f"open {os.getpid()}")
        yield os.getpid()
        note(log, f"close {os.getpid()}")

    return model


def embedded(slots=2):
    return ServerInterface("embedded", slots=slots, quiet=True)


def distinct(server, function, items=200, **options):
    def map_item(number, item):
        take_time(0.001)
        return [(function(), 1)]

    job = server.startup(range(items), map_item, lambda *_: 0, options=Options(**options))
    return set(job.result())


def test_per_worker_value_is_created_and_cleaned_up_once_per_job(tmp_path, monkeypatch):
    monkeypatch.setenv("MR_TASKS_PER_WORKER_MAX", "1")
    model = logged_model(tmp_path / "log")
    with embedded(4) as server:
        numbers = server.read(range(500), options=Options(workers_per_node=1))
        groups = numbers.map(lambda n: (n % 7, model())).group_by(0)
        (pid,) = set(groups.flat_map(lambda group: [model(), group[1][0][1]]).collect())
    assert noted(tmp_path / "log") == [f"open {pid}", f"close {pid}"]


def test_threads_in_one_process_share_one_per_worker_value(server):
    @per_worker
    def model():
        take_time(0.05)
        return os.getpid(), threading.Lock()

    def use():
        with ThreadPoolExecutor(4) as threads:
            made = list(threads.map(lambda _: model(), range(4)))
        return len(set(made)), made[0][0] == os.getpid()

    assert use() == (1, True)
    assert distinct(server, use, 4) == {(1, True)}


def test_async_per_worker_setup_and_cleanup_run_once_on_same_event_loop(tmp_path):
    log = tmp_path / "log"

    @per_worker
    async def client():
        loop = asyncio.get_running_loop()
        note(log, "open")
        await asyncio.sleep(0.05)
        yield loop
        await asyncio.sleep(0)
        note(log, f"close {loop is asyncio.get_running_loop()}")

    async def call(item):
        return await client() is asyncio.get_running_loop()

    with embedded(1) as server:
        assert server.read(range(50)).map(call, concurrency=10).collect() == [True] * 50
    assert noted(log) == ["open", "close True"]
    assert asyncio.run(call(0))
    assert noted(log)[2:] == ["open", "close True"]


@pytest.mark.parametrize("limits", [{}, {"concurrency": 4, "retry": Retry(attempts=3)}])
@pytest.mark.parametrize("is_caught", [False, True])
def test_failed_setup_fails_job_without_blaming_a_record(server, tmp_path, limits, is_caught):
    @per_worker
    def model():
        note(tmp_path / "log", "tried")
        raise ValueError("no weights")

    def use(item):
        try:
            return model()
        except FunctionError:
            if not is_caught:
                raise
            return None

    options = Options(on_bad_record="skip:100%", workers_per_node=1)
    with pytest.raises(FunctionError, match=r"function \S*model failed: ValueError") as raised:
        server.read(range(10), options=options).map(use, **limits).collect()
    assert ", in model" in str(raised.value)
    assert "item" not in str(raised.value)
    # A queued task can start before the job fails, so the setup can run twice.
    assert len(noted(tmp_path / "log")) <= 2


@pytest.mark.real_time("the records after the set-up have a short time limit")
def test_setup_has_separate_timeout(server):
    @per_worker
    def slow():
        take_time(1.5)
        return 1

    @per_worker(timeout_s=0.1)
    def stuck():
        hang()

    assert distinct(server, slow, 2, timeout_s=0.7) == {1}
    with pytest.raises(FunctionError, match=r"(?s)stuck took more than 0.1 s.*, in stuck"):
        distinct(server, stuck, 2)


def test_cleanup_runs_after_failure_and_after_cancellation(tmp_path):
    log = tmp_path / "log"
    model = logged_model(log)

    def stay(number, item):
        note(tmp_path / "began", model())
        hang()

    with embedded() as server:
        with pytest.raises(MapError):
            distinct(server, lambda: model() / 0, 1)
        failed = len({line.split()[1] for line in noted(log)})
        job = server.startup([1], stay, lambda *_: 0)
        eventually((tmp_path / "began").exists)
        job.cancel()
    assert sorted(line.split()[0] for line in noted(log)) == sorted(
        ["open", "close"] * (failed + 1)
    )


def test_failed_cleanup_fails_the_job_and_other_cleanups_still_run(tmp_path):
    model = logged_model(tmp_path / "log")

    @per_worker
    def failing():
        yield model()
        raise OSError("gone")

    with embedded() as server, pytest.raises(FunctionError, match=r"failing failed .* gone"):
        distinct(server, failing, 1)
    assert [line.split()[0] for line in noted(tmp_path / "log")] == ["open", "close"]


def test_hanging_cleanup_is_terminated_and_fails_the_job(monkeypatch):
    monkeypatch.setattr(idle, "CLEAN_UP_S_MAX", 0.2)

    @per_worker
    def hanging():
        yield 1
        hang()

    with embedded() as server, pytest.raises(FunctionError, match=r"the clean-up .* exceeded"):
        distinct(server, hanging, 1)


SCRIPT = """
import os, sys
from map_reduce import Options, ServerInterface, per_worker
import helpers
from helpers import shared

@per_worker
def own():
    helpers.note("made")
    yield VERSION, os.getpid()
    helpers.note("closed")

def use(number, item):
    return [((own()[0], own()[1] == os.getpid(), shared() is helpers.shared()), 1)]

if sys.argv[1:]:
    own(), shared()
print(ServerInterface().startup([1], use, lambda *_: 0, options=Options(cache=True)).result())
"""

HELPERS = """
import threading
from map_reduce import per_worker

@per_worker
def shared():
    return threading.Lock()

def note(text):
    with open("log", "a") as file:
        print(text, file=file)
"""


def test_editing_per_worker_setup_code_invalidates_cache(tmp_path):
    (tmp_path / "helpers.py").write_text(HELPERS)
    env = {**os.environ, "PYTHONPATH": str(ROOT), "MR_CACHE_FOLDER": str(tmp_path / "cache")}

    def run(version, *arguments):
        (tmp_path / "job.py").write_text(SCRIPT.replace("VERSION", str(version)))
        (tmp_path / "log").write_text("")
        command = [sys.executable, "job.py", *arguments]
        printed = subprocess.check_output(command, cwd=tmp_path, env=env, text=True, timeout=60)
        assert printed == f"{{({version}, True, True): 0}}\n"
        return sorted(noted(tmp_path / "log"))

    assert run(1, "here too") == ["closed", "closed", "made", "made"]
    assert run(1) == []
    assert run(2) == ["closed", "made"]


def test_invalid_per_worker_and_gpu_settings_raise_clear_errors():
    @per_worker
    def circle():
        return circle()

    with pytest.raises(FunctionError, match="depends on its own value"):
        circle()
    with pytest.raises(FunctionError, match="without arguments"):
        per_worker(lambda name: name)
    with pytest.raises(FunctionError, match="takes a function"):
        per_worker(60)
    with pytest.raises(ConfigError, match="timeout_s"):
        per_worker(timeout_s=0)
    with pytest.raises(ConfigError, match="workers_per_node"):
        Options(workers_per_node=0)
    with pytest.raises(ConfigError, match="gpus_per_worker"):
        Options(gpus_per_worker=0.5)
    with pytest.raises(ConfigError, match="MR_GPUS"):
        NodeConfig(gpus="all")


@pytest.mark.slow
def test_jobs_never_share_a_gpu(tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,5,6")

    @per_worker
    def gpus():
        names = os.environ["CUDA_VISIBLE_DEVICES"].split(",")
        for name in names:
            (tmp_path / name).touch(exist_ok=False)
        yield tuple(names)
        take_time(0.05)
        for name in names:
            (tmp_path / name).unlink()

    with embedded(4) as server, ThreadPoolExecutor() as threads:
        jobs = [threads.submit(distinct, server, gpus, gpus_per_worker=n) for n in (1, 2, 3)]
        ones, twos, threes = (job.result() for job in jobs)
    assert ones <= {("4",), ("5",), ("6",)}
    assert {len(names) for names in twos} == {2}
    assert threes == {("4", "5", "6")}


@pytest.mark.parametrize(
    ("gpus", "slots", "expected"),
    [("", 1, ["", ""]), ("0", 1, ["0", ""]), ("012", 1, ["01", "2"]), ("0123", 4, ["0123", ""])],
)
def test_gpus_are_divided_among_as_few_local_nodes_as_can_use_them(gpus, slots, expected):
    assert divide_gpus(tuple(gpus), 2, slots) == [*map(tuple, expected)]


@pytest.mark.slow
def test_local_cluster_gives_a_gpu_to_only_one_worker(monkeypatch):
    monkeypatch.setenv("MR_GPUS", "all")
    with pytest.raises(ConfigError, match="MR_GPUS"):
        LocalCluster(2)
    monkeypatch.setenv("MR_GPUS", "5")
    with LocalCluster(2, slots=1) as ring, ServerInterface(str(ring.nodes[1].address)) as server:
        assert len(distinct(server, os.getpid, 400, gpus_per_worker=1)) == 1


@pytest.mark.parametrize(
    ("gpus", "slots", "source"),
    [("4", 2, "loop"), ("4", 1, "loop in thread"), ("4", 2, "pipeline"), ("4,5", 2, "loop")],
)
def test_chained_loops_share_a_gpu_only_if_they_must(monkeypatch, gpus, slots, source):
    monkeypatch.setenv("MR_GPUS", gpus)
    options = Options(gpus_per_worker=1)

    def model(workers):
        take_time(0.001)
        return (*workers, (os.getpid(), os.environ["CUDA_VISIBLE_DEVICES"]))

    with embedded(slots) as server:
        if source == "pipeline":
            first = server.read([()] * 300, options=options).map(model)
        else:
            first = server.map(model, (() for _ in range(300)), options=options)
        read_in_thread = source == "loop in thread"
        results = [*server.map(model, first, options=options, read_in_thread=read_in_thread)]
    assert len(results) == 300
    assert {gpu for workers in results for _, gpu in workers} == {*gpus.split(",")}
    if gpus == "4":
        assert len({*results}) == 1, "no worker is replaced, so each model is loaded once"


def test_loops_of_different_threads_never_share_a_gpu(tmp_path, monkeypatch):
    monkeypatch.setenv("MR_GPUS", "4")
    model = logged_model(tmp_path / "log")
    options = Options(gpus_per_worker=1)
    with embedded() as server, ThreadPoolExecutor(1) as thread:
        unfinished = server.map(lambda _: model(), [0], options=options)
        first = next(unfinished)
        [second] = thread.submit(list, server.map(lambda _: model(), [0], options=options)).result()
        assert not [*unfinished]
    assert noted(tmp_path / "log")[:3] == [f"open {first}", f"close {first}", f"open {second}"]


def test_a_job_fails_if_no_node_has_enough_gpus(monkeypatch):
    monkeypatch.setenv("MR_GPUS", "0")
    monkeypatch.setattr(stall_timeout, "GPU_WAIT_S", 0.5)
    with embedded() as server, pytest.raises(NoNodeError, match="gpus_per_worker=2, but no node"):
        distinct(server, int, gpus_per_worker=2)


@pytest.mark.slow
def test_task_moves_to_another_node_if_setup_cannot_import_package(tmp_path):
    @per_worker
    def model():
        first = tmp_path / "first"
        note(first, os.getppid())
        if noted(first)[0] == str(os.getppid()):
            raise ModuleNotFoundError("No module named 'weights'")
        return os.environ["CUDA_VISIBLE_DEVICES"]

    with ChaosCluster(2, settings={"MR_GPUS": "7"}) as cluster, cluster.server() as server:
        assert distinct(server, model, 40, gpus_per_worker=1) == {"7"}


def test_gpus_are_detected_from_devices_environment_and_setting(tmp_path, monkeypatch):
    for name in ("nvidia2", "nvidia5", "nvidiactl", "nvidia-uvm"):
        (tmp_path / name).touch()
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    assert find_gpus("", str(tmp_path)) == ("0", "1")
    for visible, expected in (("", ()), ("-1", ()), ("3,GPU-ab", ("3", "GPU-ab"))):
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
        assert find_gpus("", str(tmp_path)) == expected
    assert find_gpus("1") == ("1",)
    assert find_gpus("none") == ()
    monkeypatch.setenv("HIP_VISIBLE_DEVICES", "6,7")
    assert find_gpus("", str(tmp_path)) == ("3", "GPU-ab")
    assert find_gpus("", str(tmp_path / "no NVIDIA devices")) == ("6", "7")


def test_amd_variable_is_removed_only_in_workers_with_their_own_gpus(monkeypatch):
    monkeypatch.setenv("MR_GPUS", "6")
    monkeypatch.setenv("HIP_VISIBLE_DEVICES", "6,7")

    def visible():
        return os.getenv("HIP_VISIBLE_DEVICES") or os.getenv("CUDA_VISIBLE_DEVICES")

    with embedded() as server:
        assert distinct(server, visible, 1, gpus_per_worker=1) == {"6"}
        assert distinct(server, visible, 1) == {"6,7"}


@pytest.mark.skipif(sys.platform != "linux", reason="DuckDB reads the variable only on Linux")
def test_polars_and_duckdb_use_workers_cpu_quota(monkeypatch):
    pytest.importorskip("duckdb")
    pytest.importorskip("polars")
    monkeypatch.delenv("POLARS_MAX_THREADS", raising=False)
    monkeypatch.delenv("SLURM_CPUS_ON_NODE", raising=False)
    monkeypatch.setenv("OMP_NUM_THREADS", "3")

    def threads():
        import duckdb
        import polars

        [(setting,)] = duckdb.connect().sql("select current_setting('threads')").fetchall()
        return polars.thread_pool_size(), setting

    with embedded(processors()) as server:
        assert distinct(server, threads, 1) == {(1, 1)}


def test_thread_limits_default_to_workers_cpu_quota_unless_set_by_user(monkeypatch):
    for name in THREAD_VARIABLES:
        monkeypatch.delenv(name, raising=False)

    def limits():
        return os.getenv("OMP_NUM_THREADS"), os.getenv("MKL_NUM_THREADS")

    with embedded(processors()) as server:
        assert distinct(server, limits, 1) == {("1", "1")}
        assert distinct(server, limits, 1, workers_per_node=1) == {(str(processors()),) * 2}
        assert limits() == (None, None)
        monkeypatch.setenv("MKL_NUM_THREADS", "5")
        assert distinct(server, limits, 1) == {("1", "5")}
        monkeypatch.delenv("MKL_NUM_THREADS")
        monkeypatch.setenv("OMP_NUM_THREADS", "3")
        assert distinct(server, limits, 1) == {("3", None)}


BLAS_SCRIPT = """
import os, numpy
from map_reduce import ServerInterface

def threads(number, item):
    before = len(os.listdir("/proc/self/task"))
    numpy.ones((500, 500)) @ numpy.ones((500, 500))
    return [(len(os.listdir("/proc/self/task")) - before, os.environ["OPENBLAS_NUM_THREADS"])]

with ServerInterface(slots=os.cpu_count()) as server:
    for _ in range(4):  # later jobs come from a fork server that has imported numpy
        print(server.startup([1], threads, lambda _, limits: limits[0]).result())
"""


@pytest.mark.skipif(sys.platform != "linux", reason="it counts threads in /proc")
def test_numpy_starts_no_threads_in_workers():
    pytest.importorskip("numpy")
    env = {name: value for name, value in os.environ.items() if name not in THREAD_VARIABLES}
    command = [sys.executable, "-c", BLAS_SCRIPT]
    printed = subprocess.check_output(command, cwd=ROOT, env=env, text=True, timeout=60)
    assert printed == "{0: '1'}\n" * 4


def test_engine_cleans_up_per_worker_values_and_rejects_worker_limits(tmp_path):
    model = logged_model(tmp_path / "log")
    with ThreadPoolExecutor(1) as executor, ServerInterface(executor, quiet=True) as server:
        (pid,) = distinct(server, model, 40)
        with pytest.raises(ConfigError, match="on an engine"):
            distinct(server, model, workers_per_node=1)
    assert noted(tmp_path / "log") == [f"open {pid}", f"close {pid}"]
