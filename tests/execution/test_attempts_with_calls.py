"""Map attempts with call limits, run as in a worker but in this process."""

import asyncio
import contextvars
import random

import msgspec
import pytest
from execution_runs import items_split
from worker_fakes import (
    Clock,
    FakeCache,
    HttpError,
    Node,
    Unpicklable,
    assert_fields,
    catch,
    fail,
    fresh_process,  # noqa: F401
    load_values,
    map_only,
    read_skipped,
    worker_for_calls,
)

from map_reduce import Retry, counter, origin
from map_reduce.errors import InputUnreadableError
from map_reduce.execution.calls import attempt as call_attempt
from map_reduce.execution.calls import partial_outputs
from map_reduce.execution.calls.function import ManagedFunction
from map_reduce.execution.calls.invocation import CallTimeoutError
from map_reduce.execution.calls.journal import read_journal
from map_reduce.execution.diagnostics.worker_health import HEALTH
from map_reduce.execution.seeding import seeders
from map_reduce.execution.seeding.placed import Placed
from map_reduce.execution.skipping import buffer_limit
from map_reduce.messages import calls as call_messages
from map_reduce.messages.calls import Allowance, CallLimits, CallWork
from map_reduce.messages.local_files import LocalInput
from map_reduce.messages.tally import BadRecord, Skipping, Suspect
from map_reduce.messages.work import AttemptId, MapOutput, MapWork, PartSpan
from map_reduce.util.job_local import JobLocal

CACHED = CallLimits(4, cache_key="key", step="ask")


class Stage:
    """A stage whose function converts items to upper case, or raises their ``errors``."""

    def __init__(self, folder):
        self.folder = folder
        self.errors = {}
        self.cache = FakeCache(keys_max=99)
        self.managed = ManagedFunction(self.function, None)

    async def function(self, item):
        self.events.append(item)
        counter("calls").add()
        print(item, end="")
        await asyncio.sleep(0)
        for part in item:
            if self.errors.get(part):
                raise self.errors[part].pop()
        return [*map(str.upper, item)] if type(item) is list else item.upper()

    def map(self, key, record):
        result = self.managed(record)
        self.events.append(result)
        return [(None, result)]

    def run(self, items, limits=None, *, span=(0, None), journals=(), calls=(), **fields):
        self.events = []
        self.node = Node(self.folder)
        self.cache.serve(self.node.tracker)
        self.starts = []
        self.node.tracker.on_partial_output = self.starts.append
        split = items_split([*items]) if isinstance(items, str | list) else items
        limits = limits or CallLimits()
        call_work = CallWork(limits, Allowance(calls=limits.concurrency or 4), **dict(calls))
        work = MapWork(split, 1, b"", *span, calls=call_work)
        local = LocalInput(journals=tuple(journals), has_answers=bool(self.cache.rows))
        with worker_for_calls() as self.stdout, pytest.MonkeyPatch.context() as patch:
            patch.setattr(call_attempt, "_state", call_attempt._StageState())
            return self.node.attempt(
                work, map_only(self.map, managed=self.managed), local, **fields
            )


@pytest.fixture
def stage(tmp_path, monkeypatch):
    monkeypatch.setattr(call_attempt, "GROUP_RECORDS_MIN", 2)
    monkeypatch.setattr(call_attempt, "_digesters", JobLocal(call_attempt._digesters._make))
    return Stage(tmp_path)


def values(output):
    return load_values(output.kept.part.inline)


def test_serial_calls_alternate_with_the_map_loop_and_omit_other_records(stage):
    bad = BadRecord("item 2", "", "crashed")
    skipping = Skipping(known=(Suspect("map", 2, bad), Suspect("reduce", 3, bad)))
    output = stage.run("abcdef", span=(1, 5), skipping=skipping)
    assert (stage.events, values(output)) == ([*"bBdDeE"], [*"BDE"])
    assert (stage.stdout.getvalue(), output.tally.counters) == ("bde", (("calls", 3),))
    assert_fields(output.counts, calls_started=3, records_reused=0, extra_items=0)
    assert output.streak.successes == 3


