"""A loop's call stream and its outbox, run as in a worker but in this process."""

import asyncio
import contextvars
import math
import pickle
from decimal import Decimal
from queue import SimpleQueue
from types import SimpleNamespace

import msgspec
import pytest
from execution_runs import items_split
from worker_fakes import (
    Clock,
    FakeCache,
    HttpError,
    Node,
    Unloadable,
    Unpicklable,
    assert_fields,
    fresh_process,  # noqa: F401
    load_values,
    make_call,
    make_order,
    map_only,
    worker_for_calls,
)

from map_reduce import Retry, counter, origin
from map_reduce.counters import Origin
from map_reduce.errors import FunctionError
from map_reduce.execution import inline
from map_reduce.execution.calls.invocation import CallTimeoutError, Invoker
from map_reduce.execution.calls.journal import read_journal, read_open_journal
from map_reduce.execution.calls.rate_limiter import Pacer
from map_reduce.execution.loops import call_results, call_stream, linked_calls
from map_reduce.execution.loops.function import LoopFunction
from map_reduce.execution.loops.linked_calls import CallLinker, LinkedCall, read_item
from map_reduce.execution.loops.outbox import GROUP_BYTES, GROUP_S, CallStreamOutbox
from map_reduce.messages.call_cache import SCRIPT_PREFIX
from map_reduce.messages.call_streams import (
    CallStreamItem,
    CallStreamResults,
    FeedCallStream,
    ItemResult,
)
from map_reduce.messages.calls import Allowance, CallLimits, CallStatus, CallWork, FailureStreak
from map_reduce.messages.local_files import LocalInput
from map_reduce.messages.splits import BlockRef
from map_reduce.messages.tally import Skipping, Tally
from map_reduce.messages.work import AttemptId, Counts, Failed, Failure, LaneWork
from map_reduce.migrations import item_digests
from map_reduce.pickling import PROCESS
from map_reduce.pickling.aliases import resolve
from map_reduce.plan.labels import StepLabel
from map_reduce.util.job_local import JobLocal
from map_reduce.util.user_warnings import logged_warnings, warn

LANE = AttemptId("job", "lane", 0, 0)
LABEL = StepLabel(0, "ask")
SCRIPT_DIGEST = SCRIPT_PREFIX + bytes(32)
TOKENS = (("Point", "1"),)


def make_item(number, value, **fields):
    return CallStreamItem(items_split([value], number), **fields)


class Stream(Node):
    """Feeds a call stream, and ends it when no item remains. Items that are errors are raised."""

    def __init__(self, folder, clock):
        super().__init__(folder)
        self.clock = clock
        self.loop = LoopFunction(self.function, LABEL, Retry(2, on=KeyError, backoff_s=0))
        self.cache = FakeCache()
        self.cache.serve(self.tracker)
        self.during_call = lambda: None
        self.when_done = lambda: self.feed(ends=True)

    async def function(self, item):
        self.clock.elapsed_s += 0.25
        self.during_call()
        counter("calls").add()
        print(origin().number, end="")
        if isinstance(item, Exception):
            raise item
        return Unpicklable() if item == "?" else item * 2

    def feed(self, items=(), files=(), **fields):
        self.tracker.inbox.put((FeedCallStream(LANE, tuple(items), **fields), files))

    def receive(self, message):
        self.messages.append(message)
        self.outcomes |= {answer.number: answer.outcome for answer in message.results}
        self.released += message.returned
        if len(self.outcomes) + len(self.released) == self.count and not message.is_closing:
            self.when_done()

    def run(self, values, files=(), quota=None, cache_key="", concurrency=1, **fields):
        items = [
            value if isinstance(value, CallStreamItem) else make_item(number, value)
            for number, value in enumerate(values)
        ]
        self.tracker.inbox = SimpleQueue()
        self.tracker.reply_parts = SimpleQueue()
        self.count = len(items)
        self.messages = []
        self.outcomes = {}
        self.released = []
        self.feed(items, files, tokens=TOKENS)
        calls = CallWork(CallLimits(concurrency, cache_key=cache_key), quota or Allowance())
        order = make_order(LaneWork(calls, bool(self.cache.rows)), attempt=LANE, **fields)
        arguments = order, LocalInput(), self.folder / "output", self.tracker, map_only(self.loop)
        with worker_for_calls() as self.stdout:
            return call_stream.run_call_stream(*arguments, "here", self.receive).counts

    def list_results(self):
        return [load_values(data)[0] for _, data in sorted(self.outcomes.items())]

    def count_calls(self):
        return sum(dict(message.tally.counters).get("calls", 0) for message in self.messages)


