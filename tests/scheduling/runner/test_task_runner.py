"""A node's task runner: accepting attempts, reporting outcomes, and handling lost masters."""

from __future__ import annotations

import threading

import msgspec
import pytest
from waiting import eventually

from map_reduce.dht.blocks.disk_store import DiskBlockStore
from map_reduce.dht.blocks.service import RingBlocks
from map_reduce.dht.blocks.tiered_store import TieredBlockStore
from map_reduce.dht.transport import wire
from map_reduce.dht.transport.batching import BatchSender
from map_reduce.dht.transport.peers import Peers
from map_reduce.errors import Unreachable
from map_reduce.messages import (
    AdoptJob,
    AttemptEnded,
    AttemptId,
    AttemptsRunning,
    BlockRef,
    Busy,
    CapacityAvailable,
    Checked,
    CheckFunctions,
    CheckVerdict,
    CheckWork,
    Counts,
    Done,
    Failed,
    Failure,
    Functions,
    GetRanges,
    InlineItems,
    JobAdopted,
    JobFinished,
    JobStatus,
    MapOutput,
    MapWork,
    NoBlock,
    NoJob,
    OutputKey,
    Progress,
    Queued,
    RecordsReturned,
    ReduceWork,
    Rejected,
    ReportBatch,
    Request,
    ResponseBatch,
    Rest,
    Source,
    StartAttempt,
    StopAttempt,
    TaskRules,
)
from map_reduce.messages.identifiers import Address, Member
from map_reduce.scheduling.runner.checks import CHECK_INLINE_BYTES_MAX, CHECKS_KEPT_MAX
from map_reduce.scheduling.runner.fetch import NodeInputFetcher
from map_reduce.scheduling.runner.output_store import OutputStore
from map_reduce.scheduling.runner.peer_limits import ShuffleLinks
from map_reduce.scheduling.runner.reporter import MasterContact
from map_reduce.scheduling.runner.runner import TaskRunner, TaskRunnerSettings
from map_reduce.server.driver import ThreadDriver

ME = Member(Address("me", 1), 1)
MASTER = Address("master", 2)
OTHER = Address("other", 3)
WAIT_S = 10


class Pool:
    """A fake worker pool that keeps tasks pending until the test finishes them."""

    slots = 2

    def __init__(self):
        self.assignments = {}
        self.give_back = {}
        self.arrived = threading.Semaphore(0)
        self.stopped = []
        self.waiting = set()

    def submit(self, task):
        self.assignments[task.order.attempt] = (task.local, task.ended)
        self.give_back[task.order.attempt] = task.gave_back
        self.arrived.release()

    def stop(self, *what):
        self.stopped.append(what)

    def withdraw(self, attempt):
        return attempt in self.waiting

    def running(self):
        return ()


class World:
    """A fake clock, and a fake transport to a master.

    ``received`` lists the individual reports, and ``requests`` the number of reports per batch.
    """

    def __init__(self):
        self.received = []
        self.requests = []
        # Released once the runner has recorded a report as acknowledged.
        self.reported = threading.Semaphore(0)
        self.answer = Done()
        self.arrived = threading.Semaphore(0)
        self.seconds = 0.0
        self.peers = set()
        self.inquiries = []
        self.known = None
        self.over = set()
        # Released for each request for map outputs, which this fake does not have.
        self.asked = threading.Semaphore(0)
        self.may_answer = threading.Event()
        self.may_answer.set()
        self.links = ShuffleLinks()

    def inquire(self, job_id):
        self.inquiries.append(job_id)
        yield from ()
        return self.known

    def now_s(self):
        return self.seconds

    def call(self, peer, request: Request, timeout_s):
        if isinstance(request.body, GetRanges):
            self.asked.release()
            assert self.may_answer.wait(WAIT_S)
            return NoBlock(request.body.prefix + request.body.rows[0][0])
        body = wire.decode_request(wire.encode_request(request)).body
        message = list(body.reports) if isinstance(body, ReportBatch) else [body]
        self.received += message
        self.requests.append(len(message))
        self.peers = {peer}
        self.arrived.release(len(message))
        if self.answer is None:
            raise Unreachable("no answer")
        return ResponseBatch((self.answer,) * len(message)) if message != [body] else self.answer


