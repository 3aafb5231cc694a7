"""Many loads on a ring, each with a killed worker, node or script."""

import pytest
from databases import MYSQL_FAMILY, on, on_sqlite

from simulation.real_loads import run
from simulation.real_loads.run import BrokenLoadError, run_loads

pytestmark = [pytest.mark.slow, pytest.mark.posix]


@on("sqlite", "psycopg", "pgbouncer-psycopg", *MYSQL_FAMILY)
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "modes", [("append", "overwrite"), ("key",), ("key_overwrite",)], ids="-".join
)
def test_interrupted_loads_leave_the_old_or_the_new_table(db, modes):
    lines = [*run_loads(db.url, 20, seed=1, modes=modes)]
    assert len(lines) == 20
    assert {line.rpartition(": ")[2] for line in lines} == {"exact rows", "unchanged"}
    assert any("fault transaction" in line and line.endswith("unchanged") for line in lines)


@on_sqlite
def test_chaos_test_detects_a_missing_row(db, monkeypatch):
    monkeypatch.setattr(run, "NEW_ROWS", [*run.NEW_ROWS, run.NEW_ROWS[-1]])
    with pytest.raises(BrokenLoadError, match="wrong rows"):
        next(run_loads(db.url, 1, seed=1, modes=["append"]))
