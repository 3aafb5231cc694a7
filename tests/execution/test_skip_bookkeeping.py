"""Which failures count as bad records, and how they are tallied and stored."""

import math
from contextlib import closing
from types import SimpleNamespace

import pytest
from worker_fakes import (
    Node,
    assert_fields,
    catch,
    fail,
    fresh_process,  # noqa: F401
    read_skipped,
)

from map_reduce.counters import Origin
from map_reduce.errors import (
    BadPairError,
    BadRecordsError,
    InputChangedError,
    InputUnreadableError,
    MapError,
)
from map_reduce.execution import inline
from map_reduce.execution.batches import TaskInput, UnreadableInput
from map_reduce.execution.diagnostics.error_causes import Fault
from map_reduce.execution.diagnostics.worker_health import HEALTH
from map_reduce.execution.failures import RecordLocation, UserCodeFailure
from map_reduce.execution.operations.record_steps import (
    ItemSkipper,
)
from map_reduce.execution.seeding.placed import Placed
from map_reduce.execution.skipping import (
    buffer_limit,
    reduce_wrappers,
    unconfirmed_failures,
)
from map_reduce.execution.skipping.policy import BadRecordFilter, CheckLevel
from map_reduce.execution.skipping.record_file import BadRecordFile
from map_reduce.execution.skipping.reduce_wrappers import (
    SKIPPED,
    FlatteningReduce,
    SkippingReduce,
    TracingReduce,
    key_position,
    reduce_failure,
)
from map_reduce.execution.skipping.unconfirmed_failures import STREAK_MAX, UnconfirmedFailureTracker
from map_reduce.execution.step_failures import StepFailure
from map_reduce.messages.tally import BadRecord, LevelCount, Skipping, Suspect, Tally
from map_reduce.messages.work import AttemptId, Cause
from map_reduce.pickling.skipped_records import SkippedRecord
from map_reduce.plan.labels import StepLabel
from map_reduce.readers.text.lines import Undecodable

ATTEMPT = AttemptId("job", "map", 0, 0)
BAD = BadRecord("item 7", "'v'", "db.Crash: boom")
GIVEN = TaskInput("k", "v", Origin("in.txt", 7))
STEP = StepLabel(2, "step 2")


def make_failure(error=None, **attributes):
    location = RecordLocation("map", 7, "item 7", "'v'")
    failure = UserCodeFailure(MapError, "", "", error or ValueError("no"), location=location)
    vars(failure).update(attributes)
    return failure


@pytest.fixture
def file(tmp_path):
    with closing(BadRecordFile(tmp_path / "output")) as opened:
        yield opened
    assert not [*tmp_path.glob("output*")]


def make_filter(file, skipping=None, **options):
    usual = {"caution": CheckLevel.NONE, "can_repeat": True, "pickling": False}
    return BadRecordFilter(skipping or Skipping(), {}, file, **usual | options)


def take_records(file, folder):
    node = Node(folder)
    file.hand_over(node.take)
    return read_skipped(*node.files.values())


