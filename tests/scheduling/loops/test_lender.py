"""The lender, which runs a loop's attempts on a node, tested with a fake worker pool."""

import shutil
import threading
import time

import msgspec
import pytest
from msgspec.structs import replace
from waiting import eventually

from map_reduce.client.loops.dependencies import BatchDependencies, CodeBytes
from map_reduce.client.loops.job_status import LoopIdentity, describe_loop
from map_reduce.execution.calls.journal import JournalRow, JournalWriter
from map_reduce.messages.base import Busy, Done, Rejected
from map_reduce.messages.call_streams import (
    CallStreamItem,
    CallStreamResults,
    FeedCallStream,
    ItemResult,
)
from map_reduce.messages.calls import Allowance, CallLimits, CallStatus, CallWork
from map_reduce.messages.jobs import NoJob
from map_reduce.messages.local_files import BAD_RECORDS_FILE, OPEN_JOURNAL_FILE
from map_reduce.messages.loops import (
    AwaitLoopResultsCached,
    BatchEnded,
    BatchProgressed,
    BatchWithdrawn,
    DropData,
    EndLoop,
    GetLoopData,
    GetLoopEvents,
    KeepLoopAlive,
    LinkCleared,
    LoopCapacity,
    LoopFinished,
    PutData,
    SendLoopOrders,
    UseCachedLoopData,
    keep_alive_name,
)
from map_reduce.messages.orders import SetCallQuota, StopAttempt
from map_reduce.messages.splits import BlockRef, InlineItems
from map_reduce.messages.work import (
    AttemptId,
    CheckWork,
    Counts,
    KeptOutput,
    LaneWork,
    MapOutput,
    MapWork,
    OutputPart,
    StartAttempt,
    TaskRules,
)
from map_reduce.scheduling.jobs.job_failures import SCRIPT_ABSENT
from map_reduce.scheduling.loops import lender as lender_module
from map_reduce.scheduling.loops.batches import BatchScheduler
from map_reduce.scheduling.loops.journals import RESCUED_BYTES_MAX
from map_reduce.scheduling.loops.lender import Lender, LenderHooks
from map_reduce.scheduling.loops.scheduler import NO_MASTER, LoopSettings
from map_reduce.workers.call_channel import CallStreamLink
from map_reduce.workers.interface import matches

JOB = "a" * 64
CODE = CodeBytes(b"code", b"", ())
PUT_CODE = PutData(CODE.name, CODE.data)
ITEMS = InlineItems(b"", 1, 0, False)
BATCH, LANE = MapWork(ITEMS, 1), LaneWork(CallWork(CallLimits(2), Allowance()))
DONE = MapOutput("", (), Counts())
LARGE = replace(DONE, kept=KeptOutput(OutputPart(1, b"", BlockRef("", 7, b""))))
CAPACITY = LoopCapacity(2, 1)
WAIT_S = 30


class FakePool:
    slots = 2

    def __init__(self):
        self.tasks = []

    def submit(self, task):
        self.tasks.append(task)

    def stop(self, *id_):
        self.tasks = [task for task in self.tasks if not matches(task.order.attempt, *id_)]

    def withdraw(self, attempt):
        waiting = [task for task in self.tasks[self.slots :] if task.order.attempt == attempt]
        self.tasks = [task for task in self.tasks if task not in waiting]
        return bool(waiting)

    def forget_outputs(self, prefixes):
        pass


class FakeWriter:
    def __init__(self):
        self.stored, self.can_store = [], threading.Event()
        self.can_store.set()

    def add(self, tokens, rows):
        self.can_store.wait()
        self.stored += (row.number for row in rows)

    def close(self):
        pass


