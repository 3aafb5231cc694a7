"""Describes the local files that hold the input of an attempt."""

import io
from pathlib import Path
from typing import BinaryIO, NamedTuple

SMALL_BYTES_MAX = 64 << 10
"""The limit for a small map output."""


class LocalSource(NamedTuple):
    """A map task's output for this reduce task: bytes of a local file."""

    path: Path
    offset: int
    length_bytes: int


class LocalEntry(NamedTuple):
    """An entry of the cache: a local file or, without a path, the bytes themselves."""

    path: Path | None
    data: bytes = b""

    def open(self) -> BinaryIO:
        return io.BytesIO(self.data) if self.path is None else open(self.path, "rb")


class LocalGap(NamedTuple):
    """A block that belongs into a file at this offset, and that the remote workers have."""

    path: Path
    offset: int
    name: str


class LocalInput(NamedTuple):
    """The local files with an attempt's fetched input.

    ``functions`` is None if they are inline in the message. ``split`` is the file of a block split,
    and None for other kinds. ``sources`` are in the order of the work's sources. ``digests``:
    whether anybody will check the digest of the attempt's results. ``side_inputs`` are in the order
    of those in the attempt's order. ``entries``: one for each entry of the cache that the order
    lists; None if it could not be fetched, or belongs to another attempt. ``journals``: the
    outcomes of calls that earlier attempts have made for its split. ``has_answers``: whether the
    cache has answers of its function, which it can ask its node for.
    ``gaps``: the blocks that are left out of the split and the side inputs, in order.
    ``compresses``: whether the attempt compresses its output.
    """

    functions: Path | None = None
    split: Path | None = None
    sources: tuple[LocalSource, ...] = ()
    digests: bool = True
    side_inputs: tuple[Path, ...] = ()
    entries: tuple[LocalEntry | None, ...] = ()
    journals: tuple[Path, ...] = ()
    has_answers: bool = False
    gaps: tuple[LocalGap, ...] = ()
    compresses: bool = False


OPEN_JOURNAL_FILE = "open-journal"
"""The name of the entry with the outcomes of calls that an attempt has not handed over yet."""

BAD_RECORDS_FILE = "bad-records"
"""The name under which an attempt hands its node the records that it has skipped. It does so as
with an entry for the cache."""

PIECE_FILE, PIECE_RESULTS_FILE = "piece", "results"
"""The same for the description of a piece (``execution/calls/partial_outputs.py``), and for its
results if they are large. The names of all files of a piece go on with its first record."""