def test_filter_tallies_each_pass_from_zero_and_enforces_its_limit(file, tmp_path):
    counts = []
    skipping = Skipping(4, lists_positions=True, keeps_output=True)
    skips = make_filter(file, skipping, on_skip=lambda count, _: counts.append(count))
    for _ in range(2):
        skips.forget()
        assert (skips.tally(()), skips.is_storable, skips.released_from) == (
            Tally(),
            True,
            math.inf,
        )
        for level in range(2):
            failure = make_failure(catch(fail, ValueError()), level=level)
            skips.failed("reduce", 0, failure, TaskInput("k", []))
            skips.skip("map", BAD, GIVEN._replace(value=UnreadableInput("", 50)), None)
        with skips.looking_back():
            for is_additional in (False, True):
                skips.failed(
                    "map",
                    1,
                    make_failure(OSError(), is_additional_item=is_additional),
                    GIVEN,
                    number=1,
                )
        tally = skips.tally((("n", 1),))
        assert_fields(tally, counters=(("n", 1),), records_skipped=5, keys_skipped=1, uncertain=1)
        assert_fields(
            tally,
            levels=(LevelCount("reduce", 1, bad=1),),
            further_items=2,
            unread_bytes=100,
            left_out=(7,) * 4,
        )
        assert dict(tally.errors) == {"ValueError": 2, "InputUnreadableError": 2, "OSError": 2}
        assert [bool(bad.frames) for bad in tally.skipped] == [True] + [False] * 5
        assert tally.skipped[0].kind == "ValueError"
        assert_fields(skips, is_storable=False, is_looking_back=False)
        assert catch(skips.skip, "map", BAD, GIVEN, None).kind is BadRecordsError
        skips.released_from = 3
    assert counts == [*range(1, 8)] * 2
    assert len(take_records(file, tmp_path)) == 7
    assert (
        catch(make_filter(file, Skipping(0)).skip, "map", BAD, GIVEN, None).kind is BadRecordsError
    )


def test_failure_is_skipped_only_if_confirmed_and_settles_the_tally_if_transient(file):
    for failure, is_confirmed, skipped, is_transient in [
        (make_failure(), False, 1, False),
        (make_failure(is_final=True), False, 1, True),
        (make_failure(OSError()), False, 0, True),
        (make_failure(OSError()), True, 1, True),
        (make_failure(OSError(), is_final=True), False, 1, True),
    ]:
        skips = make_filter(file)
        skips.failed("map", 0, failure, GIVEN, is_confirmed)
        assert_fields(skips.tally(()), records_skipped=skipped, left_out=())
        assert_fields(skips, settled=Tally() if is_transient else None, is_storable=True)
    for failure in (make_failure(MemoryError()), make_failure(location=None)):
        assert catch(skips.failed, "map", 0, failure, GIVEN) is failure


def test_known_and_transient_failures_end_the_partial_output_immediately(file):
    ends = []
    known = Suspect("map", 7, BAD)
    skips = make_filter(file, Skipping(known=(known,)), on_transient_failure=lambda: ends.append(1))
    skips.expect(make_failure())
    assert (skips.known("reduce", 7), ends) == (None, [])
    skips.expect(make_failure(OSError()))
    assert (skips.known("map", 7), len(ends)) == (known, 2)
    skips.failed("map", 0, make_failure(), GIVEN)
    skips.skip("map", BAD, GIVEN, known)
    assert skips.settled.records_skipped == 1
    skips.can_repeat = False
    skips.expect(make_failure(OSError()))
    assert (skips.needs_second_try(("map", 0), make_failure(OSError())), len(ends)) == (False, 2)


def test_changed_file_needs_confirmation_but_damaged_file_does_not(file):
    skips = make_filter(file, Skipping(has_other_nodes=True))
    assert skips.is_bad_file("a", InputUnreadableError("damaged"), True)
    assert not skips.tally(()).uncertain
    error = InputChangedError("changed")
    assert catch(skips.is_bad_file, "b", error, True) is error
    assert not skips.is_bad_file("b", error, False)
    assert skips.is_bad_file("a", InputUnreadableError("damaged"), False)
    assert skips.tally(()).uncertain
    assert catch(skips.doubts.check).failed(ATTEMPT, "", None).failure.kind == "InputChangedError"


@pytest.mark.usefixtures("gpu_library")
def test_failure_in_broken_worker_blames_the_error_that_broke_it(file):
    HEALTH.is_tracked = True
    skips = make_filter(file)
    first, second = (make_failure(RuntimeError("CUDA error: device-side assert")) for _ in range(2))
    assert all(map(skips.is_conclusive, [make_failure(), first, make_failure()]))
    assert catch(skips.failed, "reduce", 0, second, GIVEN).culprit is first
    failed = second.failed(ATTEMPT, "")
    assert_fields(failed, cause=Cause.BROKEN_WORKER, retry=True, is_local=True)
    assert failed.suspect == Suspect("map", 7, first.bad_record(), "RuntimeError", True)


