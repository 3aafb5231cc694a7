"""Functions that use the results of an earlier job."""

import enum
import pickle
import subprocess
import sys
from dataclasses import dataclass

import pytest
from test_chained_jobs import ids, on
from waiting import eventually, hang

from map_reduce import reducers
from map_reduce.errors import FunctionError, JobError, JobTimeoutError
from map_reduce.pickling import dumps, results
from map_reduce.util.native import compiled

pytestmark = pytest.mark.workers

WAIT_S = 60


@dataclass(frozen=True)
class Point:
    x: int


class Colour(enum.Enum):
    RED = 1


RESULTS = {
    "none": {},
    "counts": {"a": 1, "ä\ud800": -(2**63), "": 0},
    "many": {f"key {number}": number for number in range(70_000)},
    "floats": {number - 9: number / 7 for number in range(20_000)},
    "plain": {number: [number / 2, 1] for number in range(20_000)},
    "mixed": {"a": 2**70, 1: Point(1), (1, "b"): {"c": Colour.RED}, Point(2): b""},
}


def job_with(server, results):
    return server.startup(results, lambda key, value: [(key, value)], lambda key, values: values[0])


def seen_by_a_job(server, broadcast):
    job = server.startup([0], lambda *_: [("seen", broadcast)], lambda key, values: values[0])
    return job.result(WAIT_S)["seen"]


@pytest.mark.long
@pytest.mark.parametrize("name", RESULTS)
def test_functions_can_read_broadcast_results(server, name):
    job = job_with(server, RESULTS[name])
    broadcast = job.broadcast(WAIT_S)
    keys = [*RESULTS[name], "missing"]
    results = server.startup(
        keys, lambda _, key: [(key, broadcast.get(key, 7))], lambda _, values: values[0]
    )
    assert results.result(WAIT_S) == {**RESULTS[name], "missing": 7}
    seen = seen_by_a_job(server, broadcast)
    assert seen == RESULTS[name]
    assert [*seen] == [*job.result()]


@pytest.mark.slow
@pytest.mark.skipif(compiled is None, reason="only compiled code looks results up in their bytes")
@pytest.mark.parametrize("name", ["many", "floats"])
def test_workers_look_up_plain_results_without_building_dict(server, name):
    broadcast = job_with(server, RESULTS[name]).broadcast(WAIT_S)

    def look_up(_, key):
        value = broadcast[key]
        assert not isinstance(broadcast._contents, dict)
        return [(key, value)]

    later = server.startup([*RESULTS[name]], look_up, lambda _, values: values[0])
    assert later.result(WAIT_S) == RESULTS[name]


@pytest.mark.long
@pytest.mark.skipif(compiled is None, reason="only compiled code writes plain results")
@pytest.mark.parametrize("name", ["none", "counts", "many", "plain"])
def test_broadcasting_plain_results_does_not_build_a_dict_in_script(server, name, monkeypatch):
    job = job_with(server, RESULTS[name])
    with monkeypatch.context() as patch:
        patch.delattr(results, "read_result_dict")
        broadcast = job.broadcast(WAIT_S)
        assert repr(broadcast) == f"<Broadcast of job {job.id}: {len(RESULTS[name]):,} results>"
        later = server.startup([0], lambda *_: [("length", len(broadcast))], reducers.sum)
    assert later.result(WAIT_S) == {"length": len(RESULTS[name])}


@pytest.mark.skipif(compiled is None, reason="only compiled code writes plain results")
@pytest.mark.parametrize("keys", [[], ["a"], ["a", "b"], ["a" * 100_000]])
def test_are_plain_rejects_pickled_objects_and_truncated_data(keys):
    plain, other = compiled.dump_lists((keys, keys)), dumps((keys, [Point(1)] * len(keys)))
    assert results.are_plain(plain + plain)
    for data in (other, plain + other, other + plain, plain[:-1]):
        assert not results.are_plain(data)


STEPS_WITH_OBJECTS = """
import helpers
from map_reduce import ServerInterface

class Rank:
    def __init__(self, value):
        self.value = value
    def scaled(self):
        return self.value * RATE

def first(key, values):
    return values[0]

with ServerInterface("embedded", quiet=True) as server:
    RATE, helpers.SCALE = 1, 5
    ranks = server.startup([2], lambda k, n: [(k, Rank(n))], first).broadcast()
    sizes = server.startup([3], lambda k, n: [(k, helpers.Size(n))], first).broadcast()
    RATE = 100
    both = lambda k, _: [(k, (RATE, ranks[k].scaled(), sizes[k].scaled()))]
    print(server.startup([0], both, first).result())
"""

