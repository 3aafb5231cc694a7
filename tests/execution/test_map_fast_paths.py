"""Collectors, built-in maps and scanned columns give the results of a plain loop.

All thresholds are small here, so that a few dozen records cross them.
"""

import io
import pickle
import random
import re
from collections import Counter
from datetime import date
from decimal import Decimal
from types import SimpleNamespace

import pytest
from assembled import assemble
from execution_runs import items_split, patch_everywhere, reduce_work, results_of, run_job
from worker_fakes import (
    Node,
    Unpicklable,
    as_list,
    assert_fields,
    catch,
    fail,
    map_only,
    write_split,
)

from map_reduce import counter, maps, origin, reducers
from map_reduce.counters import PlainSum
from map_reduce.execution.map import builtin_maps, column_groups, mapper
from map_reduce.execution.map.collectors import choose_collector, general
from map_reduce.execution.map.collectors.contract import CollectorContext
from map_reduce.execution.map.mutable_values import (
    ChangeDetector,
    take_from_groups,
    take_from_pairs,
)
from map_reduce.execution.pipeline.rows import KeyAndValues
from map_reduce.execution.shuffle.groups import Groups
from map_reduce.execution.shuffle.memory import MemoryGauge
from map_reduce.execution.shuffle.pairs import Pairs
from map_reduce.messages.splits import CellRules, ColumnType, Rows, TextFormat
from map_reduce.messages.tally import Skipping
from map_reduce.messages.work import MapWork, WholeWork
from map_reduce.readers import split_reader
from map_reduce.readers.columns.cells import AggregateFields
from map_reduce.reducers.figures import Figure, FiguresReducer

PLAIN_SUM = PlainSum(lambda key, values: sum(values))


@pytest.fixture(autouse=True)
def small_thresholds(monkeypatch):
    patch_everywhere(
        monkeypatch,
        PAIRS_PER_SWEEP=32,
        EARLY_PAIRS_MIN=8,
        EARLY_PAIRS_PER_KEY=4,
        UNCOMBINED_VALUES_MAX=2,
        CONVERTED_KEYS_MAX=5,
        PROBED_PAIRS=8,
        PAIRS_AT_A_TIME=3,
        SAMPLE=4,
    )
    for module, limits in {
        mapper: {"BATCH_RECORDS_MAX": 4, "CHUNK_PAIRS_MAX": 8},
        column_groups: {"ROWS_AT_A_TIME": 5, "FIRST_FLUSH_ROWS": 7, "ROWS_PER_KEY_MIN": 2},
        builtin_maps: {"LINES_PER_CHECK_MAX": 4},
        split_reader: {"CHUNK_BYTES": 40},
    }.items():
        for name, value in limits.items():
            monkeypatch.setattr(module, name, value)


class Gauge(MemoryGauge):
    """Reports a shortage of memory at every ``period``-th check, or never."""

    def __init__(self, period=0, headroom=False):
        super().__init__(1 << 30, int)
        self.period = period
        self.headroom = headroom
        self.checks = 0

    def is_over(self):
        self.checks += 1
        return bool(self.period) and self.checks % self.period == 0

    def has_headroom(self):
        return self.headroom

    def record_spill(self):
        self.checks = 0


def run(folder, functions, split, period=0, **fields):
    """Return the results of a map task and a reduce task, and the map task's outcome."""
    if functions.sorts:
        functions = functions._replace(bounds=list)
    node = Node(folder)
    output = node.attempt(MapWork(split, 2, **fields), functions, gauge=Gauge(period))
    assert node.path, output
    assert_fields(node.tracker, records=output.counts.records_in, bytes_in=output.counts.bytes_in)
    work, local = reduce_work([(node.path.replace(folder / "segments"), output.sizes)], 0, 2)
    return results_of(Node(folder).attempt(work, functions, local, Gauge()), None), output


def reduce_plainly(pairs, reduce):
    groups = {}
    for key, value in pairs:
        groups.setdefault(key, []).append(value)
    return {key: reduce(key, values) for key, values in groups.items()}


def count_calls(number, pairs):
    counter("calls").add()
    return iter(pairs) if number % 7 == 6 else pairs


KEYS = {
    "few": lambda n: n % 2,
    "distinct strings": lambda n: f"k{n * 7 % 61}",
    "repeating late": lambda n: f"k{n % 20}",
    "distinct dates": lambda n: date.fromordinal(1 + n * 7 % 83),
    "irregular late": lambda n: n % 9 if n < 40 else Decimal(n % 11),
}
REDUCERS = {
    "list": as_list,
    "count": reducers.count,
    "sum": reducers.sum,
    "plain sum": PLAIN_SUM,
    "first": reducers.first,
}


