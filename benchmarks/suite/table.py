"""Format the times of the suite as the Markdown tables of benchmarks/results.md."""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Mapping, Sequence

from suite.workloads import WORKLOADS

BY_HAND, OURS, DUCKDB, POLARS = "by hand", "map-reduce", "DuckDB", "Polars"

Seconds = Mapping[str, Mapping[str, float]]
"""For each workload, the median time of each contender that has given the right answer."""


def row(*cells: str) -> str:
    return f"| {' | '.join(cells)} |"


def table(seconds: Seconds, contenders: Sequence[str], reference: str) -> Iterator[str]:
    """Yield the lines of a table: the seconds of the reference, and ratios for the others."""
    others = [name for name in contenders if name != reference]
    ratios: dict[str, list[float]] = {name: [] for name in others}
    yield row("job", "workload", f"{reference}, s", *others)
    yield row(*["---"] * (3 + len(others)))
    for workload, times in seconds.items():
        cells = dict.fromkeys([reference, *others], "–")
        if reference in times:
            cells[reference] = f"{times[reference]:.2f}"
            for name in times.keys() - {reference}:
                ratios[name].append(times[name] / times[reference])
                cells[name] = f"{ratios[name][-1]:.2f}"
        yield row(WORKLOADS[workload].title, f"`{workload}`", *cells.values())
    # A mean of only some rows could not be compared with the means beside it.
    whole = [column if len(column) == len(seconds) else [] for column in ratios.values()]
    means = (f"**{statistics.geometric_mean(each):.2f}**" if each else "–" for each in whole)
    ranges = (f"{min(each):.2f} to {max(each):.2f}" if each else "–" for each in whole)
    yield row("**geometric mean**", "", "", *means)
    yield row("range", "", "", *ranges)


def tables(seconds: Seconds, contenders: Sequence[str]) -> Iterator[str]:
    """Yield the lines of both tables. If a reference is missing, the first contender is used."""
    for title, is_builtin, reference in (
        ("Your own functions", False, BY_HAND),
        ("Built-in functions", True, DUCKDB),
    ):
        rows = {
            name: times
            for name, times in seconds.items()
            if bool(WORKLOADS[name].ready_made or WORKLOADS[name].figures) == is_builtin
        }
        if rows:
            yield from ("", f"## {title}", "")
            yield from table(
                rows, contenders, reference if reference in contenders else contenders[0]
            )