@pytest.fixture
def world():
    created = World()
    yield created
    created.links.close()


@pytest.fixture
def pool():
    return Pool()


@pytest.fixture
def store(tmp_path):
    return DiskBlockStore(tmp_path / "blocks", temporary=True)


def attempts_of(world, pool, store, scratch, handler=None, attempts_max=2):
    peers = Peers(world, timeout_s=1, me=ME, handler=handler)
    blocks = RingBlocks(peers, lambda target: (ME,), replicas=1, store=store)
    executor = TaskRunner(
        me=peers,
        driver=ThreadDriver(peers, None, blocks),
        fetching=lambda wanted: NodeInputFetcher(
            peers, blocks, store, world.links, scratch, wanted, world.now_s
        ),
        pool=pool,
        clock=world,
        outputs=OutputStore(store, blocks.choose),
        masters=MasterContact(
            BatchSender(peers, ReportBatch, "reports"), world.inquire, world.over.__contains__
        ),
        settings=TaskRunnerSettings(attempts_max, give_up_s=30),
    )
    original = executor._state.reported

    def reported(attempt, epoch):
        original(attempt, epoch)
        if attempt not in executor._state.unreported:
            world.reported.release()

    executor._state.reported = reported
    return executor


@pytest.fixture
def attempts(world, pool, store, tmp_path):
    (tmp_path / "fetched").mkdir()
    executor = attempts_of(world, pool, store, tmp_path / "fetched")
    yield executor
    executor.close()


@pytest.fixture
def tiered(world, pool, tmp_path):
    """A task runner and its block store, which keeps small blocks in memory."""
    (tmp_path / "fetched").mkdir()
    disk = DiskBlockStore(tmp_path / "blocks", temporary=True)
    store = TieredBlockStore(disk, memory_bytes_max=100)
    executor = attempts_of(world, pool, store, tmp_path / "fetched")
    yield executor, store
    executor.close()


def send_heartbeats(attempts):
    attempts._driver.finish(attempts.send_heartbeats())


def order(task=0, number=0, epoch=1, work=None):
    return StartAttempt(
        attempt=AttemptId("job", "map", task, number),
        epoch=epoch,
        master=MASTER,
        functions=Functions(b"f", None, b"d"),
        work=work or CheckWork(),
        rules=TaskRules(timeout_s=9),
        careful=False,
    )


def end(pool, attempt, outcome, path=None):
    pool.assignments[attempt.attempt][1](outcome, path)


def test_duplicate_start_order_runs_and_reports_attempt_once(attempts, pool, world):
    assert attempts.start(order()) == Done()
    assert attempts.start(order()) == Done()
    assert pool.arrived.acquire(timeout=WAIT_S)
    end(pool, order(), Checked())
    assert world.arrived.acquire(timeout=WAIT_S)
    assert world.received == [AttemptEnded(order().attempt, 1, ME, Checked())]
    assert len(pool.assignments) == 1
    assert not pool.arrived.acquire(blocking=False)


def test_attempt_beyond_capacity_is_rejected_as_busy(attempts):
    assert attempts.start(order(0)) == Done()
    assert attempts.start(order(1)) == Done()
    assert attempts.start(order(2)) == Busy()


def test_full_node_still_accepts_job_that_has_less_than_its_fair_share(attempts):
    for task in (0, 1):
        attempts.start(order(task))
    other = msgspec.structs.replace(order(), attempt=AttemptId("other", "map", 0, 0))
    assert attempts.start(other) == Queued()
    assert attempts.start(order(2)) == Busy()
    again = msgspec.structs.replace(order(), attempt=AttemptId("other", "map", 1, 0))
    assert attempts.start(again) == Busy()


