"""Attempts pass from the pool through a manual engine to the host, whose workers are fake."""

import gc
import itertools
import weakref
from collections import deque
from concurrent.futures import CancelledError
from queue import Empty
from types import SimpleNamespace
from unittest import mock

import msgspec
import pytest
from manual_engine import (
    JOB,
    NODE,
    Clock,
    ManualEngine,
    ManualExecutor,
    ManualThreads,
    Stored,
    make_order,
)

from map_reduce.engines import Returned, host, input_cache, pool, stage_parts, worker_retries
from map_reduce.engines.size import EngineSize
from map_reduce.errors import BlockMissingError, Refused
from map_reduce.messages import (
    BlockRef,
    Counts,
    Failed,
    Failure,
    FileVisibility,
    Functions,
    MapOutput,
    MapWork,
    OutputPart,
    ReduceOutput,
    ReduceWork,
    SampleWork,
    Source,
    WrittenLine,
    names,
)
from map_reduce.messages.local_files import (
    BAD_RECORDS_FILE,
    SPOOL_FILE,
    LocalGap,
    LocalInput,
    LocalSource,
)
from map_reduce.messages.splits import BlockItems, BlockText, InlineItems, TextFormat
from map_reduce.messages.tally import Skipping
from map_reduce.messages.work import KeptOutput, SideInput
from map_reduce.util.scratch import PREFIX
from map_reduce.workers.interface import Assignment

pytestmark = pytest.mark.posix

OTHER_JOB = "2" * 64
MAP = MapWork(InlineItems(b"", 1, 0, False), 1)
MAPPED = MapOutput("", (2, 0, 3), Counts()), b"abcde"
LOCAL_FAILURE = Failed(Failure("OSError", "no disk"), retry=True, is_local=True)


def ref(name):
    return BlockRef(name, 5, bytes(16))


PART = OutputPart(1, b"", ref("unnamed"))
STAGE_MAPPED = MapOutput("", (), Counts(), kept=KeptOutput(PART))
REDUCED = ReduceOutput(PART, Counts())


class Events(deque):
    """The pool's event queue. If the pool would wait for an event, its loop returns instead."""

    put = deque.append

    def get(self, timeout):
        if self:
            return self.popleft()
        if timeout is None:
            return None
        raise Empty


class Replicating(ManualEngine):
    def replicate(self, kept):
        if not kept.copies:
            raise BlockMissingError("no worker has the part")
        return Stored(kept.data, copies=2)


