"""``on_gpu`` on an embedded node. The GPUs are only names, and the faults are simulated."""

import functools
import os
import random
import signal
import subprocess
import sys
import threading
import types
import warnings
from concurrent.futures import ThreadPoolExecutor

import pytest
from waiting import WAIT_S, eventually, hang, take_time

from map_reduce import (
    Cache,
    Options,
    Pool,
    Retry,
    ServerInterface,
    counter,
    on_gpu,
    origin,
    per_worker,
)
from map_reduce.errors import (
    ConfigError,
    FunctionError,
    MapError,
    MapReduceWarning,
    TaskTimeoutError,
)

pytestmark = [pytest.mark.long, pytest.mark.posix]


@pytest.fixture(autouse=True)
def one_gpu(monkeypatch):
    monkeypatch.delenv("MR_GPUS", raising=False)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4")


@pytest.fixture
def node(one_gpu):
    with embedded() as server:
        yield server


def embedded(slots=3):
    return ServerInterface("embedded", slots=slots, quiet=True)


def note(path, text):
    with open(path, "a") as file:
        file.write(f"{text}\n")


def noted(path):
    return path.read_text().splitlines() if path.exists() else []


def is_running(pid):
    status = subprocess.run(["ps", "-o", "stat=", "-p", str(pid)], capture_output=True, check=False)
    return status.stdout.strip()[:1] not in (b"", b"Z")


@on_gpu
def locate(item=None):
    return os.getpid(), os.environ["CUDA_VISIBLE_DEVICES"]


def locate_both(item):
    take_time(0.002)
    return os.getpid(), *locate()


def test_marked_functions_share_one_process_that_ends_with_the_job(node, tmp_path):
    @per_worker
    def model():
        note(tmp_path / "log", "open")
        yield os.getpid()
        note(tmp_path / "log", "close")

    first = on_gpu(lambda numbers: [model()] * len(numbers))
    second = on_gpu(lambda key, values: model())
    rows = node.read([{"n": n} for n in range(300)]).with_column("pid", first, "n", batch_size=7)
    groups = rows.group_by("pid").map(lambda group: (group[0], second(*group), os.getpid()))
    [(pid, same, worker)] = groups.collect()
    assert pid == same != worker
    assert noted(tmp_path / "log") == ["open", "close"]
    eventually(lambda: not is_running(pid))


@pytest.mark.parametrize("way", ["loop", "calls", "cached", "startup", "pool", "executor"])
def test_all_workers_call_one_process(node, way):
    items = range(120)
    if way == "startup":
        job = node.startup(items, lambda _, n: [(n, locate_both(n))], lambda _, found: found[0])
        results = job.result().values()
    elif way == "pool":
        with Pool(2) as pool:
            results = [*pool.map(locate_both, items), (0, *pool.apply(locate))]
    elif way == "executor":
        with node.executor() as executor:
            results = [*executor.map(locate_both, items)]
    else:
        limits = {} if way == "loop" else {"concurrency": 6}
        results = [*node.map(locate_both, items, options=Options(cache=way == "cached"), **limits)]
    [(pid, gpu)] = {result[1:] for result in results}
    assert gpu == "4"
    assert pid not in {os.getpid(), *(result[0] for result in results)}


def test_script_and_inline_mode_call_the_function_directly():
    assert locate()[0] == os.getpid()
    with ServerInterface("inline", quiet=True) as server:
        assert server.read([1]).map(locate).collect() == [locate()]