HELPERS = """
SCALE = 1

class Size:
    def __init__(self, value):
        self.value = value
    def scaled(self):
        return self.value * SCALE
"""


@pytest.mark.long
def test_broadcast_objects_use_scripts_current_state(tmp_path):
    (tmp_path / "script.py").write_text(STEPS_WITH_OBJECTS)
    (tmp_path / "helpers.py").write_text(HELPERS)
    output = subprocess.check_output([sys.executable, tmp_path / "script.py"], timeout=WAIT_S)
    assert output == b"{0: (100, 200, 15)}\n"


@pytest.mark.long
def test_bound_methods_of_broadcast_can_be_sent_to_workers(server):
    broadcast = job_with(server, {"a": 1}).broadcast(WAIT_S)
    at, get, values = broadcast.__getitem__, broadcast.get, broadcast.values
    job = server.startup(["a"], lambda k, key: [(k, at(key) + get(key) + sum(values()))], max_of)
    assert job.result(WAIT_S) == {0: 3}


def max_of(key, values):
    return max(values)


@pytest.mark.long
def test_iterative_jobs_pass_broadcasts_on_ring(ring_of):
    server, ranks = on(ring_of(3)), {}
    for _ in range(3):
        job = server.startup(
            range(20_000),
            lambda _, n, ranks=ranks: [(str(n), n + ranks.get(str(n), 0))],
            reducers.sum,
        )
        ranks = job.broadcast(WAIT_S)
    assert ranks == {str(n): 3 * n for n in range(20_000)}


@pytest.mark.long
def test_script_can_read_broadcast_results_through_every_api(server, tmp_path):
    job = job_with(server, {"a": 1, "b": 2})
    broadcast = job.broadcast(WAIT_S)
    eventually(lambda: job.id not in ids(server))
    assert job.broadcast() is broadcast
    assert pickle.loads(pickle.dumps(broadcast)) == {"a": 1, "b": 2}
    assert (broadcast["a"], broadcast.get("c"), "b" in broadcast, sum(broadcast.values())) == (
        1,
        None,
        True,
        3,
    )
    assert dict(broadcast) == dict(job.stream()) == job.result() == {"a": 1, "b": 2}
    assert job.result() is job.result()
    assert (
        job_with(server, job).result(WAIT_S)
        == job_with(server, broadcast).result(WAIT_S)
        == broadcast
    )
    [saved] = job.save(tmp_path / "out", "text")
    assert sorted(saved.read_text().splitlines()) == ["a\t1", "b\t2"]


def test_functions_see_scripts_changes_to_broadcast(server):
    job = job_with(server, {"a": [1]})
    broadcast = job.broadcast(WAIT_S)
    broadcast["a"].append(2)
    assert seen_by_a_job(server, broadcast) == {"a": [1, 2]}


def test_broadcast_reuses_already_fetched_results(server):
    job = job_with(server, {"a": 1})
    assert job.result(WAIT_S) is job.broadcast()


@pytest.mark.long
def test_broadcast_raises_same_errors_as_result(server):
    with pytest.raises(ZeroDivisionError):
        server.startup([1], lambda *_: 1 / 0, reducers.sum).broadcast(WAIT_S)
    as_files = server.startup([1], lambda *pair: [pair], reducers.sum, save_as="text")
    with pytest.raises(JobError, match="can only be saved"):
        as_files.broadcast(WAIT_S)
    as_files.release()
    endless = server.startup([1], lambda *_: hang(), reducers.sum)
    with pytest.raises(JobTimeoutError):
        endless.broadcast(0.01)
    endless.release()


@pytest.mark.long
@pytest.mark.parametrize("name", ["counts", "many"])
def test_released_results_are_reported_as_released(server, name):
    job = job_with(server, RESULTS[name])
    job.wait(WAIT_S)
    job.release()
    with pytest.raises(JobError, match="released"):
        job.broadcast(WAIT_S)


@pytest.mark.parametrize("size", [10, 1 << 20], ids=["sent along", "in a file"])
def test_unpickling_error_names_variable_regardless_of_payload_size(server, size):
    class Broken:
        def __reduce__(self):
            return int, ("no number",)

    text, broken = "a" * size, Broken()
    with pytest.raises(FunctionError, match="the value of the variable 'broken'"):
        server.startup([0], lambda *_: [(text, broken)], max_of).result(WAIT_S)