@pytest.mark.parametrize(
    ("fields", "serial"),
    [
        ({"careful": True, "attempt": AttemptId("job", "map", 0, 1)}, 0),
        ({"attempt": AttemptId("job", "map", 0, 2)}, 0),
        ({"careful": True, "attempt": AttemptId("job", "map", 0, 2)}, 4),
        ({"skipping": Skipping(broken_workers=1)}, 5),
    ],
)
def test_crash_trace_is_kept_only_for_the_first_calls_after_a_crash(stage, fields, serial):
    def map(key, record):
        stage.node.trace.clear()
        stage.managed(record)
        return [(None, not stage.node.trace)]

    stage.map = map
    output = stage.run("abcdefgh", CallLimits(1), span=(0, 7), **fields)
    assert values(output) == [True] * serial + [False] * (7 - serial)
    assert stage.events == [*"abcdefg"]


def test_each_partial_output_reports_only_its_own_records(stage, monkeypatch):
    monkeypatch.setattr(partial_outputs, "PARTIAL_OUTPUT_S", 0)
    stage.managed.retry = Retry(2, backoff_s=0)
    stage.errors = {"a": [ValueError()], "c": [HttpError(404)]}
    limits = CallLimits(4, cache_key="key", has_batches=True)
    items = ["-", "aa", "b", "ccc", "d", "-"]
    last = stage.run(items, limits, span=(1, 5), calls={"pieces_max": 9}, skipping=Skipping())
    files = stage.node.files
    outputs = [
        msgspec.msgpack.decode(files[f"piece-{n}"].read_bytes(), type=MapOutput) for n in (1, 2, 3)
    ]
    assert {(one.counts.user_s, one.counts.memory_bytes_max) for one in outputs} == {(0, 0)}
    outputs.append(last)
    assert [*map(values, outputs)] == [["AA"], ["B"], [], ["D"]]
    assert [one.kept.part.span for one in outputs] == [
        PartSpan(3, n, (n + 1) % 5) for n in (1, 2, 3, 4)
    ]
    assert [dict(one.tally.counters).get("calls") for one in outputs] == [1, 1, None, 1]
    assert [one.counts.extra_items for one in outputs] == [1, 0, 2, 0]
    assert [one.tally.extra_failed for one in outputs] == [0, 0, 2, 0]
    assert [one.tally.answers and len(one.tally.answers.ids) for one in outputs] == [1, 1, None, 1]
    assert [one.streak.failures for one in outputs] == [0, 0, 1, 0]
    assert sum(one.counts.calls_started for one in outputs) == 5
    assert sum(one.counts.calls_retried for one in outputs) == 1
    assert [bad.record for bad in read_skipped(files["bad-records-3"])] == ["ccc"]
    assert stage.starts == [2, 3, 4]
    assert_fields(
        stage.node.tracker, records=4, bytes_in=sum(one.counts.bytes_in for one in outputs)
    )


def test_large_partial_output_is_handed_over_after_its_journal_and_its_file(stage, monkeypatch):
    monkeypatch.setattr(partial_outputs, "PARTIAL_OUTPUT_S", 0)
    stage.map = lambda key, record: [(None, stage.managed(record) * 300_000)]
    stage.run("ab", CallLimits(cache_key="key"), calls={"pieces_max": 9})
    assert [*stage.node.files][1:3] == ["results-0", "piece-0"]
    assert load_values(stage.node.files["results-0"].read_bytes()) == ["A" * 300_000]


@pytest.mark.parametrize(
    ("error", "kind", "retry"),
    [
        (ValueError(), "MapError", False),
        (CallTimeoutError("slow"), "TaskTimeoutError", False),
        (FileNotFoundError(), "MapError", True),
    ],
)
def test_next_attempt_repeats_only_calls_without_final_outcome(stage, error, kind, retry):
    stage.errors = {"b": [error]}
    failed = stage.run("abc")
    assert (failed.failure.kind, failed.retry, failed.record) == (kind, retry, 1)
    output = stage.run("abc", journals=stage.node.files.values(), skipping=Skipping())
    assert stage.events == [*("AbBcC" if retry else "AcC")]
    assert (output.counts.records_reused, stage.stdout.getvalue()) == (0, "abc")


