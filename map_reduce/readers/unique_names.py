"""Gives each column of CSV or of a sheet a name of its own, so that no cell is lost in a dict."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from string import ascii_uppercase


def name_columns(written: Mapping[int, str]) -> dict[int, str]:
    """Return the names for a file's row of names. Both are by the positions of the columns.

    A column without a name gets its letter. Of equal names the first stays, and the others get a
    number, as in pandas. A name that the file has is never given to another column.

    >>> [*name_columns(dict(enumerate(["x", "", "x", "", "D"]))).values()]
    ['x', 'B', 'x.1', 'D.1', 'D']
    """
    names = {at: name.strip() for at, name in written.items()}
    order = sorted(names, key=lambda at: not names[at])  # letters give way to written names
    unique = _number_repeats([names[at] or column_letter(at) for at in order])
    return names | dict(zip(order, unique, strict=True))


def name_given_columns(given: Sequence[str]) -> tuple[str, ...]:
    """Return the names for ``Csv(header=[…])``. Of equal names the last stays, as in a dict."""
    last = {name: at for at, name in enumerate(given)}
    order = sorted(range(len(given)), key=lambda at: last[given[at]] != at)
    unique = _number_repeats([given[at] for at in order])
    return tuple(name for _, name in sorted(zip(order, unique, strict=True)))


def column_letter(position: int) -> str:
    """Return what spreadsheets call a column: "A" for 0, and "AA" for 26."""
    before, last = divmod(position, len(ascii_uppercase))
    return (column_letter(before - 1) if before else "") + ascii_uppercase[last]


def _number_repeats(names: Sequence[str]) -> list[str]:
    """Give each name that has occurred before the next free number, as in ``x.1``."""
    taken = set(names)
    numbers: Counter[str] = Counter()
    unique = []
    for name in names:
        while numbers[name] and f"{name}.{numbers[name]}" in taken:
            numbers[name] += 1
        unique.append(f"{name}.{numbers[name]}" if numbers[name] else name)
        numbers[name] += 1
    return unique