class Cluster:
    """A pool, its engine and a host. ``seen`` has the inputs of each attempt that has run."""

    def __init__(self, folder, patch, engine):
        self.folder, self.engine = folder, engine
        self.clock, self.copies = Clock(), ManualExecutor()
        self.threads, self.searches, self.host_threads = (ManualThreads() for _ in range(3))
        self.seen, self.outcomes, self.opened, self.slots = [], {}, [], []
        self.stored, self.calls, self.numbers = [], [], itertools.count()
        self.site, self.errors = "a", []
        self.work = lambda task: MAPPED
        self.run_call, engine.run = engine.run, self.run_on_engine
        for module in (pool, host, worker_retries):
            patch(module, "time", self.clock)
        patch(pool, "threading", self.threads)
        patch(pool, "SimpleQueue", Events)
        patch(pool, "remove_abandoned", lambda: None)
        patch(worker_retries, "threading", self.searches)
        patch(stage_parts, "ThreadPoolExecutor", lambda *args: self.copies)
        patch(EngineSize, "follow", lambda _, changed: setattr(self, "resize", changed))
        patch(input_cache, "FILE_BYTES_MIN", 10)
        patch(host, "threading", self.host_threads)
        patch(host, "HOST", host.AttemptHost())
        patch(host, "site", lambda: self.site)
        patch(host, "start_workers_early", lambda name, cluster, *args, **options: cluster)
        patch(host, "open_pool", self.open_workers)
        self.pool = pool.EnginePool(engine, hash_seed=7, scratch=self.make_folder("script"))
        self.pool.watch_size(self.slots.append)

    def make_folder(self, name):
        (folder := self.folder / (PREFIX + "worker") / name).mkdir(parents=True, exist_ok=True)
        return folder

    def file(self, name, data):
        (self.folder / name).write_bytes(data)
        return self.folder / name

    def open_workers(self, cluster, config, sees_jobs_end):
        stopped, closed = [], []
        workers = SimpleNamespace(
            pool=SimpleNamespace(submit=self.run_on_worker, stop=lambda *id: stopped.append(id)),
            scratch=SimpleNamespace(folder=self.make_folder),
            close=lambda: closed.append(True),
            settings=(cluster.hash_seed, config.slots),
            stopped=stopped,
            closed=closed,
        )
        self.opened.append(workers)
        return workers

    def run_on_engine(self, call):
        if call.function is host.attempt:
            hosted = msgspec.msgpack.decode(call.argument, type=host.HostedAttempt)
            self.calls.append((hosted, call.is_replicated))
        if self.errors and (error := self.errors.pop(0)):
            raise error
        returned = self.run_call(call)
        if returned.kept.data:
            self.stored.append(weakref.ref(returned.kept))
        return returned

    def run_on_worker(self, task):
        local = task.local
        self.seen.append(
            SimpleNamespace(
                order=task.order,
                functions=local.functions and local.functions.read_bytes(),
                split=local.split and local.split.read_bytes(),
                sides=[path.read_bytes() for path in local.side_inputs],
                arrays=[path.read_bytes() for path in local.arrays],
                sources=[
                    path.read_bytes()[at:][: size or None] for path, at, size in local.sources
                ],
            )
        )
        if result := self.work(task):
            task.ended(*result)

    def submit(self, work=MAP, local=None, **fields):
        def ended(outcome, output):
            assert task not in self.outcomes
            self.outcomes[task] = outcome, output and output.read_bytes()

        order = make_order(work, next(self.numbers), **fields)
        self.pool.submit(task := Assignment(order, local or LocalInput(), ended))
        return task

    def process_events(self):
        self.threads.started[0]()

    def settle(self):
        for _ in range(100):
            self.process_events()
            if self.searches.started:
                self.engine.is_eager = True
                self.searches.started.pop()()
                self.engine.is_eager = False
            elif not (self.engine.executor.run() or self.copies.run()):
                return
        raise AssertionError("the pool does not become idle")

    def run(self, *args, **fields):
        task = self.submit(*args, **fields)
        self.settle()
        return self.outcomes[task][0]

    def count(self, function):
        return sum(batch.count(function) for batch in self.engine.batches)

    def list_stored(self):
        gc.collect(0)
        return [kept.data for reference in self.stored if (kept := reference())]

    def with_functions(self, data=b"code"):
        return {
            "functions": Functions(b"", ref(f"{JOB}/functions"), b"digest"),
            "local": LocalInput(self.file("functions", data)),
        }


@pytest.fixture
def cluster(tmp_path, monkeypatch, caplog):
    yield Cluster(tmp_path, monkeypatch.setattr, Replicating())
    assert not [record for record in caplog.get_records("call") if record.levelname == "ERROR"]


def reduce_of(*sources):
    return ReduceWork.of(0, 1, 3, [Source(NODE, *source) for source in sources])