def test_each_gpu_gets_a_process(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,5")
    seen = set()
    with embedded(4) as server:
        for _, *process in server.map(locate_both, range(100_000)):
            seen.add(tuple(process))
            if len(seen) > 1:
                break
    assert sorted(gpu for _, gpu in seen) == ["4", "5"]


def test_process_starts_before_the_first_call(node, tmp_path):
    class Witness:
        def __reduce__(self):
            return note, (tmp_path / "loads", "loaded")

    witness = Witness()

    def decode(item):
        eventually(lambda: len(noted(tmp_path / "loads")) == 2)
        return witness or locate()

    assert len([*node.map(decode, [0])]) == 1


@pytest.mark.parametrize("way", ["pipeline", "loop", "calls", "pool"])
def test_without_a_gpu_one_process_runs_on_the_cpu_and_the_run_says_so_once(monkeypatch, way):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    with warnings.catch_warnings(record=True) as caught, embedded() as server:
        warnings.simplefilter("always", MapReduceWarning)
        if way == "pipeline":
            results = server.read(range(100)).map(locate_both).collect()
        elif way == "pool":
            with Pool(2) as pool:
                results = pool.map(locate_both, range(100))
        else:
            limits = {} if way == "loop" else {"concurrency": 4}
            results = [*server.map(locate_both, range(100), **limits)]
    assert len({pid for _, pid, _ in results}) == 1
    assert sum("no GPU was found" in str(one.message) for one in caught) == 1


def test_worker_with_its_own_gpus_runs_the_function_itself(node):
    [(worker, pid, gpu)] = node.map(locate_both, [0], options=Options(gpus_per_worker=1))
    assert (pid, gpu) == (worker, "4")


def test_chained_loops_and_pools_share_the_gpu(node):
    assert len([*node.map(locate, node.map(locate, iter(range(300))))]) == 300
    with Pool(2) as first, Pool(2) as second:
        assert len([*second.imap(locate, first.imap(locate, range(300)))]) == 300


def test_method_sees_its_instance_and_must_not_change_it(node):
    class Scaler:
        factor = 1

        @on_gpu
        def load(self, _):
            self.model = threading.Lock()

        @on_gpu
        def scale(self, number, *, offset=0):
            return self.factor * number + offset

        def rescale(self, number):
            self.factor = number
            return self.scale(2, offset=1)

    assert [*node.map(Scaler().scale, range(200))] == [*range(200)]
    assert [*node.map(Scaler().rescale, range(9))] == [2 * n + 1 for n in range(9)]
    with pytest.raises(FunctionError, match=r"changes an argument of the type Scaler.*per_worker"):
        [*node.map(Scaler().load, range(9), default=None)]


def test_callable_object_keeps_its_lazy_model(node, tmp_path):
    class Model:
        weights = None

        def __call__(self, number):
            if self.weights is None:
                note(tmp_path / "loads", "")
                self.weights = threading.Lock()
            return number

    first, second = on_gpu(Model()), on_gpu(Model())
    assert [*node.map(lambda n: first(n) + second(n), range(50))] == [*range(0, 100, 2)]
    assert len(noted(tmp_path / "loads")) == 2


def test_change_to_an_argument_is_returned_or_rejected(node):
    @on_gpu
    def annotate(rows, returns=True):
        for row in rows:
            row["y"] = 2 * row["x"]
        return rows if returns else [{**row} for row in rows]

    rows, expected = node.read([{"x": 1}]), [{"x": 1, "y": 2}]
    assert rows.map_batches(lambda batch: annotate(batch)).collect() == expected
    assert rows.map_batches(annotate).collect() == expected
    with pytest.raises(FunctionError, match="changes an argument of the type dict"):
        rows.filter(on_gpu(lambda row: row.setdefault("y", 1))).collect()
    lists = node.read([{"tags": ["a"]}])
    with pytest.raises(FunctionError, match="changes an argument of the type list"):
        lists.with_column("last", on_gpu(lambda tags: tags.pop()), "tags").collect()
    with pytest.raises(FunctionError, match="changes an argument of the type list"):
        rows.map_batches(lambda batch: annotate(batch, returns=False) and batch).collect()
    draw = on_gpu(lambda generator: generator.random())
    with pytest.raises(FunctionError, match="changes an argument of the type Random"):
        rows.map(lambda _: draw(random.Random(1))).collect()


def test_marked_generator_can_reuse_its_buffer(node):
    @on_gpu
    def count(limit):
        buffer = [0]
        for buffer[0] in range(limit):
            yield buffer

    assert [*node.map(lambda n: [one[0] for one in count(n)], [3])] == [[0, 1, 2]]


def test_function_that_is_marked_in_a_worker_has_its_own_closure(node):
    assert [*node.map(lambda n: on_gpu(lambda: n)(), range(20))] == [*range(20)]


def test_marked_generator_and_nested_marked_function(node):
    @on_gpu
    def twice(number):
        yield from [(number, locate()[0] == os.getpid())] * 2

    assert node.read([1]).flat_map(twice).collect() == [(1, True)] * 2


SCRIPT = """
import os, sys, time
from map_reduce import Pool, ServerInterface, on_gpu

def initialize(value):
    global factor
    factor = value

@on_gpu
def scale(number):
    print("scaling", number)
    return factor * number

@on_gpu
def block(number):
    print(os.getpid(), file=open(sys.argv[2], "w"), flush=True)
    time.sleep(600)

if sys.argv[1] == "pool":
    with Pool(2, initialize, (3,)) as pool:
        later = 1
        print(pool.map(on_gpu(lambda number: scale(number) + later), range(3)))
elif sys.argv[1] == "print":
    factor = 1
    ServerInterface("embedded", slots=2).read(range(40)).map(scale).collect()
else:
    list(ServerInterface("embedded", slots=2).map(block, [1]))
"""


def start_script(tmp_path, *arguments):
    (tmp_path / "script.py").write_text(SCRIPT)
    command = [sys.executable, tmp_path / "script.py", *arguments]
    # A killed script cannot delete its node's folder. The next script does that.
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    return subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment)


