"""The names of the cache's entries.

The name of a map output says which records it has, and which jobs can use it. So a client
chooses entries without opening them::

    0-5120.16                    records 0 … 5119, in 16 partitions
    5120-end.16.sums.s.at-9f3c   the rest, with ints added up, bad records skipped, and origins
"""

from __future__ import annotations

import re
from typing import Literal, NamedTuple

ADDED_UP = "sums"
"""In place of a combiner: ints were added up, for a reduce function that is a plain sum."""

_NAME = re.compile(r"(\d+)-(\d+|end)\.(\d+)(?:\.(sums|[0-9a-f]{8,}))?(\.s)?(?:\.at-([0-9a-f]*))?")
_ANSWER_FILE = re.compile(r"a([0-9a-f]+)\.(\d+)\.(\d+)\.([0-9a-f]{16})(\.v3)?")
_JOURNAL = re.compile(r"\d+-\d+-[0-9a-f]+")
_MEMBER = re.compile(r"[0-9a-f]{32,}")

LAST_RUN_NOTE = "last-run"
MADE_BY_NOTE = "made-by"

EntryKind = Literal["answers", "note", "other"]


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


class AnswerFileName(NamedTuple):
    """The parts of the name of a file with answers of calls (``cache/call_results/``).

    Attributes:
        stored_at_us: when its oldest answer was stored, or the :func:`answer_age` of the journal
            from which that comes.
        index_bytes: the size of the index with which the file begins.
        unique: 16 hexadecimal digits.
        is_of_0_3: whether version 0.3 has stored some of its answers.
    """

    stored_at_us: int
    rows: int
    index_bytes: int
    unique: str
    is_of_0_3: bool = False

    def __str__(self) -> str:
        mark = ".v3" if self.is_of_0_3 else ""
        return f"a{self.stored_at_us:x}.{self.rows}.{self.index_bytes}.{self.unique}{mark}"

    @classmethod
    def parse(cls, text: str) -> AnswerFileName | None:
        """Return the parts of a name, or None if it is that of another kind of entry."""
        if (match := _ANSWER_FILE.fullmatch(text)) is None:
            return None
        stored_at, rows, index_bytes, unique, mark = match.groups()
        return cls(int(stored_at, 16), int(rows), int(index_bytes), unique, bool(mark))


def holds_answers(name: str) -> bool:
    """Whether an entry is an answer file, or a journal that an earlier release has stored."""
    return bool(_ANSWER_FILE.fullmatch(name) or _JOURNAL.fullmatch(name))


def answer_age(name: str) -> int:
    """Return a sort key that puts the oldest of the entries with answers first. Journals have no
    time, so they come before all answer files, in the order of their records."""
    if parsed := AnswerFileName.parse(name):
        return parsed.stored_at_us
    return journal_records(name)[0]


def has_answers_of_0_3(name: str) -> bool:
    """Whether version 0.3 has stored answers that are in this entry. The names of its journals end
    in 12 digits, and later ones in 16."""
    if parsed := AnswerFileName.parse(name):
        return parsed.is_of_0_3
    return holds_answers(name) and len(name.rpartition("-")[2]) == 12


def entry_kind(name: str) -> EntryKind:
    """Say whether an entry has answers of calls, is a note that leads to stored results (the name
    of a family's member is a digest), or is anything else."""
    if holds_answers(name):
        return "answers"
    return "note" if name in (LAST_RUN_NOTE, MADE_BY_NOTE) or _MEMBER.fullmatch(name) else "other"