def test_file_describes_each_kind_of_skipped_record(file, tmp_path):
    invalid = UserCodeFailure(BadPairError, "", "no pair")
    expected = []
    for value, reason, record, source, *texts in [
        ("v", make_failure(), "v", "v", "map", "ValueError", "ValueError: no"),
        (
            "v",
            make_failure(step=STEP, items=(0,)),
            0,
            "v",
            "step 2",
            "ValueError",
            "ValueError: no",
        ),
        ("v", invalid, "v", "v", "map", "BadPairError", "no pair"),
        ("v", Suspect("map", 0, BAD), "v", "v", "map", "Crash", BAD.error),
        ("v", Suspect("map", 0, BAD, "a.b.Own"), "v", "v", "map", "Own", BAD.error),
        (
            Undecodable(data=b"x", reason=""),
            None,
            b"x",
            b"x",
            "read",
            "InputEncodingError",
            BAD.error,
        ),
        (
            Undecodable(data="x", reason=""),
            None,
            "x",
            "x",
            "read",
            "InputUnreadableError",
            BAD.error,
        ),
        (UnreadableInput(""), None, None, None, "read", "InputUnreadableError", BAD.error),
    ]:
        assert file.add("map", BAD, GIVEN._replace(value=value), reason) == texts[1]
        expected.append(SkippedRecord(record, "k", source, "in.txt", 7, *texts))
    file.start_partial_output()
    file.add("map", BAD, GIVEN, None)
    file.restart_partial_output()
    assert take_records(file, tmp_path) == expected
    file.start_partial_output()
    file.add("map", BAD, GIVEN, None)
    file.restart_partial_output()
    file.hand_over(lambda *_: pytest.fail("the file is empty"))


def test_needed_evidence_depends_on_the_cause_and_on_other_nodes():
    def decide(**rules):
        doubts = UnconfirmedFailureTracker(Skipping(**rules))
        faults = Fault.RECORD, Fault.TEMPORARY, Fault.RESOURCE, Fault.ENVIRONMENT
        assert isinstance(
            catch(doubts.is_bad, ("map", 0), Fault.NODE, make_failure()), UserCodeFailure
        )
        retried = [int(doubts.needs_second_try(("map", 0), fault)) for fault in faults]
        return retried, [int(doubts.is_bad(("map", 0), fault, make_failure())) for fault in faults]

    assert decide() == ([0, 1, 0, 1], [1, 0, 1, 0])
    assert decide(has_other_nodes=True) == ([0] * 4, [1, 0, 0, 0])
    assert decide(confirmed=(hash(("map", 0)),)) == ([0] * 4, [1] * 4)
    with inline.in_script():
        assert decide() == ([0] * 4, [1] * 4)
    inline.end_job()


def test_unconfirmed_failures_are_probed_unless_there_are_too_many(monkeypatch):
    monkeypatch.setattr(unconfirmed_failures, "PROBED_MAX", 8)
    monkeypatch.setattr(unconfirmed_failures, "UNCONFIRMED_FAILURES_MAX", 9)
    doubts = UnconfirmedFailureTracker(Skipping(confirmed=(hash(("map", 90)),), keeps_output=True))

    def add(number, kind=ConnectionError, fault=Fault.TEMPORARY):
        doubts.is_bad(("map", number), fault, make_failure(kind(number)), number)
        return doubts.conclude(ATTEMPT, "")

    assert (add(90), doubts.are_confirmed) == (None, True)
    assert (add(0).failed.is_local, doubts.are_confirmed) == (False, False)
    assert [add(n, fault=Fault.ENVIRONMENT).failed.disconnected[0] for n in range(2, 7)] == [
        2,
        2,
        2,
        2,
        3,
    ]
    report = add(7, OSError)
    assert report.numbers == (0, *range(2, 8), 90)
    assert set(report.failed.doubtful) == {hash(("map", number)) for number in report.numbers}
    assert_fields(report.failed, retry=True, is_local=True, disconnected=(3, 4, 5, 6))
    assert report.failed.failure.message.startswith("ConnectionError: 0")
    failed = catch(add, 8).failed(ATTEMPT, "", "rest")
    assert (len(failed.doubtful), failed.rest) == (9, "rest")
    assert_fields(catch(add, 9), doubtful=(), is_local=True)


