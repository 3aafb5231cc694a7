"""Draw the results in the tables of benchmarks/results.md as docs/figures/speed.svg.

    python benchmarks/run.py suite/draw

The chart has a row for each alternative tool, with a dot for each program and the geometric mean.
The page is the only source of the numbers, so the chart cannot contradict it.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterator
from fractions import Fraction
from html import escape
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "benchmarks/results.md"
PICTURE = ROOT / "docs/figures/speed.svg"


class Comparison(NamedTuple):
    """A row of the chart, and the location of its numbers in the page.

    Attributes:
        programs: describes the programs, after their count.
        heading: the section that contains the table.
        table: the index of the table in that section.
        ours: the column with map-reduce's ratios.
        theirs: the column with the tool's ratios, or None if all ratios are relative to the tool.
    """

    tool: str
    programs: str
    heading: str
    table: int = 0
    ours: str = "map-reduce"
    theirs: str | None = None


CLASSICS, SUITE, LOOPS = "Classic programs", "Your own functions", "One function over many items"
ETL, ETL_JOBS = "Read, apply a function, save", "jobs that read, map and save"
COMPARISONS = (
    Comparison("a plain loop", "long classic programs", "Long classic programs"),
    Comparison("a plain loop", ETL_JOBS, ETL),
    Comparison("a plain loop", "classic programs", CLASSICS),
    Comparison("Pool by hand", ETL_JOBS, ETL, theirs="Pool by hand"),
    Comparison("Pool or joblib", "loops, against the faster tool", LOOPS, ours="server.map"),
    Comparison("multiprocessing by hand", "everyday jobs", SUITE),
    Comparison("Daft", ETL_JOBS, ETL, theirs="Daft"),
    Comparison("Datasets", ETL_JOBS, ETL, theirs="Datasets"),
    Comparison("PySpark", "classic programs", CLASSICS, theirs="PySpark"),
    Comparison("dask.bag", "classic programs", CLASSICS, theirs="dask.bag"),
    Comparison("pandas", "jobs on a CSV file", CLASSICS, table=1, theirs="pandas"),
    Comparison("DuckDB", "everyday jobs, against SQL", SUITE, theirs="DuckDB"),
)
NOT_MEASURED = "–"

WIDTH, LEFT, RIGHT, TOP, ROW = 760, 230, 730, 62, 52
DOT_COLOR, MEAN_COLOR, NOTE_COLOR = "#1b6ca8", "#b45309", "#555"


def read_rows(page: str, heading: str, table: int = 0) -> Iterator[dict[str, str]]:
    """Yield the rows of a section's table that belong to individual programs."""
    _, found, rest = page.partition(f"\n## {heading}\n")
    section = rest.split("\n## ")[0].strip()
    tables = [part for part in section.split("\n\n") if part.startswith("|")]
    if not found or table >= len(tables):
        raise ValueError(f'{PAGE.name} has no table {table + 1} in a section "{heading}"')
    names, _, *rows = (
        [cell.strip(" `") for cell in line.strip("|").split("|")]
        for line in tables[table].splitlines()
    )
    for cells in rows:
        # The second cell is empty in the rows of means and ranges.
        if cells[1]:
            yield dict(zip(names, cells, strict=True))


def read_ratios(page: str, comparison: Comparison) -> list[float]:
    """Return map-reduce's time divided by the tool's time, for each program that the tool has."""
    rows = read_rows(page, comparison.heading, comparison.table)
    ours, theirs = comparison.ours, comparison.theirs
    if theirs is None:
        return [float(row[ours]) for row in rows]
    return [float(row[ours]) / float(row[theirs]) for row in rows if row[theirs] != NOT_MEASURED]


class Axis(NamedTuple):
    """A logarithmic axis from ``2 ** lowest`` to ``2 ** highest``."""

    lowest: int
    highest: int

    def x_of(self, ratio: float) -> float:
        fraction = (math.log2(ratio) - self.lowest) / (self.highest - self.lowest)
        return LEFT + fraction * (RIGHT - LEFT)


