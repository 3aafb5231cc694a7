"""The questions as pipelines. They infer the types of the columns, and have no tuning options."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from map_reduce import Csv, ServerInterface, reducers
from table_jobs import functions
from table_jobs.questions import COLUMNS, FILES, GROUPS, JOINS

SUMS = {f"sum_{column}": (column, reducers.sum) for column in ("v1", "v2", "v3")}
MEANS = {f"mean_{column}": (column, reducers.mean) for column in ("v1", "v2", "v3")}
AGGREGATES = {
    **SUMS,
    **MEANS,
    "median_v3": ("v3", reducers.median),
    "stdev_v3": ("v3", reducers.stdev),
    "size": reducers.count,
}
"""The result columns that one built-in reducer computes."""


def group(name: str, rows: Any) -> Any:
    keys = [*GROUPS[name].keys]
    if name == "g7":
        extremes = rows.aggregate(keys, high=("v1", reducers.max), low=("v2", reducers.min))
        return extremes.select(*keys, range_v1_v2=lambda row: row["high"] - row["low"])
    if name == "g8":
        return rows.aggregate(keys, top=("v3", reducers.top(2))).flat_map(
            lambda row: [{"id6": row["id6"], "largest_v3": value} for value in row["top"]]
        )
    if name == "g9":
        sums = {
            "n": reducers.count,
            "x": ("v1", reducers.sum),
            "y": ("v2", reducers.sum),
            "xx": (lambda row: row["v1"] * row["v1"], reducers.sum),
            "yy": (lambda row: row["v2"] * row["v2"], reducers.sum),
            "xy": (lambda row: row["v1"] * row["v2"], reducers.sum),
        }
        names = [*sums]
        return rows.aggregate(keys, **sums).select(
            *keys, r2=lambda row: functions.squared_correlation(*map(row.get, names))
        )
    return rows.aggregate(keys, **{result: AGGREGATES[result] for result in GROUPS[name].results})


def summarize_stations(rows: Any, station: str | int, temperature: str | int) -> Any:
    return rows.aggregate(
        {"station": station},
        lowest=(temperature, reducers.min),
        mean=(temperature, reducers.mean),
        highest=(temperature, reducers.max),
    )


def build_pipeline(server: Any, name: str, data: Path) -> Any:
    def read(table: str) -> Any:
        return server.read(Csv(data / FILES[table], types="infer"))

    if name in GROUPS:
        return group(name, read("groups"))
    if name in JOINS:
        table, key, how = JOINS[name]
        return read("left").join(read(table), on=key, how=how, merge=True)
    path = data / FILES["measurements"]
    if name == "brc_parse":
        return summarize_stations(server.read(path).map(functions.parse_measurement), 0, 1)
    columns = COLUMNS["measurements"]
    rows = server.read(Csv(path, header=columns, separator=";", types="infer"))
    return summarize_stations(rows, *columns)


def run(name: str, data: Path, output: Path) -> None:
    with ServerInterface(quiet=True, progress=False) as server:
        build_pipeline(server, name, data).save(output, "parquet")