class TestQueue:
    def test_attempts_are_sent_in_one_batch_and_reported_once(self, cluster):
        tasks = [cluster.submit() for _ in range(3)]
        tasks[2].is_check = True
        assert [one.attempt for one in cluster.pool.running()] == [
            t.order.attempt for t in tasks[:2]
        ]
        assert (cluster.pool.busy(), len({task.number for task in tasks})) == (3, 3)
        cluster.settle()
        assert (cluster.engine.batches, cluster.pool.busy()) == ([["attempt"] * 3], 0)
        for task in tasks:
            assert cluster.outcomes[task][0].name == names.map_output(task.order.attempt)
        assert not any(cluster.make_folder("fetched").iterdir())

    def test_steady_events_delay_a_batch_only_for_a_limited_time(self, cluster):
        cluster.clock.monotonic = lambda: cluster.clock.sleep(step_s) or cluster.clock.now_s
        step_s = 0.4 * pool.BATCH_PAUSES_MAX * pool.BATCH_PAUSE_S
        for _ in range(7):
            cluster.submit()
        cluster.process_events()
        assert [*map(len, cluster.engine.batches)] == [3, 3, 1]

    @pytest.mark.parametrize("steps", range(3), ids=["queued", "sent", "finished"])
    def test_stop_cancels_only_matching_attempts(self, cluster, steps):
        output = cluster.run()
        stopped, other = cluster.submit(), cluster.submit()
        for step in [cluster.process_events, cluster.engine.executor.run][:steps]:
            step()
        cluster.pool.stop(JOB, "map", stopped.order.attempt.task)
        cluster.settle()
        assert (stopped in cluster.outcomes, other in cluster.outcomes) == (False, True)
        assert (len(cluster.seen), len(cluster.list_stored())) == (2 + (steps == 2), 2)
        assert cluster.count("attempt") == 2 + (steps > 0)
        assert not isinstance(cluster.run(reduce_of((output.name, 0, 2))), Failed)

    def test_data_is_released_by_job_and_by_prefix(self, cluster):
        for job, data in [(JOB, b"11111"), (OTHER_JOB, b"22222"), ("3" * 64, b"33333")]:
            cluster.work = lambda task, data=data: (MAPPED[0], data)
            cluster.run(job=job)
        cluster.pool.stop(JOB)
        cluster.settle()
        assert cluster.list_stored() == [b"22222", b"33333"]
        cluster.pool.forget_outputs([f"{JOB}/map/", f"{OTHER_JOB}/map/"])
        cluster.settle()
        assert cluster.list_stored() == [b"33333"]

    def test_close_cancels_attempts_and_releases_everything(self, cluster):
        cluster.run()
        cluster.submit()
        cluster.process_events()
        cluster.pool.close()
        assert cluster.engine.executor.queued[0][0].cancelled()
        cluster.settle()
        assert (len(cluster.seen), len(cluster.outcomes), cluster.pool.busy()) == (1, 1, 0)
        assert (cluster.engine.is_closed, cluster.opened[0].closed) == (True, [True])
        assert cluster.list_stored() == []
        with pytest.raises(Refused):
            cluster.submit()

    def test_result_files_and_printed_lines_are_delivered(self, cluster):
        line = WrittenLine("map", 0, 0, 0, 0, 0.0, "hello", True)

        def work(task):
            for name in (BAD_RECORDS_FILE, "cache-entry", SPOOL_FILE):
                task.made_entry(name, cluster.file(name, name.encode()))
            task.wrote([line])
            return REDUCED, cluster.file("result", b"large")

        cluster.work, entries, lines = work, {}, []
        task = cluster.submit()
        task.made_entry = lambda name, path: entries.update({name: path.read_text()})
        task.wrote = lines.extend
        cluster.settle()
        assert (cluster.outcomes[task], lines) == ((REDUCED, b"large"), [line])
        assert entries == {name: name for name in (BAD_RECORDS_FILE, SPOOL_FILE)}
        assert not any(path.is_file() for path in cluster.folder.iterdir())


