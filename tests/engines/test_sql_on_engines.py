"""On every engine, ``Sql`` and ``to_sql`` copy each row once."""

import contextlib
import os
import sqlite3

import pytest
from engines_here import ENGINES, REAL
from write_log import is_first_time

from map_reduce import ServerInterface, Sql
from map_reduce.util.scratch import remove_abandoned

pytestmark = pytest.mark.long


@pytest.mark.parametrize("engine", ["small", *REAL])
def test_table_is_copied_although_a_worker_dies(engine, tmp_path):
    rows = [(number,) for number in range(200)]
    # The parameter makes the URL a secret, whose key must reach the engine's workers.
    url = f"sqlite:///{tmp_path / 'a.db'}?timeout=60"

    def die_once(row):
        if row["n"] == 55 and is_first_time(tmp_path / "died"):
            os._exit(1)
        return row

    with contextlib.closing(sqlite3.connect(tmp_path / "a.db")) as connection:
        with connection:
            connection.execute("create table t (n int)")
            connection.executemany("insert into t values (?)", rows)
        with ENGINES[engine]() as given, ServerInterface(given, quiet=True) as server:
            source = Sql(url, "select * from t", split_by="n")
            assert server.read(source).map(die_once).to_sql(url, "copy") == len(rows)
        assert connection.execute("select * from copy order by n").fetchall() == rows
    assert (tmp_path / "died").exists()
    # Engines kill their workers, which leaves temporary folders behind.
    remove_abandoned()
