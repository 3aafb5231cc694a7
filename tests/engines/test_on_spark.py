"""The Spark engine's batches, with a fake Spark whose RDDs are lists of partitions."""

import random
from itertools import chain
from types import SimpleNamespace
from unittest import mock

import pytest
from manual_engine import ManualThreads, concatenate, load_with_stubs

from map_reduce.engines import EngineCall, Slice
from map_reduce.engines.stored_objects import keep
from map_reduce.errors import ClusterError
from map_reduce.messages.local_files import SMALL_BYTES_MAX

LIMIT_BYTES = 8


class Rows:
    is_cached = is_checkpoint = False

    def __init__(self, partitions):
        self.partitions = [list(partition) for partition in partitions]

    def map(self, function):
        return Rows(map(function, own) for own in self.partitions)

    def flatMap(self, function):
        return Rows(chain(*map(function, own)) for own in self.partitions)

    def mapPartitionsWithIndex(self, function):
        return Rows(function(*pair) for pair in enumerate(self.partitions))

    def partitionBy(self, count, key):
        pairs = [*chain(*self.partitions)]
        random.Random(0).shuffle(pairs)
        return Rows([pair for pair in pairs if key(pair[0]) % count == n] for n in range(count))

    def collect(self):
        rows = [*chain(*self.partitions)]
        assert sum(len(row[2]) for row in rows if isinstance(row[2], bytes)) <= LIMIT_BYTES
        return rows

    def persist(self, level):
        self.is_cached, self.level = True, level
        return self

    def unpersist(self):
        self.is_cached = False

    def localCheckpoint(self):
        self.is_checkpoint = True


def make_context(settings=()):
    context = mock.Mock(getConf=lambda: dict(settings))
    context._jvm.org.apache.spark.network.util.JavaUtils.byteStringAsBytes = lambda text: (
        1 << 30 if text == "1g" else int(text)
    )
    context._jsc.sc().isLocal.return_value = False
    context._jsc.sc().maxNumConcurrentTasks.return_value = 3
    context.parallelize = lambda items, count: Rows(items[n::count] for n in range(count))
    context.union = lambda rdds: Rows(map(chain, *(one.partitions for one in rdds)))
    context.runJob = lambda rows, function, numbers: function(rows.partitions[numbers[0]])
    return context


@pytest.fixture(scope="module")
def on_spark():
    protocol = SimpleNamespace(Py4JError=NotImplementedError)
    stubs = {"py4j.protocol": protocol, "pyspark": None, "pyspark.sql": None}
    return load_with_stubs("on_spark", stubs)


@pytest.fixture
def engine(on_spark, monkeypatch):
    monkeypatch.setattr(on_spark, "threading", threads := ManualThreads())
    engine = on_spark.SparkEngine(make_context())
    engine.argument_bytes_max = engine.result_bytes_max = LIMIT_BYTES
    engine.threads = threads
    return engine


def run(engine, *calls):
    futures = engine.submit(calls)
    while engine.threads.started:
        engine.threads.started.pop()()
    return futures


def test_random_calls_get_their_arguments_slices_and_replies(engine):
    rng, stored = random.Random(0), []
    for _ in range(25):
        calls, replies = [], []
        for _ in range(rng.randint(1, 4)):
            read = [
                (*rng.choice(stored), rng.randrange(3), rng.randrange(3, 30))
                for _ in range(rng.randrange(4) if stored else 0)
            ]
            slices = tuple(Slice(kept, first, last) for kept, _, first, last in read)
            argument = rng.randbytes(rng.choice([0, 7, 8, 9, 25]))
            calls.append(
                EngineCall(concatenate, argument, slices, is_replicated=rng.random() < 0.3)
            )
            replies.append(b"|".join(data[first:last] for _, data, first, last in read))
        for call, reply, future in zip(calls, replies, run(engine, *calls), strict=True):
            returned = future.result(0)
            assert (returned.told, returned.kept.cached.rows.is_checkpoint) == (
                reply,
                call.is_replicated,
            )
            stored.append((returned.kept, call.argument))


