"""Built-in map functions work as pipeline steps, and read tables by column."""

import pytest

from map_reduce import Csv, maps, reducers
from map_reduce.errors import FunctionError, MapError
from map_reduce.execution.pipeline.program import _find_builtin_map
from map_reduce.plan import plan


@pytest.fixture
def sales(read, tmp_path):
    (tmp_path / "sales.csv").write_text("city,shop,price\n" + "Oslo,a,0.1\nRome,b,2\n" * 100)
    return read(Csv(tmp_path / "sales.csv"))


@pytest.mark.long
def test_fields_map_yields_key_value_pairs(sales):
    prices = maps.fields("city", number="price")
    for pairs in (sales.map(prices), sales.flat_map(prices)):
        assert pairs.take(2) == [("Oslo", 0.1), ("Rome", 2)]
        assert dict(pairs.reduce_by_key(reducers.sum).collect()) == {"Oslo": 10.0, "Rome": 200}
    assert dict(pairs.reduce_by_key(reducers.count).collect()) == {"Oslo": 100, "Rome": 100}
    assert dict(pairs.count_by().collect()) == {("Oslo", 0.1): 100, ("Rome", 2): 100}


@pytest.mark.long
def test_count_by_accepts_one_or_several_column_names(sales):
    both = sales.concat(sales.filter(lambda row: row["shop"] == "a"))
    assert dict(both.count_by("city").collect()) == {"Oslo": 200, "Rome": 100}
    assert sorted(sales.count_by(["shop", "city"]).collect())[0] == (("a", "Oslo"), 100)


@pytest.mark.long
def test_builtin_text_maps_work_in_flat_map(read, tmp_path):
    (tmp_path / "text").write_text("A b\n\na\n")
    for function, counts in [
        (maps.lower_words, {"a": 2, "b": 1}),
        (maps.matches("b"), {"A b": 1}),
        (maps.fields(1), {"A": 1, "a": 1}),
    ]:
        pairs = read(tmp_path / "text").flat_map(function)
        assert dict(pairs.reduce_by_key(reducers.count).collect()) == counts


def test_an_error_names_the_step_and_the_line(sales):
    with pytest.raises(MapError, match=r"(?s)map\(fields\('city', number='shop'\)\).*line 2 of"):
        sales.map(maps.fields("city", number="shop")).reduce_by_key(reducers.sum).collect()
    with pytest.raises(FunctionError, match=r"write flat_map\(words\)"):
        sales.map(maps.words)


def test_builtin_map_fast_path_requires_single_builtin_step():
    words = plan.ApplyReadyMade(maps.words)
    reduce, count = plan.ReduceGroups(reducers.sum, None), plan.CountGroups()
    assert _find_builtin_map((words,), reduce) is maps.words
    assert _find_builtin_map((words, words), reduce) is None
    assert _find_builtin_map((words,), count) is None
    assert _find_builtin_map((plan.KeyItems(("a", "b"), "count"),), count).fields == ("a", "b")
    for key in (0, ("a", 1), len):
        assert _find_builtin_map((plan.KeyItems(key, "count"),), count) is None