class FakeNode:
    def __init__(self, folder):
        self.folder, self.pool, self.history, self.refusal = folder, FakePool(), [], str
        self.writer = FakeWriter()
        hooks = LenderHooks(
            on_events=lambda job_id: None,
            refusal=lambda: self.refusal(),
            wrote=lambda job_id, lines: None,
            attempt_ended=lambda phase, outcome: None,
            loop_ended=lambda job, notifies_others: self.history.append(job),
            open_writer=lambda job_id, calls: self.writer,
            open_reader=lambda key: pytest.fail("these loops have no stored results"),
            take_kept=lambda name, path: (folder / name).exists() and (folder / name).rename(path),
        )
        self.lender = Lender(self.pool, 1, folder, hooks)

    def ask(self, message):
        return self.lender.answers()[type(message)](message)

    def order(self, number, *orders, link=1):
        return self.ask(SendLoopOrders(JOB, link, number, orders))

    def events(self, received=0, link=1):
        return self.ask(GetLoopEvents(JOB, link, received, 1))

    def write_results(self):
        (path := self.folder / "output").write_bytes(b"results")
        return path

    @property
    def tasks(self):
        return [task.order.attempt.task for task in self.pool.tasks]

    @property
    def files(self):
        return sorted(path.read_bytes() for path in self.folder.iterdir())


@pytest.fixture
def node(tmp_path):
    return FakeNode(tmp_path)


def id_of(task):
    return AttemptId(JOB, "map", task, 0)


def start(task, work=BATCH):
    functions, _ = BatchDependencies(CODE).make_reference(JOB)
    return StartAttempt(id_of(task), 1, NO_MASTER, functions, work, TaskRules(), False)


def show(phase):
    scheduler = BatchScheduler(LoopSettings(JOB, TaskRules(), 1), float)
    return describe_loop(LoopIdentity(JOB, "map", "", "me", 0.0, 1), scheduler, 1, phase, None)


def test_duplicate_message_is_executed_once(node):
    for number in (0, 0, 1, 0, 1):
        assert node.order(number, PUT_CODE, start(number)) == CAPACITY
    assert (node.tasks, node.files) == ([0, 1], [b"codecode"])


def test_uploaded_file_can_be_claimed_twice_and_is_deleted_when_loop_ends(node):
    take = UseCachedLoopData(JOB, 1, 0, CODE.name, "upload")
    assert isinstance(node.ask(take), Rejected)
    (node.folder / "upload").write_bytes(b"code")
    assert node.ask(take) == node.ask(take) == Done()
    assert node.order(0, start(0)) == CAPACITY
    node.lender.end(JOB)
    assert node.files == []


def test_out_of_sequence_message_is_rejected(node):
    assert node.order(1, PUT_CODE) == node.events() == NoJob(JOB)
    node.order(0)
    assert node.order(2, PUT_CODE) == NoJob(JOB)
    assert node.files == []


def test_events_and_results_are_retained_until_acknowledged(node):
    node.order(0, PUT_CODE, start(0), start(1))
    assert not node.lender.has_events(GetLoopEvents(JOB, 1, 0, 1))
    node.pool.tasks[0].ended(LARGE, node.write_results())
    node.pool.tasks[1].ended(DONE, None)
    assert node.lender.has_events(GetLoopEvents(JOB, 1, 1, 1))
    assert node.events() == node.events()
    large, small = node.events().events
    assert node.ask(GetLoopData(JOB, large.outcome.kept.part.ref.name, 2, 99)).data == b"sults"
    assert node.events(1).events == (small,) == (BatchEnded(id_of(1), DONE),)
    assert node.files == [b"code"]


def test_events_exceeding_size_limit_are_split_across_responses(node, monkeypatch):
    monkeypatch.setattr(lender_module, "EVENTS_BYTES_MAX", 1)
    node.order(0, PUT_CODE, start(0), start(1))
    for task in node.pool.tasks:
        task.ended(DONE, None)
    assert [node.events(n).events for n in (0, 1)] == [
        (BatchEnded(id_of(n), DONE),) for n in (0, 1)
    ]


def test_only_queued_attempt_can_be_withdrawn(node):
    node.order(0, PUT_CODE, start(0), start(1), start(2))
    stops = {0: True, 2: True, 1: False, 9: False}
    node.order(1, *(StopAttempt(id_of(task), 1, if_waiting) for task, if_waiting in stops.items()))
    assert (node.tasks, node.events().events) == ([0], (BatchWithdrawn(id_of(2)),))


