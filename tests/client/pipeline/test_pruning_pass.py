"""Which columns ``prune_columns`` reads and stores. Nothing runs here: see ``test_pruning.py``."""

import pytest
from planning import ACTION, read

from map_reduce import Csv, Options, reducers
from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.planning.pruning import prune_columns
from map_reduce.execution.pipeline.narrow_rows import DropColumns
from map_reduce.plan import plan

SALES = ["id", "city", "Unit Price", "note", "user"]
SHOPS = ["id", "city", "city_right", "size"]
HEADERS = {"sales.csv": SALES, "shops.csv": SHOPS}


@pytest.fixture
def tables(tmp_path):
    for name, columns in HEADERS.items():
        (tmp_path / name).write_text(f"{','.join(columns)}\n{','.join('1' * len(columns))}\n")
    return [read(Csv(tmp_path / name)) for name in HEADERS]


@pytest.fixture
def sales(tables):
    return tables[0]


@pytest.fixture
def shops(tables):
    return tables[1]


def prune(pipeline, shows_items=True, whole_for=""):
    last = prune_columns(pipeline._step, ACTION, shows_items=shows_items, whole_for=whole_for)
    return steps.topological_order(last)


def columns_read(pipeline, **arguments):
    """Return the columns that are read from each table, in the order of the reads."""
    reads = [step for step in prune(pipeline, **arguments) if isinstance(step, steps.ReadStep)]
    return [
        [name for name in source.schema(with_types=False).names if name not in source.unread]
        for step in reads
        for source in step.sources
    ]


def columns_dropped(pipeline, **arguments):
    """Return the columns that each added step removes from the rows."""
    functions = [
        step.operation.function
        for step in prune(pipeline, **arguments)
        if step.name == steps.HELPER
    ]
    assert all(isinstance(function, DropColumns) for function in functions)
    return [function.names for function in functions]


def price(row):
    return row["Unit Price"]


ONE_TABLE = {
    "the action shows rows": (lambda rows: rows.filter(price), SALES),
    "filter and key": (lambda rows: rows.filter(price).count_by("city"), ["city", "Unit Price"]),
    "function of the whole row": (lambda rows: rows.map(len), SALES),
    "groups": (lambda rows: rows.group_by("id").map(len), SALES),
    "batches": (lambda rows: rows.map_batches(lambda batch: [batch[0]]).select("id"), SALES),
    "another spelling": (lambda rows: rows.select("unit_price"), ["Unit Price"]),
    "nested name": (lambda rows: rows.select("user.name"), ["user"]),
    "missing name": (lambda rows: rows.count_by("nots"), SALES),
    "sort": (lambda rows: rows.sort("note").select("id"), ["id", "note"]),
    "distinct by a key": (lambda rows: rows.distinct("note").select("id"), ["id", "note"]),
    "distinct rows": (lambda rows: rows.distinct().select("id"), SALES),
    "assign": (lambda rows: rows.assign(x=price).select("x", "id"), ["id", "Unit Price"]),
    "aggregate": (
        lambda rows: rows.aggregate("city", total=(price, reducers.sum)),
        ["city", "Unit Price"],
    ),
    "branches": (lambda rows: rows.select("id").concat(rows.select("note")), ["id", "note"]),
    "copied rows": (lambda rows: rows.map(lambda row: {**row, "x": 1}).select("id"), ["id"]),
    "copied rows with dedupe": (
        lambda rows: rows.map(lambda row: {**row, "x": 1}).map(price, dedupe=True),
        SALES,
    ),
}


@pytest.mark.parametrize(("build", "expected"), ONE_TABLE.values(), ids=ONE_TABLE)
def test_only_the_columns_that_steps_can_see_are_read(sales, build, expected):
    assert columns_read(build(sales)) == [expected]


def test_count_reads_only_one_column(sales):
    assert columns_read(sales, shows_items=False) == [["id"]]


@pytest.mark.parametrize("name", ["city", "city_right", "city_right_right"])
def test_selecting_suffixed_column_reads_conflicting_columns_of_both_sides(sales, shops, name):
    merged = sales.join(shops, on="id", merge=True).select(name)
    assert columns_read(merged) == [["id", "city"], ["id", "city", "city_right"]]


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (lambda pair: pair[0]["city"], [["id", "city"], ["id"]]),
        (lambda pair: pair[1]["size"], [["id"], ["id", "size"]]),
        (lambda pair: pair[-1]["size"], [["id"], ["id", "size"]]),
        (lambda pair: len(pair[1]), [["id"], SHOPS]),
    ],
    ids=["left", "right", "last", "whole row"],
)
def test_each_side_of_a_pair_has_its_own_columns(sales, shops, function, expected):
    assert columns_read(sales.join(shops, on="id").map(function)) == expected


@pytest.mark.parametrize("how", ["semi", "anti"])
def test_semi_and_anti_joins_read_only_key_of_right_side(sales, shops, how):
    kept = sales.join(shops, left_on="note", right_on="size", how=how)
    assert columns_read(kept) == [SALES, ["size"]]
    assert columns_read(kept.select("id")) == [["id", "note"], ["size"]]


def test_column_used_only_by_filter_is_not_stored(sales):
    kept = sales.filter(price)
    assert columns_dropped(kept.select("id")) == []
    assert columns_dropped(kept.distinct("city").select("id")) == [("Unit Price",)]
    assert columns_dropped(kept.select("id").concat(kept.select("note"))) == [("Unit Price",)]


def test_columns_are_dropped_from_a_copy_of_the_row():
    row = {"id": 1, "note": "a"}
    assert DropColumns(("note", "missing"))(row) == {"id": 1}
    assert row == {"id": 1, "note": "a"}


def test_no_columns_are_dropped_if_whole_rows_are_required(sales):
    pipeline = sales.filter(price).sort("id").select("id")
    assert columns_dropped(pipeline, whole_for="a reason") == []


def test_skip_policy_allows_pruning_only_if_rows_are_not_stored(sales):
    def unread(pipeline):
        skipping = read(pipeline, Options(on_bad_record="skip"))
        planned = skipping._plan(ACTION, plan.StoreItems(), runs=False)
        [feed] = planned.plan.stages[0].feeds
        assert not planned.sources[0].describe(False, {}).format.rows.unread
        return feed.unread

    assert unread(sales.filter(price).count_by("id")) == ("city", "note", "user")
    assert unread(sales.sort("id").map(price)) == ()
