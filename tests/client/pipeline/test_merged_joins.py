"""``join(…, merge=True)`` merges each pair of matching rows into one dict."""

import pytest

from map_reduce import JsonLines, Options, Parquet, reducers
from map_reduce.client.pipeline.planning.known_columns import find_columns
from map_reduce.errors import MapReduceError
from map_reduce.execution.joins.merged_rows import MergeRows
from map_reduce.scheduling.jobs import stages


@pytest.mark.parametrize(
    ("keys", "left", "right", "merged"),
    [
        (("k", "k"), {"a": 0, "k": 1}, {"k": 1.0, "b": 2}, {"a": 0, "k": 1, "b": 2}),
        (("k", "j"), {"k": 1, "j": 2}, {"j": 1}, {"k": 1, "j": 2, "j_right": 1}),
        ((len, len), {"k": 1}, {"k": 2}, {"k": 1, "k_right": 2}),
        (
            (("k", "a"), ("k", "b")),
            {"k": 1, "a": 2},
            {"k": 1, "b": 2},
            {"k": 1, "a": 2, "b": 2},
        ),
        (
            ("k", "k"),
            {"k": 1, "n": 2, "n_right": 3},
            {"k": 1, "n": 4},
            {"k": 1, "n": 2, "n_right": 3, "n_right_right": 4},
        ),
        (
            ("k", "k"),
            {"k": 1, "n": 2},
            {"k": 1, "n": 3, "n_right": 4},
            {"k": 1, "n": 2, "n_right_right": 3, "n_right": 4},
        ),
        (("my_id", "my_id"), {"My ID": 1}, {"My ID": 1}, {"My ID": 1}),
        (
            ("k", "k"),
            {"k": 1, "n": 2},
            {"K": 1, "n": 3},
            {"k": 1, "n": 2, "K": 1, "n_right": 3},
        ),
    ],
)
def test_merged_row_has_expected_column_names_and_order(keys, left, right, merged):
    assert repr(MergeRows.for_keys(*keys)((left, right))) == repr(merged)


def test_merge_rejects_items_that_are_not_dicts(read):
    joined = read([{"k": 1}]).join(read([(1, 2)]), left_on="k", right_on=0, merge=True)
    with pytest.raises(MapReduceError, match=r"needs dicts, but the right item is \(1, 2\)") as got:
        joined.collect()
    assert "merge of join('k') at test_merged_joins.py" in str(got.value)


@pytest.fixture(params=["broadcast", "shuffled"])
def either_way(request, monkeypatch):
    if request.param == "shuffled":
        monkeypatch.setattr(stages, "BROADCAST_BYTES_MAX", -1)


def in_order(pipeline):
    """Return the sorted rows as lists of (name, value) pairs, so that column order is compared."""
    return sorted(([*row.items()] for row in pipeline.collect()), key=repr)


def rows(names, *cells):
    return sorted(([*zip(names.split(), row, strict=True)] for row in cells), key=repr)


@pytest.mark.long
@pytest.mark.parametrize("seed", [None, 1])
def test_unmatched_rows_are_padded_with_none(read, either_way, seed):
    left = read([{"n": "a", "k": 1}, {"n": "b", "k": 2}], options=Options(seed=seed))
    right = read([{"k": 1, "n": "x"}, {"k": 3, "n": "y"}, {"k": None, "rare": 0}])
    both, only_left = ("a", 1, "x", None), ("b", 2, None, None)
    only_right = (None, 3, "y", None), (None, None, None, 0)
    names = "n k n_right rare"
    assert in_order(left.join(right, "k", "left", merge=True)) == rows(names, both, only_left)
    outer = left.join(right, "k", "outer", merge=True)
    assert in_order(outer) == rows(names, both, only_left, *only_right)


def test_right_join_fills_left_columns_of_unmatched_row_with_none(read, either_way):
    joined = read([{"k": 1, "a": 2}]).join(read([{"b": 4, "k": 3}]), "k", "right", merge=True)
    assert in_order(joined) == rows("k a b", (3, None, 4))


def test_all_columns_are_kept_when_samples_are_limited(read, monkeypatch):
    monkeypatch.setattr(stages, "SAMPLES_MAX", 1)
    right = read([{"k": 1}]).concat(read([{"k": 2, "late": 0}]))
    joined = read([{"k": 1}]).join(right, "k", "outer", merge=True)
    assert in_order(joined) == rows("k late", (1, None), (2, 0))


def test_header_only_file_contributes_its_columns(read, either_way, tmp_path):
    (tmp_path / "empty.csv").write_text("k,city\n")
    empty = read(tmp_path / "empty.csv")
    joined = read([{"k": "1"}]).join(empty, "k", "left", merge=True)
    assert joined.collect() == [{"k": "1", "city": None}]


def test_columns_are_inferred_from_plan_without_reading_rows(read, tmp_path):
    pyarrow, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    (tmp_path / "year=1").mkdir()
    table = pyarrow.table({"k": [1], "a": [2]})[:0]
    parquet.write_table(table, tmp_path / "year=1" / "empty.parquet")
    (tmp_path / "rows.jsonl").write_text('{"k": 1, "a": 2}\n')
    lines = read(JsonLines(tmp_path / "rows.jsonl"))
    for pipeline, names in [
        (read(Parquet(tmp_path / "year=1" / "empty.parquet")), "k a year"),
        (read(Parquet(tmp_path / "year=1" / "empty.parquet", columns=["a"])), "a"),
        (read(table).concat(read([{"b": 1}])), "k a b"),
        (lines.filter(bool).sort("k").distinct().join(lines, "k", "anti"), "k a"),
        (lines.join(lines, "k", merge=True), "k a a_right"),
        (lines.map(dict), ""),
        (lines.map(dict).select("a", b="k").assign(c="a").limit(1), "a b c"),
        (lines.aggregate("k", n=reducers.count).persist(), "k n"),
    ]:
        assert find_columns(pipeline._step) == tuple(names.split())


def test_empty_side_with_unknown_columns_adds_none(read):
    assert read([{"k": 1}]).join(read([]), "k", "left", merge=True).collect() == [{"k": 1}]


def test_cached_left_join_fills_unmatched_columns_with_none(read, either_way):
    left = read([{"k": 1}], options=Options(cache=True))
    joined = left.join(read([{"k": 2, "a": 3}]), "k", "left", merge=True)
    assert joined.collect() == joined.collect() == [{"k": 1, "a": None}]


def test_semi_join_ignores_merge(read):
    assert read([(1, 2)]).join(read([(1, 3)]), 0, "semi", merge=True).collect() == [(1, 2)]