def test_rejected_job_is_notified_when_capacity_becomes_available(attempts, world):
    for task in (0, 1):
        attempts.start(order(task))
    for task, answer in enumerate([Queued(), Busy()]):
        other = msgspec.structs.replace(order(), attempt=AttemptId("refused", "map", task, 0))
        assert attempts.start(other) == answer
    attempts.end_job("job", blocks=False)
    assert world.arrived.acquire(timeout=WAIT_S)
    assert world.received == [CapacityAvailable("refused", ME)]


def test_only_queued_attempt_can_be_withdrawn(attempts, pool):
    attempts.start(order(0, epoch=2))
    withdrawal = StopAttempt(order(0).attempt, 2, if_waiting=True)
    assert isinstance(attempts.stop(withdrawal), Rejected)
    pool.waiting.add(order(0).attempt)
    assert isinstance(attempts.stop(msgspec.structs.replace(withdrawal, epoch=1)), Rejected)
    assert not pool.stopped
    assert attempts.stop(withdrawal) == Done()
    assert pool.stopped


def test_long_running_jobs_do_not_block_admission_of_new_jobs(attempts, pool):
    for number in range(20):
        long = msgspec.structs.replace(order(), attempt=AttemptId(f"job {number}", "map", 0, 0))
        assert attempts.start(long) in (Done(), Queued())
        assert pool.arrived.acquire(timeout=WAIT_S)
        pool.give_back[long.attempt](Rest(1, 100, 1, 1.0, 0.0))


def test_start_order_from_older_epoch_is_rejected(attempts):
    assert attempts.start(order(0, epoch=5)) == Done()
    refusal = attempts.start(order(1, epoch=4))
    assert isinstance(refusal, Rejected)
    assert "5" in refusal.reason


def test_map_output_is_stored_until_job_finishes(attempts, pool, world, store, tmp_path):
    attempts.start(order(3, 2))
    assert pool.arrived.acquire(timeout=WAIT_S)
    path = tmp_path / "out"
    path.write_bytes(b"segment")
    end(pool, order(3, 2), MapOutput("", (7,), Counts()), path)
    assert world.arrived.acquire(timeout=WAIT_S)
    outcome = world.received[0].outcome
    assert store.read(outcome.name, 0, 99) == (b"segment", 7)
    attempts.end_job("job", blocks=False)
    assert store.usage() == (0, 0)


def test_small_map_output_stays_in_memory_and_is_found_by_new_master(tiered, world, pool):
    attempts, store = tiered
    for task, created in enumerate((b"segment", b"")):
        attempts.start(order(task))
        assert pool.arrived.acquire(timeout=WAIT_S)
        end(pool, order(task), MapOutput("", (len(created),), Counts()), created)
        assert world.reported.acquire(timeout=WAIT_S)
    mapped = [message.outcome.name for message in world.received]
    assert [store.bytes_in_memory(name) for name in mapped] == [b"segment", b""]
    world.answer = None
    answer = attempts.adopt(adoption(outputs=(OutputKey(0, 0, 1), OutputKey(7, 0, 1))))
    assert answer.lost == (OutputKey(7, 0, 1),)
    assert store._disk.usage() == (0, 0)


