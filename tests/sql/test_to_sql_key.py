"""``to_sql`` with a key updates the rows that exist, and inserts the others."""

import random
from datetime import date
from decimal import Decimal
from uuid import UUID

import pytest
import sqlalchemy as sa
from databases import on, on_every_database, on_every_driver, on_mysql_family, on_sqlite

from map_reduce import Options, Sql
from map_reduce.errors import ConfigError, MapReduceWarning, OutputError
from map_reduce.sql import load


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr(load, "BATCH_ROWS", 4)


@pytest.fixture
def users(db):
    db.run(
        "create table t (id int primary key, mail varchar(9) not null unique, score int)",
        "insert into t values (1, 'a', 10), (2, 'b', 20)",
    )
    return [(1, "a", 10), (2, "b", 20)]


def select_all(db):
    return db.run("select * from t order by id")


@on_every_driver
def test_one_column_is_written_back_although_another_is_not_null(server, db, users):
    rows = server.read(Sql(db.url, "select * from t")).assign(score=lambda row: row["score"] + 1)
    assert rows.select("id", "score").to_sql(db.url, "t", key="id") == 2
    assert select_all(db) == [(1, "a", 11), (2, "b", 21)]
    assert db.contents() == ["t"]


@on_every_driver
@pytest.mark.parametrize("seed", range(3))
def test_random_rows_give_the_table_of_a_loop_however_often_they_are_loaded(server, db, seed):
    defaults = {"a": None, "b": 7, "c": "none"}
    db.run(
        "create table t (id int, part varchar(3), a int, b int default 7, "
        "c varchar(9) not null default 'none', primary key (part, id))"
    )
    rng = random.Random(seed)
    choices = {"a": [None, 1, 2], "b": [None, 3, 4], "c": ["x", "50%", ""]}
    expected = {}
    for count in 9, 40, 1:
        rows = []
        for _ in range(count):
            names = rng.sample([*choices], rng.randrange(4))
            fields = {name: rng.choice(choices[name]) for name in names}
            key = rng.randrange(8), rng.choice("pq")
            expected[key] = expected.get(key, defaults) | fields
            rows.append({"id": key[0], "part": key[1], **fields})
        for _ in range(2):
            assert server.read(rows).to_sql(db.url, "t", key=["id", "part"]) == count
            stored = db.run("select * from t order by id, part")
            assert stored == [(*key, *row.values()) for key, row in sorted(expected.items())]


@on_every_database
@pytest.mark.parametrize(
    "keys",
    [
        [0, 1],
        ["a", "A", "a ", "á", "x" * 700],
        [b"a", b"a\0"],
        [UUID(int=1), UUID(int=2)],
        [date(2026, 1, 1), date(2026, 1, 2)],
    ],
    ids=lambda keys: type(keys[0]).__name__,
)
def test_new_table_gets_the_key_as_its_primary_key(server, db, keys):
    for number in 1, 2:
        rows = [{"k": key, "n": n} for n in (0, number) for key in keys]
        assert server.read(rows).to_sql(db.url, "t", key="k") == len(rows)
        assert db.run("select n from t") == [(number,)] * len(keys)
    assert sa.inspect(db.engine).get_pk_constraint("t")["constrained_columns"] == ["k"]
    assert db.contents() == ["t"]


@on_every_driver
def test_unusual_names_and_several_strings_form_a_key(server, db):
    key = ['a"b', "50%", "a`b"]
    for number in 1, 2:
        rows = [dict.fromkeys(key, "x") | {"%s": number, "position": 0}, dict.fromkeys(key, "x")]
        server.read(rows).to_sql(db.url, "50% t", key=key)
    assert db.run('select "%s" from "50% t"') == [(2,)]


@on_every_database
def test_keys_are_compared_as_the_unique_index_compares_them(server, db):
    if db.kind == "postgresql":
        db.run("create extension citext", "create table t (name citext unique, n int)")
    else:
        index = "name collate nocase" if db.kind == "sqlite" else "name"
        db.run("create table t (name varchar(9), n int)", f"create unique index i on t ({index})")
    db.run("insert into t values ('a', 0)")
    rows = [{"name": name, "n": n} for n, name in enumerate("aAbB")]
    server.read(rows).to_sql(db.url, "t", key="name")
    assert db.run("select name, n from t order by n") == [("a", 1), ("B", 3)]


@on_every_database
def test_generated_ids_follow_the_order_of_new_rows_and_updates_use_none(server, db):
    db.run(f"create table t (id {db.serial}, name varchar(9) unique, price decimal(5, 2))")
    rows = [{"name": name, "price": Decimal("1.50")} for name in "zyxzwv"]
    for _ in range(2):
        server.read(rows).to_sql(db.url, "t", key="name")
    assert db.run("select id, name from t order by id") == [*enumerate("zyxwv", 1)]