@pytest.fixture
def stream(tmp_path, monkeypatch):
    monkeypatch.setattr(call_stream, "_get_invoker", Invoker)
    monkeypatch.setattr(call_stream, "_pacer", JobLocal(Pacer))
    return Stream(tmp_path, Clock(monkeypatch))


def test_stream_responds_to_inline_stored_and_rescued_items(stream, tmp_path):
    items = [make_item(0, "a")]
    for number, name in enumerate("bc", 1):
        split = items_split([name], number)
        (tmp_path / name).write_bytes(split.data)
        items.append(CallStreamItem(split.in_block(BlockRef(name, 0, b""))))
    [row] = make_call(result="recovered").to_rows()
    items.append(make_item(3, "d", recovered=msgspec.msgpack.encode(row)))
    wanted = []
    stream.during_call = lambda: wanted.append(stream.tracker.call_status().wanted)
    assert stream.run(items, (tmp_path / "b", tmp_path / "c")) == Counts(calls_started=3)
    assert stream.list_results() == ["aa", "bb", "cc", "recovered"]
    assert (stream.stdout.getvalue(), stream.count_calls(), wanted) == ("012", 3, [4, 3, 2])
    assert (stream.messages[0], stream.files) == (CallStreamResults(LANE), {})
    assert sum(message.called_s for message in stream.messages[1:]) == 0.75
    assert {one.stored_id for message in stream.messages for one in message.results} == {None}
    assert stream.trace[3:5] == [("map", 3, "item 3, in ask", "'d'"), ("", -1, "", "")]
    assert stream.tracker.call_status().beats > 0


@pytest.mark.parametrize(
    ("value", "skipping", "kind", "retry"),
    [
        (ValueError(), None, "MapError", False),
        (CallTimeoutError("slow"), None, "TaskTimeoutError", False),
        ("?", None, "BadPairError", False),
        (FileNotFoundError(), Skipping(), "MapError", True),
        (Unloadable(), Skipping(), "InputUnreadableError", False),
    ],
)
def test_failed_item_closes_the_stream_and_releases_later_items(
    stream, value, skipping, kind, retry
):
    stream.run([make_item(7, value, failures=2), make_item(8, "a")], skipping=skipping)
    failed = stream.outcomes[7]
    assert (failed.failure.kind, failed.retry, stream.released) == (kind, retry, [8])
    assert "on node here, map task 7, attempt 3" in failed.failure.message
    assert stream.count_calls() == 0


def test_skipped_items_are_reported_with_their_errors_and_without_their_counters(stream):
    counts = stream.run([HttpError(404), KeyError(5), "?", "a", "b", "c"], skipping=Skipping())
    assert (counts, stream.count_calls()) == (Counts(calls_started=7, calls_retried=1), 3)
    for number, kind in enumerate(["HttpError", "KeyError", "BadPairError"]):
        output = stream.outcomes[number]
        assert output.counts == Counts(records_in=1)
        assert_fields(output.tally, records_skipped=1, errors=((kind, 1),), left_out=(number,))
        assert_fields(*output.tally.skipped, kind=kind, where=f"item {number}, in ask")
    assert stream.outcomes[0].streak.outages == 0
    assert stream.outcomes[1].streak == FailureStreak(0, 1, 1, "KeyError: 5")


