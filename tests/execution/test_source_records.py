"""The copies, the history and the spool of a part's records, without a process or a real clock."""

import collections
import dataclasses
import datetime
import decimal
import enum
import io
import math
import os
import pickle
import threading
import types
import weakref
import xml.etree.ElementTree as ET

import numpy
import pytest
from msgspec.structs import replace

from map_reduce.errors import MapReduceWarning
from map_reduce.execution.batches import record_origin
from map_reduce.execution.failures import UserCodeFailure
from map_reduce.execution.inputs.batch_reader import read_batches
from map_reduce.execution.operations.held_records import FIRST_RECORDS, HeldItemWatch
from map_reduce.execution.sources import history, spool
from map_reduce.execution.sources.copies import RecordPickler
from map_reduce.execution.sources.spool_obstacles import SpoolObstacles
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.execution.tracking.work_stealing import RecordWindow
from map_reduce.messages import BlockRef
from map_reduce.util.user_warnings import logged_warnings


@dataclasses.dataclass(frozen=True, slots=True)
class Point:
    x: int


class Colour(enum.Enum):
    RED = 1


class Lossy:
    def __getstate__(self):
        return {}


class Closing:
    def __del__(self):
        pass


@pytest.mark.parametrize(
    "record",
    [
        {"at": datetime.datetime(2026, 1, 1), "sum": decimal.Decimal("1.5"), "tags": {"a"}},
        [Point(1), Colour.RED, Point, len],
        collections.namedtuple("Local", "a")(1),
        types.SimpleNamespace(a=bytearray(b"x")),
    ],
    ids=["values", "definitions", "local class", "object"],
)
def test_copy_equals_its_record(record):
    copy = pickle.loads(RecordPickler().dump(record))
    assert (copy, type(copy), copy is record) == (record, type(record), False)


@pytest.mark.parametrize("make", [Lossy, Closing, object, threading.Lock, lambda: iter([1])])
def test_record_that_a_copy_could_change_is_rejected(make):
    pickler = RecordPickler()
    assert pickler.dump({"value": make()}) is None
    assert pickle.loads(pickler.dump(["next"])) == ["next"]


def hold(records, step=lambda record: record):
    """Return what the holder gets, after a step has run for each record."""
    watch = HeldItemWatch()
    watch.copy = RecordPickler().copy

    def run_step():
        for record in watch.watch_records(records):
            watch.get_record = lambda record=record: record
            yield step(record)

    return watch(run_step())


class Station:
    def __init__(self, number=0):
        self._number = number


def test_step_gets_the_original_and_its_additions_are_not_copied():
    rows = [{"n": number} for number in range(20)]
    station = Station()
    items = [*hold(iter(rows), lambda record: (record is rows[record["n"]], record, station))]
    assert items == [(True, row, station) for row in rows]


def fill(row, numbers):
    row["n"] = next(numbers, None)
    return row["n"] is not None


def refill_row():
    row = {"price": 10}
    for row["n"] in range(20):
        yield row


def refill_row_in_helper():
    row = {"price": 10}
    numbers = iter(range(20))
    while fill(row, numbers):
        yield row


def refill_row_in_method():
    refiller = types.SimpleNamespace(read=lambda number: row.update(n=number) or row)
    row = {"price": 10}
    for number in range(20):
        yield refiller.read(number)


class RowRefiller:
    def __init__(self):
        self.row = {"price": 10}
        self.numbers = iter(range(20))

    def __iter__(self):
        return self

    def __next__(self):
        if not fill(self.row, self.numbers):
            raise StopIteration
        return self.row


@pytest.mark.parametrize(
    "read", [refill_row, refill_row_in_helper, refill_row_in_method, RowRefiller]
)
def test_step_can_edit_and_keep_a_reused_record(read):
    def double(row):
        row["price"] *= 2
        return row.values()

    values = [*hold(read(), double)]
    assert [*map(list, values)] == [[20, number] for number in range(20)]


