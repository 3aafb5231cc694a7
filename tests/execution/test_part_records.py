"""Reading the part of a ``Source``: positions, repeated reads, and errors of ``read``."""

import random
from contextlib import closing
from itertools import islice
from operator import length_hint
from types import SimpleNamespace

import pytest

from map_reduce.errors import CounterError, InputChangedError
from map_reduce.execution.batches import UnreadableInput
from map_reduce.execution.failures import UserCodeFailure
from map_reduce.execution.sources import history
from map_reduce.execution.sources.live_records import LiveRecords, RecordStream
from map_reduce.execution.sources.part_reader import PartReader
from map_reduce.execution.sources.reading import PartRecords
from map_reduce.execution.tracking.progress import READ_PHASE, ProgressTracker
from map_reduce.execution.tracking.work_stealing import RecordWindow
from map_reduce.messages.splits import SourcePart
from map_reduce.messages.work import Counts, MapOutput, WorkerChoice
from map_reduce.shipping.items import pickle_items


def open_part(read, *, is_bad=None, note=None):
    split = SourcePart("p", 0, pickle_items(["part"], 0), size_bytes=50)
    functions = SimpleNamespace(converters={0: read})
    records = PartRecords(split, None, functions, SimpleNamespace(note=note))
    records.is_bad = is_bad
    return records


def fail_after(count, error):
    def read(part):
        yield from range(count)
        raise error

    return read


def test_read_is_closed_and_called_again_only_for_a_record_that_it_has_passed():
    events = []

    def read(part):
        events.append("open")
        try:
            yield from range(6)
        finally:
            events.append("close")

    records = open_part(read)
    rng = random.Random(0)
    numbers = [rng.randrange(6) for _ in range(40)]
    assert [*map(records.read_at, numbers)] == numbers
    records.close()
    assert events == ["open", "close"] * (1 + sum(map(int.__ge__, numbers, numbers[1:])))


def test_part_that_is_shorter_on_a_second_read_raises():
    assert [*open_part(lambda part: [0, 1]).open_at(2)] == []
    with pytest.raises(InputChangedError):
        open_part(lambda part: [0, 1]).read_at(2)
    with pytest.raises(InputChangedError):
        open_part(lambda part: [0, 1]).open_at(3)
    with pytest.raises(InputChangedError):
        open_part(fail_after(0, ValueError()), is_bad=bool).open_at(1)


def test_error_of_read_turns_the_rest_of_the_part_into_one_bad_record():
    [whole] = open_part(fail_after(0, ValueError("broken")), is_bad=bool).open_at(0)
    assert ("broken" in whole.reason, whole.size_bytes) == (True, 50)
    records = [*open_part(fail_after(2, ValueError("broken")), is_bad=bool).open_at(0)]
    assert records == [0, 1, UnreadableInput(whole.reason, 50)]
    unconfirmed = open_part(fail_after(2, ValueError()), is_bad=lambda failure: False)
    assert [*unconfirmed.open_at(0)] == [0, 1]


def test_error_that_cannot_be_skipped_fails_the_attempt():
    for error, is_bad in [(ValueError(), None), (MemoryError(), bool), (CounterError("x"), bool)]:
        with pytest.raises(UserCodeFailure) as caught:
            list(open_part(fail_after(2, error), is_bad=is_bad).open_at(0))
        failure = caught.value
        assert (failure.original, failure.where) == (
            error,
            "in read, at record 2 of p (counted from 0)",
        )
        assert (failure.location is None) == (is_bad is not None)


def test_crash_trace_names_a_record_only_while_it_is_being_read():
    for is_bad, phase in (None, READ_PHASE), (bool, "map"):
        notes = [("", -1)]

        def read(part, notes=notes):
            yield notes[-1][:2]
            yield notes[-1][:2]

        records = open_part(read, is_bad=is_bad, note=lambda *note, to=notes: to.append(note))
        seen = [(record, notes[-1][:2]) for record in records.open_at(0)]
        assert seen == [((phase, 0), ("", -1)), ((phase, 1), ("", -1))]


def test_read_is_not_resumed_at_the_record_where_it_has_crashed():
    records = open_part(fail_after(2, AssertionError()))
    records.crashes = {2: "killed"}
    assert [*records.open_at(0)] == [0, 1, UnreadableInput("killed", 50)]


