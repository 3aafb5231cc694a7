"""The writers of pickled task outputs, and the steps that run inside reduce tasks."""

import pickle
from datetime import date
from decimal import Decimal
from operator import itemgetter
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from shuffle_fakes import (
    Unpicklable,
    random_pairs,
    read_chunks,
    read_pairs,
    read_values,
    stage_task,
    write_pairs,
    write_values,
)

from map_reduce import reducers
from map_reduce.execution.failures import UserCodeFailure
from map_reduce.execution.operations import fusion
from map_reduce.execution.operations.record_steps import StepCount
from map_reduce.execution.outputs import item_writers, result_writer
from map_reduce.execution.outputs.result_writer import ResultWriter
from map_reduce.execution.pipeline import later_steps
from map_reduce.execution.pipeline.later_steps import Deferred
from map_reduce.execution.seeding.placed import Placed
from map_reduce.execution.shuffle import packing
from map_reduce.messages.identifiers import UNCHECKED, new_digest
from map_reduce.plan import plan
from map_reduce.plan.labels import StepLabel
from map_reduce.reducers.ready_made import MultiValueResult
from map_reduce.util.text_ranking import SortWitnesses

LABEL = StepLabel(4, "step 2")


@pytest.fixture
def path(tmp_path):
    return tmp_path / "out"


def test_output_moves_to_a_file_above_the_inline_limit(path, monkeypatch):
    chunks = [(1, "a")], [(2, "b")]
    data = write_pairs(ResultWriter(path), *chunks).inline
    monkeypatch.setattr(result_writer, "INLINE_BYTES_MAX", len(data))
    assert write_pairs(ResultWriter(path), *chunks).ref is None
    digest = new_digest()
    digest.update(data * 2)
    for digests, expected in [(True, digest.digest()), (False, UNCHECKED)]:
        writer = ResultWriter(path, digests=digests)
        part = write_pairs(writer, *chunks * 2)
        assert (part.records, part.inline, part.ref.digest, path.read_bytes()) == (
            4,
            b"",
            expected,
            data * 2,
        )
        assert part.size_bytes == writer.bytes == writer.encoded_bytes == 2 * len(data)
    empty = ResultWriter(path)
    assert read_chunks(empty.finish().inline) == [([], [])]
    assert empty.bytes > 0


def test_parts_are_limited_and_stay_in_order(path, monkeypatch):
    monkeypatch.setattr(result_writer, "PART_RECORDS_MAX", 2)
    writer = ResultWriter(path)
    for keys, records in [("a", 0), ("b", 2), ("cde", 5), ("f", 5)]:
        writer.keys += keys
        writer.values += keys
        writer.settle()
        assert writer.records == records
    writer.add_pickled([(pickle.dumps(("gh", "gh")), 2)])
    assert ["".join(keys) for keys, _ in read_chunks(writer.finish().inline)] == [
        "ab",
        "cd",
        "e",
        "f",
        "gh",
    ]
    assert writer.records == 8


def test_unpicklable_output_is_named(path):
    bad = Unpicklable()
    cases = [
        (ResultWriter, (2, bad), "for key 2: <unp"),
        (item_writers.PairWriter, (2, bad), "storing <unp"),
        (item_writers.PairWriter, (bad, 2), "storing <unp"),
    ]
    for kind, pair, message in cases:
        with pytest.raises(UserCodeFailure, match=message) as caught:
            write_pairs(kind(path), [(1, 1), pair])
        assert caught.value.unpicklable
    with pytest.raises(MemoryError):
        write_values(ResultWriter(path), [Unpicklable(MemoryError)])


def test_packed_items_keep_their_values_and_types(path, monkeypatch):
    monkeypatch.setattr(packing, "ROWS_AT_A_TIME", 2)
    row = {"a": 1, "b": None, "c": b"x"}
    for odd in [
        row,
        {},
        b"",
        b"\x80",
        "a",
        {1: 2},
        {"a": (1,)},
        {"a": 1 << 70},
        {"a": "\ud800"},
        {"a": Decimal(1)},
        {"a": date.min},
    ]:
        items = [row, odd, row, row]
        packed = packing.pack_items(items)
        assert type(packed[0]) is type(packed[3]) is bytes
        assert repr(
            read_values(write_values(item_writers.ItemWriter(path, is_packed=True), packed))
        ) == repr(items)
    assert read_values(write_values(item_writers.ItemWriter(path), [b"raw"])) == [b"raw"]
    large = {"a": "x" * packing.PACKED_BYTES_MAX}
    assert packing.pack_items([row, row, large, row])[3] is row


