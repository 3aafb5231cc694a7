"""What worker processes are told about their work, and what they answer."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import takewhile
from typing import Annotated, Literal

import msgspec

from map_reduce.messages.base import Count, MebiBytes, Priority, Seconds
from map_reduce.messages.identifiers import Address


class BlockRef(msgspec.Struct, frozen=True, array_like=True):
    """A block's name, its length and the digest of its bytes (``messages/identifiers.py``)."""

    name: str
    size_bytes: Count
    digest: bytes


# ----------------------------------------------------------------------
# Splits: the input of map tasks.


class InlineItems(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """A few items inside the job's specification.

    ``data`` is a pickled list of items (``keyed`` false: keys are first_index, first_index + 1, …)
    or of (key, value). ``picked``: they are from all parts of the input, as (key, value, file,
    number), with their origin (``counters.py``).
    """

    data: bytes
    count: int
    first_index: int
    keyed: bool
    picked: bool = False

    def in_block(self, ref: BlockRef, *, lasting: bool = False) -> "BlockItems":
        """The same items with ``data`` in that block."""
        rest = {name: getattr(self, name) for name in self.__struct_fields__ if name != "data"}
        return BlockItems(ref=ref, lasting=lasting, **rest)


class BlockItems(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Like InlineItems, but the pickled list is in a block of the ring.

    ``lasting``: the block outlives the job, and other jobs read it, too.
    """

    ref: BlockRef
    count: int
    first_index: int
    keyed: bool
    lasting: bool = False
    picked: bool = False


class PartItems(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """(key, result) pairs that other jobs have made: pickled ([keys], [values]), one after another,
    inline or in a block of another job."""

    inline: bytes
    ref: BlockRef | None
    count: int


class Rows(msgspec.Struct, frozen=True, array_like=True):
    """The records of a text: its lines, or the values in them."""

    kind: str = ""  # a name in ``readers/lines.py``
    separator: str = ""  # of CSV, such as ";" or ", "; "" until it is read from the first row
    columns: tuple[str, ...] = ()  # of CSV: () until the first row has named them; of tables: some
    named: bool = True  # rows are dicts; otherwise lists
    skip: int = 0  # lines above the first row
    begin: str = ""  # a pattern for the first lines of records
    escape: str = ""  # of CSV: the character before quotes within quoted fields
    quoted: bool = True  # whether quotes of CSV enclose fields
    texts: tuple[str, ...] = ()  # of tables: columns in names of folders that are not all numbers
    header: tuple[str, ...] = ()  # of CSV: the names as they are written, if ``columns`` differ


class TextFormat(msgspec.Struct, frozen=True, array_like=True):
    """The rules that turn a file's bytes into records, for all code in ``map_reduce/inputs``.

    For a whole file, they are the user's choices, and the file's first bytes determine the rest.
    For a part, they are complete.
    """

    encoding: str = "utf-8"
    errors: str = "strict"
    compression: str = ""  # for older jobs; the file's first bytes show it
    line_end: str = "\n"  # or "\r"
    rows: Rows = Rows()


class Storage(msgspec.Struct, frozen=True, array_like=True):
    """Access to a file at an address. It can contain credentials, so it is not shown."""

    address: str = ""  # if the split's path leaves out its secret parts
    options: str = ""  # for its file system, as JSON

    def __repr__(self) -> str:
        return "Storage(…)"


class FileText(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Lines of a file that the node opens itself: its bytes start … end, cut at line ends.

    The fields from ``file_size`` on describe the file at submission, to detect changes; the file
    may have grown.

    A compressed file can be one split, with start 0 and end = file_size. Or it has several, which
    are parts of its decompressed text. Each has the lines that begin from ``text_start`` on and
    before ``text_end``, and its start and end give its share of the file.
    """

    path: str  # absolute, or an address
    start: int
    end: int
    first_line: int  # the number, from 0, of the line at start
    file_size: int
    file_mtime_ns: int
    format: TextFormat
    ending: int = 0  # a checksum of the inode and the last bytes, or the ETag; 0 if unknown
    storage: Storage = Storage()
    text_start: int = 0
    text_end: int = 0  # 0: the end of the text
    is_numbered: bool = True  # False: the lines before it are not counted, and first_line is 0

    @property
    def is_of_packed(self) -> bool:
        """Whether it is a part of a compressed file."""
        return self.text_start > 0 or self.text_end > 0


class SmallFile(msgspec.Struct, frozen=True, array_like=True):
    """A file of FileTexts. The fields from ``size`` on are like FileText's."""

    name: str  # its path after the prefix
    size: int
    mtime_ns: int
    compression: str = ""  # as TextFormat's
    ending: int = 0


class FileTexts(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Lines of several files that the node opens itself: all of each, one file after another.

    Their common parts are stored once, so that a job can have a great many of them.
    """

    prefix: str  # the beginning of all paths
    encoding: str  # this and ``errors`` are for jobs of version 0.1, which have no ``common``
    errors: str
    files: tuple[SmallFile, ...]
    common: FileText | None = None  # the fields that are equal in all of them

    @classmethod
    def of(cls, texts: Sequence[FileText]) -> "FileTexts":
        """A split of whole files, which all have one format and storage."""
        first, last = min(text.path for text in texts), max(text.path for text in texts)
        alike = takewhile(lambda letters: letters[0] == letters[1], zip(first, last, strict=False))
        prefix = first[: len(list(alike))]
        files = (
            SmallFile(
                text.path[len(prefix) :],
                text.file_size,
                text.file_mtime_ns,
                ending=text.ending,
            )
            for text in texts
        )
        return cls(prefix, "", "", tuple(files), _of_file(texts[0], "", SmallFile("", 0, 0)))

    def texts(self) -> Iterator[FileText]:
        """Each file as its own split."""
        common = self.common
        if common is None:
            common = FileText("", 0, 0, 0, 0, 0, TextFormat(self.encoding, self.errors))
        for file in self.files:
            yield _of_file(common, self.prefix + file.name, file)


def _of_file(text: FileText, path: str, file: SmallFile) -> FileText:
    """The split of another whole file of the same kind."""
    return msgspec.structs.replace(
        text,
        path=path,
        end=file.size,
        file_size=file.size,
        file_mtime_ns=file.mtime_ns,
        ending=file.ending,
    )


class BlockText(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Like FileText, with the (decompressed) bytes in a block. ``path`` is only for messages."""

    ref: BlockRef
    path: str
    start: int  # the position of the block's first byte in the decompressed file
    first_line: int
    format: TextFormat
    lasting: bool = False  # as in BlockItems


class UnreadFile(msgspec.Struct, frozen=True, array_like=True):
    """A file that could not be read when its job was submitted."""

    path: str  # for messages
    error: str


class UnreadFiles(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Unreadable files of a job that can leave out bad records: each counts as one record."""

    files: tuple[UnreadFile, ...]


Split = InlineItems | BlockItems | FileText | FileTexts | BlockText | PartItems | UnreadFiles


def block_of(split: Split) -> BlockRef | None:
    """The block that contains a split; None if the split is inline or in files."""
    return split.ref if isinstance(split, BlockItems | BlockText | PartItems) else None


def records_of(split: Split) -> int | None:
    """The number of records in a split; None if unknown, for example for text."""
    return split.count if isinstance(split, InlineItems | BlockItems | PartItems) else None


def path_of(split: Split) -> str:
    """The file that a node must open for the split, or the first of several; "" if none."""
    if isinstance(split, FileTexts):
        return split.prefix + split.files[0].name if split.files else split.prefix
    return split.path if isinstance(split, FileText) else ""


def size_bytes_of(split: Split) -> int:
    """The size of a split's data."""
    if isinstance(split, FileText):
        return split.end - split.start
    if isinstance(split, FileTexts):
        return sum(file.size for file in split.files)
    if isinstance(split, UnreadFiles):
        return 0
    if (block := block_of(split)) is not None:
        return block.size_bytes
    return len(split.data if isinstance(split, InlineItems) else split.inline)  # type: ignore[union-attr]


# ----------------------------------------------------------------------
# What an attempt reports about its user code: counters, and the records that it left out.


COUNTERS_MAX = 100
"""Most counters of a job."""

COUNT_MAX = 1 << 62
"""Largest absolute value of a counter; it fits into a message with a margin."""

STACKS_MAX = 200
"""Most stacks of a profile: those that took the most time."""

BAD_RECORDS_KEPT_MAX = 100
"""Records left out that an attempt or a job keeps for inspection; all are counted."""

DOUBTFUL_MAX = 200_000
"""Most doubtful records of a task: their identifiers must fit into a message."""


class BadRecord(msgspec.Struct, frozen=True, array_like=True):
    """A record, or a key of a reduce, that was left out. Long texts are cut.

    ``where`` names it ("line 17 of /data/a.txt", "key 'x'"), ``record`` is its repr or "" if
    unknown, and ``error`` is the error. ``call``: the pickled call that failed, or b"" if that is
    long; only the user's own programs open it.
    """

    where: str
    record: str
    error: str
    call: bytes = b""


class Suspect(msgspec.Struct, frozen=True, array_like=True):
    """The record ("map") or key ("reduce") of a task at which an attempt failed.

    ``position`` is the same in every attempt at the task: the number of the line or item, or the
    key's hash. ``cause`` is a word for the error; "" if the error can pass, such as a lost
    connection. ``sure``: a second failure is not needed as proof.
    """

    phase: str
    position: int
    bad: BadRecord
    cause: str = ""
    sure: bool = False


def furthest(*suspects: Suspect) -> Suspect:
    """The latest of the records at which attempts on different nodes have crashed. The earlier ones
    are not bad, since a node got past them. Keys have no order, so the first one counts."""
    keys = [suspect for suspect in suspects if suspect.phase != "map"]
    return keys[0] if keys else max(suspects, key=lambda suspect: suspect.position)


class Skipping(msgspec.Struct, frozen=True, array_like=True):
    """For an attempt of a job in which bad records can be left out.

    ``left``: how many the attempt can leave out; negative: any number. ``known``: those that ended
    earlier attempts; they are left out without a try. ``confirmed``: doubtful records that are left
    out if they fail again (``jobs/scheduling/evidence.py``). ``has_other_nodes``: whether other nodes could
    run the task.
    """

    left: int = -1
    known: tuple[Suspect, ...] = ()
    confirmed: tuple[int, ...] = ()
    has_other_nodes: bool = False


class Tally(msgspec.Struct, frozen=True, array_like=True):
    """The user-code results of an attempt, or of all attempts of a job whose outputs count.

    ``counters`` are (name, count), sorted. ``skipped`` are the first records and keys that were
    left out. ``stacks``, if the job asks for a profile, are the seconds that workers spent in
    functions, as "caller (file:line);callee (file:line)".
    """

    counters: tuple[tuple[str, int], ...] = ()
    records_skipped: int = 0
    keys_skipped: int = 0
    skipped: tuple[BadRecord, ...] = ()
    stacks: tuple[tuple[str, float], ...] = ()


# ----------------------------------------------------------------------
# Functions, results and printed lines.


class Functions(msgspec.Struct, frozen=True, array_like=True):
    """The cloudpickled (map, reduce, combine or None, …): inline if small, else a block."""

    inline: bytes
    ref: BlockRef | None
    digest: bytes  # of the pickle: the key under which a worker caches the loaded functions
    imports: bytes = b""
    """A digest of the installed packages that the script has imported, and of what their import
    depends on. A node imports them only once for jobs with the same digest. For a node in the
    script's process, the names of packages whose import takes seconds."""


class Failure(msgspec.Struct, frozen=True, array_like=True):
    """Why a task or a job failed, as data.

    ``kind`` is the name of a class of ``map_reduce.errors``; ``message`` is a complete text for
    people. ``exception`` is the user's pickled exception or empty; only a client opens it.
    ``output``: the last output of the attempt. ``call``: the pickled call that failed, or b"".
    """

    kind: str
    message: str
    exception: bytes = b""
    output: str = ""
    call: bytes = b""


class OutputPart(msgspec.Struct, frozen=True, array_like=True):
    """A piece of the result, in order, inline or a block: a pickled ([keys], [values]) or, if a
    ``form`` is named, the text of a file."""

    records: int
    inline: bytes
    ref: BlockRef | None
    form: Literal["", "jsonl", "text", "csv", "lines", "csv-raw", "parquet"] = ""
    packing: Literal["", "gz", "zst"] = ""  # compression of that text


class WrittenLine(msgspec.Struct, frozen=True, array_like=True):
    """A line that user code has written.

    ``phase`` is that of the attempt: "whole" if it maps and reduces, "load" while the functions are
    loaded. ``place``: how many lines the attempt had written since it last began. With it, lines
    that an earlier attempt has already written can be left out.
    """

    phase: str
    task: int
    first: int
    number: int
    place: int
    at_s: float  # since 1970, when the node read it
    text: str
    is_output: bool  # on standard output
    raw: bytes = b""  # the exact bytes, if they are not ``text`` and a line feed; not in logs


# ----------------------------------------------------------------------
# Attempts.


HEAVY_S = 0.001
"""A record that takes less than this on average is not heavy."""

SAMPLE_SPLITS_MAX = 64
SAMPLE_RANGES_MAX = 4096
"""Limits of a sample, which a node reads and maps for a client."""

BOUNDS_BYTES_MAX = 32 << 10
"""Limit for the pickled keys that cut ranges. Every map task's order contains them, so there are
fewer if keys are large."""


class Source(msgspec.Struct, frozen=True, array_like=True):
    """The place of one map task's output for a reduce task's partitions."""

    node: Address
    name: str
    offset: int
    length_bytes: int


class CheckWork(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Unpickle the functions and nothing more."""


class SampleWork(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Map records of some splits, and return keys that cut their pairs into at most ``ranges``
    ranges of about equal size. The job's result does not depend on them."""

    splits: Annotated[tuple[Split, ...], msgspec.Meta(max_length=SAMPLE_SPLITS_MAX)]
    ranges: Annotated[int, msgspec.Meta(ge=1, le=SAMPLE_RANGES_MAX)]


class MapWork(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Map a split into ``partitions`` partitions.

    They are cut by the keys' hashes or, in a job that sorts, by ``bounds`` (only workers read it).

    Only the records ``first`` … ``last`` - 1 of the split are mapped, counted from 0; without
    ``last``, all that follow. ``patience_s``: see WholeWork. ``again``: they were mapped before,
    and that output was lost or of no use.
    """

    split: Split
    partitions: int
    bounds: bytes = b""
    first: Count = 0
    last: Count | None = None
    patience_s: float = HEAVY_S
    again: bool = False


class ReduceWork(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Reduce partitions first … last - 1 of all map outputs, given in the order of splits.

    There can be as many sources as map tasks, so their common parts are stored once. For each
    source, ``rows`` has the index of its node in ``nodes``, its name without the ``prefix``, its
    offset and its length. This takes about 20 bytes; a Source takes 100.
    """

    first_partition: int
    last_partition: int
    partitions: int
    prefix: str
    nodes: tuple[Address, ...]
    rows: tuple[tuple[int, str, int, int], ...]

    def __post_init__(self) -> None:
        if not {row[0] for row in self.rows} <= set(range(len(self.nodes))):
            raise ValueError("the node of a map output is missing in the list of nodes")

    @classmethod
    def of(cls, first: int, last: int, partitions: int, sources: Iterable[Source]) -> "ReduceWork":
        """The work for partitions first … last - 1, read from these sources."""
        places: dict[Address, int] = {}
        known: dict[int, tuple[Address, int]] = {}  # by identity: hashing an address is slower
        rows = []
        for source in sources:
            node = source.node
            if (found := known.get(id(node))) is None:
                found = known[id(node)] = node, places.setdefault(node, len(places))
            rows.append((found[1], source.name, source.offset, source.length_bytes))
        prefix = rows[0][1][: rows[0][1].rfind("/") + 1] if rows else ""
        if not all(name.startswith(prefix) for _, name, _, _ in rows):
            prefix = ""
        cut = len(prefix)
        short = tuple((place, name[cut:], offset, size) for place, name, offset, size in rows)
        return cls(first, last, partitions, prefix, tuple(places), short)

    @property
    def sources(self) -> tuple[Source, ...]:
        """In the order of splits; created again for each call."""
        return tuple(
            Source(self.nodes[place], self.prefix + name, offset, length)
            for place, name, offset, length in self.rows
        )


class WholeWork(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Map a split and reduce it at once: the only task of a small job.

    If records take longer than ``patience_s`` on average, the attempt gives back those that it has
    not begun (``jobs/scheduling/scheduler.py``). It then makes a map output with so many ``partitions``.
    """

    split: Split
    patience_s: float = HEAVY_S
    partitions: int = 1


Work = CheckWork | SampleWork | MapWork | ReduceWork | WholeWork


class AttemptId(msgspec.Struct, frozen=True, array_like=True, order=True, cache_hash=True):
    """One try at one task of a job. ``phase`` is "check", "map", "reduce" or "whole".

    ``epoch`` is that of the master that started it: a later master counts from 0 again, and need
    not know all earlier attempts. A map task is identified by its split, ``task``, and by the
    ``first`` record of the split that it maps.
    """

    job_id: str
    phase: str
    task: int
    number: int  # from 0
    epoch: int = 1
    first: int = 0

    def __str__(self) -> str:
        part = f" from record {self.first} on" if self.first else ""
        return f"{self.phase} task {self.task}{part}, attempt {self.number + 1}"


class StartAttempt(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Run this attempt. -> Done (accepted now or earlier), Queued, Busy (no room), No

    ``careful``: note each record before it is mapped, so that a record that kills the process can
    be named. ``epoch`` is the master's; a node refuses lower ones than it has seen. ``skipping``:
    set if bad records can be left out. ``memory_mb_max`` 0: only the node's limit. ``priority``:
    the job's share of the node's slots, relative to other jobs. ``profile``: measure which of the
    user's functions take the time.
    """

    attempt: AttemptId
    epoch: int
    master: Address
    functions: Functions
    work: Work
    timeout_s: Seconds
    careful: bool
    skipping: Skipping | None = None
    memory_mb_max: MebiBytes = 0
    priority: Priority = 1.0
    profile: bool = False


class Counts(msgspec.Struct, frozen=True, array_like=True):
    """The work that an attempt did."""

    records_in: Count = 0
    bytes_in: Count = 0
    records_out: Count = 0
    bytes_out: Count = 0
    user_s: float = 0.0  # processor time of the worker process, all of it
    wall_s: float = 0.0
    watched_s: float = 0.0  # how long the process was sampled for what it does,
    in_user_code_s: float = 0.0  # and how much of that was in the user's functions
    spilled_bytes: Count = 0


class Rest(msgspec.Struct, frozen=True, array_like=True):
    """The records of the split from ``first`` on, which a map attempt gives back for other workers.

    Records before ``known`` are known to exist, and more can follow. ``kept_bytes`` is the part of
    the input that the attempt keeps. So far, a record took ``record_s`` on average; reading the
    split up to ``first`` took ``read_s``, and will take it again.

    If ``first`` is 0, the attempt reduces, and keeps all its keys: they are slow, so it would be
    worthwhile to start over with several tasks.
    """

    first: Count
    known: Count
    kept_bytes: Count
    record_s: Seconds
    read_s: Seconds


class MapOutput(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The node that made the output serves it as ``name``. Its partitions follow one another, with
    the lengths ``sizes``. ``rest``: the records that were given back and are not in it."""

    name: str
    sizes: tuple[Count, ...]
    counts: Counts
    tally: Tally = Tally()
    rest: Rest | None = None


class ReduceOutput(msgspec.Struct, frozen=True, tag=True, array_like=True):
    part: OutputPart
    counts: Counts
    tally: Tally = Tally()


class Checked(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """This node can unpickle the functions."""


class Sampled(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The pickled list of ``bounds`` keys, in order. ``cut_short``: the time ran out while a record
    was mapped, so user code may have left unfinished work in that process."""

    pickled: Annotated[bytes, msgspec.Meta(max_length=BOUNDS_BYTES_MAX)]
    bounds: int
    cut_short: bool = False


class Failed(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """``lost_sources``: the map outputs that could not be fetched or used, if that was the reason.
    ``retry``: whether another attempt can succeed. ``suspect``: the record or key that failed.
    ``is_local``: the cause can be the node. ``doubtful``: all records whose errors other attempts
    must confirm (``jobs/scheduling/evidence.py``). ``rest``: the records that were given back, and so not
    checked for such errors."""

    failure: Failure
    retry: bool
    lost_sources: tuple[Source, ...] = ()
    suspect: Suspect | None = None
    is_local: bool = False
    doubtful: tuple[int, ...] = ()
    rest: Rest | None = None


Outcome = MapOutput | ReduceOutput | Checked | Sampled | Failed


class Running(msgspec.Struct, frozen=True, array_like=True):
    attempt: AttemptId
    records: int
    bytes_in: int
    memory_bytes: Count = 0  # of its worker process; 0 if unknown