@pytest.mark.parametrize("keys", KEYS)
@pytest.mark.parametrize("reducer", REDUCERS)
@pytest.mark.sampled
def test_collectors_match_a_plain_loop(tmp_path, keys, reducer):
    generator = random.Random(keys + reducer)
    reduce = REDUCERS[reducer]
    for sorts, period in ((False, 0), (False, 6), (True, generator.choice([0, 5]))):
        pairs = [(KEYS[keys](n), generator.randrange(99)) for n in range(90)]
        odd = generator.choice([1, 45, 89])
        pairs[odd] = [pairs[odd][0], generator.choice([0.5, 0.5, 1 << 70, 3])]
        split = items_split([pairs[start : start + 3] for start in range(0, 90, 3)])
        results, output = run(tmp_path, assemble(count_calls, reduce, None, sorts), split, period)
        assert (results if sorts else sorted(results)) == sorted(
            reduce_plainly(pairs, reduce).items()
        )
        assert output.tally.counters == (("calls", 30),)
        assert output.counts.spilled_bytes or not period


@pytest.mark.parametrize("keys", KEYS)
def test_values_can_be_filled_after_they_were_emitted_despite_spills(tmp_path, keys):
    def map(number, _):
        value = []
        yield KEYS[keys](number), value
        yield from [(KEYS[keys](number + n), n) for n in range(2)]
        value.append(number)

    expected = sorted(
        reduce_plainly((pair for n in range(45) for pair in map(n, 0)), as_list).items()
    )
    for sorts in (False, True):
        results, _ = run(tmp_path, assemble(map, as_list, None, sorts), items_split([0] * 45), 7)
        assert sorted(results) == expected


def test_shared_value_is_spilled_with_all_its_pairs_and_must_not_change(tmp_path, monkeypatch):
    def map(number, key):
        if key is None:
            shared.append(1)
            return []
        return [(key, shared)]

    patch_everywhere(monkeypatch, SAMPLE=1000)
    shared = []
    for keys in ([*range(24)], [*range(3)] * 8, [date.min] * 24):
        functions = assemble(map, as_list, None)
        results, _ = run(tmp_path, functions, items_split(keys), 4)
        assert dict(results) == reduce_plainly(((key, shared) for key in keys), as_list)
        work = MapWork(items_split([*keys, None]), 1)
        failed = Node(tmp_path).attempt(work, functions, gauge=Gauge(4))
        assert "map changed this object" in failed.failure.message


def test_list_collector_keeps_distinct_pairs_in_order_across_spills(tmp_path, monkeypatch):
    def map(number, key):
        value = []
        yield [key, value]
        value.append(number)

    patch_everywhere(monkeypatch, SAMPLE=1000)
    keys = [(1 << 70) + n * 7 % 23 for n in range(30)]
    expected = sorted(reduce_plainly(((key, [n]) for n, key in enumerate(keys)), as_list).items())
    for function in (map, lambda number, key: [(key, [number])]):
        assert (
            run(tmp_path, assemble(function, as_list, None, True), items_split(keys), 3)[0]
            == expected
        )


def test_short_task_with_a_float_is_not_mapped_twice(tmp_path):
    for period in (0, 1):
        mapped = []
        functions = assemble(
            lambda _, value, mapped=mapped: mapped.append(value) or [[0, value]], PLAIN_SUM, None
        )
        assert run(tmp_path, functions, items_split([1, 0.5, 2]), period)[0] == [(0, 3.5)]
        assert mapped == [1, 0.5, 2]


def test_partial_sums_are_rejected_if_another_task_has_floats(tmp_path):
    functions = assemble(lambda _, pair: [pair], PLAIN_SUM, None)
    for key in ("k", Decimal("0.5")):
        splits = [
            items_split([(key, 1e16)]),
            items_split([(key, 1)] * 2),
            items_split([(key, -1e16)]),
        ]
        assert run_job(functions, splits, 1) == [[(key, sum([1e16, 1, 1, -1e16]))]]


