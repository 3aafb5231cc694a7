"""Describes the local files that hold the input of an attempt."""

import io
from pathlib import Path
from typing import BinaryIO, NamedTuple

SMALL_BYTES_MAX = 64 << 10
"""Maximum size of a map output that counts as small."""


class LocalSource(NamedTuple):
    """The byte range of a local file that holds one map task's output for a reduce task."""

    path: Path
    offset: int
    length_bytes: int


class LocalEntry(NamedTuple):
    """A fetched cache entry: a local file or, if ``path`` is None, the data itself."""

    path: Path | None
    data: bytes = b""

    def open(self) -> BinaryIO:
        return io.BytesIO(self.data) if self.path is None else open(self.path, "rb")


class LocalGap(NamedTuple):
    """A block that was omitted from a file at this offset, because remote workers have it."""

    path: Path
    offset: int
    name: str


class LocalInput(NamedTuple):
    """The local files that hold an attempt's fetched input.

    Attributes:
        functions: the pickled functions, or None if they are inline in the order.
        split: the file of a split that is stored in blocks, or None for other kinds of split.
        sources: a reduce task's sources, in the same order as in its work.
        digests: whether the digest of the attempt's results will be verified.
        side_inputs: the side inputs, in the same order as in ``StartAttempt``.
        entries: one element per cache entry in the work. It is None if the entry could not be
            fetched or belongs to another attempt.
        journals: the outcomes of the calls that earlier attempts made for this split.
        has_answers: whether the cache has results of the function, which the attempt can request
            from its node.
        gaps: the blocks that were omitted from the split and the side inputs, in order.
        compresses: whether the attempt compresses its output.
        arrays: on an engine, the files with the array data that was split off from ``functions``.
        run_journal: if set, the attempt only replays these finished parts of its run.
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
    arrays: tuple[Path, ...] = ()
    run_journal: bytes = b""


OPEN_JOURNAL_FILE = "open-journal"
"""File name of the journal of call outcomes, or of a run's parts, that the node still lacks."""

BAD_RECORDS_FILE = "bad-records"
"""Name under which an attempt passes its skipped records to its node, like a cache entry."""

SPOOL_FILE = "spool"
"""Name under which an attempt passes the records of a ``Source`` that it has not mapped."""

PARTIAL_OUTPUT_FILE, PARTIAL_RESULTS_FILE = "piece", "results"
"""Name prefixes for a partial output's description, and for its results if they are large.

The name of each file of a partial output continues with the number of its first record
(``execution/calls/partial_outputs.py``).
"""
