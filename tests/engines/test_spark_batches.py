"""The Spark tasks and the heap that a batch of engine calls needs."""

import contextlib
import multiprocessing

import pytest
from changing_engines import WAIT_S, spark_session
from engines_here import need
from waiting import eventually

from map_reduce.engines import EngineCall, Slice
from map_reduce.engines.connect import resolve_engine
from map_reduce.engines.stored_objects import keep


@pytest.mark.engines
@pytest.mark.timeout(600)
def test_spark_shuffles_small_calls_in_one_task_and_stores_output_on_disk():
    def join(argument, inputs):
        return b"".join([argument, *inputs]), b""

    with spark_session("local-cluster[2,1,512]", {"spark.rpc.message.maxSize": "1"}) as session:
        context = session.sparkContext
        engine = resolve_engine(session)
        stored = [
            engine.submit([EngineCall(keep, data)])[0].result(WAIT_S).kept
            for data in (b"abc", b"xyz")
        ]
        slices = [tuple(Slice(kept, n, n + 1) for kept in stored) for n in range(3)]
        # Together, the large arguments exceed Spark's limit for one task.
        for argument in (b"small", bytes(400_000)):
            futures = engine.submit([EngineCall(join, argument, each) for each in slices])
            expected = [argument + data for data in (b"ax", b"by", b"cz")]
            assert [future.result(WAIT_S).told for future in futures] == expected

        tracker = context.statusTracker()
        eventually(lambda: not tracker.getActiveJobsIds())
        [job] = tracker.getJobIdsForGroup("map-reduce-2")
        stages = map(tracker.getStageInfo, tracker.getJobInfo(job).stageIds)
        assert sorted(stage.numTasks for stage in stages) == [1, 1, 1, 3]
        assert {info.memSize() for info in context._jsc.sc().getRDDStorageInfo()} == {0}
        engine.close()


@pytest.mark.engines
@pytest.mark.timeout(600)
def test_closing_frees_output_that_is_still_referenced():
    with spark_session("local[1]", {}) as session:
        engines = [resolve_engine(session) for _ in range(2)]
        futures = [engine.submit([EngineCall(keep, b"abc")])[0] for engine in engines]
        outputs = [future.result(WAIT_S).kept for future in futures]
        engines[0].close()
        assert [*session.sparkContext._jsc.getPersistentRDDs()] == [outputs[1].cached.rows.id()]
    # Closing must also work after the user has stopped the session.
    engines[1].close()


def close_after_killing_java(owned):
    from map_reduce.engines.on_spark import SparkEngine

    outcome = "not closed"
    # Spark's own stop() raises this error at the end of the block.
    with contextlib.suppress(ConnectionError), spark_session("local[1]", {}) as session:
        engine = SparkEngine(session.sparkContext, owned=owned)
        output = engine.submit([EngineCall(keep, b"abc")])[0].result(WAIT_S).kept
        assert output.cached.rows.is_cached
        java = session.sparkContext._gateway.proc
        java.kill()
        java.wait(WAIT_S)
        engine.close()
        outcome = "closed"
    return outcome


@pytest.mark.engines
@pytest.mark.timeout(600)
@pytest.mark.parametrize("owned", [False, True])
def test_spark_engine_closes_after_java_has_died(owned):
    need("pyspark")
    # A session without Java cannot be stopped, so it would break the later tests of this process.
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        assert pool.apply(close_after_killing_java, [owned]) == "closed"