def test_moved_item_is_not_retried(stream):
    stream.loop.retry = Retry(backoff_s=0)
    assert stream.run([make_item(0, ConnectionError(), is_moved=True)]).calls_started == 1


def test_large_result_is_handed_over_as_a_file(stream, monkeypatch):
    monkeypatch.setattr(call_results, "INLINE_BYTES_MAX", 100)
    stream.run(["a", "b" * 99])
    data = stream.files["1"].read_bytes()
    assert (load_values(data), stream.count_calls()) == (["b" * 198], 2)
    assert_fields(stream.outcomes[1].kept.part, records=1, size_bytes=len(data))
    assert stream.outcomes[1].counts == Counts(records_in=1, records_out=1)


@pytest.mark.parametrize("is_preempted", [True, False])
def test_preemption_or_expired_quota_releases_the_queued_items(stream, is_preempted):
    stream.during_call = lambda: setattr(stream.tracker, "is_preempted", is_preempted)
    stream.tracker.update_quota(Allowance(lease_s=9 if is_preempted else 0.125))
    stream.run("abc")
    assert (stream.list_results(), sorted(stream.released)) == (["aa"], [1, 2])


def test_recall_releases_the_queued_items_and_keeps_the_stream_open(stream):
    stream.tracker.note = lambda *_: stream.feed(recalls=True)
    stream.run("a", quota=Allowance(calls=0))
    assert_fields(stream.messages[1], returned=(0,), is_closing=False)


def test_stream_ends_when_idle_but_not_after_a_long_call(stream):
    def pass_time():
        stream.clock.elapsed_s += 2 * call_stream.IDLE_S_MAX

    def send_another():
        stream.count += 1
        stream.when_done = lambda: asyncio.get_running_loop().call_soon(pass_time)
        asyncio.get_running_loop().call_later(0.001, stream.feed, [make_item(1, "b")])

    stream.during_call = pass_time
    stream.when_done = send_another
    stream.run("a")
    assert stream.list_results() == ["aa", "bb"]


def test_item_that_is_being_unpickled_counts_as_in_flight(stream):
    statuses = []
    stream.tracker.note = lambda *_: statuses.append(stream.tracker.call_status())
    stream.run("a")
    assert [status.in_flight for status in statuses] == [1, 0]


def test_users_thread_has_an_origin_only_if_calls_are_serial(stream):
    origins = []
    stream.during_call = lambda: origins.append(contextvars.Context().run(origin))
    stream.run("ab", concurrency=0)
    assert origins == [("", 0), ("", 1)]
    stream.run("a")
    assert "several records are in flight" in stream.outcomes[0].failure.message


def test_serial_calls_are_seeded_with_their_seed_paths(stream):
    paths = []
    stream.loop.seeder = SimpleNamespace(prepare=lambda function, path: paths.append(path))
    stream.run("aa")
    assert paths == ["0 0 ", "1 0 "]
    stream.loop.dedupes = True
    stream.run("aab")
    assert paths[2] == paths[3] != paths[4]


def test_error_of_retry_predicate_or_journal_ends_the_stream(stream):
    stream.loop.retry = Retry(on=lambda _: 1 / 0)
    with pytest.raises(FunctionError, match="raised ZeroDivisionError") as caught:
        stream.run([ValueError()])
    assert isinstance(caught.value.__cause__, ZeroDivisionError)
    stream.tracker.open_journal = stream.folder / "missing" / "open"
    with pytest.raises(FileNotFoundError):
        stream.run("a", cache_key="key")


