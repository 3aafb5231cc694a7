"""A broadcast table that keeps its rows as bytes gives the same results, in less memory."""

import pickle
import random
import tracemalloc
from datetime import date

import pytest

from map_reduce import Options, ServerInterface
from map_reduce.client.pipeline.planning import join_planner
from map_reduce.execution.inputs import side_inputs
from map_reduce.execution.joins import join_tasks
from map_reduce.scheduling.jobs import stages

CELLS = [None, True, 1, 1.0, -0.0, "", "é", "\ud800", b"\x80", 2**70, "x" * 999, date.max, [1]]


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setattr(join_tasks, "COMPACT_BYTES_MIN", 0)
    with ServerInterface("inline", quiet=True, progress=False) as server:
        yield server


def make_rows(rng, count, column):
    """Return runs of plain rows, and of rows with unusual cells."""
    rows = []
    while len(rows) < count:
        cells = rng.choice([[0.5, 7, "plain"], rng.sample(CELLS, 2)])
        keys = rng.choices([None, *range(256)], k=rng.choice([1, 30, 300]))
        rows += ({"id": key, column: rng.choice(cells)} for key in keys)
    return rows[:count]


def join_with_loop(lefts, rights, how):
    if how == "right":
        yield from (pair[::-1] for pair in join_with_loop(rights, lefts, "left"))
        return
    for left in lefts:
        matches = [
            right for right in rights if left["id"] is not None and right["id"] == left["id"]
        ]
        yield from ((left, right) for right in matches or [None] * (how != "inner"))
    if how == "outer":
        yield from (pair for pair in join_with_loop(lefts, rights, "right") if pair[0] is None)


@pytest.mark.parametrize("is_stored_packed", [False, True])
@pytest.mark.parametrize("how", ["inner", "left", "right", "outer"])
@pytest.mark.parametrize("seed", range(3))
def test_results_equal_those_of_a_loop(server, seed, how, is_stored_packed, monkeypatch):
    if is_stored_packed:
        monkeypatch.setattr(join_planner, "PACKED_SIDE_BYTES_MIN", 0)
    rng = random.Random(seed)
    lefts, rights = make_rows(rng, 400, "price"), make_rows(rng, 400, "name")
    blank = dict.fromkeys(["id", "price", "name"])
    pairs = join_with_loop(lefts, rights, how)
    expected = [blank | (left or {}) | (right or {}) for left, right in pairs]
    rows = server.read(lefts).join(server.read(rights), on="id", how=how, merge=True).collect()
    assert sorted(map(repr, rows)) == sorted(map(repr, expected))
    pairs = server.read(lefts).join(server.read(rights), on="id", how=how).collect()
    assert sorted(map(repr, pairs)) == sorted(map(repr, join_with_loop(lefts, rights, how)))


def test_items_that_are_bytes_are_decoded_once(server):
    rights = server.read([b"\x80", b"ab", {"id": 1}])
    pairs = server.read(["ab", "cd", "efg"]).join(rights, on=len, how="left")
    assert pairs.collect() == [("ab", b"ab"), ("cd", b"ab"), ("efg", None)]


@pytest.mark.parametrize(
    "finish", [lambda rows: rows, lambda rows: rows.group_by(lambda row: row["id"] % 97)]
)
def test_order_equals_that_of_a_cached_run(server, finish):
    def run(options):
        lefts = server.read([{"id": n * 7 % 500} for n in range(1000)], options=options)
        rights = server.read([{"id": n, "name": str(n)} for n in range(1000)])
        return finish(lefts.join(rights, on="id", how="left", merge=True)).collect()

    assert run(Options()) == run(Options(cache=True))


def test_side_that_is_measured_second_can_be_compact(server, monkeypatch):
    monkeypatch.setattr(stages, "BROADCAST_BYTES_MAX", 10_000)
    narrow = [{"id": n} for n in range(50)]
    wide = server.read(narrow[:40]).assign(text=lambda row: f"{row['id']:999}")
    rows = server.read(narrow).join(wide, on="id", merge=True).collect()
    assert rows == [{"id": n, "text": f"{n:999}"} for n in range(40)]


def shares_cells(server, left_count=100, options=None, finish=lambda rows: rows, **keywords):
    """Return whether the rows with equal keys get the same string, which a compact table avoids."""
    seen = []
    left = server.read([{"id": n % 10} for n in range(left_count)], options=options)
    right = server.read([{"id": n, "name": f"name {n}"} for n in range(100)])
    rows = left.join(right, on="id", how="left", merge=True, **keywords)
    finish(rows.map(lambda row: seen.append(row["name"]))).collect()
    assert len(seen) == left_count
    return seen[0] is seen[10]


@pytest.mark.parametrize(("slots", "left_count"), [(1, 100), (8, 800)])
def test_choice_depends_on_both_sides_and_the_slots(server, slots, left_count, monkeypatch):
    monkeypatch.setattr("map_reduce.session.cluster.Session.count_slots", lambda _: slots)
    assert not shares_cells(server, left_count // 2)
    assert shares_cells(server, left_count * 8)


@pytest.mark.parametrize(
    "keywords",
    [
        {"broadcast": True},
        {"options": Options(cache=True)},
        {"options": Options(on_bad_record="skip")},
        {"finish": lambda items: items.persist()},
        {"finish": lambda items: items.distinct().distinct()},
    ],
)
def test_cells_stay_shared_if_requested_or_observable(server, keywords):
    assert shares_cells(server, 50, **keywords)


def test_pairs_with_equal_keys_share_their_right_row(server):
    seen = []
    left = server.read([{"id": n % 10} for n in range(50)])
    right = server.read([{"id": n} for n in range(100)])
    left.join(right, on="id", how="left").map(lambda pair: seen.append(pair[1])).collect()
    assert seen[0] is seen[10]


def test_rows_without_a_match_stay_serialized(server):
    def measure(**keywords):
        left = server.read([{"id": 1}] * 100)
        right = server.read([{"id": n, "price": n / 7, "name": str(n)} for n in range(20_000)])
        pairs = left.join(right, on="id", how="left", **keywords)
        tracemalloc.start()
        try:
            return pairs.map(lambda _: tracemalloc.get_traced_memory()[0]).collect()[0]
        finally:
            tracemalloc.stop()

    assert measure() < 0.8 * measure(broadcast=True)


@pytest.mark.parametrize(
    ("make_cell", "ratio_max"), [(str, 0.5), (lambda _, text="x" * 3000: text, 1.1)]
)
def test_table_shrinks_unless_rows_share_a_large_value(make_cell, ratio_max, tmp_path):
    rows = [{"id": n, "price": n / 7, "name": make_cell(n)} for n in range(5000)]
    path = tmp_path / "side"
    path.write_bytes(pickle.dumps(([*range(5000)], rows)))

    def measure(is_compact):
        tracemalloc.start()
        try:
            table = side_inputs.read_table(path, False, is_compact)
            assert len(table.first) == 5000
            return tracemalloc.get_traced_memory()[0]
        finally:
            tracemalloc.stop()

    assert measure(is_compact=True) < ratio_max * measure(is_compact=False)