def test_kept_object_that_compares_by_identity_is_not_copied_for_a_step():
    def read(station):
        for _ in range(20):
            yield station, repr(station)

    station = Station()
    assert all(hold(read(station), lambda pair: pair[0] is station))


def test_step_can_return_a_view_of_a_buffer_that_a_file_refills():
    def read(file):
        buffer = bytearray(1)
        while size := file.readinto(buffer):
            yield size, buffer

    views = [*hold(read(io.BytesIO(bytes(range(20)))), lambda pair: memoryview(pair[1]))]
    assert [view[0] for view in views] == [*range(20)]


@pytest.mark.parametrize(
    "make",
    [
        lambda: memoryview(bytearray(b"a")),
        lambda: iter(b"a"),
        lambda: io.BufferedReader(io.BytesIO(b"a")),
    ],
)
def test_held_streams_and_views_that_are_independent_are_allowed(make):
    assert [len([*record]) for record in [*hold(make() for _ in range(20))]] == [1] * 20


def test_record_whose_private_state_is_reused_is_copied():
    def read():
        station = Station()
        for station._number in range(20):
            yield station

    assert [station._number for station in [*hold(read())]] == [*range(20)]


@pytest.mark.parametrize("dtype", ["int64", "datetime64[D]"])
def test_view_of_a_reused_array_is_copied(dtype):
    def read():
        array = numpy.zeros(100_000, dtype)
        for array[-1] in range(20):
            yield array

    views = [*hold(read(), lambda array: array[-1:])]
    assert [int(view.view("int64")[0]) for view in views] == [*range(20)]


def view_buffer():
    buffer = bytearray(1)
    for buffer[0] in range(3):
        yield memoryview(buffer)


def seek_sections():
    file = io.BufferedReader(io.BytesIO(b"abc"))
    for offset in range(3):
        file.seek(offset)
        yield file


@pytest.mark.parametrize("read", [view_buffer, seek_sections])
def test_stream_or_view_that_changes_is_an_error_only_if_it_is_held(read):
    assert [*hold(read(), bool)] == [True] * 3
    with pytest.raises(UserCodeFailure) as caught:
        [*hold(read())]
    assert "the bytes of its content" in str(caught.value.original)


@pytest.mark.parametrize("completed", [0, 70, 99])
def test_reader_that_completes_a_record_fails(completed):
    def read():
        for number in range(100):
            yield (entry := {"text": "a"})
            if number == completed:
                entry["text"] += "b"

    with pytest.raises(UserCodeFailure) as caught:
        [*hold(read(), str)]
    assert "changes an item after yielding it" in str(caught.value.original)


@pytest.mark.parametrize("changed_at", [FIRST_RECORDS, FIRST_RECORDS + 2, 499])
def test_reader_that_starts_to_reuse_a_held_object_late_fails(changed_at):
    header = [0]

    def read():
        for number in range(500):
            header[0] = int(number >= changed_at)
            yield [number, header]

    records = hold(read())
    if changed_at <= FIRST_RECORDS:
        assert [header for _, header in [*records]] == [[0]] * 8 + [[1]] * 492
    else:
        with pytest.raises(UserCodeFailure):
            list(records)


def test_records_that_cannot_be_copied_are_not_kept():
    def read():
        for _ in range(20):
            alive.add(record := Closing())
            yield record

    alive = weakref.WeakSet()
    assert max(hold(read(), lambda _: len(alive))) <= 4


def test_records_of_an_ordinary_reader_are_not_copied_after_the_first():
    records = [[number] for number in range(100)]
    passed = [*hold(iter(records))]
    assert passed == records
    assert all(own is record for own, record in zip(passed[8:], records[8:], strict=True))


def test_changes_of_a_step_do_not_count_as_reuse():
    records = [ET.Element("page", id=str(number)) for number in range(20)]
    passed = [*hold(iter(records), lambda record: record.clear() or record)]
    assert passed[-1] is records[-1]


