"""Keys that are text by mistake cause one warning, which says what to write."""

import warnings
from datetime import date, datetime, timezone
from decimal import Decimal

import pytest

from map_reduce import Options, reducers
from map_reduce.errors import MapReduceWarning
from map_reduce.jobs.scheduling import stages
from map_reduce.util.text_traps import check_join_keys, check_ranking

DAY, NAIVE = date(2024, 1, 1), datetime(2024, 1, 1)
AWARE = NAIVE.replace(tzinfo=timezone.utc)


def told(action):
    """Return the result of an action, and the texts of its warnings."""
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
    ],
)
def test_kinds_of_keys(lefts, rights, advice):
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
    ],
)
def test_numerals(values, advice):
    found = check_ranking(values, ("a", "b"), "sort")
    assert [f"types={{{advice}}}" in text for _, text in found] == [True] * bool(advice)


@pytest.mark.parametrize("is_shuffled", [False, True])
def test_joins(read, monkeypatch, is_shuffled):
    if is_shuffled:
        monkeypatch.setattr(stages, "BROADCAST_BYTES_MAX", -1)
    texts = read(column("k", [*map(str, range(3000)), ""]))
    count, [text] = told(texts.join(read(column("k", [1, 2])), "k").count)
    assert count == 0
    assert "join('k') at test_text_traps.py" in text
    assert "left side has text" in text
    assert 'types={"k": int}' in text
    count, [text] = told(texts.join(read(column("k", ["1", ""])), "k").count)
    assert count == 2
    assert "empty cells" in text
    assert 'types={"k": str}' in text
    assert told(read(column("k", ["1"])).join(texts, "k", "left").count) == (1, [])


@pytest.mark.parametrize("seed", [None, 1])
def test_rankings(read, seed):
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


def test_figures(read):
    amounts = read(column("n", ["9", "100", "25"]))
    figures = {"most": ("n", reducers.max), "long": ("n", reducers.top(1, key=len))}
    result, [text] = told(amounts.aggregate(**figures, first=("n", reducers.first)).collect)
    assert result == [{"most": "9", "long": ["100"], "first": "9"}]
    assert "the figure 'most'" in text
    assert 'types={"n": int}' in text