def test_small_local_map_outputs_are_passed_to_reducer_in_one_file(tiered, pool, tmp_path):
    attempts, store = tiered
    large = tmp_path / "large"
    large.write_bytes(b"and a large one")
    store.adopt_bytes(BlockRef("job/map/0.0", 9, b""), b"123456789")
    store.adopt_file(BlockRef("job/map/1.0", 15, b""), large)
    store.adopt_bytes(BlockRef("job/map/2.0", 3, b""), b"abc")
    sources = (
        Source(ME.address, "job/map/0.0", 2, 4),
        Source(ME.address, "job/map/1.0", 4, 11),
        Source(ME.address, "job/map/2.0", 0, 3),
    )
    attempts.start(order(work=ReduceWork.of(0, 1, 3, sources)))
    assert pool.arrived.acquire(timeout=WAIT_S)
    [(local, _)] = pool.assignments.values()
    seen = []
    for path, offset, length in local.sources:
        seen.append(path.read_bytes()[offset : offset + length])
    assert seen == [b"3456", b"a large one", b"abc"]
    assert local.sources[0].path == local.sources[2].path
    assert store._disk.usage() == (1, 15)


def test_truncated_map_output_is_reported_as_lost(tiered, world):
    attempts, store = tiered
    store.adopt_bytes(BlockRef("job/map/0.0", 3, b""), b"abc")
    source = Source(ME.address, "job/map/0.0", 0, 4)
    attempts.start(order(work=ReduceWork.of(0, 1, 1, (source,))))
    assert world.arrived.acquire(timeout=WAIT_S)
    assert world.received[0].outcome.lost_sources == (source,)


def test_report_to_local_master_is_sent_in_calling_thread(world, pool, store, tmp_path):
    received = []

    def master(request):
        received.extend((threading.get_ident(), report) for report in request.body.reports)
        return ResponseBatch((Done(),))

    (tmp_path / "fetched").mkdir()
    attempts = attempts_of(world, pool, store, tmp_path / "fetched", master)
    work = MapWork(InlineItems(b"", 0, 0, False), 1)
    mine = msgspec.structs.replace(order(work=work), master=ME.address)
    assert attempts.start(mine) == Done()
    assert mine.attempt in pool.assignments, "it was at hand, so it is begun by the handler"
    end(pool, mine, MapOutput("", (1,), Counts()), b"x")
    [(thread, message)] = received
    assert thread == threading.get_ident()
    assert store.read(message.outcome.name, 0, 9) == (b"x", 1)
    attempts.close()


def test_slow_remote_master_does_not_block_worker_pool(attempts, pool, world, monkeypatch):
    answered = threading.Event()

    def call(peer, request, timeout_s):
        assert answered.wait(WAIT_S)
        world.arrived.release()
        return Done()

    monkeypatch.setattr(world, "call", call)
    attempts.start(order())
    assert pool.arrived.acquire(timeout=WAIT_S)
    end(pool, order(), MapOutput("", (1,), Counts()), b"x")
    assert not world.arrived.acquire(blocking=False)
    answered.set()
    assert world.arrived.acquire(timeout=WAIT_S)


def test_pending_reports_are_batched_and_exclude_stopped_attempts(
    world, pool, store, tmp_path, monkeypatch
):
    answered, original = threading.Event(), world.call

    def call(peer, request, timeout_s):
        reply = original(peer, request, timeout_s)
        assert answered.wait(WAIT_S)
        return reply

    monkeypatch.setattr(world, "call", call)
    (tmp_path / "fetched").mkdir()
    attempts = attempts_of(world, pool, store, tmp_path / "fetched", attempts_max=4)
    for task in range(4):
        attempts.start(order(task))
        assert pool.arrived.acquire(timeout=WAIT_S)
    end(pool, order(0), MapOutput("", (1,), Counts()), b"x")
    assert world.arrived.acquire(timeout=WAIT_S)
    for task in (1, 2, 3):
        end(pool, order(task), MapOutput("", (1,), Counts()), b"x")
    assert attempts.stop(StopAttempt(order(2).attempt, 1)) == Done()
    answered.set()
    for _ in (0, 1, 3):
        assert world.reported.acquire(timeout=WAIT_S)
    assert [report.attempt.task for report in world.received] == [0, 1, 3]
    assert world.requests == [1, 2]
    attempts.close()