def test_large_stream_results_are_deleted_after_acknowledgement(node):
    feed = FeedCallStream(id_of(0), (CallStreamItem(ITEMS.in_block(CODE.make_reference(JOB))),))
    node.order(0, PUT_CODE, start(0, LANE), SetCallQuota(id_of(0), 1, Allowance(5)), feed)
    [task] = node.pool.tasks
    [(fed, [path])] = task.calls.feeds
    assert (fed, path.read_bytes()) == (feed, b"code")
    task.made_entry("0", node.write_results())
    task.calls.on_results(CallStreamResults(id_of(0), (ItemResult(0, LARGE),)))
    confirmed, answers = node.events().events
    assert confirmed.status.allowance.version == 5
    name = answers.results[0].outcome.kept.part.ref.name
    assert node.ask(GetLoopData(JOB, name, 0, 99)).data == b"results"
    node.events(2)
    node.order(1, DropData(CODE.name))
    assert node.files == []


def test_new_link_discards_all_state_of_previous_link(node):
    node.order(0, PUT_CODE, PutData("old", b"old"), start(0))
    [old] = node.pool.tasks
    assert node.order(0, PUT_CODE, start(1), link=2) == CAPACITY
    old.ended(LARGE, node.write_results())
    assert node.order(0, start(2)) == node.order(1, start(2)) == node.events() == NoJob(JOB)
    assert (node.tasks, node.files, node.events(link=2).events) == ([1], [b"code"], ())


def test_late_orders_from_old_connection_do_not_affect_new_connection(node):
    newer = threading.Thread(target=lambda: node.order(0, PUT_CODE, start(1), link=2))

    def overtake():
        node.refusal = str
        newer.start()
        # The result must not depend on whether the new connection waits for the old one.
        newer.join(0.05)
        return ""

    node.order(0, PUT_CODE)
    node.refusal = overtake
    node.order(1, PutData("old", b"old"), start(0))
    newer.join(WAIT_S)
    assert (node.tasks, node.files) == ([1], [b"code"])


@pytest.mark.parametrize(("shown", "noted"), [("done", "done"), ("map", "cancelled")])
def test_finished_loop_leaves_only_history_entry(node, shown, noted):
    node.order(0, PUT_CODE, start(0), start(1), show("map"))
    assert [line.job_id for line in node.lender.board.lines()] == [JOB]
    node.pool.tasks[0].ended(LARGE, node.write_results())
    assert node.order(1, show(shown), EndLoop()) == CAPACITY
    assert isinstance(node.order(0, PUT_CODE, start(2), link=2), LoopFinished)
    assert (node.tasks, node.files, node.lender.board.lines()) == ([], [], ())
    assert [job.progress.phase for job in node.history] == [noted]


def test_script_receives_cancellation_reason(node):
    node.order(0, PUT_CODE, start(0), show("map"))
    node.lender.end(JOB, "cancelled by Ann")
    assert node.lender.has_events(GetLoopEvents(JOB, 1, 0, 1))
    replies = node.events(), node.order(1, start(1)), node.ask(GetLoopData(JOB, CODE.name, 0, 9))
    assert {*replies} == {LoopFinished("cancelled by Ann")}
    assert "cancelled by Ann" in node.lender.board.status(JOB, None).failure.message


def test_cancellation_during_order_processing_takes_effect(node):
    node.order(0, PUT_CODE)
    node.refusal = lambda: node.lender.end(JOB, "cancelled by Ann")
    assert node.order(1, PutData("items", b"items"), start(0)) == LoopFinished("cancelled by Ann")
    assert (node.tasks, node.files) == ([], [])


@pytest.fixture
def leave(node, monkeypatch):
    """A function that times out all client connections, except those passed to it."""

    def sweep(*links):
        with monkeypatch.context() as patch:
            patch.setattr(lender_module, "SCRIPT_ABSENT_S", -1)
            node.lender.clear_disconnected_clients(
                {keep_alive_name(JOB, link) for link in links}.__contains__
            )

    return sweep


def test_idle_script_keeps_its_attempts_while_connection_is_open(node, leave):
    node.order(0, PUT_CODE, start(0), show("map"), link=2)
    node.lender.clear_disconnected_clients(lambda name: False)
    leave(2)
    assert (node.tasks, node.files, node.history) == ([0], [b"code"], [])
    leave(1)
    assert (node.tasks, node.files, node.lender.board.lines()) == ([], [], ())