def test_gpu_process_of_a_pool_has_its_initializer_and_later_globals(tmp_path):
    assert "[1, 4, 7]" in start_script(tmp_path, "pool").communicate(timeout=WAIT_S)[0]


def test_each_printed_line_arrives_once(tmp_path):
    lines = start_script(tmp_path, "print").communicate(timeout=WAIT_S)[0].splitlines()
    assert sorted(lines) == sorted(f"scaling {n}" for n in range(40))


def test_killed_script_leaves_no_gpu_process(tmp_path):
    with start_script(tmp_path, "block", tmp_path / "pid") as script:
        try:
            [pid] = eventually(lambda: noted(tmp_path / "pid"))
        finally:
            script.kill()
    eventually(lambda: not is_running(pid))


def test_counters_count_in_the_job(node):
    count = on_gpu(lambda _, n: counter("calls").add(2) or [(0, n)])
    job = node.startup(range(50), count, lambda _, values: sum(values))
    assert job.result() == {0: sum(range(50))}
    assert job.counters == {"calls": 100}


def test_kept_and_returned_arguments_are_not_overwritten(node):
    numpy = pytest.importorskip("numpy")
    kept = per_worker(list)

    @on_gpu
    def keep(array, number):
        kept().append((array[1:], number))
        return array, all((old == n).all() for old, n in kept())

    results = [*node.map(lambda n: keep(numpy.full(1000 + n, n), n), range(300))]
    assert all(is_intact and (array == n).all() for n, (array, is_intact) in enumerate(results))


def test_arrays_are_views_of_shared_memory_whose_changes_reach_the_caller(node):
    numpy = pytest.importorskip("numpy")

    @on_gpu
    def inspect_array(array):
        array += 1
        return array.ctypes.data, array

    def call_repeatedly(_):
        array = numpy.zeros(1000)
        return {inspect_array(array)[0] % 4096 for _ in range(5)}, array.sum()

    [(offsets, total)] = node.map(call_repeatedly, [0])
    assert len(offsets) == 1
    assert (offsets.pop() % 64, total) == (0, 5000)
    kept = per_worker(list)
    keep = on_gpu(lambda array: kept().append(array) or array.fill(7))
    totals = node.map(lambda n: (keep(array := numpy.zeros(n)), array.sum())[1], range(1, 20))
    assert [*totals] == [7 * n for n in range(1, 20)]