def test_failed_call_does_not_affect_its_batch_but_a_failed_job_does(engine):
    calls = EngineCall(concatenate, b"fail"), EngineCall(concatenate, b"0123456789")
    failed, succeeded = run(engine, *calls)
    assert "failed on purpose" in str(failed.exception(0))
    engine.context.runJob = lambda *args: [b"other"]
    reader = EngineCall(concatenate, b"", (Slice(succeeded.result(0).kept, 0, 10),))
    assert [type(one.exception(0)) for one in run(engine, reader, reader)] == [ClusterError] * 2


def test_only_large_uploads_to_a_cluster_are_checkpointed(engine, on_spark):
    engine.argument_bytes_max = 1 << 20
    for function, extra, is_local in [
        (keep, 1, 0),
        (keep, 0, 0),
        (keep, 1, 1),
        (concatenate, 1, 0),
    ]:
        engine.context._jsc.sc().isLocal.return_value = is_local
        [future] = run(engine, EngineCall(function, bytes(SMALL_BYTES_MAX + extra)))
        rows, levels = future.result(0).kept.cached.rows, on_spark.StorageLevel
        assert rows.is_checkpoint == ((function, extra, is_local) == (keep, 1, 0))
        assert rows.level is (levels.DISK_ONLY_2 if rows.is_checkpoint else levels.DISK_ONLY)


def test_job_is_cancelled_only_with_its_last_call(engine):
    call = EngineCall(concatenate, b"")
    run(engine, call)
    assert engine.context.setJobGroup.call_args.args[0] == "map-reduce-0"
    for count, future in enumerate(engine.submit([call, call])):
        future.cancel()
        assert engine.context.cancelJobGroup.call_args_list == [mock.call("map-reduce-1")] * count


def test_output_is_unpersisted_when_released_or_closed(engine):
    kept = [run(engine, EngineCall(concatenate, b""))[0].result(0).kept for _ in range(2)]
    rows = [one.cached.rows for one in kept]
    del kept[0]
    assert ([one.is_cached for one in rows], engine.persisted) == ([False, True], {rows[1]})
    engine.close()
    assert (rows[1].is_cached, engine.context.stop.called) == (False, False)


def test_limits_stay_below_sparks_settings(on_spark):
    most = on_spark.RESULT_BYTES_MAX
    for allowed, result_bytes_max in [("100", 50), ("0", most), ("1g", most)]:
        settings = {"spark.driver.maxResultSize": allowed, "spark.rpc.message.maxSize": "4"}
        engine = on_spark.SparkEngine(make_context(settings))
        assert (engine.argument_bytes_max, engine.result_bytes_max) == (1 << 20, result_bytes_max)
    for slots, factor in [(3, 3), (0, 1)]:
        engine.context._jsc.sc().maxNumConcurrentTasks.return_value = slots
        assert (engine.slots, engine.at_once) == (slots, factor * on_spark.QUEUED_CALLS_PER_SLOT)


def test_engine_is_busy_if_other_jobs_fill_all_slots(engine):
    engine.threads.enumerate = lambda: [SimpleNamespace(name="own")]
    tracker = engine.context.statusTracker()
    tracker.getJobIdsForGroup = {"own": [7]}.get
    tracker.getJobInfo = {7: SimpleNamespace(stageIds=[5])}.get
    tracker.getStageInfo = lambda stage: SimpleNamespace(numActiveTasks=stage)
    for stages, is_busy in [([5, 2], False), ([5, 2, 1], True)]:
        tracker.getActiveStageIds.return_value = stages
        assert engine.is_busy() == is_busy


def test_address_selects_master_and_only_a_new_session_is_stopped(on_spark, monkeypatch):
    monkeypatch.setattr(on_spark, "os", SimpleNamespace(environ={}))
    masters = {
        "host:1": "spark://host:1",
        "local[2]": "local[2]",
        "k8s://h:1": "k8s://h:1",
        "": None,
    }
    for address, master in masters.items():
        builder, context = mock.Mock(), make_context()
        builder.config.return_value = builder.master.return_value = builder
        builder.getOrCreate().sparkContext = context
        on_spark.SparkSession.builder.appName.return_value = builder
        on_spark.SparkContext._active_spark_context = None if address else context
        on_spark.SparkEngine.at(address).close()
        assert builder.master.call_args == (master and mock.call(master))
        assert (context.stop.called, builder.config.called) == (bool(address), "local" in address)