def test_many_rows_for_a_table_are_stored_as_columns(path):
    rows = [{"a": n} for n in range(item_writers.TABLE_ROWS_MIN)]
    for is_packed, items in [(False, rows), (True, packing.pack_items(rows))]:
        part = write_values(
            item_writers.ItemWriter(path, is_for_table=True, is_packed=is_packed), items
        )
        assert b"unpack_columns" in part.inline
        assert read_values(part) == rows


def test_counting_batch_and_reversing_writers_cover_all_flushes(path):
    chunks = ["a", Placed("p", "bcd")], ["ef"], ["g", "h"]
    writer = item_writers.CountingWriter(path)
    counted = write_values(writer, *chunks)
    assert not writer.values
    assert (counted.records, read_values(counted)) == (5, [])
    batches = write_values(item_writers.BatchWriter(path), *chunks)
    assert (batches.records, batches.batched_items) == (5, 8)
    assert (
        read_values(write_values(item_writers.ReversingWriter(path), *chunks))
        == read_values(batches)[::-1]
    )
    assert not [*path.parent.iterdir()]


def test_sample_has_one_key_from_each_interval(path, monkeypatch):
    monkeypatch.setattr(item_writers, "SAMPLED_KEYS_MAX", 32)
    pairs = [(key, 0) for key in range(384)]
    for size in (384, 50, 7):
        writer = item_writers.SamplingWriter(path)
        assert (
            read_pairs(write_pairs(writer, *(pairs[at : at + size] for at in range(0, 384, size))))
            == pairs
        )
        sample = read_pairs(writer.sample())
        assert [(key // 16, weight) for key, weight in sample] == [(at, 16) for at in range(24)]
        assert len({key % 16 for key, _ in sample[16:]}) > 4
    monkeypatch.setattr(item_writers, "SAMPLE_BYTES_MAX", writer.sample().size_bytes - 1)
    assert writer.sample().records == 12
    assert [(key // 32, weight) for key, weight in read_pairs(writer.sample())] == [
        (at, 32) for at in range(12)
    ]


def test_top_k_is_a_stable_sort(path):
    pairs = random_pairs(range(5), 21)
    for reverse in (False, True):
        writer = item_writers.TopKWriter(path, 4, reverse, SortWitnesses(()))
        part = write_values(writer, *([pair] for pair in pairs))
        assert read_values(part) == sorted(pairs, key=itemgetter(0), reverse=reverse)[:4]
        assert part.records == 4
    with pytest.raises(UserCodeFailure, match="the keys"):
        write_values(item_writers.TopKWriter(path, 1, False, SortWitnesses(())), [(1, 0), ("a", 0)])


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now_s=0.0, perf_counter=lambda: clock.now_s)
    monkeypatch.setattr(later_steps, "time", clock)
    return clock


@pytest.fixture
def later_writer(path, clock):
    def create(function, combiner=None, items_min=0, task=None, **form):
        steps = fusion.transform(function, LABEL, fusion.AS_VALUES)
        later = plan.LaterSteps((), combiner, items_min=items_min)
        return later_steps.LaterStepsWriter(
            item_writers.ItemWriter(path),
            later_steps.ReducedItems(**form),
            steps,
            later,
            task or stage_task(),
            StepCount(LABEL),
        )

    return create


def test_later_steps_receive_reduce_results_as_items(later_writer):
    cases = [
        ({}, 5, "5"),
        ({"has_keys": True}, 5, "('k', 5)"),
        ({"is_packed": True}, *packing.pack_items([{"a": 1}]), "{'a': 1}"),
        ({"needs_copies": True}, [{1: 2}.values()], "[[2]]"),
    ]
    for form, result, expected in cases:
        writer = later_writer(repr, **form)
        part = write_pairs(writer, [("k", result)], [("k", result)] * 11)
        assert (read_values(part), part.records, writer.bytes) == (
            [expected] * 12,
            12,
            part.size_bytes,
        )


def test_few_items_are_deferred_and_resumed_in_order(later_writer):
    for items_min, last in [(3, "3"), (4, Deferred(3))]:
        writer = later_writer(repr, items_min=items_min)
        items = read_values(write_values(writer, [1], [2], [3]))
        assert (items, writer.defers) == (["1", "2", last], items_min == 4)
        chain = later_steps.resume(fusion.transform(repr, LABEL, fusion.AS_PAIRS), fusion.AS_PAIRS)
        assert [*chain.many(items * 2)] == [*"123123"]


@pytest.mark.parametrize(
    ("seconds", "is_idle", "done"),
    [
        ([1] * 40, False, 40),
        ([1] * 40, True, 5),
        ([3] * 40, False, 2),
        ([1] * 30 + [5] * 10, False, 34),
        ([1] * 5 + [5] * 35, False, 7),
    ],
)
def test_items_are_deferred_when_the_time_credit_is_spent(
    later_writer, clock, monkeypatch, seconds, is_idle, done
):
    def work(item):
        clock.now_s += item
        return "done"

    for name, value in {
        "CHECK_S": 4,
        "SLOW_ITEM_S": 2,
        "STORING_ITEM_S": 0.5,
        "TIME_CREDIT_S_MAX": 10,
    }.items():
        monkeypatch.setattr(later_steps, name, value)
    for chunks in ([seconds], [[one] for one in seconds]):
        task = stage_task(has_idle_slots=lambda: is_idle, signal_activity=Mock())
        part = write_values(later_writer(work, task=task), *chunks)
        assert read_values(part) == ["done"] * done + [*map(Deferred, seconds[done:])]
        assert task.signal_activity.call_count > len(read_chunks(part.inline))


def test_only_pairs_with_repeated_plain_keys_are_combined(later_writer):
    def store(items):
        # The first chunk has only one result.
        return read_values(write_values(later_writer(lambda item: item, reducers.sum), [0], items))[
            1:
        ]

    assert store([("a", 1), ("b", 2), ("a", 3), ("b", 4)]) == [("a", 4), ("b", 6)]
    for items in (
        [(1, 1), (2, 1), (1, 1)],
        [([], 1)] * 4,
        [(1, 2, 3)] * 4,
        ["ab"] * 4,
    ):
        assert store(items) == items


def test_failure_of_a_later_step_can_be_replayed(later_writer):
    item = Placed("p", "x")
    with pytest.raises(UserCodeFailure) as caught:
        write_values(later_writer(abs), [item])
    failure = caught.value
    assert (failure.where, failure.step, failure.items) == ("in step 2: 'x'", LABEL, ("x",))
    assert (failure.location, type(failure.original)) == (
        ("reduce", -1, "step 2", "", (4, (item,))),
        TypeError,
    )


def test_combiner_can_return_several_values(later_writer):
    combiner = SimpleNamespace(
        combine=lambda key, values: MultiValueResult(values[:2]),
        _combine_at_once=lambda groups: None,
    )
    part = write_values(later_writer(tuple, combiner), ["b0"], ["a1", "a2", "a3"])
    assert read_values(part)[1:] == [("a", "1"), ("a", "2")]


def test_later_results_are_stored_in_growing_chunks_of_limited_size(later_writer, monkeypatch):
    monkeypatch.setattr(later_steps, "RESULTS_AT_A_TIME_MAX", 10)
    monkeypatch.setattr(later_steps, "PIECE_BYTES", 7000)
    for width, lengths in [(1, [1, 8, 10, 1]), (1000, [1, 6, 6, 6, 1])]:
        part = write_values(later_writer(tuple), [("k", f"{n:{width}}") for n in range(20)])
        assert [len(values) for _, values in read_chunks(part.inline)] == lengths


def test_error_of_a_nested_iterator_is_passed_on(path):
    for kind in (ResultWriter, item_writers.PairWriter):
        with pytest.raises(UserCodeFailure) as caught:
            write_values(kind(path), [[(1 / n for n in [0])]])
        assert type(caught.value.original) is ZeroDivisionError