def test_tensors_and_settings_of_pytorch_arrive_unchanged(node):
    torch = pytest.importorskip("torch")
    grid = torch.arange(12.0).view(3, 4)
    tensors = [grid, grid.T, grid[:, 1], grid.bfloat16(), grid > 3, grid[0, 0], grid[:0]]
    tensors += [grid[:1, :1].expand(1, 5), torch.complex(grid, grid).conj()]
    echo = on_gpu(lambda value: (value, torch.is_grad_enabled(), torch.get_default_dtype()))

    def call(tensor):
        with torch.no_grad():
            without_gradients = echo(tensor)
        return *without_gradients, echo(None)[1]

    torch.set_default_dtype(torch.float64)
    try:
        results = [*node.map(call, tensors)]
    finally:
        torch.set_default_dtype(torch.float32)
    for tensor, (copy, *settings) in zip(tensors, results, strict=True):
        assert copy.dtype == tensor.dtype
        assert torch.equal(copy, tensor)
        assert settings == [False, torch.float64, True]


@per_worker
def device():
    """Stand in for PyTorch, whose failed kernel makes every later wait raise."""
    state = types.SimpleNamespace(is_broken=False)

    def synchronize():
        if state.is_broken:
            raise RuntimeError("CUDA error: device-side assert triggered")

    class Tensor:
        device = types.SimpleNamespace(type="cuda")

        def detach(self):
            return types.SimpleNamespace(cpu=lambda: "on the host")

    state.Tensor = Tensor
    state.cuda = types.SimpleNamespace(is_initialized=lambda: True, synchronize=synchronize)
    return state


def use_fake_torch():
    return sys.modules.setdefault("torch", device())


needs_fake_torch = pytest.mark.skipif("'torch' in sys.modules", reason="workers would import it")


@needs_fake_torch
def test_cuda_results_arrive_on_the_host(node):
    predict = on_gpu(lambda _: {"logits": [use_fake_torch().Tensor()]})
    assert [*node.map(predict, [0])] == [{"logits": ["on the host"]}]


@pytest.mark.parametrize(
    "fault", [pytest.param("late assert", marks=needs_fake_torch), "assert", "crash"]
)
def test_call_that_breaks_the_process_loses_only_its_own_row(tmp_path, fault):
    @on_gpu
    def predict(numbers):
        device().is_broken |= 21 in numbers
        if fault == "late assert":
            use_fake_torch()
        elif fault == "assert":
            device().cuda.synchronize()
        elif 21 in numbers:
            os.abort()
        return numbers

    def call(numbers):
        note(tmp_path / "workers", os.getpid())
        return predict(numbers)

    with embedded(2) as server:
        rows = server.read([{"n": n} for n in range(60)])
        rows = rows.with_column("copy", call, "n", batch_size=4, default=None).collect()
    assert [row["copy"] for row in rows] == [None if n == 21 else n for n in range(60)]
    assert len({*noted(tmp_path / "workers")}) <= 2


def test_many_workers_survive_repeated_kills(tmp_path):
    @on_gpu
    def predict(number):
        if number % 300 == 0 and not (tmp_path / str(number)).exists():
            (tmp_path / str(number)).touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return number

    with embedded(32) as server:
        assert [*server.map(predict, range(2000), concurrency=64)] == [*range(2000)]


def test_killed_process_loses_no_row(node, tmp_path):
    @on_gpu
    def predict(number):
        if number == 50 and not noted(tmp_path / "kills"):
            note(tmp_path / "kills", "killed")
            os.kill(os.getpid(), signal.SIGKILL)
        return number

    assert [*node.map(predict, range(200), default=None)] == [*range(200)]


def test_out_of_memory_frees_the_failed_call_and_the_batch_is_searched(node):
    class Memory:
        def __init__(self, size):
            self.size = size
            used().append(size)
            if sum(used()) > 100:
                raise RuntimeError("CUDA out of memory. Tried to allocate 2.00 GiB")

        def __del__(self):
            used().remove(self.size)

    used = per_worker(list)

    @on_gpu
    def predict(sizes):
        layers = [Memory(size) for size in sizes]
        return [os.getpid()] * len(layers)

    sizes = [{10: 500, 30: 99}.get(n, 1) for n in range(64)]
    rows = node.read([{"size": size} for size in sizes])
    rows = rows.with_column("pid", predict, "size", batch_size=8, default=None).collect()
    assert [n for n, row in enumerate(rows) if row["pid"] is None] == [10]
    assert len({row["pid"] for row in rows}) == 2