def test_late_float_restarts_the_task_without_its_spilled_sums(tmp_path):
    values = [1] * 40 + [0.5]
    functions = assemble(lambda _, value: [("k", value)], PLAIN_SUM, None)
    results, output = run(tmp_path, functions, items_split(values), 4)
    assert (results, output.counts.records_out) == ([("k", 40.5)], 41)
    for again in (False, True):
        _, output = run(tmp_path, functions, items_split(values[:40]), again=again)
        assert output.counts.records_out == (40 if again or general.compiled is None else 1)


def test_large_values_of_a_builtin_reducer_are_combined_before_the_shuffle(tmp_path):
    functions = assemble(lambda n, _: [(n % 3, f"{n}" * 900)], reducers.last, None)
    assert run(tmp_path, functions, items_split([0] * 6))[1].counts.records_out == 3


def test_first_record_with_an_invalid_key_is_reported_before_a_later_error(tmp_path):
    for reduce in (as_list, reducers.max, PLAIN_SUM):
        functions = assemble(lambda _, key: [(key or 1 / 0, 1)], reduce, None)
        work = MapWork(items_split([date.min, date.max, [1], 0]), 1)
        failed = Node(tmp_path).attempt(work, functions)
        assert (failed.failure.kind, failed.record) == ("BadKeyError", 2)


def test_combiner_has_no_origin_and_its_job_wide_errors_are_not_survived(tmp_path):
    def attempt(combine, count=2, **fields):
        functions = assemble(lambda *_: [(0, origin().number)], as_list, combine)
        return Node(tmp_path).attempt(WholeWork(items_split([0] * count)), functions, **fields)

    errors = []
    assert attempt(lambda *_: errors.append(str(catch(origin))), 40).part.records == 1
    assert len(errors) > 1
    assert all("only inside map" in error for error in errors)
    for error in (MemoryError(), ImportError()):
        assert (
            attempt(lambda *_, error=error: fail(error), skipping=Skipping()).failure.kind
            == "CombineError"
        )
    output = attempt(lambda _, values: values.pop() / 0, skipping=Skipping())
    assert results_of(output, None) == [(0, [0, 1])]


def test_spill_is_avoided_if_combining_frees_enough_memory(tmp_path):
    for combine, headroom, spills in (
        (as_list, True, False),
        (as_list, False, True),
        (None, True, True),
    ):
        functions = assemble(lambda *_: [(0, 1)], as_list, combine)
        output = Node(tmp_path).attempt(
            WholeWork(items_split([0] * 4)), functions, gauge=Gauge(1, headroom)
        )
        assert bool(output.counts.spilled_bytes) == spills


def test_large_items_of_a_map_only_task_are_written_in_smaller_chunks(tmp_path, monkeypatch):
    monkeypatch.setattr(mapper, "WAITING_BYTES_MAX", 3500)
    functions = map_only(lambda *_: ((0, bytes(1000)) for _ in range(11)))
    output = Node(tmp_path).attempt(MapWork(items_split([0]), 1), functions, gauge=Gauge())
    file = io.BytesIO(output.kept.part.inline)
    assert [len(pickle.load(file)[1]) for _ in range(4)] == [2, 3, 3, 3]


TEXT_MAPS = {
    "words": maps.words,
    "lower": maps.lower_words,
    "lines": maps.lines,
    "rare": maps.matches(r"ra(re)\b"),
    "common": maps.matches("a$"),
    "no literal": maps.matches("(?i)the"),
}


@pytest.mark.parametrize("name", TEXT_MAPS)
def test_counting_text_matches_calling_the_map_for_each_line(tmp_path, name):
    generator = random.Random(name)
    lines = [" ".join(generator.choices(["a", "The", "the", "É", "é"], k=n % 4)) for n in range(40)]
    lines[::13] = ["rare rare", "rarely", "a rare a", "the rare"]
    function = TEXT_MAPS[name]
    for encoding, reduce, first, last in (
        ("utf-8", reducers.count, 0, None),
        ("latin-1", reducers.sum, 0, None),
        ("utf-8", reducers.sum, 1, None),
        ("utf-8", reducers.sum, 0, 30),
    ):
        split = write_split(
            tmp_path / "text", "\n".join(lines).encode(encoding), format=TextFormat(encoding)
        )
        results, output = run(
            tmp_path, assemble(function, reduce, None), split, 3, first=first, last=last
        )
        assert dict(results) == Counter(
            key for line in lines[first:last] for key, _ in function(0, line)
        )
        assert output.counts.records_in == len(lines[first:last])
        assert output.counts.spilled_bytes
        assert first or last or output.counts.bytes_in == split.end
    work = WholeWork(write_split(tmp_path / "text", b"rare\n\xff\n"))
    assert (
        Node(tmp_path).attempt(work, assemble(function, reducers.count, None)).failure.kind
        == "InputEncodingError"
    )