def test_unacknowledged_report_is_resent_with_heartbeats(attempts, pool, world):
    world.answer = None
    attempts.start(order())
    assert pool.arrived.acquire(timeout=WAIT_S)
    end(pool, order(), Checked())
    assert world.arrived.acquire(timeout=WAIT_S)
    while attempts._reporter._sender.has(MASTER, order().attempt):
        # A report that is still in flight is not sent again.
        send_heartbeats(attempts)
    world.received.clear()
    world.answer = Done()
    send_heartbeats(attempts)
    assert world.reported.acquire(timeout=WAIT_S)
    assert {type(message) for message in world.received} == {AttemptEnded, AttemptsRunning}
    world.received.clear()
    send_heartbeats(attempts)
    assert [type(message) for message in world.received] == [AttemptsRunning]


def test_released_records_are_reported_until_acknowledged(attempts, pool, world):
    attempts.start(order())
    assert pool.arrived.acquire(timeout=WAIT_S)
    rest = Rest(3, 9, 30, 0.5, 0.0)
    world.answer = None
    pool.give_back[order().attempt](rest)
    assert world.arrived.acquire(timeout=WAIT_S)
    report = RecordsReturned(order().attempt, 1, ME, rest)
    assert world.received == [report]
    eventually(lambda: not attempts._reporter._sender.has(MASTER, report))
    world.received.clear()
    world.answer = Done()
    send_heartbeats(attempts)
    while order().attempt in attempts._state.unreported_rests:
        assert world.arrived.acquire(timeout=WAIT_S)
    assert report in world.received
    world.received.clear()
    send_heartbeats(attempts)
    assert [type(message) for message in world.received] == [AttemptsRunning]


def test_new_master_learns_where_divided_attempts_end(attempts, pool, world):
    for task in (0, 1):
        attempts.start(order(task))
        assert pool.arrived.acquire(timeout=WAIT_S)
    pool.give_back[order(0).attempt](Rest(3, 9, 30, 0.5, 0.0))
    assert world.arrived.acquire(timeout=WAIT_S)
    answer = attempts.adopt(adoption())
    assert dict(zip(answer.attempts, answer.ends, strict=True)) == {
        order(0).attempt: 3,
        order(1).attempt: None,
    }


def test_heartbeat_lists_current_attempts(attempts, pool, world):
    attempts.start(order(0))
    attempts.start(order(1))
    send_heartbeats(attempts)
    (sign,) = world.received
    assert {running.attempt.task for running in sign.running} == {0, 1}


def test_job_is_stopped_when_master_responds_with_job_over(attempts, pool, world):
    attempts.start(order())
    world.answer = JobFinished("job")
    send_heartbeats(attempts)
    assert ("job",) in pool.stopped
    world.received.clear()
    send_heartbeats(attempts)
    assert world.received == []


@pytest.mark.parametrize("answer", [None, NoJob("job")])
def test_unknown_job_is_abandoned_after_timeout(attempts, pool, world, answer):
    attempts.start(order())
    world.answer = answer
    for world.seconds in (1, 10, 29):
        send_heartbeats(attempts)
    assert world.inquiries == ["job", "job"], "not at once, and not all the time"
    assert pool.stopped == []
    world.seconds = 31
    send_heartbeats(attempts)
    assert ("job",) in pool.stopped


@pytest.mark.parametrize("answer", [None, NoJob("job")])
def test_job_known_to_another_node_is_not_abandoned(attempts, pool, world, answer):
    attempts.start(order())
    world.answer = answer
    world.known = JobStatus("job", "", Progress(), (), 0, None, None)
    for world.seconds in range(0, 300, 5):
        send_heartbeats(attempts)
    assert pool.stopped == []
    world.known = JobFinished("job")
    world.seconds = 303
    send_heartbeats(attempts)
    assert ("job",) in pool.stopped