def test_reader_that_alternates_between_buffers_is_detected():
    def read():
        buffers = [[0], [0], [0]]
        for number in range(100):
            buffers[number % 3][0] = number
            yield buffers[number % 3]

    assert [*hold(read())] == [[number] for number in range(100)]


def test_reused_buffer_of_a_video_frame_is_copied():
    def read():
        frame = bytearray(1920 * 1080 * 3)
        for number in range(12):
            frame[0] = number
            yield {"frame": frame}

    records = [*hold(read())]
    assert [record["frame"][0] for record in records] == [*range(12)]


def test_record_that_refers_to_a_large_document_is_not_copied():
    document = [f"{number:100}" for number in range(50_000)]
    [record] = hold(iter([{"document": document}]))
    assert record["document"] is document


@pytest.mark.parametrize("keeps_all", [True, False])
def test_history_restores_records_and_rereads_only_the_missing_ones(
    tmp_path, monkeypatch, keeps_all
):
    monkeypatch.setattr(history, "CHUNK_BYTES", 300)
    remembered = history.RecordHistory(tmp_path if keeps_all else None, lambda n: f"reread {n}")
    records = (Lossy() if number == 25 else [number] for number in range(10, 40))
    for number, record in enumerate(remembered.record(records, 10), 10):
        if number != 25:
            record.clear()
            assert next(remembered.replay(number)) == [number]
    replayed = [*zip(range(23), remembered.replay(12), strict=False)]
    remembered.close()
    expected = [[n] if keeps_all and n != 25 else f"reread {n}" for n in range(12, 35)]
    assert [record for _, record in replayed] == expected


class SpoolingAttempt:
    """Runs a spooler in virtual time, with idle slots."""

    def __init__(self, folder, monkeypatch):
        self.now_s = 0.0
        monkeypatch.setattr(spool, "time", types.SimpleNamespace(perf_counter=lambda: self.now_s))
        self.path = folder / "spool"
        self.tracker = ProgressTracker()
        self.tracker.window = RecordWindow(patience_s=0.001)
        self.tracker.has_idle_slots = True
        self.tracker.on_entry = lambda name, path: None

    def run(self, records, step_s, *, read_s=0.0, is_urgent=False, first=0, **options):
        """Return the records that the attempt maps, and the origins and records in its spool."""

        def read():
            for record in records:
                self.now_s += read_s
                yield record

        self.spooler = spool.Spooler(
            "part", self.path, self.tracker, is_urgent=is_urgent, **options
        )
        mapped = []
        for record in self.spooler.watch(read(), first):
            self.now_s += step_s(len(mapped))
            mapped.append(record)
        if (split := self.spooler.hand_over()) is None:
            assert self.tracker.window.rest is None
            return mapped, []
        released = self.tracker.window.rest.first - first, split.count - first
        assert released == (len(mapped), len(records))
        split = replace(split, ref=BlockRef("spool", 0, b""))
        _, *batches = read_batches(split, self.path)
        return mapped, [
            (record_origin(split, batch, index), record)
            for batch in batches
            for index, record in enumerate(batch.values)
        ]


@pytest.fixture
def attempt(tmp_path, monkeypatch):
    monkeypatch.setattr(spool, "CHUNK_BYTES", 500)
    return SpoolingAttempt(tmp_path, monkeypatch)


ROWS = [[number] for number in range(400)]


@pytest.mark.parametrize(
    ("step_s", "mapped_max"),
    [
        (lambda _: 0.01, 12),
        (lambda _: 60, 1),
        (lambda number: 0.01 * (number > 300), 325),
        (lambda number: 0.03 * (number % 20 == 19), 130),
    ],
    ids=["slow", "very slow", "slow at the end", "some are slow"],
)
def test_slow_steps_leave_the_remaining_records_to_other_tasks(attempt, step_s, mapped_max):
    mapped, spooled = attempt.run(ROWS, step_s)
    assert 0 < len(mapped) <= mapped_max
    assert mapped + [record for _, record in spooled] == ROWS
    assert all(origin == ("part", record[0]) for origin, record in spooled)