def _text(x: float, y: float, text: str, anchor: str, style: str = "") -> str:
    attributes = f'x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}" {style}'.rstrip()
    return f"<text {attributes}>{escape(text)}</text>"


def _dot(x: float, y: float) -> str:
    return f'<circle cx="{x:.1f}" cy="{y:.0f}" r="4" fill="{DOT_COLOR}" fill-opacity="0.55"/>'


def _mean_mark(x: float, y: float) -> str:
    return f'<rect x="{x - 1.5:.1f}" y="{y - 11:.0f}" width="3" height="22" fill="{MEAN_COLOR}"/>'


def draw_frame(axis: Axis, bottom: int) -> Iterator[str]:
    """Yield the title, the grid with its labels, and the legend."""
    title = "Run time of map-reduce, as a ratio to each tool"
    yield _text(WIDTH / 2, 22, title, "middle", 'font-size="15" font-weight="bold"')
    yield _text(axis.x_of(1) - 10, TOP - 10, "← map-reduce is faster", "end")
    yield _text(axis.x_of(1) + 10, TOP - 10, "map-reduce is slower →", "start")
    for exponent in range(axis.lowest, axis.highest + 1):
        x, color = axis.x_of(2**exponent), "#ddd" if exponent else "#444"
        yield f'<path d="M{x:.0f} {TOP}V{bottom}" stroke="{color}"/>'
        yield _text(x, bottom + 16, str(Fraction(2) ** exponent), "middle")
    y = bottom + 42
    yield _dot(LEFT, y)
    yield _text(LEFT + 10, y + 4, "one program", "start")
    yield _mean_mark(LEFT + 120, y)
    yield _text(LEFT + 130, y + 4, "geometric mean", "start")
    yield _text(RIGHT, y + 4, "logarithmic scale", "end", f'fill="{NOTE_COLOR}"')


def draw_row(comparison: Comparison, ratios: list[float], axis: Axis, y: int) -> Iterator[str]:
    yield _text(LEFT - 20, y - 3, comparison.tool, "end", 'font-size="13" font-weight="bold"')
    programs = f"{len(ratios)} {comparison.programs}"
    yield _text(LEFT - 20, y + 12, programs, "end", f'font-size="11" fill="{NOTE_COLOR}"')
    # Neighboring dots get different heights, so that equal ratios do not hide each other.
    for number, ratio in enumerate(sorted(ratios)):
        yield _dot(axis.x_of(ratio), y + (0, -5, 5)[number % 3])
    mean = statistics.geometric_mean(ratios)
    x = axis.x_of(mean)
    yield _mean_mark(x, y)
    # The background keeps grid lines from crossing the label.
    yield f'<rect x="{x - 16:.0f}" y="{y - 27}" width="32" height="15" fill="white"/>'
    label = f"{mean:.2f}" if mean < 1.2 else f"{mean:.1f}"
    yield _text(x, y - 15, label, "middle", f'font-weight="bold" fill="{MEAN_COLOR}"')


def draw(page: str) -> str:
    """Return the chart for the text of the page, as SVG."""
    rows = {comparison: read_ratios(page, comparison) for comparison in COMPARISONS}
    exponents = [math.log2(ratio) for ratios in rows.values() for ratio in ratios]
    axis = Axis(math.floor(min(-2, *exponents)), math.ceil(max(3, *exponents)))
    bottom = TOP + len(rows) * ROW
    height = bottom + 62
    elements = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" '
        'font-family="sans-serif" font-size="12">',
        f'<rect width="{WIDTH}" height="{height}" fill="white"/>',
        *draw_frame(axis, bottom),
    ]
    for number, (comparison, ratios) in enumerate(rows.items()):
        elements += draw_row(comparison, ratios, axis, TOP + number * ROW + 33)
    return "\n".join([*elements, "</svg>\n"])


if __name__ == "__main__":
    PICTURE.write_text(draw(PAGE.read_text(encoding="utf-8")), encoding="utf-8")
    print(PICTURE.relative_to(ROOT))
