"""Keys that are unintentionally strings cause one warning, which suggests a fix."""

import warnings
from datetime import date, datetime, timezone
from decimal import Decimal

import pytest

from map_reduce import Csv, Options, reducers
from map_reduce.errors import MapReduceWarning
from map_reduce.scheduling.jobs import stages
from map_reduce.util.key_type_warnings import GroupKeys, check_join_keys, check_ranking

pytestmark = pytest.mark.workers

DAY, NAIVE = date(2024, 1, 1), datetime(2024, 1, 1)
AWARE = NAIVE.replace(tzinfo=timezone.utc)


def told(action):
    """Return an action's result and its warning messages."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        result = action()
    return result, [str(one.message) for one in caught if one.category is MapReduceWarning]


def column(name, values):
    return [{name: value} for value in values]


@pytest.mark.parametrize(
    ("lefts", "rights", "advice"),
    [
        (["1"], [1], '"a": int'),
        ([None, 1], ["", "1"], '"c": int'),
        ([DAY], [NAIVE], '"c": date'),
        (["2024-01-01"], [DAY], '"a": date'),
        ([NAIVE], [AWARE], '"a": datetime'),
        ([(1, "1")], [(1, 1)], '"b": int'),
        ([1], [1.5, Decimal(2), True], None),
        (["n/a", 1], [2], None),
        ([object()], [1], None),
        ([], [1], None),
        (["1.0", "2.0", ""], ["1", "2"], '"a": int'),
        (["8.0"], ["1", "2"], '"c": int'),
        (["007"], ["7"], '"a": int'),
        (["1.50"], ["1.5"], '"a": float'),
        (["1.0", "2"], ["1", "2"], None),
        (["1", "2"], ["3", "4"], None),
    ],
)
def test_join_key_check_suggests_types_for_mismatched_keys(lefts, rights, advice):
    found = check_join_keys(lefts, rights, [("a", "b"), ("c", "d")], "join")
    assert [f"types={{{advice}}}" in text for _, text in found] == [True] * bool(advice)


@pytest.mark.parametrize(
    ("values", "advice"),
    [
        (["9", "100", "", None, "N/A"], '"a": int'),
        (["-1", "-2"], '"a": int'),
        (["9,5", "10,25"], '"a": float'),
        ([("x", "9.5"), ("x", "10.5")], '"b": float'),
        (["10115", "80331", "01067"], None),
        (["007", "12", "9"], None),
        (["9", "10", "A1"], None),
        (["1.2.3", "1.10.0"], None),
        (["9.1.2024", "10.1.2024"], None),
        ([9, 100], None),
        (["$9.39", "$44.25"], '"a": float'),
        (["9,50 €", "1.200,00 €"], '"a": float'),
        (["9,500", "12,000"], '"a": int'),
        (["$1.50", "$2.25"], None),
        (["030 123", "9 100"], None),
        (["10.100.100.100", "9.100.100.100"], None),
    ],
)
def test_ranking_check_suggests_types_for_numeric_strings(values, advice):
    found = check_ranking(values, ("a", "b"), "sort")
    assert [f"types={{{advice}}}" in text for _, text in found] == [True] * bool(advice)


@pytest.mark.parametrize(
    ("keys", "name"),
    [
        ([10115, "10115"], "a"),
        ([DAY, "2024-01-01"], "a"),
        ([True, "false"], "a"),
        ([("Rome", 1), ("Rome", "1")], "b"),
        ([("zip", "10115"), ("year", 2026)], None),
        ([1, 2, "total", None], None),
        (["1", "2", None], None),
    ],
)
def test_group_key_check_suggests_types_for_mixed_keys(keys, name):
    groups = GroupKeys(("a", "b"), "group_by")
    groups.add(keys)
    assert [f'types={{"{name}": str}}' in text for _, text in groups.check()] == [True] * bool(name)


@pytest.mark.long
def test_grouping_by_mixed_string_and_int_keys_warns_once(read):
    rows = read(column("k", [1, "1", 2]))
    for groups in (rows.count_by("k"), rows.group_by("k"), rows.aggregate("k", n=reducers.count)):
        count, [text] = told(groups.count)
        assert count == 3
        assert "text, such as '1'" in text
        assert 'types={"k": str}' in text
    count, [text] = told(read([*range(3000), *map(str, range(3000))]).count_by(lambda k: k).count)
    assert count == 6000


@pytest.mark.long
def test_concat_warns_about_type_conflict_only_if_column_is_used(read, tmp_path):
    (tmp_path / "a.csv").write_text("zip,n\n10115,1\n")
    (tmp_path / "b.csv").write_text("zip,n\n10115,1\n01067,1\n")
    first, second = (read(Csv(tmp_path / name, types="infer")) for name in ("a.csv", "b.csv"))
    both = first.concat(second)
    count, [text] = told(both.filter(lambda row: row["zip"] == 10115).count)
    assert count == 1
    assert "'zip' is text in one input and int in another" in text
    count, [text] = told(both.count_by("zip").count)
    assert count == 3
    assert told(both.count_by("n").collect) == ([(1, 3)], [])
    assert told(both.assign(zip=lambda row: str(row["zip"])).count_by("zip").count) == (2, [])


@pytest.mark.long
@pytest.mark.parametrize("is_shuffled", [False, True])
def test_join_on_mismatched_or_empty_string_keys_warns_once(read, monkeypatch, is_shuffled):
    if is_shuffled:
        monkeypatch.setattr(stages, "BROADCAST_BYTES_MAX", -1)
    texts = read(column("k", [*map(str, range(3000)), ""]))
    count, [text] = told(texts.join(read(column("k", [1, 2])), "k").count)
    assert count == 0
    assert "join('k') at test_key_type_warnings.py" in text
    assert "left side has text" in text
    assert 'types={"k": int}' in text
    count, [text] = told(texts.join(read(column("k", ["1", ""])), "k").count)
    assert count == 2
    assert "empty cells" in text
    assert 'types={"k": str}' in text
    assert told(read(column("k", ["1"])).join(texts, "k", "left").count) == (1, [])


@pytest.mark.long
@pytest.mark.parametrize("seed", [None, 1])
def test_sort_and_top_on_numeric_strings_warn_once(read, seed):
    rows = column("n", ["9", "100", "25"])
    amounts = read(rows, options=Options(seed=seed))
    for action in (
        lambda: amounts.top(1, "n"),
        lambda: amounts.sort("n", reverse=True).take(1),
        lambda: amounts.sort("n", reverse=True).collect()[:1],
        lambda: amounts.sort("n", reverse=True).limit(1).collect(),
    ):
        first, [text] = told(action)
        assert first == rows[:1]
        assert "'25' ranks above '100'" in text
        assert 'types={"n": int}' in text


@pytest.mark.long
def test_max_aggregate_of_numeric_strings_warns_once(read):
    amounts = read(column("n", ["9", "100", "25"]))
    figures = {"most": ("n", reducers.max), "long": ("n", reducers.top(1, key=len))}
    result, [text] = told(amounts.aggregate(**figures, first=("n", reducers.first)).collect)
    assert result == [{"most": "9", "long": ["100"], "first": "9"}]
    assert "the aggregate 'most'" in text
    assert 'types={"n": int}' in text


@pytest.mark.parametrize("key", [None, str.strip])
def test_comma_separated_id_pairs_are_not_mistaken_for_numbers(key):
    assert not check_ranking(["2,26", "10,3"], key, "sort")
    assert check_ranking(["2", "10,3"], key, "sort")