class TestFailures:
    def test_each_attempt_has_its_own_limit_of_resubmissions(self, cluster):
        for _ in range(2):
            cluster.errors = [ConnectionError("gone")] * pool.RESENDS_MAX
            assert isinstance(cluster.run(), MapOutput)
        cluster.errors = [ImportError("No module named 'map_reduce'")] * (pool.RESENDS_MAX + 1)
        failed = cluster.run()
        assert failed.retry
        assert "install map-reduce" in failed.failure.message

    def test_attempt_is_resubmitted_if_engine_rejects_or_cancels_it(self, cluster):
        task = cluster.submit()
        cluster.process_events()
        cluster.engine.executor.queued[0][0].cancel()
        rejections, submit = [ConnectionError("gone")], cluster.engine.submit

        def reject_once(calls):
            if rejections:
                raise rejections.pop()
            return submit(calls)

        cluster.engine.submit = reject_once
        cluster.settle()
        assert isinstance(cluster.outcomes[task][0], MapOutput)

    def test_reduce_reads_its_partitions_and_reports_only_lost_or_changed_sources(self, cluster):
        first, second, third = (cluster.run().name for _ in range(3))
        work = reduce_of((first, 2, 3), (second, 0, 2), (third, 0, 5))
        cluster.work = lambda task: (REDUCED, None)
        task = cluster.submit(work, **cluster.with_functions())
        cluster.settle()
        assert cluster.outcomes[task] == (REDUCED, None)
        assert cluster.seen[-1].sources == [b"cde", b"ab", b"abcde"]
        cluster.stored[0]().data = b"abcdX"
        assert cluster.run(work).lost_sources == work.sources[:1]
        cluster.stored[1]().copies = 0
        failed = cluster.run(work)
        assert (failed.lost_sources, failed.retry) == (work.sources[1:2], True)
        # There was one upload, and one probe for each source.
        assert cluster.count("keep") == 4

    def test_local_failure_is_retried_only_on_other_sites(self, cluster):
        cluster.work = lambda task: (LOCAL_FAILURE, None) if cluster.site == "a" else MAPPED
        shared = cluster.with_functions(b"large functions")
        assert cluster.run(skipping=Skipping(keeps_output=True), **shared) == LOCAL_FAILURE
        assert [one.order.skipping for one in cluster.seen] == [Skipping(has_other_nodes=True)]
        cluster.clock.sleep(1)
        cluster.resize()
        task = cluster.submit(**shared)
        cluster.process_events()
        cluster.engine.executor.run()
        cluster.site = "b"
        cluster.settle()
        assert isinstance(cluster.outcomes[task][0], MapOutput)
        assert (cluster.calls[-1][0].tried, cluster.calls[-1][0].omitted) == (("a",), ())

    def test_site_that_has_run_an_attempt_is_tried_even_if_the_poll_misses_it(self, cluster):
        cluster.site = "b"
        cluster.run()
        cluster.site = "a"
        cluster.work = lambda task: (LOCAL_FAILURE, None) if cluster.site == "a" else MAPPED
        # The declined copy holds its slot, so the next copy goes to the other site.
        cluster.clock.sleep = lambda _: cluster.calls[-1][0].tried and setattr(cluster, "site", "b")
        assert isinstance(cluster.run(), MapOutput)

    def test_attempt_fails_if_its_inputs_cannot_be_probed(self, cluster):
        task = cluster.submit(reduce_of((cluster.run().name, 0, 2)))
        cluster.engine.submit = mock.Mock(side_effect=ConnectionError("engine is gone"))
        cluster.settle()
        assert "engine is gone" in cluster.outcomes[task][0].failure.message

    def test_failure_that_is_not_local_is_reported_without_a_search(self, cluster):
        failed = Failed(Failure("ValueError", "bug"), retry=False)
        cluster.work = lambda task: (failed, b"partial output")
        assert cluster.run(is_intermediate=True) == failed
        assert (cluster.engine.batches, cluster.list_stored()) == ([["attempt"]], [])