def test_loop_can_resume_after_script_reconnects(node, leave):
    node.order(0, PUT_CODE, start(0), show("map"))
    node.pool.tasks[0].ended(LARGE, node.write_results())
    leave()
    leave()
    assert node.order(1, PUT_CODE, start(1)) == CAPACITY
    assert (node.tasks, node.files, node.events()) == ([], [], LinkCleared())
    assert node.lender.has_events(GetLoopEvents(JOB, 1, 0, 1))
    assert node.order(0, PUT_CODE, start(1), show("map"), link=2) == CAPACITY
    assert (node.tasks, node.lender.board.status(JOB, None).progress.phase) == ([1], "map")
    node.order(1, show("done"), EndLoop(), link=2)
    assert [job.failure for job in node.history] == [SCRIPT_ABSENT, None]


def test_returning_script_can_record_final_status_of_loop(node, leave):
    node.order(0, show("map"))
    leave()
    node.order(1, show("done"), EndLoop())
    assert [job.progress.phase for job in node.history] == ["cancelled", "done"]


def test_loop_of_absent_script_can_be_cancelled(node, leave):
    node.order(0, show("map"))
    leave()
    assert node.lender.board.has(JOB)
    node.lender.end(JOB, "cancelled by Ann")
    assert node.events() == node.order(0, link=2) == LoopFinished("cancelled by Ann")
    assert node.history[-1].failure.message == "cancelled by Ann"
    assert node.lender.has_events(KeepLoopAlive(JOB, 1))


def test_call_results_are_retained_while_script_is_disconnected(node, leave):
    # This lease has already expired.
    allowance = Allowance(lease_s=-60.0)
    lane = LaneWork(CallWork(CallLimits(2), allowance))
    node.order(0, PUT_CODE, start(0, lane), start(1, lane), start(2, LANE))
    for task in node.pool.tasks[::2]:
        task.calls.connect(lambda: None)
        task.calls.record_status(CallStatus(allowance, started=3))
    node.pool.tasks[0].made_entry("0", node.write_results())
    node.pool.tasks[0].calls.on_results(CallStreamResults(id_of(0), (ItemResult(0, LARGE),)))
    leave()
    assert (node.tasks, node.files) == ([], [])
    name = node.events().events[2].results[0].outcome.kept.part.ref.name
    assert node.ask(GetLoopData(JOB, name, 2, 3)).data == b"sul"
    assert node.events(3) == LinkCleared(((id_of(0), 3), (id_of(1), 0), (id_of(2), None)))


@pytest.mark.parametrize(
    ("limit", "reply"), [("CLEARED_BYTES_MAX", LinkCleared()), ("CLEARED_LOOPS_MAX", NoJob(JOB))]
)
def test_state_retained_for_absent_scripts_is_bounded(node, leave, monkeypatch, limit, reply):
    node.order(0, PUT_CODE, start(0, LANE))
    node.pool.tasks[0].ended(DONE, None)
    leave()
    assert node.events().events == (BatchEnded(id_of(0), DONE),)
    monkeypatch.setattr(lender_module, limit, 0)
    leave()
    assert node.events() == reply


def test_unwritable_folder_error_includes_path_and_tmpdir_hint(tmp_path):
    node = FakeNode(tmp_path / "missing" / "data")
    reason = node.order(0, PUT_CODE).reason
    assert str(node.folder) in reason
    assert "TMPDIR" in reason


BAD_ORDERS = {
    "another job": replace(start(1), attempt=AttemptId("b" * 64, "map", 1, 0)),
    "no items": start(1, CheckWork()),
    "unknown items": start(1, MapWork(ITEMS.in_block(BlockRef("unknown", 1, b"")), 1)),
    "inline code": replace(start(1), functions=replace(start(1).functions, ref=None)),
    "unknown data": DropData("unknown"),
}


