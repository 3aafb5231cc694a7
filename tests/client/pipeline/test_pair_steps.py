"""``fold_by_key`` and ``map_values``."""

import operator
import random
from collections import Counter
from dataclasses import dataclass

import pytest

from map_reduce import Cache, Csv, Options, reducers
from map_reduce.errors import FunctionError, MapError, MapReduceWarning
from map_reduce.execution.map.collectors import general
from map_reduce.execution.pipeline.folding import FoldValues

pytestmark = pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning")

PAIRS = [("a", 2), ("b", 5), ["a", 3]]


def merge_lists(left, right):
    """Merge dicts of lists in place. The result adopts lists from ``right``."""
    for name, items in right.items():
        if name in left:
            left[name] += items
        else:
            left[name] = items
    return left


@dataclass
class UnhashableSum:
    def __call__(self, *numbers):
        return sum(numbers)


@pytest.mark.parametrize("options", [Options(), Options(seed=1), Options(divide_by_time=True)])
def test_fold_keeps_order_across_tasks_and_combiner_sweeps(read, monkeypatch, options):
    monkeypatch.setattr(general, "PAIRS_PER_SWEEP", 50)
    numbers = read(range(500), options=options).concat(read(range(500, 900)))
    lists = numbers.map(lambda n: (n % 3, [n])).fold_by_key(operator.iadd, associative=True)
    assert dict(lists) == {key: [*range(key, 900, 3)] for key in range(3)}


@pytest.mark.parametrize("value", [[1], Counter("a"), bytearray(b"a")])
def test_fold_does_not_modify_value_shared_by_keys_and_script(read, value):
    expected = value + value + value
    totals = read(range(6)).map(lambda n: (n % 2, value)).fold_by_key(operator.iadd)
    assert dict(totals) == {0: expected, 1: expected}
    assert value + value + value == expected


@pytest.mark.workers
def test_fold_does_not_modify_shared_parts_of_later_values(read):
    pairs = read([{}, {"x": [1]}, {"x": [2]}]).flat_map(lambda row: [(0, row), (1, row)])
    assert dict(pairs.fold_by_key(merge_lists)) == {0: {"x": [1, 2]}, 1: {"x": [1, 2]}}


def test_fold_can_modify_views_of_read_only_array():
    matrix = pytest.importorskip("numpy").ones((3, 2))
    matrix.flags.writeable = False
    assert FoldValues(operator.iadd)("key", [*matrix]).tolist() == [3, 3]


class Missing:
    """A type whose instances serve as sentinel values."""


@pytest.mark.workers
@pytest.mark.parametrize("sentinel", [object(), Missing()])
def test_fold_keeps_identity_of_nested_sentinels(read, sentinel):
    numbers = read([1, 0, 0, 0])
    pairs = numbers.map(lambda n: ("key", [[n or sentinel]]))
    latest = pairs.fold_by_key(lambda a, b: a if b[0][0] is sentinel else b)
    assert dict(latest) == {"key": [[1]]}


def test_fold_receives_dict_views_as_lists():
    assert FoldValues(operator.add)("key", [{1: 0}.keys(), {2: 0}.keys()]) == [1, 2]


@pytest.mark.workers
def test_steps_accept_unhashable_callable(read):
    function = UnhashableSum()
    assert dict(read(PAIRS).map_values(function).fold_by_key(function)) == {"a": 5, "b": 5}


@pytest.mark.parametrize("function", [sum, reducers.sum, lambda key, values: 0])
def test_fold_rejects_reducer_of_lists(read, function):
    with pytest.raises(FunctionError, match=r"^fold_by_key\(.*two values.*reduce_by_key"):
        read(PAIRS).fold_by_key(function)


def test_fold_error_names_step_and_has_no_signature_hint(read):
    with pytest.raises(ZeroDivisionError, match=r"fold_by_key\(lambda\)") as caught:
        read(PAIRS).fold_by_key(lambda a, b: a / 0).collect()
    assert "is called with" not in str(caught.value)


def test_bad_value_skips_its_pair_in_map_values(read):
    pairs = read([*PAIRS, ("b", None)], options=Options(on_bad_record="skip"))
    with pytest.warns(MapReduceWarning, match="skipped"):
        assert dict(pairs.map_values(abs).fold_by_key(max)) == {"a": 3, "b": 5}


@pytest.mark.parametrize("item", ["ab", {0: 1, 1: 2}, (1, 2, 3), 1])
def test_map_values_rejects_item_that_is_not_a_pair(read, item):
    with pytest.raises(MapError, match=r"is not a \(key, value\) pair") as caught:
        read([item]).map_values(str).collect()
    assert "map_values(str)" in str(caught.value)


def test_explain_names_steps(read):
    text = str(read(PAIRS).map_values(abs).fold_by_key(max).explain())
    assert "map_values(abs)" in text
    assert "fold_by_key(max), combined in each map task" in text


def test_map_values_sees_all_columns_of_table(read, tmp_path):
    path = tmp_path / "rows.csv"
    path.write_text("id,a,b\n1,2,3\n")
    joined = read(Csv(path)).join(read(Csv(path)), on="id")
    assert joined.map_values(len).collect() == [({"id": "1", "a": "2", "b": "3"}, 3)]


@pytest.mark.long
def test_seed_applies_to_map_values(read):
    def draw(seed):
        return dict(read(PAIRS, options=Options(seed=seed)).map_values(lambda _: random.random()))

    assert draw(1) == draw(1) != draw(2)


@pytest.mark.long
@pytest.mark.workers
@pytest.mark.parametrize("cache", [True, Cache(version="1")])
def test_cache_keys_depend_on_functions(read, calls, cache):
    pairs = read(PAIRS, options=Options(cache=cache))
    noted = pairs.map_values(calls.wrap("map"))
    assert dict(noted.fold_by_key(max)) == dict(noted.fold_by_key(max)) == {"a": 3, "b": 5}
    assert calls.count("map") == len(PAIRS)
    assert dict(noted.fold_by_key(min)) == {"a": 2, "b": 5}
    assert dict(pairs.map_values(str).fold_by_key(min)) == {"a": "2", "b": "5"}
