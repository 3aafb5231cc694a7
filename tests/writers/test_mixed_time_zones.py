"""Errors name the cause if naive and timezone-aware datetimes are mixed."""

from datetime import datetime, timezone
from typing import Any

import pandas as pd
import pytest

from map_reduce import reducers
from map_reduce.errors import OutputError
from map_reduce.execution.shuffle.ranges import UnsortableKeys
from map_reduce.util.ordering import IncomparableError, in_order
from map_reduce.writers.arrow_table import build_table
from map_reduce.writers.items import items_to_table
from map_reduce.writers.parquet import concat_tables

NAIVE = datetime(2026, 3, 3, 10)
AWARE = NAIVE.replace(tzinfo=timezone.utc)
MESSAGE = r"naive and timezone-aware datetimes are mixed.*replace\(tzinfo="

pytestmark = pytest.mark.parametrize(
    "values", [[NAIVE, AWARE], [AWARE, NAIVE], [pd.Timestamp(NAIVE), AWARE], [[NAIVE], [AWARE]]]
)


def test_sort_error_names_mixed_datetimes(values: list[Any]) -> None:
    with pytest.raises(IncomparableError, match=MESSAGE) as caught:
        in_order(values)
    assert caught.value.hint in UnsortableKeys(caught.value).headline


def test_min_and_max_errors_name_mixed_datetimes(values: list[Any]) -> None:
    for reducer in (reducers.min, reducers.max):
        with pytest.raises(TypeError, match=MESSAGE):
            reducer("key", values)


def test_table_errors_name_mixed_datetimes(values: list[Any]) -> None:
    rows = [{"sent": value} for value in values]
    with pytest.raises(OutputError, match=MESSAGE):
        items_to_table(rows)
    with pytest.raises(OutputError, match=MESSAGE):
        build_table(["a", "b"], rows)
    with pytest.raises(OutputError, match=MESSAGE):
        concat_tables([items_to_table([row]) for row in rows])