def test_builtin_maps_sort_and_trace_like_other_maps(tmp_path):
    split = write_split(tmp_path / "text", b"c\nb\nc\na\n")
    for function in (maps.words, maps.fields(1)):
        assert run(tmp_path, assemble(function, reducers.count, None, True), split)[0] == [
            ("a", 1),
            ("b", 1),
            ("c", 2),
        ]
        node = Node(tmp_path)
        node.attempt(WholeWork(split), assemble(function, reducers.count, None), careful=True)
        assert [position for phase, position, *_ in node.trace if phase == "map"] == [0, 1, 2, 3]
    node.attempt(MapWork(split, 1), assemble(maps.words, reducers.count, None))
    assert node.tracker.current in (f"lines 1 to 4 of {split.path}", f"line 4 of {split.path}")


def test_required_literal_is_the_longest_one_that_every_match_contains():
    expected = {
        "z.abc.de": b"abc",
        "a(bc)d": b"abcd",
        "abc?": b"ab",
        "ab|cd": b"",
        "(?i)ab": b"",
        "a(?i:bc)": b"a",
        "\udc80": b"",
    }
    assert {text: builtin_maps.required_literal(re.compile(text)) for text in expected} == expected
    assert builtin_maps.required_literal(re.compile("a b", re.VERBOSE)) == b"ab"


def write_rows(path, key_count):
    """Write a CSV file in which one integer is too large for the columnar fast path."""
    generator = random.Random(key_count)
    rows = [{"k": f"k{n % key_count}", "v": generator.randrange(50), "w": n / 4} for n in range(60)]
    rows[33]["v"] = 10**30
    data = "".join("{k},{v},{w}\n".format(**row) for row in rows).encode()
    cells = CellRules((ColumnType("v", "int"), ColumnType("w", "float")))
    return rows, write_split(
        path, data, format=TextFormat(rows=Rows("csv", ",", (*"kvw",), cells=cells))
    )


@pytest.mark.parametrize("reducer", REDUCERS)
def test_scanned_columns_match_calling_the_map_for_each_row(tmp_path, reducer):
    reduce = REDUCERS[reducer]
    for function, key_count in (
        (maps.fields("k", number="v"), 3),
        (maps.fields("k", number="w"), 2),
        (maps.fields(["k", "v"]), 40),
    ):
        rows, split = write_rows(tmp_path / "rows", key_count)
        results, output = run(tmp_path, assemble(function, reduce, None), split)
        assert dict(results) == reduce_plainly(
            (pair for row in rows for pair in function(0, row)), reduce
        )
        assert output.counts.records_in == len(rows)


def test_equal_keys_of_different_types_keep_the_order_of_their_values(tmp_path):
    data = "".join(f'{{"k":{key},"v":{n}}}\n' for n, key in enumerate([1, 1.0] * 4 + [1]))
    split = write_split(tmp_path / "rows", data.encode(), format=TextFormat(rows=Rows("json")))
    assert run(tmp_path, assemble(maps.fields("k", value="v"), reducers.last, None), split)[0] == [
        (1, 8)
    ]


@pytest.mark.parametrize(("key", "columns"), [("k", "vw"), ((), "w"), (("k",), "")])
def test_scanned_aggregates_match_a_plain_loop(tmp_path, key, columns):
    to_pair = KeyAndValues(key, (*columns,))
    for key_count, reduce in ((3, reducers.sum), (40, reducers.last), (3, reducers.collect)):
        rows, split = write_rows(tmp_path / "rows", key_count)
        figures = [Figure(name, reduce, index, True, "") for index, name in enumerate(columns)]
        reducer = FiguresReducer((Figure("rows", reducers.count, None, False, ""), *figures))
        fields = AggregateFields((*key,), isinstance(key, str), (*columns,))
        functions = assemble(lambda _, row: [to_pair(row)], reducer, None)._replace(
            ready_made=fields
        )
        assert dict(run(tmp_path, functions, split)[0]) == reduce_plainly(
            map(to_pair, rows), reducer
        )