def test_node_finds_new_master_after_missing_takeover(attempts, pool, world):
    attempts.start(order())
    assert pool.arrived.acquire(timeout=WAIT_S)
    world.answer = None
    end(pool, order(), Checked())
    assert world.arrived.acquire(timeout=WAIT_S)
    new = Member(Address("other", 3), 1)
    world.known = JobStatus("job", "", Progress(), (), 0, None, new, epoch=7)
    world.seconds = 5
    send_heartbeats(attempts)
    world.answer = Done()
    send_heartbeats(attempts)
    assert world.reported.acquire(timeout=WAIT_S)
    assert AttemptEnded(order().attempt, 7, ME, Checked()) in world.received
    assert world.peers == {new.address}


def adoption(epoch=2, maps=b"", finals=b"", outputs=()):
    return AdoptJob("job", epoch, OTHER, maps, finals, outputs)


def mapped(attempts, pool, world, tmp_path, task):
    """Run a successful map attempt, and return the outcome that the master received."""
    attempts.start(order(task))
    assert pool.arrived.acquire(timeout=WAIT_S)
    path = tmp_path / f"out{task}"
    path.write_bytes(b"segment")
    end(pool, order(task), MapOutput("", (7,), Counts()), path)
    assert world.arrived.acquire(timeout=WAIT_S)
    assert world.reported.acquire(timeout=WAIT_S)
    return world.received[-1].outcome


def test_running_attempts_continue_and_report_to_new_master(attempts, pool, world):
    attempts.start(order())
    assert pool.arrived.acquire(timeout=WAIT_S)
    assert attempts.adopt(adoption()) == JobAdopted((order().attempt,), ())
    end(pool, order(), Checked())
    assert world.arrived.acquire(timeout=WAIT_S)
    assert world.received == [AttemptEnded(order().attempt, 2, ME, Checked())]
    assert world.peers == {OTHER}


def test_uncommitted_outcomes_are_reported_again_to_new_master(attempts, pool, world, tmp_path):
    outcomes = [mapped(attempts, pool, world, tmp_path, task) for task in (0, 1)]
    world.received.clear()
    reply = attempts.adopt(adoption(maps=b"\x01", outputs=(OutputKey(0, 0, 1), OutputKey(3, 0, 1))))
    assert reply == JobAdopted((order(1).attempt,), (OutputKey(3, 0, 1),))
    assert world.arrived.acquire(timeout=WAIT_S)
    assert world.received == [AttemptEnded(order(1).attempt, 2, ME, outcomes[1])]


def test_deleted_output_is_reported_to_new_master_as_lost(attempts, pool, world, store, tmp_path):
    outcome = mapped(attempts, pool, world, tmp_path, 0)
    store.delete_prefix(outcome.name)
    assert attempts.adopt(adoption(outputs=(OutputKey(0, 0, 1),))) == JobAdopted(
        (), (OutputKey(0, 0, 1),)
    )


def test_orders_from_old_master_are_rejected_after_takeover(attempts, pool, world):
    attempts.start(order())
    attempts.adopt(adoption(epoch=2))
    for refused in (
        attempts.start(order(1)),
        attempts.stop(StopAttempt(order().attempt, 1)),
        attempts.adopt(adoption(epoch=1)),
    ):
        assert isinstance(refused, Rejected)
        assert "other:3" in refused.reason
    assert pool.stopped == []


def test_finished_job_cannot_be_started_or_adopted(attempts, world):
    world.over.add("job")
    assert isinstance(attempts.start(order()), Rejected)
    assert isinstance(attempts.adopt(adoption()), Rejected)


def test_stopping_attempt_cancels_its_fetches(attempts, monkeypatch):
    stopped = []
    monkeypatch.setattr(attempts._fetcher, "stop", stopped.append)
    attempts.start(order())
    attempts.stop(StopAttempt(order().attempt, 1))
    assert stopped == [order().attempt]


