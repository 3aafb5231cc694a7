"""Call streams store their results in the cache, regardless of how the loop ends."""

import os
import pickle

import pytest
from waiting import eventually, hang, take_time

from map_reduce import Options, ServerInterface
from map_reduce.cache.call_results.reader import CallResultReader
from map_reduce.client.loops.dependencies import BatchDependencies
from map_reduce.client.loops.functions import pickle_code
from map_reduce.client.loops.run import CallItem, LoopRun
from map_reduce.errors import JobCancelledError, MapError
from map_reduce.execution.loops.function import LoopFunction
from map_reduce.job import Job
from map_reduce.messages.call_cache import CallResultKey
from map_reduce.messages.calls import CallLimits
from map_reduce.messages.identifiers import digest_of
from map_reduce.plan.labels import StepLabel
from map_reduce.testing import ChaosCluster

pytestmark = pytest.mark.long


class CachedRun:
    """A loop over ``count`` numbers that skips the initial cache lookup of ``server.map``."""

    def __init__(self, server, function, count, concurrency):
        self.session, self.key, self.results = server._session, os.urandom(16).hex(), {}
        self.digests = [digest_of(b"%d" % number) for number in range(count)]
        loop = LoopFunction(function, StepLabel(1, "step 1, map"))
        job = Job(loop, loop, None, "map", Options(timeout_s=600))
        code, _ = pickle_code(self.session, job, function)
        self.run = LoopRun(self.session, job, limits=CallLimits(concurrency, cache_key=self.key))
        calls = [CallItem(number, number, digest) for number, digest in enumerate(self.digests)]
        self.run.add_calls(calls, BatchDependencies(code))

    def receive(self, count):
        while len(self.results) < count:
            for outcomes in self.run.receive(1.0):
                self.results.update(enumerate(self.run.unpickle(outcomes), outcomes.first))

    def find_stored(self):
        reader = CallResultReader(self.session.cache, self.key)
        found = [reader.find([CallResultKey(digest, b"")])[0] for digest in self.digests]
        reader.close()
        return {number: pickle.loads(one.pickled) for number, one in enumerate(found) if one}


@pytest.fixture
def single():
    with ServerInterface(slots=1, quiet=True) as server:
        yield server


def test_finished_loop_has_cached_all_yielded_results(server):
    loop = CachedRun(server, lambda n: os.urandom(200_000 if n == 7 else 9), 300, 8)
    loop.receive(300)
    loop.run.finish()
    assert loop.find_stored() == loop.results


@pytest.mark.parametrize("ending", ["left", "open", "sigterm"])
def test_results_are_cached_while_another_call_hangs(single, ending):
    loop = CachedRun(single, lambda n: os.urandom(9) if n else hang(), 20, 4)
    loop.receive(19)
    if ending == "left":
        loop.run.close()
    elif ending == "sigterm":
        loop.session.stop_calls()
    else:
        eventually(lambda: len(loop.find_stored()) == 19)
    assert loop.find_stored() == loop.results


@pytest.mark.real_time("calls in flight get two seconds")
def test_result_of_call_that_finishes_soon_after_an_error_is_cached(single):
    def work(number):
        if number == 0:
            raise KeyError(number)
        return hang() if number == 2 else take_time(0.5)

    loop = CachedRun(single, work, 9, 3)
    with pytest.raises(MapError):
        loop.receive(9)
    assert loop.find_stored() == {1: None}


def test_worker_crash_repeats_only_the_in_flight_call(single, tmp_path):
    def work(number):
        with open(tmp_path / str(number), "a") as file:
            file.write("x")
            is_first = file.tell() == 1
        if number % 300 == 299 and is_first:
            os._exit(1)
        return os.urandom(9)

    loop = CachedRun(single, work, 600, 0)
    loop.receive(600)
    loop.run.finish()
    assert {path.name for path in tmp_path.glob("[0-9]*") if path.read_text() != "x"} == {
        "299",
        "599",
    }
    assert loop.find_stored() == loop.results


@pytest.mark.slow
def test_ring_caches_results_of_finished_closed_and_cancelled_loops():
    with ChaosCluster(3) as ring, ring.server() as server, ring.server() as other:
        done = CachedRun(server, lambda n: os.urandom(200_000 if n == 7 else 9), 300, 8)
        done.receive(300)
        done.run.finish()
        assert done.find_stored() == done.results
        for is_cancelled in (False, True):
            loop = CachedRun(server, lambda n: os.urandom(9) if n else hang(), 20, 8)
            loop.receive(19)
            if is_cancelled:
                other.attach(loop.run.id).cancel()
                with pytest.raises(JobCancelledError):
                    loop.receive(20)
            loop.run.close()
            assert loop.find_stored() == loop.results