class TestInputs:
    def test_each_input_arrives_in_its_role(self, cluster, monkeypatch):
        monkeypatch.setattr(input_cache, "locate_buffers", lambda data: [(4, 16)])
        fields = cluster.with_functions(b"codea long array")
        fields["local"] = fields["local"]._replace(
            split=cluster.file("split", b"items"),
            side_inputs=(cluster.file("1", b"small"), cluster.file("2", b"large side input")),
        )
        cluster.work = lambda task: (REDUCED, None)
        sides = SideInput(1, ref("end")), SideInput(2, ref("end"))
        work = MapWork(BlockItems(ref(f"{JOB}/input/0"), 1, 0, False), 1)
        for _ in range(3):
            cluster.run(work, side_inputs=sides, **fields)
            seen = cluster.seen[-1]
            assert (seen.functions, seen.arrays, seen.split) == (
                b"code",
                [b"a long array"],
                b"items",
            )
            assert (seen.sides, seen.sources) == ([b"small", b"large side input"], [])
        cluster.pool.forget_outputs(names.stage_prefixes(JOB, [], [2]))
        cluster.settle()
        assert cluster.list_stored() == [b"code", b"a long array", b"small"]

    def test_sampled_splits_arrive_in_separate_files(self, cluster):
        sources = tuple(LocalSource(cluster.file(name, name.encode()), 0, 0) for name in "xy")
        cluster.run(SampleWork((), 1), LocalInput(sources=sources))
        assert cluster.seen[0].sources == [b"x", b"y"]

    def test_upload_is_shared_and_repeated_only_if_it_fails_or_is_lost(self, cluster):
        shared = cluster.with_functions()
        cluster.errors = [ConnectionError("gone")]
        tasks = [cluster.submit(**shared) for _ in range(3)]
        cluster.pool.stop(JOB, "map", tasks[0].order.attempt.task)
        cluster.settle()
        assert cluster.engine.batches == [["keep"], ["keep"], ["attempt"] * 2]
        cluster.errors = [ConnectionError("gone")]
        cluster.run(**shared)
        assert cluster.list_stored().count(b"code") == 1
        cluster.stored[0]().copies = 0
        assert isinstance(cluster.run(**shared), MapOutput)
        assert [one.functions for one in cluster.seen] == [b"code"] * 4

    def test_upload_that_finishes_after_its_job_is_released(self, cluster):
        cluster.submit(**cluster.with_functions())
        cluster.process_events()
        cluster.pool.stop(JOB)
        cluster.settle()
        assert (len(cluster.stored), cluster.list_stored()) == (1, [])

    def test_split_is_uploaded_only_if_several_tasks_can_read_it(self, cluster):
        local = LocalInput(split=cluster.file("split", b"items"))
        for owner, first, uploads in [(JOB, 0, 0), (JOB, 1, 1), (JOB, 2, 1), (OTHER_JOB, 0, 2)]:
            split = BlockItems(ref(f"{owner}/data/0"), 3, 0, False)
            cluster.run(MapWork(split, 1, first=first), local)
            assert (cluster.seen[-1].split, cluster.count("keep")) == (b"items", uploads)

    def test_large_file_is_sent_once_per_slot_and_again_after_a_miss(self, cluster):
        shared = cluster.with_functions(b"large functions")
        for number in range(5):
            if number == 3:
                next(cluster.make_folder(input_cache.FOLDER).iterdir()).unlink()
            cluster.run(**shared)
        assert [len(hosted.omitted) for hosted, _ in cluster.calls] == [0, 0, 1, 1, 0, 1]
        assert [one.functions for one in cluster.seen] == [b"large functions"] * 5

    def test_attempt_gets_all_files_after_repeated_misses(self, cluster, monkeypatch):
        monkeypatch.setattr(input_cache, "link", lambda *args: False)
        shared = cluster.with_functions(b"large functions")
        cluster.pool.size.slots = 9
        for _ in range(9):
            cluster.run(**shared)
        cluster.pool.size.slots = 1
        cluster.run(**shared)
        omitted = [len(hosted.omitted) for hosted, _ in cluster.calls[9:]]
        assert omitted == [1] * pool.MISSES_MAX + [0]

    @staticmethod
    def sees(cluster, replies):
        """Return the pool's verdict on files, given the reply of each slot."""
        cluster.pool.size.slots = len(replies)
        encoded = [Returned(msgspec.msgpack.encode(reply), None) for reply in replies]
        with mock.patch.multiple(cluster.engine, is_eager=True, run=mock.Mock(side_effect=encoded)):
            return cluster.pool.sees([])

    def test_worker_that_sees_the_least_decides_visibility(self, cluster):
        unseen, remote, seen = (
            FileVisibility(False),
            FileVisibility(False, True),
            FileVisibility(True),
        )
        assert self.sees(cluster, [seen] * 16 + [unseen]) == seen
        assert self.sees(cluster, [seen] * 15 + [unseen]) == unseen
        assert self.sees(cluster, [seen, remote, seen]) == remote
        assert self.sees(cluster, [remote, unseen, seen]) == unseen
        assert self.sees(cluster, [seen, "invalid"]) == unseen

    @pytest.mark.parametrize("change", ["edit", "delete"])
    def test_split_is_read_from_network_disk_until_it_differs(self, cluster, change):
        self.sees(cluster, [FileVisibility(False, True)])
        path = cluster.file("input.txt", b"..text\n..")
        work = MapWork(BlockText(ref(f"{JOB}/input/0"), str(path), 2, 0, TextFormat()), 1)
        local = LocalInput(split=cluster.file("split", b"text\n"))
        cluster.run(work, local)
        path.write_bytes(b"..edit\n..") if change == "edit" else path.unlink()
        cluster.run(work, local)
        cluster.run(work, local)
        assert [len(hosted.passed) for hosted, _ in cluster.calls] == [0, 0, 1, 1]
        assert [one.split for one in cluster.seen] == [b"text\n"] * 3


