"""An ``aggregate`` has the same results whether or not its pairs are grouped in the C extension."""

from __future__ import annotations

import math
import random
import sys
import time
from datetime import date
from decimal import Decimal

import pytest
from assembled import assemble
from execution_runs import attempt, items_split, results_of, run_job

from map_reduce import reducers
from map_reduce.counters import PerTask, TaskFunction
from map_reduce.execution.map import aggregate_groups, column_groups, mapper
from map_reduce.execution.pipeline.program import _find_pair_fields
from map_reduce.execution.pipeline.rows import KeyAndValues
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.messages import Failed, MapOutput, MapWork, WholeWork
from map_reduce.plan import plan
from map_reduce.readers.columns.cells import AggregateFields
from map_reduce.reducers.figures import Figure, FiguresReducer
from map_reduce.util.native import compiled

pytestmark = pytest.mark.usefixtures("requires_c_extension")

LATER_S = 1000.0


class Text(str):
    __slots__ = ()


class StreamingMap(PerTask):
    """A map function like that of a pipeline, which turns each batch into a stream of pairs."""

    def __init__(self, to_pair):
        self._to_pair = to_pair

    def begin(self):
        return TaskFunction(
            lambda _, record: [self._to_pair(record)],
            tuple,
            lambda _, records: map(self._to_pair, records),
        )


KEYS = [
    ["a", "b", "é", "", None],
    [1, 2, -(2**63), 0.5],
    [1, 1.0, True, 0.0, -0.0],
    [*range(40)],
]
UNUSUAL_KEYS = [2**63, math.nan, "x" * 999, date(2026, 1, 1), (1, 2)]
NUMBERS = [[1, 5, -3, 2**63 - 1], [0.1, -2.5, 1e9, -0.0], [1, 1.0, 0.25, True], [1e30, 1e-30, 0.0]]
UNUSUAL_NUMBERS = [2**70, math.inf, -math.inf]
PLAIN_REDUCERS = [reducers.count, reducers.sum, reducers.mean, reducers.min, reducers.top(2)]
OTHER_REDUCERS = [reducers.first, reducers.last, reducers.distinct]


def new_reducer(*chosen):
    figures = (Figure(f"f{at}", one, 0, True, "") for at, one in enumerate(chosen))
    return FiguresReducer((Figure("rows", reducers.count, None, False, ""), *figures))


def new_functions(reducer, to_pair=tuple):
    functions = assemble(lambda _, pair: [pair], reducer, None)
    return functions._replace(
        map=StreamingMap(to_pair),
        pair_fields=AggregateFields(("k",), True, ("v",)),
        allows_plain_parts=True,
    )


def draw_pairs(chance):
    keys, numbers = chance.choice(KEYS), [*chance.choice(NUMBERS), *chance.choice([[], [None]])]
    pairs = [(chance.choice(keys), (chance.choice(numbers),)) for _ in range(300)]
    if chance.random() < 0.3:
        pairs[chance.randrange(300)] = chance.choice(UNUSUAL_KEYS), (1,)
    if chance.random() < 0.3:
        pairs[chance.randrange(300)] = keys[0], (chance.choice(UNUSUAL_NUMBERS),)
    return pairs


def aggregate_in_a_loop(pairs, chosen):
    groups = {}
    for key, (value,) in pairs:
        groups.setdefault(key, []).append(value)
    for key, values in groups.items():
        present = [value for value in values if value is not None]
        result = {"rows": len(values)}
        for at, reducer in enumerate(chosen):
            is_defined = present or reducer is reducers.count
            result[f"f{at}"] = reducer(key, present) if is_defined else None
        yield key, result


@pytest.mark.parametrize("seed", range(6))
def test_scanned_pairs_aggregate_like_a_plain_loop(monkeypatch, seed):
    chance = random.Random(seed)
    monkeypatch.setattr(aggregate_groups, "PAIRS_AT_A_TIME", 16)
    monkeypatch.setattr(mapper, "EARLY_PAIRS_MIN", 32)
    for _ in range(25):
        monkeypatch.setattr(column_groups, "HELD_BYTES_MAX", chance.choice([1, 4000, 1 << 20]))
        monkeypatch.setattr(column_groups, "ROWS_PER_KEY_MIN", chance.choice([1, 8]))
        chosen = chance.sample(PLAIN_REDUCERS + chance.choice([[], [], OTHER_REDUCERS]), 3)
        reducer = new_reducer(*chosen)
        # A reduce task merges in bulk only after it has sampled the values that it compares.
        if chance.random() < 0.7:
            reducer._unchecked = [0] * len(reducer.figures)
        pairs = draw_pairs(chance)
        middle = chance.choice([150, 295])
        splits = [items_split(pairs[:middle]), items_split(pairs[middle:], middle)]
        [results] = run_job(new_functions(reducer), splits, partitions=1)
        assert sorted(map(repr, results)) == sorted(map(repr, aggregate_in_a_loop(pairs, chosen)))