def test_error_has_its_type_and_the_users_traceback(node):
    @on_gpu
    def predict(number):
        return 1 / number

    with pytest.raises(MapError, match=r"(?s)ZeroDivisionError.*in predict\n\s+return 1 / number"):
        node.read([0]).map(predict).collect()
    with pytest.raises(ZeroDivisionError):
        next(node.map(predict, [0]))


@pytest.mark.parametrize("limits", [{}, {"concurrency": 3}])
def test_waiting_for_the_set_up_and_for_other_calls_is_no_timeout(node, limits):
    model = per_worker(lambda: take_time(2.5))
    predict = on_gpu(lambda n: model() or take_time(0.6) or n)
    results = node.map(predict, range(4), options=Options(timeout_s=1.5), **limits)
    assert [*results] == [*range(4)]


@pytest.mark.parametrize("limits", [{}, {"concurrency": 3}])
def test_hanging_call_times_out_and_the_others_succeed(node, limits):
    predict = on_gpu(lambda n: hang() if n == 3 else n)
    options = Options(timeout_s=1)
    results = node.map(predict, range(6), options=options, default=None, **limits)
    assert [*results] == [0, 1, 2, None, 4, 5]


def test_call_that_holds_the_gil_times_out(node):
    predict = on_gpu(lambda n: sum(range(10**12)))
    with pytest.raises(TaskTimeoutError, match="still running in its GPU process after 1 s"):
        next(node.map(predict, [0], options=Options(timeout_s=1)))


@pytest.mark.parametrize(
    ("set_up", "message"),
    [
        (lambda: 1 / 0, "failed: ZeroDivisionError"),
        (hang, "took more than 1 s"),
        (lambda: os.abort(), "3 GPU processes failed during their set-up.*SIGABRT"),
    ],
)
def test_failed_set_up_fails_the_run_and_blames_no_row(node, set_up, message):
    model = per_worker(set_up, timeout_s=1)
    with pytest.raises(FunctionError, match=message):
        [*node.map(on_gpu(lambda n: model()), range(9), default=None)]


def test_failed_clean_up_fails_the_action(node):
    @per_worker
    def model():
        yield
        raise OSError("the disk is full")

    with pytest.raises(FunctionError, match="the disk is full"):
        node.read([1]).map(on_gpu(lambda n: model())).collect()


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (lambda n: locate(threading.Lock()), "call of locate cannot be sent"),
        (on_gpu(lambda n: threading.Lock()), "result of .* cannot be sent"),
        (on_gpu(lambda n: origin()), "origin.. does not work inside"),
    ],
)
def test_unsupported_calls_are_explained(node, function, message):
    with pytest.raises((FunctionError, MapError), match=message):
        node.read([1]).map(function, default=None).collect()


def test_engine_rejects_only_the_work_that_has_a_marked_function():
    with ThreadPoolExecutor(1) as executor, ServerInterface(executor, quiet=True) as server:
        assert server.read([-1]).map(abs).collect() == [1]
        with pytest.raises(ConfigError, match="on_gpu cannot be used on an engine"):
            server.read([1]).map(locate_both).collect()
        with pytest.raises(ConfigError, match="on_gpu cannot be used on an engine"):
            next(server.map(locate, [1]))


def test_only_plain_functions_can_be_marked():
    async def fetch():
        pass

    for value in (1, dict, fetch, per_worker(list)):
        with pytest.raises(FunctionError, match="on_gpu"):
            on_gpu(value)


def test_seeded_numbers_equal_those_of_the_unmarked_function(node):
    def run(mark):
        weight = per_worker(lambda: random.random())
        draw = mark(lambda: (weight(), random.random()))
        numbers = node.read(range(30), options=Options(seed=1))
        return numbers.map(lambda _: (random.random(), draw(), draw(), random.random())).collect()

    assert run(on_gpu) == run(lambda function: function)


def test_seed_rejects_a_generator_object(node):
    generator = random.Random(1)
    numbers = node.read(range(3), options=Options(seed=1))
    with pytest.raises(MapError, match="draws from a generator object"):
        numbers.map(on_gpu(lambda _: generator.random())).collect()