def test_errors_outside_the_call_are_not_its_final_outcome(stage):
    stage.map = lambda key, record: int(stage.managed(record))
    assert stage.run("a").retry
    stage.errors = {"a": [ValueError()]}
    stage.managed.retry = Retry(on=lambda _: 1 / 0)
    assert "Retry(on=…) raised ZeroDivisionError" in stage.run("a").failure.message


def test_moved_record_gets_a_single_call(stage):
    stage.errors = {"b": [ConnectionError()]}
    stage.managed.retry = Retry(backoff_s=0)
    assert stage.run("ab", calls={"moved": (1,)}).disconnected == (1,)


@pytest.mark.parametrize("dedupes", [False, True])
def test_cached_results_are_counted_and_sharing_them_warns(stage, monkeypatch, dedupes):
    monkeypatch.setattr(call_attempt, "GROUP_BYTES_MAX", 900)
    stage.managed.dedupes = dedupes
    stage.run("ab", CACHED, calls={"tokens": (("Point", "1"),)})
    assert {read_journal(path)[0] for path in stage.node.files.values()} == {(("Point", "1"),)}
    stage.cache.add_journals(stage.node.files.values())
    output = stage.run("baacd", CACHED)
    assert (values(output), output.tally.counters) == ([*"BAACD"], (("calls", 5),))
    assert_fields(output.counts, calls_started=2, records_reused=3, items_reused=3)
    assert ("shared answers of ask" in dict(output.tally.warnings)) != dedupes


def test_equal_items_of_the_preceding_task_count_as_earlier_occurrences(stage):
    stage.cache.add(b"other")
    split = items_split([(0, "a", "in.txt", line) for line in (6, 7, 7, 7, 8)])
    stage.run(msgspec.structs.replace(split, picked=True), CACHED, span=(3, None))
    assert [key.occurrence for key in stage.cache.keys] == [0, 1, 2, 0]
    assert stage.events.count("a") == 2


def test_stand_in_and_dry_run_make_no_calls(stage):
    stage.managed.stand_in = lambda: "default"
    assert values(stage.run("a")) == ["default"]
    stage.managed = ManagedFunction(stage.function, None, is_dry=True)
    stage.map = lambda key, record: [(None, stage.managed.needs_call(False, record))]
    assert (values(stage.run("a")), stage.node.files, stage.events) == ([True], {}, [])


def test_consecutive_outages_stop_the_attempt(stage, monkeypatch):
    monkeypatch.setattr(call_messages, "OUTAGE_RECORDS", 3)
    stage.errors = {"x": [HttpError(503)] * 9, "y": [HttpError(404)]}
    failed = stage.run("xxaxyxxa", skipping=Skipping())
    assert (failed.failure.kind, failed.record) == ("BadRecordsError", 6)
    for text in ("4 records in a row", "HttpError: 503", "at item 6", "in function"):
        assert text in failed.failure.message


def test_lasting_failures_of_any_kind_stop_the_attempt(stage, monkeypatch):
    clock = Clock(monkeypatch)

    async def function(item):
        clock.elapsed_s += call_messages.LASTING_S / 12
        raise ValueError

    stage.managed.function = function
    assert "13 records in a row" in stage.run("x" * 15, skipping=Skipping()).failure.message


def test_only_batch_that_fails_as_a_whole_reports_extra_items(stage):
    stage.managed.per_item = True
    stage.managed.skip_item = lambda *_: True
    stage.errors = {"b": [ValueError()] * 9, "x": [HttpError(503)]}
    limits = CallLimits(has_batches=True)
    tally = stage.run([[*"abcd"], [*"xyz"], [*"ef"]], limits, skipping=Skipping()).tally
    assert_fields(tally, extra_failed=2, records_skipped=1)


