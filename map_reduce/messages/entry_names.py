"""Builds and parses the names of cache entries.

The name of a cached map output encodes which records it covers and which jobs can use it, so a
client can choose entries without opening them::

    0-5120.16                    records 0 … 5119, in 16 partitions
    5120-end.16.sums.s.at-9f3c   the rest, with ints summed, bad records skipped, and origins
    0-end.1.u                    an output that has used files or results by item
"""

from __future__ import annotations

import re
from typing import Literal, NamedTuple

from map_reduce.messages.epoch import AUTOMATIC_MARK

SUMMED = "sums"
"""Placeholder for the combiner's digest in the name of a pre-summed map output.

Map tasks sum integer values without a combiner if the reduce function is a plain sum.
"""

_NAME = re.compile(
    r"(\d+)-(\d+|end)\.(\d+)(?:\.(sums|[0-9a-f]{8,}))?(\.s)?(?:\.at-([0-9a-f]*))?(\.u)?"
)
_RESULT_FILE = re.compile(
    rf"a([0-9a-f]+)\.(\d+)\.(\d+)\.([0-9a-f]{{16}})(\.v3|{re.escape(AUTOMATIC_MARK)})?"
)
_JOURNAL = re.compile(r"\d+-\d+-[0-9a-f]+")
_MEMBER = re.compile(r"[0-9a-f]{32,}")

NEW_RESULTS_MARK = "0c0c0c"
"""Starts ``ResultFileName.unique`` if all results record their files, as they do since 0.12.0."""

_MARK_OF_0_11 = "0b0b0b"

LAST_RUN_NOTE = "last-run"
MADE_BY_NOTE = "made-by"

USED_IDS_PREFIX = "used-"
"""Starts the name of an entry that lists the ids of automatic results that have served an item."""

REUSED_KEYS_PREFIX = "reused-"
"""Starts the name of an entry that lists those inside the outputs that a run reuses."""

FILE_NOTE_PREFIX = "files-"
"""Starts the name of an entry that lists some of the files on which a stage depends."""

EntryKind = Literal["answers", "automatic", "note", "other"]


class OutputName(NamedTuple):
    """The components of a cached map output's name.

    Attributes:
        first, last: the output covers the records first … last - 1 of its split. If ``last`` is
            None, it extends to the end of the split.
        combiner: a digest of the combiner that was applied, ``SUMMED``, or "" if no values were
            combined.
        has_skipped: whether bad records were skipped.
        place: the split's location digest, if the output depends on where the records come from.
        has_uses: whether the entry's summary lists files or results by item.
    """

    first: int
    last: int | None
    partitions: int
    combiner: str = ""
    has_skipped: bool = False
    place: str | None = None
    has_uses: bool = False

    def __str__(self) -> str:
        parts = (
            f"{self.first}-{'end' if self.last is None else self.last}.{self.partitions}",
            self.combiner,
            "s" if self.has_skipped else "",
            "" if self.place is None else f"at-{self.place}",
            "u" if self.has_uses else "",
        )
        return ".".join(filter(None, parts))

    @classmethod
    def parse(cls, text: str) -> OutputName | None:
        """Parse an entry name, or return None if the entry is not a map output."""
        if (match := _NAME.fullmatch(text)) is None:
            return None
        first, last, partitions, combiner, skipped, place, uses = match.groups()
        end = None if last == "end" else int(last)
        return cls(
            int(first), end, int(partitions), combiner or "", bool(skipped), place, bool(uses)
        )


def file_note_name(digest: bytes) -> str:
    return FILE_NOTE_PREFIX + digest.hex()


def journal_name(first: int, last: int, unique: str) -> str:
    """Return the name of a call journal that covers some of the records first … last - 1."""
    return f"{first}-{last}-{unique}"


def journal_records(name: str) -> tuple[int, int]:
    """Return the record numbers ``first`` and ``last`` from a :func:`journal_name`."""
    first, last, _ = name.split("-")
    return int(first), int(last)


class ResultFileName(NamedTuple):
    """The components of the name of a file with call results (``cache/call_results/``).

    Attributes:
        stored_at_us: when the file's oldest result was stored, or the :func:`call_results_age` of
            the journal that this result came from.
        index_bytes: the size of the index at the start of the file.
        unique: 16 hexadecimal digits, which can start with ``NEW_RESULTS_MARK``.
        is_of_0_3: whether some of the results were stored by 0.3.0 (``migrations/batches.py``).
        is_automatic: whether ``Cache(per_item=True)`` stored the results. The other results, those
            of steps with call limits, are called *paid*. Automatic files of other epochs do not
            count as files of call results.
    """

    stored_at_us: int
    rows: int
    index_bytes: int
    unique: str
    is_of_0_3: bool = False
    is_automatic: bool = False

    def __str__(self) -> str:
        mark = AUTOMATIC_MARK if self.is_automatic else ".v3" if self.is_of_0_3 else ""
        return f"a{self.stored_at_us:x}.{self.rows}.{self.index_bytes}.{self.unique}{mark}"

    @classmethod
    def parse(cls, text: str) -> ResultFileName | None:
        """Parse an entry name, or return None if the entry is not a file of call results."""
        if (match := _RESULT_FILE.fullmatch(text)) is None:
            return None
        stored_at, rows, index_bytes, unique, mark = match.groups()
        return cls(
            int(stored_at, 16),
            int(rows),
            int(index_bytes),
            unique,
            mark == ".v3",
            mark == AUTOMATIC_MARK,
        )


def holds_call_results(name: str) -> bool:
    """Return whether an entry is a file of call results, or a journal of an older release."""
    return bool(_RESULT_FILE.fullmatch(name) or _JOURNAL.fullmatch(name))


def holds_automatic_results(name: str) -> bool:
    """Return whether an entry is a file of results that ``Cache(per_item=True)`` has stored."""
    return name.endswith(AUTOMATIC_MARK) and bool(_RESULT_FILE.fullmatch(name))


def is_use_record(name: str) -> bool:
    """Return whether an entry only records which automatic results a run has used."""
    return name.startswith((USED_IDS_PREFIX, REUSED_KEYS_PREFIX))


def call_results_age(name: str) -> int:
    """Return a sort key that orders entries with call results from oldest to newest.

    Journals have no timestamp, so they sort before all result files, in the order of their records.
    """
    if parsed := ResultFileName.parse(name):
        return parsed.stored_at_us
    return journal_records(name)[0]


def get_release_mark(name: str) -> str:
    """Return the mark of an entry's oldest results, or "" up to 0.10.0. Later marks sort higher."""
    parsed = ResultFileName.parse(name)
    mark = parsed.unique[: len(NEW_RESULTS_MARK)] if parsed else ""
    return mark if mark in (_MARK_OF_0_11, NEW_RESULTS_MARK) else ""


def has_old_call_results(name: str) -> bool:
    """Return whether an entry contains call results that a release up to 0.10.0 stored."""
    return holds_call_results(name) and not get_release_mark(name)


def has_unrecorded_files(name: str) -> bool:
    """Return whether an entry contains call results that do not record their files."""
    return holds_call_results(name) and get_release_mark(name) != NEW_RESULTS_MARK


def entry_kind(name: str) -> EntryKind:
    """Classify a cache entry as paid results ("answers"), "automatic" ones, a "note" or "other".

    A note is metadata that points to stored results. The notes of a function family are named by a
    digest (``client/cache/renamed_functions.py``).
    """
    if holds_call_results(name):
        return "automatic" if holds_automatic_results(name) else "answers"
    return "note" if name in (LAST_RUN_NOTE, MADE_BY_NOTE) or _MEMBER.fullmatch(name) else "other"
