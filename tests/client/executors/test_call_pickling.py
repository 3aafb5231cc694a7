"""Round trips of calls through ``CallSerializer``, without worker processes."""

import pickle
import threading
import time
import tracemalloc
from functools import partial
from types import SimpleNamespace

import pytest

from map_reduce.client.executors.call_pickling import SHARED_BYTES_MIN, CallSerializer
from map_reduce.client.executors.executor import _can_run_user_code
from map_reduce.client.loops.dependencies import CodeBytes
from map_reduce.errors import InputTypeError
from map_reduce.execution.loops import submitted_calls
from map_reduce.util.running_task import running

np = pytest.importorskip("numpy")


@pytest.fixture
def packer():
    def pickle_code(definitions, _):
        code = CodeBytes(b"", b"", ())
        code.definitions = definitions
        return code

    return CallSerializer(pickle_code)


@pytest.fixture
def run(tmp_path):
    """Return a function that executes a serialized call as a worker would."""

    def run_packed(packed):
        call, needs = pickle.loads(pickle.dumps(packed[0])), packed[1]
        files = {shared.name: tmp_path / shared.name for shared in needs.shared}
        for shared in needs.shared:
            if not files[shared.name].exists():
                files[shared.name].write_bytes(shared.data)
        with running(SimpleNamespace(shared_files=files)):
            outcome = submitted_calls.run_call(needs.code.definitions, call)
        return pickle.loads(outcome[0]) if type(outcome) is tuple else outcome

    return run_packed


@pytest.fixture
def array():
    return np.zeros(SHARED_BYTES_MIN, "u1")


@pytest.mark.parametrize("index", [0, 1, 12_345, -2, -1])
def test_array_is_sent_again_after_one_byte_changes(packer, run, array, index):
    before = packer.pack((np.sum, (array,), {}))
    array[index] = 7
    after = packer.pack((np.sum, (array,), {}))
    assert (run(before), run(after)) == (0, 7)


def test_equal_arrays_are_sent_once_and_each_call_has_its_own_copy(packer, run, array):
    def add_one(values):
        values += 1
        return int(values[5])

    first, second = (packer.pack((add_one, (one,), {})) for one in (array, array.copy()))
    assert len(first[1].shared) == 1
    assert first[1].shared == second[1].shared
    assert (run(first), run(second), array[5]) == (1, 1, 0)


def test_a_large_function_is_sent_once_and_again_after_a_change(packer, run):
    table = [0] * 20_000
    look_up = partial(list.__getitem__, table)
    first, second = (packer.pack((look_up, (1,), {})) for _ in range(2))
    table[1] = 5
    third = packer.pack((look_up, (1,), {}))
    assert first[1].shared == second[1].shared != third[1].shared
    assert [*map(run, (first, second, third))] == [0, 0, 5]


class Scorer:
    def __init__(self, weights):
        self.weights = weights

    def score(self, document):
        return len(self.weights) + len(document)


def score(document, scorer):
    return scorer.score(document)


WAYS = {
    "method": lambda packer, scorer, text: packer.pack((scorer.score, (text,), {})),
    "argument": lambda packer, scorer, text: packer.pack((score, (text, scorer), {})),
    "keyword": lambda packer, scorer, text: packer.pack((score, (text,), {"scorer": scorer})),
    "map": lambda packer, scorer, text: packer.pack_arguments(
        packer.pack_function(score), (text, scorer)
    ),
}
WEIGHTS = {
    "small array": lambda: np.zeros(50_000, "u1"),
    "array": lambda: np.zeros(900_000, "u1"),
    "large array": lambda: np.zeros(SHARED_BYTES_MIN, "u1"),
    "list": lambda: [0] * 30_000,
}