class TestStageParts:
    @staticmethod
    def make_part(cluster, data):
        cluster.work = lambda task: (STAGE_MAPPED, data)
        name = cluster.run(is_intermediate=True).kept.part.ref.name
        cluster.work = lambda task: (REDUCED, None)
        return name

    @staticmethod
    def read_parts(cluster, *gaps):
        path = cluster.file("split", b"[-]")
        work = MapWork(BlockItems(ref(f"{JOB}/input/0"), 1, 0, False), 1)
        return cluster.run(
            work, LocalInput(split=path, gaps=tuple(LocalGap(path, *g) for g in gaps))
        )

    @staticmethod
    def watch_replicas(cluster):
        replicas, replicate = [], cluster.engine.replicate
        cluster.engine.replicate = lambda kept: replicas.append(replicate(kept)) or replicas[-1]
        return replicas

    def test_attempt_is_reported_only_after_its_part_is_replicated(self, cluster):
        cluster.work = lambda task: (REDUCED, b"part")
        task = cluster.submit(is_intermediate=True)
        cluster.process_events()
        cluster.engine.executor.run()
        cluster.process_events()
        assert not cluster.outcomes
        cluster.settle()
        outcome, output = cluster.outcomes[task]
        assert (outcome.part.ref.name, output) == (names.result(task.order.attempt), None)
        assert cluster.pool.has(outcome.part.ref.name)
        cluster.work = lambda task: MAPPED
        assert not cluster.pool.has(cluster.run(MapWork(MAP.split, 2), is_intermediate=True).name)
        cluster.run()
        assert [is_replicated for _, is_replicated in cluster.calls] == [True, False, False]

    def test_engine_without_replication_returns_parts_to_the_script(self, tmp_path, monkeypatch):
        cluster = Cluster(tmp_path, monkeypatch.setattr, ManualEngine())
        cluster.work = lambda task: (REDUCED, b"part")
        cluster.run(is_intermediate=True)
        assert [*cluster.outcomes.values()] == [(REDUCED, b"part")]

    def test_replicas_fill_gaps_after_originals_are_released(self, cluster):
        first, second = (self.make_part(cluster, data) for data in (b"one", b"two"))
        assert cluster.list_stored() == []
        assert self.read_parts(cluster, (1, first), (2, second)) == REDUCED
        assert cluster.seen[-1].split == b"[one-two]"

    def test_parts_are_replicated_again_when_workers_change(self, cluster):
        cluster.run()
        self.make_part(cluster, b"one")
        replicas = self.watch_replicas(cluster)
        cluster.pool.size.at_once = 5
        # A replication that has not started yet covers both changes.
        cluster.resize()
        cluster.resize()
        cluster.settle()
        assert [replica.data for replica in replicas] == [b"one"]
        assert (cluster.slots, cluster.pool.slots) == ([2, 5, 5], 5)

    @pytest.mark.parametrize(
        ("fault", "calls"), [("lost", 1), ("changed", 1), ("unreadable", pool.RESENDS_MAX + 1)]
    )
    def test_unusable_part_restarts_the_job(self, cluster, fault, calls):
        replicas = self.watch_replicas(cluster)
        name = self.make_part(cluster, b"one")
        if fault == "unreadable":
            cluster.errors = [ConnectionError("gone")] * calls
        else:
            vars(replicas[0]).update({"copies": 0} if fault == "lost" else {"data": b"two"})
        failed = self.read_parts(cluster, (1, name))
        assert (failed.failure.kind, failed.retry) == ("BlockMissingError", False)
        assert len(cluster.calls) == 1 + calls

    def test_replication_is_retried_and_a_part_lost_before_it_is_recomputed(self, cluster):
        errors = [ConnectionError("gone")] * (stage_parts.REPLICATIONS_MAX - 1)
        results = [BlockMissingError("lost"), *errors, Stored(b"one", copies=2)]
        cluster.engine.replicate = mock.Mock(side_effect=results)
        assert cluster.pool.has(self.make_part(cluster, b"one"))
        assert (len(cluster.seen), cluster.engine.replicate.call_count) == (2, len(results))