def test_second_failure_confirms_only_short_streaks_and_trailing_ones_are_probed():
    doubts = UnconfirmedFailureTracker(Skipping(keeps_output=True))
    failure = make_failure(OSError())
    for first in (0, 10):
        doubts.record_success("map")
        numbers = range(first, first + STREAK_MAX + 1)
        confirmed = [doubts.is_confirmed_by_retry("map", n, failure, n) for n in numbers]
        assert confirmed == [True] * STREAK_MAX + [False]
    doubts.record_success("reduce")
    assert doubts.is_confirmed_by_retry("reduce", 50, failure, 50)
    assert doubts.conclude(ATTEMPT, "").numbers == tuple(numbers[:-1])
    damaged = make_failure(type("BadGzipFile", (OSError,), {})())
    assert doubts.is_confirmed_by_retry("map", 0, damaged, 0)
    doubts = UnconfirmedFailureTracker(Skipping(has_other_nodes=True))
    assert not any(doubts.is_confirmed_by_retry("map", 0, one, 0) for one in (damaged, failure))


def test_buffer_is_limited_by_length_size_and_growth_of_the_process(monkeypatch):
    size = buffer_limit.HELD_BYTES_MAX
    assert [buffer_limit.BufferLimit(3).is_reached(length, 0) for length in (2, 3)] == [False, True]
    assert buffer_limit.BufferLimit(None).is_reached(size // 9000, bytes(10_000))
    readings = iter([5 * size, 7 * size, 7 * size + 1])
    monkeypatch.setattr(buffer_limit, "choose_memory_probe", lambda: readings.__next__)
    limit = buffer_limit.BufferLimit(None)
    assert [limit.is_reached(1, 0) for _ in range(5)] == [False] * 4 + [True]


def test_reduce_failure_has_the_call_to_replay():
    error = TypeError("string indices must be integers")
    item = Placed("", "x")
    for values, original, step, call in [
        ([1], error, None, ("k", [1])),
        ([1], error, STEP, (2, ("k", [1]))),
        (None, error, STEP, None),
        ([1], StepFailure(STEP, item, error), StepLabel(1, "other"), (2, (item,))),
    ]:
        failure = reduce_failure("k", values, "", original, step)
        where = "key 'k', in step 2" if step else "key 'k'"
        assert failure.location == ("reduce", key_position("k"), where, "", call)
        assert_fields(
            failure, original=error, where=f"in {'step 2' if step else 'reduce'}, at key 'k'"
        )
    assert failure.items == ("x",)
    assert reduce_failure("other", [], "", failure) is failure
    assert "not a row" in reduce_failure("k", [], "", StepFailure(STEP, "x", error)).where
    assert min(map(key_position, range(-20, 20))) >= 0


def test_key_is_retried_with_its_original_values_unless_they_are_mutable(file):
    skips = make_filter(file)
    errors = {
        "once": [OSError()],
        "twice": [OSError()] * 2,
        "mutable": [OSError()],
        "bad": [KeyError()],
    }

    def reduce(key, values):
        skips.counters[key] = skips.counters.get(key, 0) + 1
        yield values.pop()
        if errors.get(key):
            raise errors[key].pop()

    wrapped = SkippingReduce(reduce, skips, None)
    assert [wrapped(key, [1, 2]) for key in ("once", "twice", "bad", "good")] == [
        [2],
        SKIPPED,
        SKIPPED,
        [2],
    ]
    assert skips.doubts.conclude(ATTEMPT, "") is None
    assert wrapped("mutable", [[]]) is SKIPPED
    assert (skips.counters, skips.tally(()).keys_skipped) == ({"once": 1, "good": 1}, 2)
    assert not skips.doubts.are_confirmed


def test_known_key_is_skipped_unless_only_its_hash_matches_and_others_are_traced(file, tmp_path):
    places = {1: "key 1", 2: "key 2, in step 2", 3: "key 33", range(1): "key <other>"}
    known = [
        Suspect("reduce", key_position(key), BadRecord(where, "", ""))
        for key, where in places.items()
    ]
    node = Node(tmp_path)
    traced = TracingReduce(lambda *_: "result", SimpleNamespace(records=5), node.tracker.note)
    wrapped = SkippingReduce(
        traced, make_filter(file, Skipping(known=tuple(known))), node.tracker.note
    )
    assert [wrapped(key, iter([])) is SKIPPED for key in (*places, range(2))] == [1, 1, 0, 1, 0]
    assert node.trace[:2] == [("reduce", key_position(3), "key 3", ""), ("", -1, "", "")]
    assert [where for _, _, where, _ in node.trace[2:]] == ["key number 4", "key range(0, 2)", ""]
    assert [bad.source for bad in take_records(file, tmp_path)] == [None] * 3


def test_flattened_results_are_streamed_in_chunks_unless_the_attempt_is_cautious(file, monkeypatch):
    def parse(key, values):
        return map(int, values)

    monkeypatch.setattr(reduce_wrappers, "FLATTEN_CHUNK_SIZE", 3)
    flushed = []
    writer = SimpleNamespace(keys=[], values=[], flush=lambda: flushed.append(len(writer.keys)))
    wrapped = FlatteningReduce(SkippingReduce(parse, make_filter(file), None, None, True), writer)
    for key, text in zip("abcd", ("12", "12x", "3", "4567"), strict=True):
        wrapped(key, [*text])
    assert (writer.keys, writer.values, flushed) == ([*"aacdddd"], [*range(1, 8)], [3, 6, 7])
    assert isinstance(catch(wrapped, "e", [*"123x"]), ValueError)
    cautious = SkippingReduce(parse, make_filter(file, caution=CheckLevel.ALL), None, None, True)
    assert cautious("e", [*"123x"]) is SKIPPED


def test_bad_items_of_a_key_are_reported_singly(file, tmp_path, monkeypatch):
    monkeypatch.setattr(reduce_wrappers, "FLATTEN_CHUNK_SIZE", 3)
    skipper = ItemSkipper()
    errors = [OSError()]

    def reduce(key, values):
        for value in values:
            failed = StepFailure(
                STEP, value, errors.pop() if value == "t" and errors else KeyError()
            )
            if value.isdigit():
                yield value
            elif not skipper.skip(failed, 2):
                raise failed

    skips = make_filter(file, pickling=True)
    wrapped = SkippingReduce(reduce, skips, None, None, True, skipper)
    assert [wrapped(0, [*text]) for text in ("1xy2", "3", "zz", "t4")] == [
        [*"12"],
        ["3"],
        [],
        ["4"],
    ]
    assert_fields(skips.tally(()), keys_skipped=0, records_skipped=5, further_items=5)
    assert [(bad.record, bad.source) for bad in take_records(file, tmp_path)] == [
        ("x", [*"1xy2"]),
        ("y", None),
        ("z", [*"zz"]),
        ("z", None),
        ("t", [*"t4"]),
    ]
    assert [*wrapped(0, [*"123x4"])] == [*"1234"]
    assert skipper.counters is skips.counters
