"""A join chooses the side to broadcast by its size after the preceding steps."""

import pytest
from random_pipelines import join_lists

from map_reduce import reducers
from map_reduce.client.pipeline.planning import join_planner
from map_reduce.scheduling.jobs import stages

FEW = [(number, "few") for number in (0, 1, 1, None, -1)]
MANY = [(number // 2, "x" * 50) for number in range(2000)]


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(stages, "BROADCAST_BYTES_MAX", 2000)
    monkeypatch.setattr(join_planner, "NARROWED_BYTES_MIN", 0)


def check(pipeline, expected):
    handle = pipeline.start()
    assert sorted(handle.result(), key=repr) == sorted(expected, key=repr)
    assert handle.report.shuffled_bytes == 0


@pytest.mark.long
@pytest.mark.parametrize("is_left", [True, False])
def test_join_broadcasts_side_that_is_small_after_filtering(read, calls, is_left):
    few = read([*FEW, *[None] * 5000]).filter(calls.wrap("filter"))
    sides = [(few, FEW), (read(MANY), MANY)][:: 1 if is_left else -1]
    (left, lefts), (right, rights) = sides
    key = calls.wrap("key", lambda item: item[0])
    check(left.join(right, key), join_lists(lefts, rights, "inner"))
    assert calls.count("filter") == len(FEW) + 5000
    assert calls.count("key") == len(FEW) + len(MANY)


@pytest.mark.parametrize(
    ("end", "side"),
    [
        (lambda rows: rows.aggregate(total=("n", reducers.sum)), "left"),
        (lambda rows: rows.filter(bool).count_by("n"), "left"),
        (lambda rows: rows.aggregate(total=("n", reducers.sum), one=("n", reducers.last)), "right"),
        (lambda rows: rows.limit(3).count_by("n"), "right"),
        (lambda rows: rows.sort("n"), "right"),
        (lambda rows: rows, "right"),
    ],
)
def test_join_computes_filtered_side_first_if_output_order_allows(read, end, side):
    lefts, rights = (read([{"n": n} for n in range(count)]) for count in (200, 100))
    text = end(lefts.filter(bool).join(rights, "n", merge=True)).explain()
    assert (text.index("a list of 200") < text.index("a list of 100")) == (side == "left")


def test_join_computes_unfiltered_side_first_if_it_is_much_smaller(read):
    lefts, rights = (read([{"n": n} for n in range(count)]) for count in (350, 100))
    text = lefts.filter(bool).join(rights, "n", merge=True).count_by("n").explain()
    assert text.index("a list of 100") < text.index("a list of 350")


@pytest.mark.parametrize(
    "add_view",
    [
        lambda rows: rows.map(lambda row: {**row, "view": (n for n in row)}),
        lambda rows: rows.assign(view=lambda row: (n for n in row)),
    ],
)
def test_filtered_join_side_can_contain_unpicklable_objects(read, add_view):
    lefts, rights = (read([{"n": n} for n in range(count)]) for count in (200, 100))
    assert add_view(lefts).filter(bool).join(rights, "n").count() == 100


def test_unpicklable_join_side_works_if_other_side_is_filtered(read):
    """A planner that ignored filters would try to store the smaller, unpicklable input."""
    lefts, rights = (read([{"n": n} for n in range(count)]) for count in (200, 100))
    viewed = rights.map(lambda row: {**row, "view": (n for n in row)})
    assert lefts.filter(bool).join(viewed, "n").count() == 100


@pytest.mark.parametrize("how", ["left", "right", "semi", "anti"])
@pytest.mark.long
def test_small_side_of_outer_join_prefilters_large_side(read, calls, how):
    lefts, rights = (MANY, FEW) if how == "right" else (FEW, MANY)
    key = calls.wrap("key", lambda item: item[0])
    check(read(lefts).join(read(rights), key, how), join_lists(lefts, rights, how))
    assert calls.count("key") == len(FEW) + len(MANY)


@pytest.mark.parametrize("key", ["key", ["key", "twin"]])
@pytest.mark.parametrize("how", ["left", "right", "semi", "anti"])
@pytest.mark.sampled
def test_join_on_named_columns_prefilters_large_side_correctly(read, how, key):
    sides = (MANY, FEW) if how == "right" else (FEW, MANY)
    lefts, rights = ([*side, (None, "none")] for side in sides)

    def as_row(item):
        return {"key": item[0], "twin": item[0], "item": item}

    def as_items(result):
        is_pair = isinstance(result, tuple)
        return tuple(row and row["item"] for row in result) if is_pair else result["item"]

    joined = read([*map(as_row, lefts)]).join(read([*map(as_row, rights)]), key, how)
    check(joined.map(as_items), join_lists(lefts, rights, how))


def join_expanded_side(read, make_item):
    edges = read([(0, number) for number in range(50)])
    candidates = edges.reduce_by_key(reducers.collect).flat_map(
        lambda node: map(make_item, range(5000))
    )
    return candidates.join(edges, on=[0, 1], how="semi")


def test_counting_join_does_not_store_flat_map_output(read):
    joined = join_expanded_side(read, lambda number: (0, number))
    handle = joined.aggregate(n=reducers.count).start()
    assert handle.result() == [{"n": 50}]
    assert handle.report.stored_bytes < 10_000


@pytest.mark.long
def test_join_converts_iterators_from_flat_map_to_lists(read):
    joined = join_expanded_side(read, lambda number: (0, number, iter("ab")))
    assert joined.count_by(lambda item: len(item[2])).collect() == [(2, 50)]
