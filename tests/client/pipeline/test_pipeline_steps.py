"""Pipeline steps match the equivalent operations on a list."""

import math
import subprocess
import sys
import time
from collections import Counter
from dataclasses import dataclass

import numpy as np
import pytest

from map_reduce import Options, counter, reducers
from map_reduce.execution.inputs import cursor


def spin(_):
    end_s = time.process_time() + 0.1
    while time.process_time() < end_s:
        pass


def test_steps_on_items_keep_the_order(read):
    numbers = range(20_000)
    result = read(numbers).filter(lambda n: n % 3).flat_map(lambda n: [n, -n]).map(str).collect()
    assert result == [str(m) for n in numbers if n % 3 for m in (n, -n)]


@pytest.mark.long
def test_pipeline_with_thousand_steps_runs(read):
    pipeline = read([1, 2])
    for _ in range(1000):
        pipeline = pipeline.map(lambda n: n + 1)
    assert pipeline.collect() == [1001, 1002]
    assert len(repr(pipeline).splitlines()) == 1002


def test_a_generator_can_be_an_item(read):
    generators = read([2]).map(lambda n: (i for i in range(n)))
    assert generators.map(sum).collect() == [1]
    assert generators.collect() == [[0, 1]]


@pytest.mark.long
def test_script_defined_classes_work_as_items_and_keys():
    script = """
import dataclasses, enum
from map_reduce import ServerInterface
Side = enum.Enum("Side", "LEFT RIGHT")
@dataclasses.dataclass
class Point:
    x: int
    side: Side
points = ServerInterface(slots=1).read([Point(2, Side.LEFT), Point(1, Side.LEFT)] * 2)
assert points.distinct().sort("x").collect() == [Point(1, Side.LEFT), Point(2, Side.LEFT)]
assert points.join(points, on="x").count_by("side").collect() == [(Side.LEFT, 8)]
"""
    subprocess.run([sys.executable, "-c", script], check=True, timeout=60)


def test_equal_keys_of_different_types_are_one_group(read):
    [(key, values)] = read([1.0, 1, True, np.int64(1)]).group_by(lambda n: n).collect()
    assert [type(value) for value in (key, *values)] == [float, float, int, bool, np.int64]


def test_none_and_nan_keys_form_two_separate_groups(read):
    counts = read([math.nan, None, float("nan"), None, None]).count_by().sort().collect()
    assert str(counts) == "[(None, 3), (nan, 2)]"


def test_group_by_multiple_columns_preserves_value_order(read):
    rows = [{"a": n % 2, "b": n % 3, "n": n} for n in range(6000)]
    groups = dict(read(rows).group_by(["a", "b"]).collect())
    assert groups == {(n % 2, n % 3): rows[n::6] for n in range(6)}


def test_reduce_by_key_accepts_function_or_dict_of_reducers(read):
    pairs = read([("a", 1), ("b", 5), ("a", 4)])
    assert dict(pairs.reduce_by_key(lambda _, values: values)) == {"a": [1, 4], "b": [5]}
    several = pairs.reduce_by_key({"n": reducers.count, "median": reducers.median})
    assert several.sort("n").collect() == [
        ("b", {"n": 1, "median": 5}),
        ("a", {"n": 2, "median": 2.5}),
    ]


@pytest.mark.long
def test_distinct_keeps_first_of_equal_items(read):
    @dataclass
    class Point:
        x: list

    rows = [{"k": n % 3, "n": n} for n in range(3000)]
    assert read(rows).distinct("k").sort("k").collect() == rows[:3]
    assert read([{"a": [1], "b": 2}, {"b": 2, "a": [1]}, [1], (1,)]).distinct().count() == 3
    assert read([Point([1]), Point([1])]).distinct().collect() == [Point([1])]


@pytest.mark.long
def test_sample_is_determined_by_its_seed(read):
    sample = read(range(4000)).sample(0.25, seed=1).collect()
    assert 850 < len(sample) < 1150
    assert read(iter(range(4000))).sample(0.25, seed=1).take(50) == sample[:50]
    assert read(range(4000)).sample(0.25, seed=2).collect() != sample


def test_each_function_is_called_once_for_each_item(read, calls):
    shared = read(range(200)).map(calls.wrap("shared"))
    ordered = shared.sort(calls.wrap("key")).filter(calls.wrap("filter", lambda n: n < 50))
    joined = ordered.join(shared, on=calls.wrap("on"))
    totals = joined.map(calls.wrap("pair", lambda pair: (0, pair[0] + 0.5)))
    assert totals.reduce_by_key(lambda _, values: sum(values)).collect() == [(0, 1250.0)]
    names = "shared", "key", "filter", "on", "pair"
    assert [*map(calls.count, names)] == [200, 200, 200, 250, 50]


def test_mutation_in_one_branch_does_not_affect_another(read):
    def mark(row):
        row["marked"] = True
        return row

    for rows in (read([{"a": 1}]), read([{"a": 1}]).map(dict)):
        assert rows.map(mark).concat(rows).collect() == [{"a": 1, "marked": True}, {"a": 1}]


@pytest.mark.long
def test_batches_are_full_after_a_filter(read):
    few = read(range(40_000)).filter(lambda n: n % 10 == 0)
    handle = few.map_batches(lambda batch: [len(batch)], size=50).start()
    sizes = Counter(handle.result())
    assert sum(sizes.elements()) == 4000
    assert max(sizes) == 50
    assert sizes.total() - sizes[50] <= handle.explain().map_tasks.count


@pytest.mark.long
def test_slow_map_batches_function_still_gets_full_batches(read):
    slow = read(range(200)).map_batches(lambda batch: [spin(batch) or len(batch)], size=20)
    assert slow.collect() == [20] * 10


@pytest.mark.workers
def test_counters_and_printed_output_are_collected_from_all_stages(read, printed):
    def see(item):
        counter("seen").add()
        print("seen in a step:", item)
        return item

    handle = read([7]).map(see).group_by(see).map(see).start()
    assert handle.result() == [(7, [7])]
    assert handle.counters == {"seen": 3}
    assert "seen in a step: (7, [7])" in printed.getvalue()


@pytest.mark.long
@pytest.mark.workers
def test_a_profile_names_the_function_of_a_step(read):
    handle = read([1], options=Options(profile=True)).map(spin).count_by().start()
    handle.result()
    assert "spin (" in str(handle.explain())


@pytest.mark.slow
@pytest.mark.workers
def test_a_group_can_be_larger_than_memory(read):
    texts = read(range(20_000), options=Options(memory_mb_max=128)).map(lambda n: f"{n:10000}")
    sizes = texts.group_by(len).map(lambda group: sum(map(len, group[1])))
    assert sizes.collect() == [200_000_000]
    assert texts.group_by(len).count() == 1


def test_origin_is_computed_once_per_input_record(inline_server, monkeypatch):
    located = []
    record_location = cursor.record_location

    def record_call(*arguments):
        origin = record_location(*arguments)
        located.append(origin.number)
        return origin

    monkeypatch.setattr(cursor, "record_location", record_call)
    inline_server.read(range(3)).flat_map(lambda _: range(50)).sample(0.5, seed=1).collect()
    assert sorted(located) == [0, 1, 2]