def test_serial_calls_are_seeded(stage, monkeypatch):
    async def draw(item):
        return item, random.random()

    state = random.getstate()
    monkeypatch.setattr(seeders, "_job_generators", JobLocal(seeders._job_generators._make))
    monkeypatch.setattr(seeders, "when_imported", lambda hooks: hooks["random"](random))
    stage.managed = ManagedFunction(draw, None, seeder=seeders.Seeder(1, "s"), pick=str.upper)
    items = [Placed(place, "a") for place in "pqp"]
    try:
        serial = stage.run(items, CallLimits(1, cache_key="key"))
    finally:
        random.setstate(state)
    first, second, third = values(serial)
    assert first == third != second
    assert (first[0], serial.tally.warnings) == ("A", ())


def test_users_thread_has_no_origin_while_calls_overlap(stage):
    async def function(item):
        return str(contextvars.Context().run(catch, origin))

    stage.managed.function = function
    stage.map = lambda key, record: [(None, stage.managed(record)), (None, origin().number)]
    error, number = values(stage.run("a", CallLimits(2)))
    assert "several records are in flight" in error
    assert number == 0


def test_unusable_or_large_results_are_checked_in_the_only_pass(stage, monkeypatch):
    monkeypatch.setattr(buffer_limit, "HELD_ITEMS_MAX", 2)
    pairs = {"A": [(0, Unpicklable())], "B": [(0, 1)] * 99}
    stage.map = lambda key, record: pairs[stage.managed(record)]
    assert values(stage.run("ab", skipping=Skipping())) == [1] * 99
    assert stage.events == [*"ab"]


def test_records_are_not_released_while_their_calls_can_run_ahead(stage):
    def map(key, record):
        stage.node.tracker.window.release(0, is_full=True)
        return [(None, stage.managed(record))]

    stage.map = map
    assert values(stage.run("ab", CallLimits(2))) == [*"AB"]
    assert values(stage.run("ab")) == ["A"]


def test_partial_output_with_an_unconfirmed_failure_is_not_handed_over(stage, monkeypatch):
    monkeypatch.setattr(partial_outputs, "PARTIAL_OUTPUT_S", 0)
    stage.errors = {"b": [FileNotFoundError()]}
    failed = stage.run("abc", calls={"pieces_max": 9}, skipping=Skipping(has_other_nodes=True))
    assert (len(failed.doubtful), stage.starts) == (1, [1])


def test_error_of_the_read_ahead_thread_fails_the_attempt(stage):
    stage.managed.pick = lambda _: fail(InputUnreadableError("damaged"))
    assert "damaged" in stage.run("a").failure.message


@pytest.mark.usefixtures("gpu_library")
def test_item_that_broke_the_worker_becomes_the_suspect(stage):
    HEALTH.is_tracked = True
    stage.managed.per_item = True
    stage.errors = {letter: [RuntimeError("CUDA error: device-side assert")] for letter in "bc"}
    failed = stage.run([[*"abc"]], skipping=Skipping(broken_workers=1))
    assert_fields(failed.suspect, phase="item", position=1)


def test_cache_lookups_grow_up_to_a_length_and_a_size(stage, monkeypatch):
    monkeypatch.setattr(call_attempt, "GROUP_RECORDS_MAX", 5)
    lengths = []
    stage.cache.add(b"other")
    stage.cache.find = lambda keys: lengths.append(len(keys)) or [None] * len(keys)
    stage.managed.stand_in = str
    stage.run("abcdefghijkl", CACHED)
    monkeypatch.setattr(call_attempt, "GROUP_BYTES_MAX", 1)
    stage.run("abcdef", CACHED)
    assert lengths == [2, 4, 5, 1, 1, 4, 1]


def test_worker_keeps_its_rate_limiter_only_within_a_stage():
    state = call_attempt._StageState()
    pacers = []
    for number in (1, 1, 2):
        state.enter(("job", number), None, is_serial=True)
        pacers.append(state.pacer)
    assert pacers[0] is pacers[1] is not pacers[2]
