"""Dicts of reducers: called directly, on values that are on disk, and in jobs."""

from __future__ import annotations

import random
import statistics
import tracemalloc
from decimal import Decimal

import pytest
from assembled import assemble

from map_reduce import Job, Options, ServerInterface, reducers, testing
from map_reduce.cli.functions import load_function
from map_reduce.errors import FunctionError
from map_reduce.execution.shuffle import disk_list, value_file
from map_reduce.reducers import as_reducer

NAMES = ("count", "sum", "mean", "stdev", "min", "max", "first", "last", "count_distinct")
COMBINING = {name: getattr(reducers, name) for name in NAMES} | {"top": reducers.top(2)}
BOUNDED = COMBINING | {"median": reducers.median, "p95": reducers.quantile(0.95)}


def take_largest(key, values):
    values.sort()
    return values.pop()


EVERYTHING = {"largest": take_largest, **BOUNDED, "all": reducers.collect}


def by_remainder(index, number):
    return [(index % 3, number)]


def one_by_one(parts, values):
    return {name: part("k", list(values)) for name, part in parts.items()}


def on_disk(values, folder):
    builder = disk_list.DiskValuesBuilder(value_file.ValueFile(folder, bound_bytes=0))
    builder.extend(values)
    return builder.view()


@pytest.mark.long
def test_reducer_mutating_its_values_does_not_affect_other_reducers(tmp_path):
    values = random.Random(1).sample(range(10**6), 70_000)
    for given in (list(values), on_disk(values, tmp_path)):
        result = as_reducer(EVERYTHING)("k", given)
        assert result == one_by_one(EVERYTHING, values)
        assert list(result) == list(EVERYTHING)
        assert given == values


def test_dict_has_combiner_only_if_all_reducers_have_one():
    assert assemble(by_remainder, as_reducer(BOUNDED), None).combine is None
    assert assemble(by_remainder, as_reducer({"a": take_largest}), None).combine is None
    nested = {**COMBINING, "inner": {"n": reducers.count, "different": reducers.distinct}}
    _, reduce, combine, *_ = assemble(by_remainder, as_reducer(nested), None)
    values = [0.1, 3, 0.7, 3, -2, 1e20, 5]
    parts = [0.1, combine("k", [combine("k", values[1:3]), *values[3:6]]), 5]
    inner = {"n": 7, "different": [0.1, 3, 0.7, -2, 1e20, 5]}
    assert reduce("k", parts) == one_by_one(COMBINING, values) | {"inner": inner}


@pytest.mark.long
def test_combined_values_are_reduced_correctly_from_disk(tmp_path):
    reducer = as_reducer(COMBINING)
    parts = [reducer.combine("k", [number, 0.5]) for number in range(2100)]
    assert reducer("k", on_disk(parts, tmp_path)) == reducer("k", parts)


def test_a_bad_value_fails_in_reduce_and_not_in_the_combiner():
    reducer = as_reducer({"n": reducers.count, "least": reducers.min})
    part = reducer.combine("Oslo", [1, None])
    with pytest.raises(TypeError, match=r"reducers\.min: the value None of key 'Oslo'"):
        reducer("Oslo", [part, 2])


@pytest.mark.parametrize("kind", [float, Decimal])
@pytest.mark.slow
def test_values_on_disk_are_not_copied_to_memory(kind, tmp_path, monkeypatch):
    monkeypatch.setattr(disk_list, "VALUES_MAX", 256)
    monkeypatch.setattr(disk_list, "VALUE_CHUNK_BYTES_MAX", 1 << 14)
    monkeypatch.setattr(disk_list, "SORT_BATCH_VALUES", 2048)
    values = [kind(number * 7 % 101) for number in range(40_000 if kind is float else 20_000)]
    expected, stored = one_by_one(BOUNDED, values), on_disk(values, tmp_path)
    tracemalloc.start()
    try:
        result = as_reducer(BOUNDED)("k", stored)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert result == expected
    assert peak < len(values) * values[1].__sizeof__()


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ({}, "the dict of reducers is empty"),
        ({"total": "sum"}, "'total' in the dict of reducers must be a function"),
        ({"outer": {"most": max}}, r"'most' .* write reducers\.max"),
        ({"p": reducers.quantile}, r"write reducers\.quantile\(0\.95\)"),
        ({"m": statistics.median}, "'m' .* must take two arguments"),
    ],
)
def test_invalid_reducer_dict_is_rejected_when_job_is_created(wrong, message):
    with pytest.raises(FunctionError, match=message):
        Job(by_remainder, wrong)


def test_as_reducer_returns_non_dict_arguments_unchanged():
    for reduce in (take_largest, reducers.sum, None):
        assert as_reducer(reduce) is reduce


def test_the_command_line_loads_a_dict_from_a_file(tmp_path):
    path = tmp_path / "summary_of_sizes.py"
    path.write_text("from map_reduce import reducers\nsummary = {'n': reducers.count}\n")
    assert load_function(f"{path}:summary", "reduce")("k", [5, 5]) == {"n": 2}


@pytest.mark.long
@pytest.mark.parametrize("parts", [COMBINING, EVERYTHING], ids=["combined", "not combined"])
def test_jobs_accept_dict_of_reducers(parts):
    data = [number * 37 % 101 / 7 for number in range(300)]
    expected = {key: one_by_one(parts, data[key::3]) for key in range(3)}
    assert testing.sequential(data, by_remainder, parts) == expected
    assert testing.sequential(data, by_remainder, parts, parts) == expected
    testing.simulate(data, by_remainder, parts, seeds=range(2))
    with ServerInterface() as server:
        assert server.startup(data, by_remainder, parts).result() == expected
        assert server.startup(data, by_remainder, parts, combine=parts).result() == expected
        assert server.explain(data, by_remainder, parts)


@pytest.mark.slow
def test_key_larger_than_worker_memory_is_reduced():
    def numbers(index, start):
        return (("k", float(number)) for number in range(start, 4_000_000, 40))

    parts = {name: BOUNDED[name] for name in ("count", "sum", "last", "median")}
    with ServerInterface() as server:
        job = server.startup(range(40), numbers, parts, options=Options(memory_mb_max=128))
        assert job.result()["k"] == {
            "count": 4_000_000,
            "sum": sum(range(4_000_000)),
            "last": 3_999_999,
            "median": 1_999_999.5,
        }