@pytest.mark.long
def test_scripts_digest_is_linked_to_the_result_which_later_needs_no_quota(stream):
    def read_rows():
        journals = [*map(read_journal, stream.files.values())]
        assert {tokens for tokens, _ in journals} == {TOKENS}
        return [row for _, rows in journals for row in rows]

    items = [make_item(n, Decimal(n), digest=SCRIPT_DIGEST + bytes([n])) for n in range(3)]
    stream.run([*items, make_item(3, "a", digest=b"plain")], cache_key="key")
    *rows, plain = read_rows()
    assert plain.digest == b"plain"
    for item, link, row in zip(items, rows[::2], rows[1::2], strict=True):
        assert_fields(link, digest=item.digest, pickled=row.digest, origin=row.origin)
        assert (link.needs_origin, link.has_failed, row.needs_origin) == (False, False, True)
    stream.cache.add_journals(stream.files.values())
    stream.files.clear()
    items[1] = make_item(1, Decimal(1), digest=SCRIPT_DIGEST)
    stream.run(items, quota=Allowance(calls=0), cache_key="key")
    assert stream.list_results() == [0, 2, 4]
    assert [one.stored_id for message in stream.messages for one in message.results] == [2, 4, 6]
    assert [link.pickled for link in read_rows()] == [row.digest for row in rows[1::2]]


def test_iterators_in_an_item_become_lists_if_its_digest_is_needed():
    split = msgspec.structs.replace(items_split([0]), data=pickle.dumps([[iter([1])]]))
    for dedupes, digest, is_list in (
        (True, b"", True),
        (False, SCRIPT_DIGEST, True),
        (False, b"d", False),
    ):
        fed = call_results.ReceivedItem(CallStreamItem(split, digest=digest), None)
        assert (read_item(fed, LoopFunction(str, LABEL, dedupes=dedupes)) == [[1]]) == is_list


def test_inline_stream_ends_after_its_first_response(stream):
    with inline.in_script():
        stream.run("abc", quota=Allowance(calls=3))
    inline.end_job()
    assert (stream.list_results(), sorted(stream.released)) == (["aa"], [1, 2])


def open_outbox(node, thread_counters=()):
    sent = []
    node.tracker.call_status = lambda: CallStatus(Allowance(), started=5, retried=2)
    path = node.folder / "journal"
    return CallStreamOutbox(LANE, node.tracker, path, dict(thread_counters), sent.append), sent


def test_outbox_reports_everything_once(stream):
    outbox, sent = open_outbox(stream, {"n": 10, "a": 1})
    call = make_call(counters={"n": 1})
    outbox.expect(call)
    outbox.record_end(call, has_result=True)
    outbox.add(0, b"r", 7)
    outbox.release(1)
    outbox.called_s = 3
    stream.clock.elapsed_s = 8
    PROCESS.rng_checks.append(lambda: warn("drew"))
    PROCESS.write_memmaps = lambda: warn("wrote")
    with logged_warnings(raises=False):
        outbox.send()
        outbox.send()
        outbox.is_closing = True
        stream.clock.elapsed_s = 10
        outbox.send_if_due()
        outbox.send()
    first, second = sent
    assert_fields(first, results=(ItemResult(0, b"r", 7),), returned=(1,), called_s=3)
    assert first.tally.counters == (("a", 1), ("n", 11))
    assert first.counts == Counts(user_s=4, wall_s=8, calls_started=5, calls_retried=2)
    assert_fields(second, results=(), returned=(), called_s=0, is_closing=True)
    assert second.tally == Tally(warnings=(("wrote", "wrote"), ("drew", "drew")))
    assert_fields(second.counts, user_s=1, wall_s=2)


def test_outbox_delays_only_small_results(stream):
    outbox, _ = open_outbox(stream)
    outbox.add(0, b"first")
    assert outbox.wait_s < 0
    failed = Failed(Failure("", ""), False)
    for add in (
        lambda: outbox.add(2, b"x"),
        lambda: outbox.release(2),
        *[lambda: outbox.add(2, failed)] * 2,
    ):
        outbox.send_if_due()
        assert (outbox.wait_s, outbox.has_answers) == (math.inf, False)
        outbox.add(1, bytes(GROUP_BYTES))
        outbox.send_if_due()
        assert (outbox.wait_s, outbox.has_answers) == (pytest.approx(GROUP_S), True)
        add()
        assert outbox.wait_s == 0


