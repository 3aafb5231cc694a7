"""Draw the results in the tables of benchmarks/results.md as docs/figures/speed.svg.

    python benchmarks/run.py suite/draw

The page is the only place of the results, so the picture cannot show other ones.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from html import escape
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "benchmarks/results.md"
PICTURE = ROOT / "docs/figures/speed.svg"

PANELS = {
    "Your own functions": ("multiprocessing by hand", ("map-reduce", "DuckDB")),
    "Built-in functions": ("DuckDB", ("map-reduce", "by hand")),
    "One function over many items": ("the fastest other", ("server.map", "joblib")),
}
"""By the heading of a table: what its ratios refer to, and the columns to draw."""

COLOURS = ("#1b6ca8", "#b9770e")
WIDTH, LEFT, ROW = 760, 310, 18
TICKS = (0.0625, 0.125, 0.25, 0.5, 1, 2, 4, 8, 16, 32)
"""The scale is logarithmic, so that twice as slow is as far from 1 as twice as fast."""

TICK_WIDTH = 47


def read_rows(page: str, heading: str) -> Iterator[dict[str, str]]:
    """Yield the results in the tables of a section; the first cell is also under ""."""
    section = page.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    for table in (part for part in section.split("\n\n") if part.startswith("|")):
        names, _, *rows = (
            [cell.strip(" `") for cell in line.strip("|").split("|")] for line in table.splitlines()
        )
        for cells in rows:
            if cells[1]:  # it is empty in the rows of means and ranges
                yield {"": cells[0], **dict(zip(names, cells, strict=True))}


def _place(ratio: float) -> float:
    return LEFT + TICK_WIDTH * math.log2(ratio / TICKS[0])


def _text(x: float, y: float, text: str, style: str) -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" {style}>{escape(text)}</text>'


def _dot(x: float, y: float, colour: str) -> str:
    return f'<circle cx="{x:.1f}" cy="{y:.0f}" r="4.5" fill="{colour}"/>'


def draw_panel(heading: str, rows: list[dict[str, str]], top: int) -> Iterator[str]:
    """Yield the elements of one panel, which is four rows higher than its results."""
    reference, columns = PANELS[heading]
    yield _text(10, top + ROW, f"{heading}: time as a ratio to {reference}", 'font-weight="bold"')
    first, bottom = top + 2 * ROW, top + (len(rows) + 2) * ROW
    for tick in TICKS:
        x, colour = _place(tick), "#444" if tick == 1 else "#ddd"
        yield f'<path d="M{x:.0f} {first - 9}V{bottom - 9}" stroke="{colour}"/>'
        yield _text(x, bottom + 5, f"{tick:g}", 'text-anchor="middle"')
    for number, (column, colour) in enumerate(zip(columns, COLOURS, strict=True)):
        yield _dot(560 + 105 * number, top + ROW - 4, colour)
        yield _text(570 + 105 * number, top + ROW, column, f'fill="{colour}"')
    for number, row in enumerate(rows):
        y = first + number * ROW
        yield _text(LEFT - 20, y + 4, row[""], 'text-anchor="end"')
        for column, colour in reversed([*zip(columns, COLOURS, strict=True)]):
            yield _dot(_place(float(row[column])), y, colour)


def draw(page: str) -> str:
    """Return the picture for the text of the page."""
    elements: list[str] = []
    height = 0
    for heading in PANELS:
        rows = [*read_rows(page, heading)]
        elements += draw_panel(heading, rows, height)
        height += (len(rows) + 4) * ROW
    start = (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" '
        f'font-family="sans-serif" font-size="12">\n'
        f'<rect width="{WIDTH}" height="{height}" fill="white"/>'
    )
    return "\n".join([start, *elements, "</svg>\n"])


if __name__ == "__main__":
    PICTURE.write_text(draw(PAGE.read_text(encoding="utf-8")), encoding="utf-8")
    print(PICTURE.relative_to(ROOT))
