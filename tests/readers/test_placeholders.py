"""A cell without an exact Python value causes no error unless the job uses it."""

from __future__ import annotations

import copy
import pickle
import sys
from collections.abc import Iterator
from datetime import datetime, time
from pathlib import Path
from typing import Any

import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from expected_warnings import warns_of_skipped

from map_reduce import Options, Parquet, ServerInterface, maps, reducers
from map_reduce.errors import OutputError
from map_reduce.readers import placeholders
from map_reduce.readers.frames import DataFrameRows
from map_reduce.testing import sequential
from map_reduce.writers.arrow_table import build_table
from map_reduce.writers.formats import result_encoder

FINE = pd.Timestamp("2024-03-09 12:30:00.000007001", tz="Europe/Oslo")
NAIVE = FINE.tz_localize(None)
TIMES = pa.array([86_400 * 10**9, 1001, 0], pa.time64("ns"))
USES = [str, hash, bool, "{}".format, lambda x: x == 1, lambda x: 1 + x, lambda x: x.isoformat()]


@pytest.fixture
def no_pandas(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """Yield a function that makes pandas unimportable, or importable again."""

    def hide(is_hidden: bool) -> None:
        monkeypatch.setitem(sys.modules, "pandas", None if is_hidden else pd)
        placeholders._import_pandas.cache_clear()

    yield hide
    hide(False)


@pytest.mark.parametrize("form", ["frame", "parquet"])
@pytest.mark.parametrize(
    "value", [FINE, pd.Timedelta(1001), pd.Period("2024-03"), pd.Interval(NAIVE, NAIVE)], ids=repr
)
def test_pandas_values_pass_through_worker_without_pandas_until_used(
    tmp_path: Path, no_pandas: Any, value: Any, form: str
) -> None:
    frame = pd.DataFrame({"k": ["a"], "x": [value]})
    frame.to_parquet(tmp_path / "rows")
    sent = pickle.dumps(DataFrameRows.of(frame))
    no_pandas(True)
    if form == "frame":
        [row] = pickle.loads(sent)
    else:
        [row] = sequential(Parquet(tmp_path / "rows"), lambda n, r: [(0, r)], reducers.collect)[0]
    assert row["k"] == "a"
    assert isinstance(row["x"], datetime) == isinstance(value, datetime)
    for use in USES:
        with pytest.raises(ImportError, match=r"column 'x' .* need pandas"):
            use(row["x"])
    passed_on = pickle.dumps(copy.deepcopy(row))
    no_pandas(False)
    assert pickle.loads(passed_on) == {"k": "a", "x": value}


def test_date_of_nanosecond_timestamp_is_available_without_pandas(no_pandas: Any) -> None:
    time_, span = pd.Timestamp(-1, tz="UTC"), pd.Timedelta(-1)
    sent = pickle.dumps(DataFrameRows.of(pd.DataFrame({"t": [time_], "d": [span]})))
    no_pandas(True)
    [row] = pickle.loads(sent)
    no_pandas(False)
    assert type(row["t"]) is placeholders.PandasValue
    assert (row["t"].date(), row["t"].microsecond) == (time_.date(), time_.microsecond)
    assert (row["d"].days, row["d"].microseconds) == (span.days, span.microseconds)


def test_unrepresentable_time_raises_when_used_or_written() -> None:
    *cells, midnight = [row["x"] for row in DataFrameRows.of(pa.table({"x": TIMES}))]
    assert midnight == time(0)
    for cell in cells:
        for use in USES:
            with pytest.raises(ValueError, match="column 'x' has a time"):
                use(cell)
        for form in ("jsonl", "csv", "text"):
            with pytest.raises((OutputError, ValueError), match="column 'x'"):
                result_encoder(form)("k", cell)
        with pytest.raises(OutputError, match="column 'x'"):
            build_table(["k"], [cell])


@pytest.mark.long
def test_unrepresentable_time_is_a_bad_record_only_if_job_uses_it(tmp_path: Path) -> None:
    table = pa.table({"k": ["a"] * 3, "x": TIMES})
    pq.write_table(table, tmp_path / "rows")
    skip = Options(on_bad_record="skip:10")
    with ServerInterface(quiet=True) as server:
        for source in (table, Parquet(tmp_path / "rows")):
            job = server.startup(source, lambda n, row: [(row["k"], row)], lambda k, v: len(v))
            assert job.result(60) == {"a": 3}
            job = server.startup(source, maps.fields("x"), reducers.sum, options=skip)
            with warns_of_skipped("2 bad records"):
                assert job.result(60) == {time(0): 1}