@pytest.mark.parametrize(
    ("step_s", "read_s"),
    [(lambda _: 1e-6, 0.001), (lambda _: 0.01, 0.02), (lambda number: 0.5 * (not number), 0)],
    ids=["fast steps", "slow reader", "import in the first call"],
)
def test_nothing_is_spooled_unless_the_steps_take_most_of_the_time(attempt, step_s, read_s):
    assert attempt.run(ROWS, step_s, read_s=read_s) == (ROWS, [])


def test_nothing_is_spooled_without_idle_slots(attempt):
    attempt.tracker.has_idle_slots = False
    assert attempt.run(ROWS, lambda _: 0.01) == (ROWS, [])


def test_indivisible_task_never_spools(attempt):
    attempt.tracker.window = RecordWindow(patience_s=math.inf)
    assert attempt.run(ROWS, lambda _: 0.01, is_urgent=True) == (ROWS, [])


@pytest.mark.parametrize("shows_borders", [True, False])
def test_moderately_slow_steps_are_shared_only_if_no_result_can_change(attempt, shows_borders):
    attempt.tracker.window.shows_borders = shows_borders
    _, spooled = attempt.run(ROWS, lambda _: 0.0005)
    assert bool(spooled) != shows_borders


def test_spool_starts_at_the_end_of_a_batch(attempt):
    attempt.tracker.window.batch_records = 50
    mapped, _ = attempt.run(ROWS, lambda _: 0.01)
    assert len(mapped) == 100


@pytest.mark.parametrize(
    ("is_write", "has_state", "records", "is_spooled"),
    [
        (True, False, 400, True),
        (False, False, 400, False),
        (True, True, 400, False),
        (True, False, 90, False),
    ],
    ids=["write", "map_batches", "state", "short part"],
)
def test_slow_steps_end_only_the_batch_of_a_write_early(
    attempt, is_write, has_state, records, is_spooled
):
    window = attempt.tracker.window
    window.batch_records = 20_000
    window.has_write_batches = is_write
    window.has_state = lambda: has_state
    mapped, spooled = attempt.run(ROWS[:records], lambda _: 0.02)
    assert mapped + [record for _, record in spooled] == ROWS[:records]
    assert (len(mapped) < 40) is is_spooled


def test_urgent_attempt_maps_only_one_record(attempt):
    mapped, spooled = attempt.run(ROWS, lambda _: 0.0, is_urgent=True)
    assert (len(mapped), len(spooled)) == (1, 399)


def test_uncopyable_record_keeps_the_whole_part_in_the_attempt(attempt):
    records = [*ROWS, Lossy(), *ROWS]
    with pytest.warns(MapReduceWarning, match="one worker runs the slow steps.*'Lossy'"):
        assert attempt.run(records, lambda _: 0.01) == (records, [])


@pytest.mark.parametrize(
    "describe", [str, lambda path: ("name", path), lambda path: {"folder": path.parent}]
)
def test_record_that_names_a_file_of_its_reader_is_not_spooled(attempt, tmp_path, describe):
    obstacles = SpoolObstacles(list)
    (scratch := tmp_path / "scratch").write_text("a")
    records = [describe(scratch)] * 100
    with pytest.warns(MapReduceWarning, match="read.. has written"):
        assert attempt.run(records, lambda _: 0.01, find_obstacle=obstacles.find) == (records, [])


def test_older_or_missing_file_is_no_obstacle():
    assert not SpoolObstacles(list).find([os.__file__, "no such file", "\0\0"])


def test_shared_object_that_compares_by_identity_is_an_obstacle():
    assert "'Station'" in SpoolObstacles(lambda: [Station()]).find([])
    assert not SpoolObstacles(lambda: [Point(1), ["header"]]).find([])