@on_every_driver
@pytest.mark.parametrize("row", [{"id": 3, "mail": "b"}, {"id": 1, "mail": "b"}], ids=str)
def test_collision_on_another_unique_column_changes_nothing(server, db, users, row):
    with pytest.raises(OutputError, match=r"(?i)unique|duplicate") as caught:
        server.read([{"id": 2, "score": 0}, row]).to_sql(db.url, "t", key="id")
    assert isinstance(caught.value, db.engine.dialect.dbapi.Error)
    assert select_all(db) == users


@on_sqlite
def test_conflict_clause_does_not_replace_another_row(server, db):
    db.run(
        "create table t (id int primary key, mail text unique on conflict replace)",
        "insert into t values (1, 'a'), (2, 'b')",
    )
    for number in 2, 3:
        with pytest.raises(OutputError, match="UNIQUE"):
            server.read([{"id": number, "mail": "a"}]).to_sql(db.url, "t", key="id")
    assert select_all(db) == [(1, "a"), (2, "b")]


@on_every_database
def test_new_row_can_take_a_unique_value_that_an_update_frees(server, db, users):
    rows = [{"id": 1, "mail": "b"}, {"id": 1, "mail": "c"}, {"id": 3, "mail": "a"}]
    for _ in range(2):
        server.read(rows).to_sql(db.url, "t", key="id")
        assert select_all(db) == [(1, "c", 10), (2, "b", 20), (3, "a", None)]


@on_every_database
def test_new_row_without_a_required_column_changes_nothing(server, db, users):
    with pytest.raises(OutputError, match="mail"):
        server.read([{"id": 1, "score": 0}, {"id": 3}]).to_sql(db.url, "t", key="id")
    assert select_all(db) == users


@on_every_database
def test_updated_and_new_rows_can_refer_to_each_other(server, db):
    db.run(
        "create table t (id int primary key, parent int, foreign key (parent) references t (id))",
        "insert into t values (1, null)",
    )
    rows = [{"id": 1, "parent": 2}, {"id": 2, "parent": 3}, {"id": 3, "parent": 1}]
    server.read(rows).to_sql(db.url, "t", key="id")
    assert select_all(db) == [(1, 2), (2, 3), (3, 1)]


@on_every_database
def test_row_without_a_key_is_a_bad_record(server, db, users):
    bad = [{"score": 1}, {"id": None}, {"id": float("nan")}, {"id": 2, "mail": None}]
    for row in bad[:3]:
        with pytest.raises(OutputError, match="has no key"):
            server.read([{"id": 1, "score": 0}, row]).to_sql(db.url, "t", key="id")
    assert select_all(db) == users
    rows = server.read([*bad, {"id": 1, "score": 0}], options=Options(on_bad_record="skip"))
    with pytest.warns(MapReduceWarning, match="4 bad records"):
        assert rows.to_sql(db.url, "t", key="id") == 1
    assert select_all(db) == [(1, "a", 0), (2, "b", 20)]


@on_every_database
def test_error_for_a_key_that_is_not_unique_has_the_statement_that_adds_it(server, db):
    db.run("create table t (id int, n int, unique (id, n))", "create index ids on t (id)")
    if db.kind != "mysql":
        db.run("create unique index some_ids on t (id) where id < 0")
    rows = server.read([{"id": 1, "n": 2}])
    with pytest.raises(OutputError, match="no primary key or unique constraint") as caught:
        rows.to_sql(db.url, "t", key="id")
    db.run(str(caught.value).partition("run: ")[2])
    assert rows.to_sql(db.url, "t", key="id") == 1


@on_mysql_family
def test_index_of_prefixes_is_not_accepted_as_the_key(server, db):
    db.run("create table t (name text, unique (name(3)))")
    with pytest.raises(OutputError, match="change any TEXT column of the key to VARCHAR"):
        server.read([{"name": "abcd"}]).to_sql(db.url, "t", key="name")


@on("sqlite", "psycopg")
def test_no_rows_change_nothing(server, db, users):
    assert server.read([]).to_sql(db.url, "t", key="id") == 0
    assert select_all(db) == users


@on_sqlite
def test_invalid_key_is_rejected_before_any_step_runs(server, db, users):
    rows = server.read([0]).map(lambda n: 1 / n)
    for key in [], 1, ["id", None], {"id"}:
        with pytest.raises(ConfigError, match="key must be"):
            rows.to_sql(db.url, "t", key=key)
    with pytest.raises(OutputError, match="did you mean 'mail'"):
        rows.to_sql(db.url, "t", key="mial")
