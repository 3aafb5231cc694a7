"""The questions with pandas, which reads only the needed columns, with the parser of pyarrow."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pandas as pd

from table_jobs.questions import COLUMNS, FILES, GROUPINGS, JOINS

AGGREGATES = {
    **{f"{how}_{v}": (v, how) for how in ("sum", "mean") for v in ("v1", "v2", "v3")},
    "median_v3": ("v3", "median"),
    "stdev_v3": ("v3", "std"),
    "size": ("v3", "size"),
    "lowest": ("temperature", "min"),
    "mean": ("temperature", "mean"),
    "highest": ("temperature", "max"),
}


def read(data: Path, table: str, columns: list[str] | None = None) -> Any:
    if table == "measurements":
        return pd.read_csv(data / FILES[table], engine="pyarrow", sep=";", names=COLUMNS[table])
    return pd.read_csv(data / FILES[table], engine="pyarrow", usecols=columns)


def correlate(rows: Any, keys: list[str]) -> Any:
    """Compute r² from sums, which is much faster than calling ``corr`` for each group."""
    rows = rows.assign(n=1, xx=rows.v1 * rows.v1, yy=rows.v2 * rows.v2, xy=rows.v1 * rows.v2)
    sums = rows.groupby(keys, sort=False).sum().astype(float)
    variances = (sums.n * sums.xx - sums.v1**2) * (sums.n * sums.yy - sums.v2**2)
    return ((sums.n * sums.xy - sums.v1 * sums.v2) ** 2 / variances).reset_index(name="r2")


def group(name: str, data: Path) -> Any:
    table, key_columns, results = GROUPINGS[name]
    keys = [*key_columns]
    if name == "g7":
        groups = read(data, table, [*keys, "v1", "v2"]).groupby(keys, sort=False)
        return (groups.v1.max() - groups.v2.min()).reset_index(name="range_v1_v2")
    if name == "g8":
        rows = read(data, table, [*keys, "v3"]).sort_values("v3", ascending=False)
        return rows.groupby(keys, sort=False).head(2).rename(columns={"v3": "largest_v3"})
    if name == "g9":
        return correlate(read(data, table, [*keys, "v1", "v2"]), keys)
    aggregates = {result: AGGREGATES[result] for result in results}
    rows = read(data, table, [*keys, *{column for column, _ in aggregates.values()}])
    return rows.groupby(keys, sort=False, as_index=False).agg(**aggregates)


def run(name: str, data: Path, output: Path) -> None:
    if name in JOINS:
        table, key, how = JOINS[name]
        answer = read(data, "left").merge(read(data, table), how, key, suffixes=("", "_right"))
    else:
        answer = group(name, data)
    output.mkdir()
    answer.to_parquet(output / "answer.parquet", index=False)
