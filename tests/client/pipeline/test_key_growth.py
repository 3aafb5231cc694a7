"""A table whose rows keep bringing new dict keys is built, and causes a warning with a remedy."""

from __future__ import annotations

from functools import reduce

import pytest

from map_reduce import Parquet
from map_reduce.errors import MapReduceWarning
from map_reduce.writers import key_growth

pytest.importorskip("pyarrow")

pytestmark = pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning")

ROWS = {
    "top": lambda n: {"id": n, f"k{n}": n},
    "nested": lambda n: {"id": n, "cells": {f"k{n}": n}},
    "in a list": lambda n: {"id": n, "cells": [{"inner": {f"k{n}": n}}]},
}


@pytest.fixture(autouse=True)
def low_limit(monkeypatch):
    monkeypatch.setattr(key_growth, "ROWS_WITH_NEW_KEYS_MAX", 20)


@pytest.mark.parametrize("shape", ROWS)
def test_too_many_rows_with_new_keys_cause_a_warning(server, tmp_path, shape):
    rows = server.read(range(40)).map(ROWS[shape])
    with pytest.warns(MapReduceWarning, match="more than 20 rows each bring a new dict key"):
        assert len(rows.to_arrow()) == 40
    with pytest.warns(MapReduceWarning, match="more than 20 rows each bring a new dict key"):
        rows.save(tmp_path / "out", "parquet")
    assert server.read(Parquet(tmp_path / "out")).count() == 40


def test_new_keys_are_counted_across_files(server, tmp_path):
    rows = server.read(range(24)).map(ROWS["nested"])
    with pytest.warns(MapReduceWarning, match=r"new dict key, such as 'cells\.k"):
        rows.save(tmp_path / "out", "parquet", rows_per_file=6)


def test_new_keys_are_counted_across_tasks(server, tmp_path):
    parts = [server.read(range(start, start + 8)) for start in range(0, 40, 8)]
    rows = reduce(lambda one, other: one.concat(other), parts).map(ROWS["top"])
    with pytest.warns(MapReduceWarning, match="new dict key"):
        rows.save(tmp_path / "out", "parquet")


def test_new_keys_are_not_counted_across_saves(server, tmp_path):
    for start in range(0, 45, 15):
        rows = server.read(range(start, start + 15)).map(ROWS["top"])
        rows.save(tmp_path / "out", "parquet", mode="overwrite")
        rows.start().save(tmp_path / "out", "parquet", mode="overwrite")


def test_keys_below_the_limit_are_saved_in_all_files(server, tmp_path):
    server.read(range(3)).map(ROWS["nested"]).save(tmp_path / "out", "parquet", rows_per_file=2)
    assert server.read(Parquet(tmp_path / "out")).collect()[2] == {
        "id": 2,
        "cells": {"k0": None, "k1": None, "k2": 2},
    }


def test_wide_rows_with_the_same_keys_are_accepted(server, tmp_path):
    wide = {f"k{n}": n for n in range(30)}
    rows = server.read([{**wide, "cells": wide}] * 60 + [{**wide, "cells": wide, "note": 1}])
    assert rows.to_arrow().shape == (61, 32)
    assert rows.save(tmp_path / "out", "parquet", rows_per_file=30)


def test_keys_as_values_are_accepted(server, tmp_path):
    def to_pairs(cells):
        return {"cells": [{"key": key, "value": value} for key, value in cells.items()]}

    server.read(range(40)).map(ROWS["top"]).map(to_pairs).save(tmp_path / "out", "parquet")
    assert server.read(Parquet(tmp_path / "out")).count() == 40


@pytest.mark.parametrize("shape", ROWS)
@pytest.mark.parametrize("layout", [{}, {"rows_per_file": 25}, {"single_file": True}])
@pytest.mark.sampled
def test_save_warns_only_once(server, tmp_path, shape, layout):
    parts = [server.read(range(start, start + 30)) for start in range(0, 90, 30)]
    rows = reduce(lambda one, other: one.concat(other), parts).map(ROWS[shape])
    with pytest.warns(MapReduceWarning, match="new dict key") as caught:
        rows.save(tmp_path / "out.parquet", "parquet", **layout)
    assert len(caught) == 1