def test_concurrent_jobs_have_their_own_processes(node):
    with ThreadPoolExecutor(2) as threads:
        runs = threads.map(lambda _: {*node.read(range(200)).map(locate).collect()}, range(2))
        first, second = runs
    assert len(first) == len(second) == 1
    assert first != second


CACHED_MODULE = """
IMPORT

MARK
def predict(number):
    return number
"""

CACHED_SCRIPT = """
import functools
from map_reduce import Cache, Options, ServerInterface, on_gpu, per_worker

def record(number):
    with open("calls.log", "a") as file:
        file.write("x")
    return number

@per_worker
def model():
    return 2

MARK
def predict(number):
    return model() * record(number)

MARK
def predict_batch(numbers):
    return [*map(predict, numbers)]

class Model:
    MARK
    def __call__(self, number):
        return predict(number)

def decorate(function):
    return functools.wraps(function)(lambda number: function(number))

@decorate
MARK
def inner(number):
    return predict(number)

def outer(number):
    import helper

    return inner(number) + helper.predict(number)

MARK
def pairs(_, number):
    return [(number, predict(number))]

import helper
server = ServerInterface("embedded", slots=2, quiet=True)
count = 4
for cache, seed in ((True, 1), (Cache(version="1"), None), (Cache(per_item=True), None)):
    options = Options(cache=cache, seed=seed)
    for function in (predict, outer, Model(), functools.partial(predict)):
        list(server.map(function, range(count), options=options, concurrency=2))
    numbers = server.read(range(count), options=options)
    numbers.map(predict).collect()
    numbers.map(predict, concurrency=2, version="a").collect()
    numbers.map_batches(predict_batch, size=2, per_item=True).collect()
    server.startup(range(count), pairs, lambda _, values: values, options=options).result()
"""


def test_marking_a_function_changes_no_cache_key(tmp_path):
    imported = "from map_reduce import on_gpu"

    def count_calls(mark):
        module = CACHED_MODULE.replace("MARK", mark)
        (tmp_path / "script.py").write_text(CACHED_SCRIPT.replace("MARK", mark))
        (tmp_path / "helper.py").write_text(module.replace("IMPORT", mark and imported))
        (tmp_path / "calls.log").write_text("")
        environment = {**os.environ, "XDG_CACHE_HOME": str(tmp_path / "cache")}
        command = [sys.executable, "script.py"]
        subprocess.run(command, cwd=tmp_path, env=environment, check=True, timeout=5 * WAIT_S)
        return len((tmp_path / "calls.log").read_text())

    assert count_calls("") > 0
    assert count_calls("@on_gpu") == 0


@pytest.mark.parametrize("loader", ["set-up", "call", "memo", "caller's memo"])
@pytest.mark.parametrize("way", ["split", "item", "paid"])
def test_replacing_the_weights_invalidates_cached_results(tmp_path, monkeypatch, loader, way):
    weights = tmp_path / "weights"
    # The code does not name the file, so only observing the GPU process can find it.
    reversed_path = str(weights)[::-1]

    def load():
        with open(reversed_path[::-1]) as file:
            return int(file.read())

    def run():
        model = {"set-up": per_worker, "memo": functools.cache}.get(loader, lambda f: f)(load)
        get_weight = on_gpu(lambda: model())
        if loader == "caller's memo":
            get_weight = functools.cache(get_weight)

        def predict(number):
            note(tmp_path / "calls.log", number)
            return get_weight() * number

        options = Options(cache=Cache(per_item=way == "item"))
        limits = {"retry": Retry(2)} if way == "paid" else {}
        return server.read(range(40), options=options).map(predict, **limits).collect()

    with embedded(2) as server:
        weights.write_text("2")
        assert run() == run() == [2 * number for number in range(40)]
        assert len(noted(tmp_path / "calls.log")) == 40
        weights.write_text("30")
        if way == "paid":
            with pytest.raises(ConfigError, match="weights' has changed"):
                run()
        else:
            assert run() == [30 * number for number in range(40)]