@pytest.mark.parametrize("order", BAD_ORDERS.values(), ids=BAD_ORDERS)
def test_invalid_order_is_rejected_and_clears_work_of_its_link(node, order):
    node.order(0, PUT_CODE, start(0))
    assert isinstance(node.order(1, order), Rejected)
    assert (node.tasks, node.files) == ([], [])


def test_resent_order_gets_same_rejection(node):
    node.order(0, PUT_CODE, start(0))
    node.refusal = lambda: "its disk is full"
    refusal = node.order(1, PutData("items", b"items"))
    assert "its disk is full" in str(refusal)
    node.refusal = str
    assert node.order(1, PutData("items", b"items")) == node.events() == refusal
    assert node.order(0, PUT_CODE, link=2) == CAPACITY


CACHED_LANE = LaneWork(CallWork(CallLimits(2, cache_key="key"), Allowance()))


def leave_open_journal(node, task, *sizes):
    """Pass the node a worker's unfinished journal, with one result of each given size."""
    journal = JournalWriter(node.folder / "journal", (), lambda *_: None, node.folder / "open")
    for number, size in enumerate(sizes):
        journal.add(JournalRow(number, b"", b"", False, False, bytes(size), {}, []))
    shutil.copy(node.folder / "open", node.folder / "left")
    journal.flush()
    task.made_entry(OPEN_JOURNAL_FILE, node.folder / "left")


def answer_item(node, task, number):
    journal = JournalWriter(node.folder / "journal", (), task.made_entry)
    journal.add(JournalRow(number, b"", b"", False, False, b"sent", {}, []))
    journal.flush()
    task.calls.on_results(CallStreamResults(id_of(0), (ItemResult(number, b"sent"),)))


def test_call_result_is_sent_to_script_only_after_being_stored(node):
    node.order(0, PUT_CODE, start(0, CACHED_LANE))
    node.writer.can_store.clear()
    answer_item(node, node.pool.tasks[0], 7)
    assert not node.lender.has_events(GetLoopEvents(JOB, 1, 0, 1))
    assert node.events().events == ()
    node.writer.can_store.set()
    eventually(lambda: node.events().events)
    assert node.writer.stored == [7]
    node.lender.stop_calls()


def test_call_results_are_delivered_even_if_storing_fails(node, caplog):
    node.writer.add = lambda tokens, rows: 1 / 0
    node.order(0, PUT_CODE, start(0, CACHED_LANE))
    for number in range(2):
        answer_item(node, node.pool.tasks[0], number)
        eventually(lambda number=number: node.events(received=number).events)
    assert "were not stored" in caplog.text
    node.lender.stop_calls()


def test_loop_completion_waits_until_all_call_results_are_stored(node, monkeypatch):
    monkeypatch.setattr(lender_module, "STORE_HOLD_S", 0.01)
    node.order(0, PUT_CODE, start(0, CACHED_LANE))
    [task] = node.pool.tasks
    node.writer.can_store.clear()
    with task.supervised():
        answer_item(node, task, 7)
        assert node.ask(AwaitLoopResultsCached(JOB)) == Busy()
        leave_open_journal(node, task, 1, 2 * RESCUED_BYTES_MAX)
    assert node.ask(AwaitLoopResultsCached(JOB)) == Busy()
    node.writer.can_store.set()
    eventually(lambda: node.ask(AwaitLoopResultsCached(JOB)) == Done())
    assert node.writer.stored == [7, 0, 1]


def test_results_recovered_from_dead_worker_are_stored_only_if_delivered(node):
    node.order(0, PUT_CODE, start(0, CACHED_LANE))
    [task] = node.pool.tasks
    with task.supervised():
        answer_item(node, task, 7)
        leave_open_journal(node, task, 2 * RESCUED_BYTES_MAX, 1)
    eventually(lambda: len(node.events().events) == 2)
    assert [answer.number for answer in node.events().events[1].recovered] == [1]
    node.lender.stop_calls()
    assert (node.writer.stored, node.tasks) == ([7, 1], [])
    assert "closing" in node.order(0, PUT_CODE, start(1, CACHED_LANE), link=2).reason