class TestHost:
    @staticmethod
    def run(hash_seed=7, slots=1, **fields):
        hosted = host.HostedAttempt(make_order(MAP), hash_seed, slots=slots, **fields)
        return host.attempt(msgspec.msgpack.encode(hosted), [])

    def test_site_declines_only_if_it_has_tried_the_attempt(self, cluster):
        assert self.run(tried=("b", "a")) == (b"", b"")
        assert self.run(tried=("b",))[1] == MAPPED[1]

    def test_workers_are_shared_by_hash_seed_and_slots_and_obey_the_limit(
        self, cluster, monkeypatch
    ):
        for hash_seed, slots in [(1, 900), (1, 900), (2, 900), (1, 9000)]:
            self.run(hash_seed, slots)
        monkeypatch.setenv("MR_SLOTS", "3")
        self.run(3, 900)
        settings = [workers.settings for workers in cluster.opened]
        assert settings == [(1, 900), (2, 900), (1, host.SLOTS_MAX), (3, 3)]
        assert len(cluster.host_threads.started) == 1

    def test_stop_cancels_only_its_attempt_and_leave_spares_busy_workers(self, cluster):
        def work(task, attempt):
            host.HOST.leave()
            host.stop(attempt)
            return None if attempt == task.order.attempt else MAPPED

        cluster.work = lambda task: work(task, make_order(MAP, 1).attempt)
        assert self.run()[1] == MAPPED[1]
        cluster.work = lambda task: work(task, task.order.attempt)
        with pytest.raises(CancelledError):
            self.run()
        [workers] = cluster.opened
        assert workers.stopped == [msgspec.structs.astuple(make_order(MAP).attempt)]
        assert not workers.closed
        host.HOST.leave()
        assert workers.closed

    def test_workers_exit_when_idle_since_the_last_attempt_finished(self, cluster):
        def wait(timeout_s):
            assert cluster.clock.now_s < 9999
            cluster.clock.sleep(timeout_s)

        cluster.host_threads.Condition = lambda: mock.MagicMock(wait=wait)
        host.HOST.reset_state()
        cluster.work = lambda task: cluster.clock.sleep(100) or MAPPED
        self.run()
        finished_s = cluster.clock.now_s
        cluster.host_threads.started.pop()()
        assert (cluster.opened[0].closed, cluster.clock.now_s) == ([True], finished_s + host.IDLE_S)
