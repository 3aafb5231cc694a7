"""Format the times of the suite as Markdown tables."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from lib import markdown
from suite.workloads import WORKLOADS

BY_HAND, OURS, DUCKDB, POLARS = "by hand", "map-reduce", "DuckDB", "Polars"

Seconds = Mapping[str, Mapping[str, float]]
"""For each workload, the median time of each contender that has given the right answer."""


def tables(seconds: Seconds, contenders: Sequence[str]) -> Iterator[str]:
    """Yield the lines of both tables. If a reference is missing, the first contender is used."""
    for title, is_builtin, reference in (
        ("Your own functions", False, BY_HAND),
        ("Built-in functions", True, DUCKDB),
    ):
        rows: dict[tuple[str, ...], Mapping[str, float]] = {
            (WORKLOADS[name].title, f"`{name}`"): times
            for name, times in seconds.items()
            if WORKLOADS[name].is_builtin == is_builtin
        }
        if rows:
            yield from ("", f"## {title}", "")
            yield from markdown.ratio_table(
                ("job", "workload"),
                rows,
                contenders,
                reference if reference in contenders else contenders[0],
            )
