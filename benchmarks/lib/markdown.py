"""Format times as Markdown tables."""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Mapping, Sequence


def row(*cells: str) -> str:
    return f"| {' | '.join(cells)} |"


def ratio_table(
    head: Sequence[str],
    seconds: Mapping[tuple[str, ...], Mapping[str, float]],
    contenders: Sequence[str],
    reference: str,
) -> Iterator[str]:
    """Yield the lines of a table: the seconds of the reference, and ratios for the others.

    Args:
        head: the headings of the leading columns, which name the program.
        seconds: maps a row's leading cells to the time of each contender that succeeded.
    """
    others = [name for name in contenders if name != reference]
    ratios: dict[str, list[float]] = {name: [] for name in others}
    yield row(*head, f"{reference}, s", *others)
    yield row(*["---"] * (len(head) + 1 + len(others)))
    for labels, times in seconds.items():
        cells = dict.fromkeys([reference, *others], "–")
        if reference in times:
            cells[reference] = f"{times[reference]:.2f}"
            for name in times.keys() - {reference}:
                ratios[name].append(times[name] / times[reference])
                cells[name] = f"{ratios[name][-1]:.2f}"
        yield row(*labels, *cells.values())
    # A mean of only some rows could not be compared with the means beside it.
    whole = [column if len(column) == len(seconds) else [] for column in ratios.values()]
    means = (f"**{statistics.geometric_mean(each):.2f}**" if each else "–" for each in whole)
    ranges = (f"{min(each):.2f} to {max(each):.2f}" if each else "–" for each in whole)
    padding = [""] * len(head)
    yield row("**geometric mean**", *padding, *means)
    yield row("range", *padding, *ranges)
