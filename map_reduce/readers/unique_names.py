"""Makes the column names of a CSV file or sheet unique, so that row dicts lose no cells."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from string import ascii_uppercase


def name_columns(written: Mapping[int, str]) -> dict[int, str]:
    """Return unique column names for a header row. Both mappings are keyed by column position.

    An unnamed column gets its spreadsheet letter. Among duplicates, the first keeps its name and
    the others get a numeric suffix, as in pandas. A name that occurs in the file is never assigned
    to another column.

    >>> [*name_columns(dict(enumerate(["x", "", "x", "", "D"]))).values()]
    ['x', 'B', 'x.1', 'D.1', 'D']
    """
    names = {at: name.strip() for at, name in written.items()}
    # Names from the file take precedence over generated letters.
    order = sorted(names, key=lambda at: not names[at])
    unique = _number_repeats([names[at] or column_letter(at) for at in order])
    return names | dict(zip(order, unique, strict=True))


def deduplicate_explicit_header(given: Sequence[str]) -> tuple[str, ...]:
    """Return unique names for ``Csv(header=[…])``. As in a dict, the last duplicate wins."""
    last = {name: at for at, name in enumerate(given)}
    order = sorted(range(len(given)), key=lambda at: last[given[at]] != at)
    unique = _number_repeats([given[at] for at in order])
    return tuple(name for _, name in sorted(zip(order, unique, strict=True)))


def column_letter(position: int) -> str:
    """Return the spreadsheet letter of a column: "A" for 0, and "AA" for 26."""
    before, last = divmod(position, len(ascii_uppercase))
    return (column_letter(before - 1) if before else "") + ascii_uppercase[last]


def _number_repeats(names: Sequence[str]) -> list[str]:
    """Append the next unused number to each repeated name, as in ``x.1``."""
    taken = set(names)
    numbers: Counter[str] = Counter()
    unique = []
    for name in names:
        while numbers[name] and f"{name}.{numbers[name]}" in taken:
            numbers[name] += 1
        unique.append(f"{name}.{numbers[name]}" if numbers[name] else name)
        numbers[name] += 1
    return unique