def test_stopped_attempt_is_not_reported(attempts, pool, world, tmp_path):
    attempts.start(order())
    assert pool.arrived.acquire(timeout=WAIT_S)
    attempts.stop(StopAttempt(order().attempt, 1))
    path = tmp_path / "out"
    path.write_bytes(b"x")
    end(pool, order(), MapOutput("", (1,), Counts()), path)
    attempts.close()
    assert world.received == []


def test_fetch_failure_reports_lost_map_output(attempts, world):
    source = Source(Address("gone", 9), "job/map/0.0", 0, 10)
    attempts.start(order(work=ReduceWork.of(0, 1, 1, (source,))))
    assert world.arrived.acquire(timeout=WAIT_S)
    outcome = world.received[0].outcome
    assert isinstance(outcome, Failed)
    assert outcome.retry
    assert outcome.lost_sources == (source,)
    assert "gone:9" in outcome.failure.message


def test_slow_shuffle_fetches_do_not_delay_reports_of_other_attempts(world, pool, store, tmp_path):
    attempts = attempts_of(world, pool, store, tmp_path / "fetched", attempts_max=20)
    attempts.start(order())
    assert pool.arrived.acquire(timeout=WAIT_S)
    world.may_answer.clear()
    source = Source(Address("slow", 9), "job/map/0.0", 0, 10)
    # Start more reduce attempts than there are fetch threads.
    for task in range(1, 13):
        reduces = order(work=ReduceWork.of(0, 1, 1, (source,)))
        reduces = msgspec.structs.replace(reduces, attempt=AttemptId("job", "reduce", task, 0))
        attempts.start(reduces)
    assert world.asked.acquire(timeout=WAIT_S)
    path = tmp_path / "out"
    path.write_bytes(b"x")
    end(pool, order(), MapOutput("", (1,), Counts()), path)
    assert world.arrived.acquire(timeout=WAIT_S)
    assert world.received[0].attempt == order().attempt
    world.may_answer.set()
    attempts.close()


def test_function_check_result_can_be_polled(attempts, pool):
    assert isinstance(attempts.verdict("c"), Rejected)
    attempts.check(CheckFunctions("c", Functions(b"f", None, b"d")))
    assert pool.arrived.acquire(timeout=WAIT_S)
    assert attempts.verdict("c") == CheckVerdict(False, None)
    failure = Failure("FunctionError", "no such module")
    ((_, ended),) = pool.assignments.values()
    ended(Failed(failure, retry=False), None)
    assert attempts.verdict("c") == CheckVerdict(True, failure)


def test_function_check_fails_and_leaves_no_files_if_code_is_missing(attempts, tmp_path):
    has_verdict = threading.Event()
    attempts._checker._on_verdict = lambda check_id: has_verdict.set()
    lost = BlockRef("c/functions", 1, b"d")
    attempts.check(CheckFunctions("c", Functions(b"", lost, b"d")))
    assert has_verdict.wait(WAIT_S)
    assert attempts.verdict("c").failure.kind == "BlockMissingError"
    # Wait for the check's thread to finish.
    attempts._driver.close()
    assert [*(tmp_path / "fetched").iterdir()] == []


def test_inline_work_is_passed_to_pool_without_fetching(attempts, pool):
    work = MapWork(InlineItems(b"", 0, 0, False), 1)
    attempts.start(order(work=work))
    assert pool.arrived.acquire(timeout=WAIT_S)
    ((local, _),) = pool.assignments.values()
    assert local.functions is None
    assert local.split is None


def test_failure_to_store_output_is_reported_as_retryable(
    attempts, pool, world, store, tmp_path, monkeypatch
):
    def full(ref, path):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(store, "adopt_file", full)
    attempts.start(order())
    assert pool.arrived.acquire(timeout=WAIT_S)
    path = tmp_path / "out"
    path.write_bytes(b"x")
    end(pool, order(), MapOutput("", (1,), Counts()), path)
    assert world.arrived.acquire(timeout=WAIT_S)
    outcome = world.received[0].outcome
    assert isinstance(outcome, Failed)
    assert outcome.retry
    assert "No space left" in outcome.failure.message