def test_large_records_are_not_spooled_for_short_steps(attempt):
    records = [bytes(1 << 20)] * 400
    assert attempt.run(records, lambda _: 0.001) == (records, [])


def test_restarted_attempt_takes_its_spool_back(attempt):
    attempt.run(ROWS, lambda _: 0.01)
    attempt.spooler.take_back()
    window = attempt.tracker.window
    assert (window.rest, window.last, attempt.spooler.hand_over()) == (None, None, None)
    assert not attempt.path.exists()


def test_released_records_are_described_relative_to_the_start_of_the_part(attempt):
    entries = []
    attempt.tracker.on_entry = lambda *entry: entries.append(entry)
    attempt.tracker.window.batch_records = 50
    for step_s, first in (1 / 512, 7), (1 / 1024, 11):
        mapped, spooled = attempt.run(ROWS, lambda _, step_s=step_s: step_s, first=first)
        rest = attempt.tracker.window.rest
        assert len(mapped) % 50 == 0
        assert [origin[1] for origin, _ in spooled] == [*range(rest.first, first + 400)]
        assert (rest.known, rest.expected, rest.kept_bytes) == (first + 400, first + 400, 0)
        assert (rest.record_s, rest.is_for_idle_slots) == (step_s, step_s < spool.HEAVY_S)
    assert entries == [(spool.SPOOL_FILE, attempt.path)] * 2


def test_spooling_needs_two_consecutive_slow_periods_or_a_very_long_one(attempt):
    attempt.tracker.window.shows_borders = True
    for durations_s, expected in [
        ([spool.CONCLUSIVE_S], 2),
        ([spool.CONCLUSIVE_S + 0.1], 1),
        ([1.5, 1.5], 2),
        ([1.5, *[1 / 2048] * 103], 106),
    ]:
        attempt.now_s = 0.0
        mapped, _ = attempt.run(ROWS, [*durations_s, *[1.5] * 400].__getitem__)
        assert len(mapped) == expected


def test_preempted_attempt_spools_without_idle_slots(attempt):
    attempt.tracker.has_idle_slots = False
    attempt.tracker.is_preempted = True
    attempt.tracker.is_alive = False
    assert len(attempt.run(ROWS, lambda _: 1)[0]) == 2
    assert attempt.tracker.is_alive


def test_remaining_records_are_spooled_only_if_they_take_long_enough(attempt):
    assert attempt.run(ROWS[:1], lambda _: 0, is_urgent=True) == (ROWS[:1], [])
    # Two periods take 8 records, and the minimum remaining work is 3.2 records.
    for count, expected in (8, 0), (11, 0), (12, 4):
        assert len(attempt.run(ROWS[:count], lambda _: 1 / 64)[1]) == expected


def test_urgent_attempt_keeps_uncopyable_records_without_a_warning(attempt):
    records = [*ROWS, Lossy(), *ROWS]
    with logged_warnings(raises=False) as log:
        assert attempt.run(records, lambda _: 0, is_urgent=True) == (records, [])
    assert not log.as_tuple()


def test_no_record_is_lost_if_a_chunk_cannot_be_serialized(attempt, monkeypatch):
    dump_lists = spool.dump_lists
    for bad in ROWS[1], ROWS[200], ROWS[-1]:

        def dump(origins, records, bad=bad):
            if bad in records:
                raise TypeError("cannot pickle")
            return dump_lists(origins, records)

        monkeypatch.setattr(spool, "dump_lists", dump)
        assert attempt.run(ROWS, lambda _: 0, is_urgent=True) == (ROWS, [])


def test_restart_without_a_spool_keeps_records_that_were_released_otherwise(attempt):
    attempt.run(ROWS, lambda _: 0)
    attempt.tracker.window.release_after_end(5, 0, None)
    attempt.spooler.take_back()
    assert attempt.tracker.window.last == 5