def test_only_idle_call_stream_can_be_closed_for_another_job():
    id_ = AttemptId(JOB, "map", 0, 0)
    link = CallStreamLink(Allowance(), time.monotonic, print, print)
    idle, busy = (
        FeedCallStream(id_, (), is_idle=True),
        FeedCallStream(id_, (CallStreamItem(ITEMS),)),
    )
    for feeds in ([idle, busy], [idle], []):
        for feed in feeds:
            link.feed(feed, ())
        link.end_if_idle()
    assert [feed for feed, _ in link.feeds] == [busy, FeedCallStream(id_, (), ends=True)]


def test_early_results_move_to_file_only_above_inline_limit(node):
    node.order(0, PUT_CODE, start(0))
    limit = lender_module.INLINE_PART_BYTES_MAX
    small, large = (
        BatchProgressed(id_of(0), 4, OutputPart(2, bytes(size), None))
        for size in (limit, limit + 1)
    )
    for event in (small, large):
        node.pool.tasks[0].progressed(event)
    inline, stored = node.events().events
    assert (inline, stored.first, stored.part.records, stored.part.inline) == (small, 4, 2, b"")
    assert stored.part.ref.size_bytes == limit + 1
    assert node.ask(GetLoopData(JOB, stored.part.ref.name, 0, 2 * limit)).data == large.part.inline
    node.events(2)
    assert node.files == [b"code"]


def test_lines_are_sent_only_on_request_and_bad_records_are_deleted(node):
    node.order(0, PUT_CODE, start(0), replace(start(1), rules=TaskRules(sends_lines=True)))
    for count, task in enumerate(node.pool.tasks, 1):
        task.wrote(["line"] * count)
        task.made_entry(BAD_RECORDS_FILE, node.write_results())
    assert ([event.part.records for event in node.events().events], node.files) == ([2], [b"code"])


def test_numbers_of_running_and_remembered_loops_are_limited(node, monkeypatch):
    def open_loop(job_id, link=1):
        return node.ask(SendLoopOrders(job_id, link, 0, ()))

    monkeypatch.setattr(lender_module, "LOOPS_MAX", 2)
    assert open_loop("a") == open_loop("b") == open_loop("b", link=2) == CAPACITY
    assert isinstance(open_loop("c"), Rejected)
    node.lender.end("a", "stop")
    node.lender.end("b", "stop")
    assert (open_loop("a"), open_loop("c")) == (LoopFinished("stop"), CAPACITY)
    node.lender.end("c", "stop")
    assert (open_loop("a"), open_loop("b")) == (CAPACITY, LoopFinished("stop"))


def test_only_status_events_are_dropped_from_long_backlog(node, monkeypatch):
    monkeypatch.setattr(lender_module, "LOOPS_MAX", 2)
    quotas = [SetCallQuota(id_of(0), 1, Allowance(version)) for version in range(1, 6)]
    node.order(0, PUT_CODE, start(0, LANE), *quotas)
    node.pool.tasks[0].ended(DONE, None)
    *statuses, last = node.events().events
    assert [event.status.allowance.version for event in statuses] == [1, 2, 3]
    assert last == BatchEnded(id_of(0), DONE)


def test_full_node_rejects_new_loops_but_runs_orders_that_need_no_space(node):
    node.order(0, PUT_CODE)
    node.refusal = lambda: "its disk is full"
    assert node.order(1, start(0)) == CAPACITY
    assert isinstance(node.order(0, link=2), Rejected)


def test_newest_absent_scripts_share_limit_on_retained_events(node, leave, monkeypatch):
    job_ids = [letter * 64 for letter in "bcd"]
    for job_id in job_ids:
        order = replace(start(0, LANE), attempt=AttemptId(job_id, "map", 0, 0))
        node.ask(SendLoopOrders(job_id, 1, 0, (PUT_CODE, order)))
        node.pool.tasks[-1].ended(DONE, None)
    event_bytes = len(msgspec.msgpack.encode(BatchEnded(id_of(0), DONE)))
    monkeypatch.setattr(lender_module, "CLEARED_BYTES_MAX", 2 * event_bytes)
    leave()
    replies = [node.ask(GetLoopEvents(job_id, 1, 0, 1)) for job_id in job_ids]
    assert [reply == LinkCleared() for reply in replies] == [True, False, False]