def test_range_of_a_stream_accounts_for_each_record_as_taken_or_drained():
    for start in range(4):
        for length in range(1, 6):
            for taken in range(length + 1):
                stream = RecordStream(lambda first: iter(range(first, 4)))
                live = LiveRecords(stream, range(99))[start : start + length]
                iterator = iter(live)
                records = [*islice(iterator, taken)]
                assert records == [*range(start, min(4, start + taken))]
                assert live[0] == (records[-1] if records else None)
                assert iterator.has_ended == (start + taken > 4)
                assert length_hint(iterator) == iterator.drain() == length - len(records)
                assert (length_hint(iterator), iterator.drain(), [*iterator]) == (0, 0, [])


def test_stream_is_reopened_only_after_a_jump_or_its_end():
    opened = []
    stream = RecordStream(lambda first: opened.append(first) or iter(range(first, 5)))
    for start, stop in (0, 2), (2, 3), (1, 2), (4, 9), (5, 6):
        assert [*LiveRecords(stream, range(start, stop))] == [*range(start, min(stop, 5))]
    assert opened == [0, 1, 4, 5]


def test_history_replays_the_latest_pass_from_any_record(tmp_path, monkeypatch):
    monkeypatch.setattr(history, "CHUNK_BYTES", 200)
    records = history.RecordHistory(tmp_path, lambda number: "reread")
    for name, first in ("old", 0), ("new", 5):
        originals = ([name, number] for number in range(first, 25))
        for stop, record in enumerate(records.record(originals, first), first + 1):
            record.clear()
            expected = [[name, number] if number >= first else "reread" for number in range(stop)]
            for start in 0, stop // 2, stop - 1:
                assert [*islice(records.replay(start), stop - start)] == expected[start:]
    records.close()


def open_reader(folder, read, known=None, *, careful=False, worker=None, last=None):
    """Return a reader whose job skips bad records, unless ``known`` is None."""
    skipping = None if known is None else SimpleNamespace(known=known)
    work = SimpleNamespace(last=last)
    order = SimpleNamespace(skipping=skipping, careful=careful, worker=worker, work=work)
    tracker = ProgressTracker()
    tracker.window = RecordWindow(patience_s=60.0)
    tracker.on_entry = lambda name, path: None
    functions = SimpleNamespace(converters={0: read}, held_items=None, has_batches=True)
    split = SourcePart("p", 0, pickle_items(["part"], 0))
    return closing(PartReader(order, split, None, folder / "out", tracker, functions))


def take(batches, stop=9):
    return [*next(batches).values[:stop]]


def test_part_is_spooled_immediately_only_for_a_search_or_a_new_worker(tmp_path):
    output = MapOutput("", (), Counts())
    for known, settings, is_spooled in [
        ([], {}, False),
        ([], {"careful": True}, True),
        (None, {"careful": True}, False),
        (None, {"worker": WorkerChoice.NEW}, True),
        (None, {"worker": WorkerChoice.NEW, "last": 3}, False),
    ]:
        with open_reader(tmp_path, lambda part: range(3), known, **settings) as reader:
            assert take(reader.start_pass(None)) == ([0] if is_spooled else [0, 1, 2])
            assert (reader.complete(output).spool is not None) == is_spooled
            reader.start_pass(None)
            assert reader.complete(output).spool is None
        assert not [*tmp_path.iterdir()]


def test_reread_restores_changed_records_without_calling_read_again(tmp_path, monkeypatch):
    monkeypatch.setattr(history, "CHUNK_BYTES", 1)
    unread = [[[0], [1], [2]]]
    with open_reader(tmp_path, lambda part: unread.pop(), []) as reader:
        for record in take(reader.start_pass(None)):
            record.clear()
        assert take(reader.reread(), 3) == [[0], [1], [2]]


def test_only_a_crash_inside_read_makes_the_part_unreadable(tmp_path):
    for phase, record, expected in [
        ("map", "", [UnreadableInput("killed")]),
        ("map", "0", [0, 1]),
        ("reduce", "", [0, 1]),
    ]:
        bad = SimpleNamespace(error="killed", record=record)
        known = [SimpleNamespace(phase=phase, position=0, bad=bad, call="")]
        with open_reader(tmp_path, lambda part: range(2), known) as reader:
            assert take(reader.start_pass(None)) == expected
