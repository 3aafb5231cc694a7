"""``to_sql`` with a key and ``mode="overwrite"`` makes the table equal to the rows."""

import random

import pytest
from databases import on_every_database, on_every_driver, on_sqlite

from map_reduce import Options, ServerInterface
from map_reduce.errors import OutputError
from map_reduce.sql import load

pytestmark = pytest.mark.filterwarnings("ignore:.*(as on_bad_record allows|given the default)")

SKIPPING = Options(on_bad_record="skip")
ROWS = [{"id": number, "score": number} for number in range(3)]


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr(load, "BATCH_ROWS", 4)


@pytest.fixture
def scores(db):
    db.run(
        "create table t (id int primary key, score int)",
        "insert into t values (0, 7), (1, 7), (9, 7)",
    )
    return [(0, 7), (1, 7), (9, 7)]


def mirror(rows, db):
    return rows.to_sql(db.url, "t", key="id", mode="overwrite")


def select_all(db):
    return db.run("select * from t order by id")


def invert(row):
    return {**row, "score": 6 // row["score"]}


@on_every_driver
@pytest.mark.parametrize("seed", range(2))
def test_random_loads_give_the_table_and_the_counts_of_a_loop(db, capsys, seed):
    db.run("create table t (id int primary key, a int, b varchar(9) default 'none')")
    draw = random.Random(seed)
    table = {}
    with ServerInterface("inline", progress=True) as server:
        for size in (12, 20, 5, 0, 9):
            rows = [{"id": draw.randrange(15)} for _ in range(size)]
            for row in rows:
                values = {"a": draw.choice([None, 1]), "b": draw.choice(["x", "X", "x "])}
                row.update(one for one in values.items() if draw.random() < 0.7)
            before, table = table, {}
            for row in rows:
                old = table.get(row["id"]) or before.get(row["id"], {"a": None, "b": "none"})
                table[row["id"]] = old | row
            assert mirror(server.read(rows), db) == size
            assert select_all(db) == [(id, table[id]["a"], table[id]["b"]) for id in sorted(table)]
            updated = sum(table[id] != before[id] for id in table.keys() & before.keys())
            assert (
                f"{len(table.keys() - before.keys())} inserted, {updated} updated, "
                f"{len(before.keys() - table.keys())} deleted"
            ) in capsys.readouterr().err


@on_every_database
def test_only_the_children_of_absent_keys_are_deleted(server, db, scores):
    db.run(
        "create table child (id int, foreign key (id) references t (id) on delete cascade)",
        "insert into child values (0), (1), (9)",
    )
    assert mirror(server.read(ROWS), db) == 3
    assert select_all(db) == [(0, 0), (1, 1), (2, 2)]
    assert db.run("select id from child order by id") == [(0,), (1,)]


@on_every_database
def test_absent_key_that_another_table_needs_fails_the_load(server, db, scores):
    db.run(
        "create table child (id int, foreign key (id) references t (id))",
        "insert into child values (9)",
    )
    with pytest.raises(OutputError, match="is unchanged"):
        mirror(server.read(ROWS), db)
    assert select_all(db) == scores


@on_every_database
def test_missing_table_is_created(server, db):
    assert mirror(server.read(ROWS), db) == 3
    assert mirror(server.read(ROWS[1:]), db) == 2
    assert select_all(db) == [(1, 1), (2, 2)]


def after_used_persist(server):
    rows = server.read(ROWS, options=SKIPPING).map(invert).persist()
    rows.count()
    return rows.limit(5)


def after_cached_run(server):
    rows = server.read(ROWS, options=Options(on_bad_record="skip", cache=True))
    rows = rows.map(invert).sort("id")
    rows.collect()
    return rows


LOSSES = {
    "step": lambda server: server.read(ROWS, options=SKIPPING).map(invert),
    "calls": lambda server: server.read(ROWS, options=SKIPPING).map(invert, retry=1),
    "value": lambda server: server.read([*ROWS, {"id": 9, "score": "n/a"}], options=SKIPPING),
    "key": lambda server: server.read(ROWS, options=SKIPPING).map_groups(
        "id", lambda rows: [*map(invert, rows)]
    ),
    "limit": lambda server: server.read(ROWS, options=SKIPPING).map(invert).limit(5),
    "persist": after_used_persist,
    "cache": after_cached_run,
    "job": lambda server: server.read(server.read(ROWS, options=SKIPPING).map(invert).start()),
}


@on_sqlite
@pytest.mark.parametrize("loss", LOSSES)
def test_skipped_record_fails_the_load_before_any_change(server, db, scores, loss):
    with pytest.raises(OutputError, match=r"skipped bad records.*default=.*key= without"):
        mirror(LOSSES[loss](server), db)
    assert select_all(db) == scores
    assert db.contents() == ["t"]


@on_sqlite
@pytest.mark.parametrize("more", [{}, {"dedupe": True}, {"batch_size": 3}], ids=str)
def test_default_keeps_the_row_of_a_failed_call(server, db, scores, more):
    def invert_all(scores):
        return [6 // score for score in scores]

    function = invert_all if "batch_size" in more else lambda score: 6 // score
    rows = server.read(ROWS).with_column("score", function, "score", default=None, **more)
    assert mirror(rows, db) == 3
    assert select_all(db) == [(0, None), (1, 6), (2, 3)]


@on_sqlite
def test_key_without_overwrite_accepts_skipped_records(server, db, scores):
    assert LOSSES["step"](server).to_sql(db.url, "t", key="id") == 2
    assert select_all(db) == [(0, 7), (1, 6), (2, 3), (9, 7)]
