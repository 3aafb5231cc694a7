"""Staging and committing batches, called directly instead of by a pipeline."""

import os
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from databases import on_servers, on_sqlite

from map_reduce.errors import ConfigError, OutputError
from map_reduce.sql import staging
from map_reduce.sql.backends import get_backend
from map_reduce.sql.database import Database, parse_database
from map_reduce.sql.failures import describe_error
from map_reduce.sql.load import load_table
from map_reduce.sql.table import parse_table
from map_reduce.util.schema import Schema


def load(db, *batches, meanwhile=lambda stage, receipts: None, mode="append", skips=False):
    """Load batches into the table t, and call ``meanwhile`` before the commit."""

    def write(stage, size, bytes_max):
        receipts = [*map(stage, batches)]
        meanwhile(stage, receipts)
        return receipts

    job = SimpleNamespace(write=write)
    return load_table(
        job, lambda: (Schema(), Schema()), db.url, "t", mode=mode, skips_bad_rows=skips
    )


@on_sqlite
def test_commit_inserts_only_batches_with_receipts_and_keeps_order_and_defaults(db):
    db.run("create table t (a int, b int default 9, c int)", "insert into t values (0, 0, 0)")
    first = [{"a": 1}, {"a": 2, "b": None}, {"b": 1, "a": 3}, {"a": 4, "c": 1}, {"a": 5}]
    second = [{"a": 6, "b": 7}, {"b": 8, "a": 7}]
    assert load(db, first, second, mode="overwrite", meanwhile=lambda stage, _: stage(first)) == 7
    assert db.run("select a, b from t") == [*enumerate([9, None, 1, 9, 9, 7, 8], 1)]
    assert db.contents() == ["t"]


@on_sqlite
def test_workers_reject_nulls_only_where_the_database_would(db):
    db.run("create table t (a int not null, b int not null default 9, c int)")
    for rows in [{"c": 1}], [{"a": None}], [{"a": 1}, {"c": 1}], [{"a": 1, "b": None}]:
        with pytest.raises(OutputError, match="is NOT NULL, but is"):
            load(db, rows, skips=True)
    assert load(db, [{"a": 1, "c": None}, {"a": 2, "b": 3}], [{"a": 3}], skips=True) == 3


@on_sqlite
def test_lost_or_corrupt_batch_leaves_the_table_unchanged(db):
    db.run("create table t (a int)", "insert into t values (0)")
    for damage in Path.unlink, lambda path: path.write_bytes(path.read_bytes()[:-1]):

        def lose(stage, receipts, damage=damage):
            damage(stage.staging.path / receipts[1].batch_id)

        with pytest.raises(OutputError, match="2 staged rows have been lost"):
            load(db, [{"a": 1}], [{"a": 2}] * 2, meanwhile=lose, mode="overwrite")
        assert (db.run("select * from t"), db.contents()) == ([(0,)], ["t"])


@on_sqlite
def test_commit_accepts_a_concurrently_changed_table_only_if_the_checked_rows_fit(db):
    create, drop = "create table t (a float)", "drop table if exists t"
    for before, changes, is_accepted in [
        ([], [create], True),
        ([], ["create table t (a int)"], False),
        ([], ["create table t (b float)"], False),
        ([], ["create table t (a float default 1)"], False),
        ([create], ["alter table t add b int"], True),
        ([create], [drop], False),
        ([create], [drop, "create table t (a int)"], False),
    ]:
        db.run(drop, *before)

        def change(*_, changes=changes):
            db.run(*changes)

        if is_accepted:
            assert load(db, [{"a": 0.5}], meanwhile=change) == 1
        else:
            with pytest.raises(OutputError, match="changed or dropped during the load"):
                load(db, [{"a": 0.5}], meanwhile=change)


@on_sqlite
def test_new_table_has_the_columns_and_types_of_all_batches(db):
    with pytest.raises(OutputError, match="types int and str"):
        load(db, [{"a": 1}], [{"a": "x"}])
    assert db.contents() == []
    load(db, [{"a": 0.5}], [{"b": "x", "a": 1}])
    assert repr(db.run("select * from t")) == "[(0.5, None), (1.0, 'x')]"


@pytest.mark.posix
def test_load_removes_only_abandoned_staging_folders_of_its_database(tmp_path):
    (tmp_path / "a.db").touch(0o600)
    (tmp_path / "a.db").chmod(0o640)
    table = parse_table(parse_database(f"sqlite:///{tmp_path}/a.db"), "t")
    unlocked, lockless = (f"a.db{staging.PREFIX}{digit * 32}" for digit in "01")
    kept = [f"b.db{staging.PREFIX}{'0' * 32}", f"{staging.PREFIX}{'0' * 32}", f"{lockless}x"]
    for name in unlocked, lockless, *kept:
        (tmp_path / name).mkdir()
    (tmp_path / f"{unlocked}.lock").touch()
    with staging.open_staging(table) as running, staging.open_staging(table):
        assert running.path.stat().st_mode & 0o727 == 0o700
    assert {*os.listdir(tmp_path)} == {"a.db", *kept}


@on_sqlite
def test_staging_table_returns_each_batch_whatever_its_number_of_chunks(db, monkeypatch):
    monkeypatch.setattr(staging, "CHUNK_BYTES", 3)
    area = staging.StagingTable(parse_table(parse_database(db.url), "s"))
    area.define().create(db.engine)
    batches = {str(size): bytes(range(size)) for size in (0, 1, 3, 7)}
    for name, data in batches.items():
        area.put(name, data)
    with db.engine.connect() as connection:
        assert {name: area.get(name, connection) for name in batches} == batches
    assert db.run("select max(length(data)) from s") == [(3,)]


@on_servers
def test_lock_is_granted_to_one_connection_until_it_closes(db):
    database = parse_database(db.url)
    take_lock = database.rules.take_lock
    with database.connect() as second:
        with database.connect() as first:
            assert take_lock(first, "t")
            assert not take_lock(second, "t")
            assert take_lock(second, "u")
        assert take_lock(second, "t", wait=True)


def test_names_are_quoted_and_checked_for_each_backend():
    database = Database("db", "postgresql", "")
    assert parse_table(database, 's.a"`').full_name.quoted == '"s"."a""`"'
    assert parse_table(replace(database, backend="mysql"), 'a"`').full_name.quoted == '`a"```'
    for text in "", "a.", "a.b.c", SimpleNamespace():
        with pytest.raises(ConfigError, match="table must be"):
            parse_table(database, text)
    get_backend("postgresql").check_name("a" * 63)
    get_backend("sqlite").check_name("a" * 64)
    for text in "é" * 32, "é" * 32 + ".t", "a\0":
        with pytest.raises(OutputError, match="Choose a"):
            parse_table(database, text)


def test_error_of_pg8000_is_described_by_its_message_fields():
    assert describe_error(Exception({"S": "ERROR", "H": "hint", "M": "text"})) == "text\nhint"