def test_users_combiner_runs_only_in_periodic_sweeps():
    calls = []
    context = CollectorContext(
        None, None, lambda key, values: calls.append((key, len(values))), False
    )
    collector = general.GroupCollector(context)
    for key in ["rare"] * 2 + ["common"] * 93:
        collector.add_pair(key, 1).optimize(1)
    assert calls == [("common", 30), ("common", 33)]


def test_builtin_combiner_runs_early_and_keeps_the_order_of_values():
    spiller = SimpleNamespace(segments=lambda groups, plain: groups)
    context = CollectorContext(spiller, None, reducers.first.combine, False)
    sizes = (7, 1), (8, 2), (11, 3), (12, 3)
    assert [general.can_combine_early(context, *size) for size in sizes] == [
        False,
        True,
        False,
        True,
    ]
    collector = general.GroupCollector(context)
    for number in range(1, 60):
        collector.add_pair("k", number).optimize(1)
        assert len(collector.groups["k"]) == number % 8
    assert reducers.first("k", collector.finish()["k"]) == 1


def test_values_in_use_are_taken_with_the_later_values_of_their_keys():
    for take, make in ((take_from_groups, Groups), (take_from_pairs, Pairs)):
        for finished, later, can_stay in ((1, 2, True), (1, 3, False), (3, 3, False), (4, 3, True)):
            held = []
            pairs = make()
            for key, value in [
                ("z", 0),
                (Decimal(1), held),
                *[("a", 0)] * finished,
                ("a", held),
                *[("a", 1)] * later,
            ]:
                if make is Groups:
                    pairs[key].append(value)
                else:
                    pairs.add([key], [value])
            taken = take(pairs)
            assert_fields(
                taken.pairs, keys=[1] + ["a"] * (1 + later), values=[held] * 2 + [1] * later
            )
            assert taken.can_stay == can_stay
            if make is Groups:
                assert (pairs, pairs.irregular) == ({"z": [0], "a": [0] * finished}, {})
            else:
                assert_fields(pairs, keys=["z"] + ["a"] * finished, values=[0] * (1 + finished))


def test_change_of_an_object_from_an_earlier_spill_is_detected_at_the_next_spill():
    first, second = [1], [Unpicklable()]
    changes = ChangeDetector()
    changes.watch([first])
    changes.watch([second])
    changes.check()
    first[0] = 2
    assert catch(changes.watch, []).where == "from map, the list [2]"


def test_sweep_keeps_values_that_map_can_still_change():
    context = CollectorContext(None, None, lambda key, values: len(values), False)
    collector = general.GroupCollector(context)
    held = []
    for value in (0, 0, 0, held, 1):
        collector.add_pair("k", value)
    assert collector.optimize(general.PAIRS_PER_SWEEP).groups == {"k": [3, held, 1]}


def test_all_nan_keys_are_summed_together(tmp_path):
    for count in (1, 9):
        functions = assemble(lambda n, _: [((float("nan"), n % 3), 1)], reducers.sum, None)
        parts = run_job(functions, [items_split([0] * 3 * count)] * 2, 3)
        assert [total for part in parts for _, total in part] == [2 * count] * 3


def test_builtin_map_passes_all_values_to_a_reducer_that_does_not_sum(tmp_path):
    split = write_split(tmp_path / "text", b"a a")
    assert run(tmp_path, assemble(maps.words, as_list, None), split)[0] == [("a", [1, 1])]
    for function in TEXT_MAPS.values():
        functions = assemble(function, reducers.count, None)
        assert builtin_maps.has_text_fast_path(functions) == (general.compiled is not None)
    split = write_split(tmp_path / "text", b"a\nthe rare")
    functions = assemble(TEXT_MAPS["rare"], reducers.count, None)
    assert run(tmp_path, functions, split)[0] == [("the rare", 1)]


def test_unsorted_task_packs_distinct_keys_and_groups_repeating_ones(monkeypatch):
    patch_everywhere(monkeypatch, SAMPLE=64)
    context = CollectorContext(None, None, None, False)
    functions = assemble(max, as_list, None)
    collector, _ = choose_collector(functions, MapWork(items_split([]), 1), context)
    tables = []
    for keys in (range(255), range(255, 300), [0] * 299, [*range(9)] * 900):
        for key in keys:
            collector = collector.add_pair(f"k{key}", 1)
        collector = collector.optimize(0)
        tables.append(type(getattr(collector, "table", collector)).__name__)
    with_extension = ["GroupTable", "PackedPairs", "PackedPairs", "GroupTable"]
    assert tables == (with_extension if general.compiled else ["GroupCollector"] * 4)