def test_pool_submit_error_is_reported_as_failure(attempts, pool, world, monkeypatch):
    def refuse(task):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(pool, "submit", refuse)
    attempts.start(order())
    assert world.arrived.acquire(timeout=WAIT_S)
    assert "No space left" in world.received[0].outcome.failure.message


def test_node_rejects_attempts_while_disk_is_full(attempts, pool):
    attempts._outputs.check_capacity = lambda: "the disk is full"
    assert attempts.start(order()) == Rejected("the disk is full")
    attempts._outputs.check_capacity = lambda: ""
    assert attempts.start(order()) == Done()
    assert pool.arrived.acquire(timeout=WAIT_S)


def test_unresponsive_master_is_contacted_once_per_heartbeat_round(attempts, world):
    for task in (0, 1):
        job = AttemptId(f"job{task}", "map", 0, 0)
        attempts.start(msgspec.structs.replace(order(), attempt=job))
    world.answer = None
    send_heartbeats(attempts)
    assert len(world.received) == 1


@pytest.mark.parametrize("name", ["", ".", "..", "../kept", "absolute", "n" * 999, "a\0b"])
def test_path_traversal_in_job_or_check_id_deletes_no_other_files(attempts, pool, tmp_path, name):
    kept = tmp_path / "kept" / "file"
    kept.parent.mkdir()
    kept.touch()
    of_another = tmp_path / "fetched" / "of-other" / "functions"
    of_another.parent.mkdir()
    of_another.touch()
    name = str(kept.parent) if name == "absolute" else name
    attempts.check(CheckFunctions(name, Functions(b"f", None, b"d")))
    assert pool.arrived.acquire(timeout=WAIT_S)
    pool.assignments[AttemptId(name, "check", 0, 0)][1](Checked(), None)
    attempts.end_job(name, blocks=True)
    assert kept.exists()
    assert of_another.exists()


def test_function_checks_are_bounded_in_number_and_size(attempts, pool):
    functions = Functions(b"f", None, b"d")
    long = Functions(bytes(CHECK_INLINE_BYTES_MAX + 1), None, b"d")
    assert "stored" in attempts.check(CheckFunctions("long", long)).reason
    for number in range(CHECKS_KEPT_MAX):
        assert attempts.check(CheckFunctions(f"c{number}", functions)) == Done()
    assert attempts.check(CheckFunctions("more", functions)) == Busy()
    # A repeated request is accepted even at the limit.
    assert attempts.check(CheckFunctions("c0", functions)) == Done()
    for _ in range(CHECKS_KEPT_MAX):
        assert pool.arrived.acquire(timeout=WAIT_S)
    pool.assignments[AttemptId("c7", "check", 0, 0)][1](Checked(), None)
    # Check c7 counts against the limit until its verdict has been read.
    assert attempts.check(CheckFunctions("more", functions)) == Busy()
    assert attempts.verdict("c7") == CheckVerdict(True, None)
    assert attempts.check(CheckFunctions("more", functions)) == Done()
    assert attempts.verdict("c0") == CheckVerdict(False, None)
    assert isinstance(attempts.verdict("c7"), Rejected)


def test_output_stored_just_after_job_deletion_is_removed(attempts, pool, store, monkeypatch):
    adopt = store.adopt_bytes

    def adopt_late(ref, data):
        attempts.end_job("job", blocks=True)
        adopt(ref, data)

    monkeypatch.setattr(store, "adopt_bytes", adopt_late)
    attempts.start(order())
    assert pool.arrived.acquire(timeout=WAIT_S)
    end(pool, order(), MapOutput("", (1,), Counts()), b"x")
    assert store.usage() == (0, 0)