@pytest.mark.parametrize(
    "pair",
    [
        *[("k", (cell,)) for cell in (2**63, "\ud800", "x" * 257, Text("a"), Decimal(1), b"", [])],
        *[(math.nan, (1,)), ("k", (1, 2)), ("k", [1]), ["k", (1,)], ("k",), None],
    ],
    ids=ascii,
)
def test_scanner_stops_at_a_pair_that_is_not_plain(pair):
    pairs = iter([("k", (1,)), (None, ("é",)), pair, "next"])
    references = sys.getrefcount(pair)
    cells, rest = compiled.scan_pairs(("k", "v"), 1, True, pairs)
    assert (len(cells), len(rest), rest[0] is pair, next(pairs)) == (2, 1, True, "next")
    del rest
    assert pair is None or sys.getrefcount(pair) == references


def test_scanner_propagates_an_iterator_error():
    with pytest.raises(ZeroDivisionError):
        compiled.scan_pairs(("k", "v"), 1, True, (("k", (1 / n,)) for n in (1, 0)))


def test_invalid_key_after_scanned_pairs_repeats_no_calls(tmp_path):
    calls = []

    def to_pair(number):
        calls.append(number)
        return [number] if number == 5000 else number % 3, (number,)

    functions = new_functions(new_reducer(reducers.sum), to_pair)
    outcome, _ = attempt(MapWork(items_split([*range(6000)]), 1, b""), functions, tmp_path / "out")
    assert isinstance(outcome, Failed)
    assert calls == [*range(5001)]


def test_groups_are_flushed_at_the_same_rows_for_any_batch_size(monkeypatch, tmp_path):
    monkeypatch.setattr(column_groups, "HELD_BYTES_MAX", 40_000)
    flushed = []
    take_pairs = column_groups.ColumnGrouper.take_pairs

    def record_flush(grouper, collector):
        flushed.append(len(grouper))
        return take_pairs(grouper, collector)

    monkeypatch.setattr(column_groups.ColumnGrouper, "take_pairs", record_flush)
    functions = new_functions(new_reducer(reducers.sum), lambda number: (number % 3, (number,)))
    for size in (7, 5000):
        monkeypatch.setattr(mapper, "BATCH_RECORDS_MAX", size)
        attempt(WholeWork(items_split([*range(5000)])), functions, tmp_path / str(size))
    assert flushed == [2048, 2048, 904] * 2


@pytest.mark.parametrize(
    ("to_key", "is_shared"),
    [(lambda number: number % 5, True), (lambda number: f"{number:050}", False)],
    ids=["few keys", "distinct keys"],
)
def test_task_with_scanned_pairs_is_shared_only_if_its_shuffle_stays_small(
    tmp_path, to_key, is_shared
):
    tracker = ProgressTracker()

    def to_pair(number):
        if number < 3000:
            tracker.window.release(time.monotonic() + LATER_S, has_idle_slots=True)
        return to_key(number), (0.5,)

    functions = new_functions(new_reducer(reducers.sum), to_pair)
    functions = functions._replace(shows_borders=False, needs_small_shuffle=True)
    work = WholeWork(items_split([*range(20_000)]), patience_s=10 * LATER_S)
    outcome, path = attempt(work, functions, tmp_path / "out", tracker=tracker)
    if is_shared:
        assert isinstance(outcome, MapOutput)
        assert outcome.rest.expects_small_shuffle
    else:
        assert len(results_of(outcome, path)) == 20_000


def test_pairs_are_scanned_only_for_builtin_aggregates_with_combiners():
    def find(reducer):
        operations = plan.MapItems(str), plan.MapItems(KeyAndValues(len, ("v",)))
        return _find_pair_fields(operations, plan.ReduceGroups(new_reducer(reducer), None))

    assert find(reducers.sum) == AggregateFields((len,), True, ("v",))
    assert find(reducers.collect) is find(reducers.top(1, key=abs)) is find(max) is None