@pytest.mark.parametrize("weights", WEIGHTS)
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.sampled
def test_queued_calls_keep_one_copy_of_each_shared_object(packer, run, way, weights):
    scorers = [Scorer(WEIGHTS[weights]()) for _ in range(2)]
    # This difference is too small to detect by sampling the bytes.
    scorers[1].weights[1] = 1
    size = len(scorers[0].weights)
    # Make a warm-up call to trigger lazy imports.
    WAYS[way](packer, Scorer(scorers[0].weights[:1]), "")
    tracemalloc.start()
    try:
        calls = [WAYS[way](packer, scorers[n % 2], "x" * n) for n in range(40)]
        held_bytes = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert held_bytes < 10 * size
    assert [*map(run, calls)] == [size + n for n in range(40)]


@pytest.mark.parametrize("weights", WEIGHTS)
def test_each_call_gets_own_snapshot_of_shared_argument(packer, run, weights):
    def add_one(values, same):
        values[1] += 1
        return int(same[0][1])

    values, calls = WEIGHTS[weights](), []
    for values[1] in (0, 0, 5, 0):
        calls.append(packer.pack((add_one, (values,), {"same": [values]})))
    assert [*map(run, calls)] == [1, 1, 6, 1]


def test_call_size_includes_data_shared_with_queued_calls(packer):
    call, _ = packer.pack((max, (bytes(5000), np.zeros(100_000, "u1")), {}))
    assert 105_000 < submitted_calls.count_call_bytes(call) < 106_000


def test_arguments_and_closures_are_snapshotted_when_call_is_pickled(packer, run):
    captured, argument = [1], [2]
    packed = packer.pack((lambda more, *, last: captured + more + last, (argument,), {"last": [3]}))
    captured.clear()
    argument.clear()
    assert run(packed) == [1, 2, 3]


def test_arrays_in_function_and_arguments_are_kept_separate(packer, run, array):
    bound = partial(lambda first, second: (int(first[0]), int(np.max(second))), array + 1)
    function = packer.pack_function(bound)
    assert run(packer.pack_arguments(function, (array + 2,))) == (1, 2)
    assert run(packer.pack_arguments(function, (3,))) == (1, 3)
    assert run(packer.pack((bound, (array + 4,), {}))) == (1, 4)


def test_calls_do_not_share_function_state(packer, run):
    function = packer.pack_function(partial(lambda kept, n: kept.append(n) or kept, []))
    assert [run(packer.pack_arguments(function, (n,))) for n in (1, 2)] == [[1], [2]]


def test_object_shared_by_function_and_argument_keeps_its_identity(packer, run):
    shared = [1]
    function = packer.pack_function(partial(lambda mine, other: mine is other, shared))
    results = [run(packer.pack_arguments(function, (one,))) for one in (shared, [1])]
    assert results == [True, False]


def test_function_is_pickled_again_only_after_global_changes(packer):
    script = {"__name__": "__main__", "rate": 1}
    exec("def scale(n): return n * rate", script)
    codes = []
    for script["rate"] in (1, 1, 2):
        codes.append(packer.pack((script["scale"], (1,), {}))[1].code)
    assert codes[0] is codes[1] is not codes[2]


def test_error_names_unpicklable_argument(packer):
    with pytest.raises(InputTypeError, match="argument 2 of the call"):
        packer.pack((max, (1, threading.Lock()), {}))


def test_each_call_records_its_submit_time(packer):
    function, start_s = packer.pack_function(len), time.time()
    packed = [packer.pack_arguments(function, (one,)) for one in ("a", ["a"])]
    for call, _ in (*packed, packer.pack((len, ("a",), {}))):
        assert start_s <= submitted_calls.find_submit_time(call) <= time.time()
    assert submitted_calls.find_submit_time((function.packed, ("a",))) == float("inf")


def test_lazy_and_custom_iterables_are_assumed_to_run_user_code():
    class Rates(list):
        def __iter__(self):
            yield 1

    class Dataset:
        def __len__(self):
            return 1

        def __getitem__(self, index):
            return [1][index]

    assert all(map(_can_run_user_code, (Rates(), Dataset(), map(abs, [1]), (n for n in [1]))))
    assert not any(map(_can_run_user_code, ([1], range(1), {1: 2}.values(), np.ones(1))))
