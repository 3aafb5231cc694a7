"""Filters and joins on lazy rows, in this process. ``test_lazy_rows.py`` runs whole pipelines."""

from operator import itemgetter

import pytest

from map_reduce.execution.inputs.side_inputs import JoinTable
from map_reduce.execution.joins import joins
from map_reduce.execution.joins.key_checks import ProbedKeys
from map_reduce.execution.operations import fusion
from map_reduce.execution.operations.lazy_rows import RowNarrower, skip_by_key
from map_reduce.execution.step_failures import StepFailure
from map_reduce.plan import plan
from map_reduce.plan.labels import StepLabel
from map_reduce.util.key_kinds import KeyTraits
from map_reduce.util.native import compiled

pytestmark = pytest.mark.skipif(compiled is None, reason="needs the compiled module")

LABEL = StepLabel(1, "a step")
ROWS = [{"id": n, "key": n % 4, "note": f"n{n}"} for n in range(12)]


def lazy():
    columns = tuple((name, [row[name] for row in ROWS]) for name in ROWS[0])
    return iter(compiled.LazyRows(columns, len(ROWS)))


def is_early(row):
    return row["id"] < 5


def join_on_key(keys, keeps, keeps_unmatched=False):
    """Return the chain of a join whose broadcast side has these keys."""
    table = dict.fromkeys(keys, "match")
    keys = ProbedKeys("key", KeyTraits("key"), (), is_left=True, is_whole_table=True)
    lookup = fusion.Lookup(("key",), table, keeps, keeps_unmatched, keys)
    how = {True: "semi", False: "anti", None: "left" if keeps_unmatched else "inner"}[keeps]
    operation = plan.ProbeBroadcast(how, True, "key", 1)
    get_key = joins.join_key_function("key")
    probe = joins.make_probe(operation, JoinTable(table, {}), get_key, (), None)
    return fusion.probe(probe, lookup, LABEL, fusion.AS_PAIRS)


def test_selective_filter_receives_only_columns_it_uses():
    narrower = RowNarrower(is_early)
    assert narrower.narrow(rows := lazy(), passed=0)
    assert next(rows) == {"id": 0}
    assert not narrower.narrow(rows := lazy(), passed=len(ROWS))
    assert next(rows) == ROWS[0]


@pytest.mark.parametrize(
    "keep",
    [is_early, lambda row: row["key"] == 1 and "note" in row, lambda row: len(row) == 3],
    ids=["one column", "in", "whole row"],
)
def test_filter_outputs_rows_with_all_columns(keep):
    chain = fusion.select(keep, LABEL, fusion.AS_PAIRS)
    assert [*chain.many(lazy())] == [*filter(keep, ROWS)]


def test_filter_failure_reports_row_with_all_columns():
    chain = fusion.select(lambda row: 1 / (row["id"] - 7), LABEL, fusion.AS_PAIRS)
    with pytest.raises(StepFailure) as raised:
        list(chain.many(lazy()))
    assert raised.value.item == ROWS[7]


@pytest.mark.parametrize(
    ("names", "keys", "keeps_matches", "ids"),
    [
        (("key",), [1], True, [1, 5, 9]),
        (("key",), [0, 1, 2], False, [3, 7, 11]),
        (("key", "note"), [(1, "n5"), (2, "n5")], True, [5]),
        (("key", "missing"), [], True, range(12)),
    ],
)
def test_skip_by_key_keeps_only_expected_rows(names, keys, keeps_matches, ids):
    skip_by_key(rows := lazy(), names, dict.fromkeys(keys), keeps_matches, bool)
    assert [*map(itemgetter("id"), rows)] == [*ids]


JOINS = {
    "semi": (True, False, lambda row: [row] if row["key"] == 1 else []),
    "anti": (False, True, lambda row: [] if row["key"] == 1 else [row]),
    "inner": (None, False, lambda row: [(row, "match")] if row["key"] == 1 else []),
    "left": (None, True, lambda row: [(row, "match" if row["key"] == 1 else None)]),
}


@pytest.mark.parametrize(("keeps", "keeps_unmatched", "join"), JOINS.values(), ids=JOINS)
def test_join_treats_lazy_rows_like_dicts(keeps, keeps_unmatched, join):
    alone = join_on_key([1], keeps, keeps_unmatched)
    assert [*alone.many(lazy())] == [item for row in ROWS for item in join(row)]

    after_filter = fusion.drop_columns(dict, LABEL, join_on_key([1], keeps, keeps_unmatched))
    chain = fusion.select(is_early, LABEL, after_filter)
    expected = [item for row in ROWS[:5] for item in join(row)]
    assert [*chain.many(lazy())] == expected
    assert [count.items_out for count in chain.counts] == [5, 5, len(expected)]


def test_filter_still_runs_on_rows_that_later_join_drops():
    chain = fusion.select(lambda row: 1 / (row["id"] - 7), LABEL, join_on_key([1], True))
    with pytest.raises(StepFailure):
        list(chain.many(lazy()))