def test_outbox_prints_in_item_order(stream, capsys):
    outbox, _ = open_outbox(stream)
    calls = [make_call(printed=[("stdout", text)] if text else []) for text in ("a", "", "c", "d")]
    for call in calls:
        outbox.expect(call)
    for number, expected in ((2, ""), (0, "a"), (3, ""), (1, "cd")):
        outbox.record_end(calls[number], has_result=True)
        outbox.add(number, b"")
        outbox.send()
        assert capsys.readouterr().out == expected


def test_outbox_journals_successes_with_their_own_tokens(stream, tmp_path):
    stream.tracker.open_journal = tmp_path / "open"
    outbox, _ = open_outbox(stream)
    for number, tokens in enumerate([(), TOKENS, TOKENS]):
        outbox.tokens = tokens
        outbox.journal(make_call(number))
    outbox.journal(make_call(error=ValueError()))
    assert len(read_open_journal(tmp_path / "open")[1]) == 2
    outbox.send()
    journals = map(read_journal, stream.files.values())
    assert [(tokens, len(rows)) for tokens, rows in journals] == [((), 1), (TOKENS, 2)]


@pytest.mark.filterwarnings("ignore:every run repeats calls")
def test_linker_looks_up_only_missing_results_and_also_their_former_digests(stream, monkeypatch):
    def link(linker, **fields):
        call = LinkedCall(0, Origin("", 0), object(), SCRIPT_DIGEST, **fields)
        linker.link(FeedCallStream(LANE, ()), [call])
        return call

    monkeypatch.setattr(item_digests, "digest_unregistered", lambda *_: b"former")
    monkeypatch.setattr(
        linked_calls, "pickle", SimpleNamespace(loads=lambda data: resolve(data.decode()))
    )
    stream.cache.add(b"former", pickled=b"old", tokens=(("Point", "old"),))
    linker = CallLinker(stream.loop, stream.tracker, CallLimits(), has_answers=True)
    linker.link(FeedCallStream(LANE, (), tokens=TOKENS), [])
    assert link(linker, is_restored=True).to_rows() == []
    link(CallLinker(stream.loop, stream.tracker, CallLimits(), has_answers=False))
    assert stream.cache.keys == []
    assert not link(linker).is_cached
    stream.cache.is_old = True
    assert_fields(link(linker), result="1", digest=b"former")
    linker.close()
    assert not link(linker).is_cached


def test_ended_stream_abandons_a_waiting_call_and_reports_that_it_closes(stream):
    stream.when_done = lambda: None
    stream.during_call = lambda: stream.feed(ends=True)
    stream.loop.retry = Retry(backoff_s=60)
    assert stream.run([KeyError(), "a"]).calls_started == 1
    assert (stream.outcomes, stream.released, stream.messages[-1].is_closing) == ({}, [1], True)


def test_recalled_item_neither_prints_nor_blocks_the_output_of_later_items(stream):
    [row] = make_call(printed=[("stdout", "recalled")]).to_rows()

    def recall(*_):
        stream.tracker.note = None
        stream.feed(recalls=True)

    def send_another():
        stream.count += 1
        stream.when_done = lambda: stream.feed(ends=True)
        stream.tracker.update_quota(Allowance())
        stream.feed([make_item(1, "b")])

    stream.tracker.note = recall
    stream.when_done = send_another
    stream.run([make_item(0, "a", recovered=msgspec.msgpack.encode(row))], quota=Allowance(calls=0))
    assert (stream.released, stream.stdout.getvalue()) == ([0], "1")
