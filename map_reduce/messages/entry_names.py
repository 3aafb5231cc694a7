"""The names of the cache's entries with map outputs.

A name says which records the entry has, and which jobs can use it. So a client chooses entries
without opening them::

    0-5120.16                    records 0 … 5119, in 16 partitions
    5120-end.16.sums.s.at-9f3c   the rest, with ints added up, bad records skipped, and origins
"""

from __future__ import annotations

import re
from typing import NamedTuple

ADDED_UP = "sums"
"""In place of a combiner: ints were added up, for a reduce function that is a plain sum."""

_NAME = re.compile(r"(\d+)-(\d+|end)\.(\d+)(?:\.(sums|[0-9a-f]{8,}))?(\.s)?(?:\.at-([0-9a-f]*))?")


class OutputName(NamedTuple):
    """The parts of such a name.

    Attributes:
        first, last: its records are first … last - 1 of their split; None: up to the split's end.
        combiner: a digest of the combiner that has run, ``ADDED_UP``, or "" if all values are kept.
        has_skipped: whether bad records were skipped.
        place: that of its split, if the output depends on where the records come from.
    """

    first: int
    last: int | None
    partitions: int
    combiner: str = ""
    has_skipped: bool = False
    place: str | None = None

    def __str__(self) -> str:
        parts = (
            f"{self.first}-{'end' if self.last is None else self.last}.{self.partitions}",
            self.combiner,
            "s" if self.has_skipped else "",
            "" if self.place is None else f"at-{self.place}",
        )
        return ".".join(filter(None, parts))

    @classmethod
    def parse(cls, text: str) -> OutputName | None:
        """Return the parts of a name, or None if it is that of another kind of entry."""
        if (match := _NAME.fullmatch(text)) is None:
            return None
        first, last, partitions, combiner, skipped, place = match.groups()
        end = None if last == "end" else int(last)
        return cls(int(first), end, int(partitions), combiner or "", bool(skipped), place)


def journal_name(first: int, last: int, unique: str) -> str:
    """The name of a journal with outcomes of calls for some of the records first … last - 1."""
    return f"{first}-{last}-{unique}"


def journal_records(name: str) -> tuple[int, int]:
    """The numbers ``first`` and ``last`` in a :func:`journal_name`."""
    first, last, _ = name.split("-")
    return int(first), int(last)


def is_journal_of_0_3(name: str) -> bool:
    """Whether version 0.3 wrote a journal: its ``unique`` has 12 digits, and not 16."""
    return len(name.rpartition("-")[2]) == 12
