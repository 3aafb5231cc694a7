"""Descriptions of splits, the inputs of map tasks.

They are stored in job specifications, so their names and the order of their fields are a format.
"""

from collections.abc import Iterator, Sequence
from itertools import takewhile
from typing import TypeGuard, TypeVar, cast

import msgspec

from map_reduce.messages.base import Count

_Split = TypeVar("_Split", bound="Split")


class BlockRef(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """A block's name, its length and the digest of its bytes (``messages/identifiers.py``).

    If the bytes are compressed, ``plain_bytes`` is the length of the original ones; otherwise 0.
    """

    name: str
    size_bytes: Count
    digest: bytes
    plain_bytes: Count = 0

    @property
    def content_bytes(self) -> int:
        """The length that a reader gets. Plans use it, so that compression does not change them."""
        return self.plain_bytes or self.size_bytes

    @property
    def stored(self) -> "BlockRef":
        """The block as stores and transfers know it: they do not look into its bytes."""
        return BlockRef(self.name, self.size_bytes, self.digest)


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
    inline or in a block of another job.

    With a ``first_index``, they are the items of a pipeline, numbered from there: each pair, or
    each value if there are no keys or if the keys are the items' origins (``has_origins``).

    If it has ``pieces``, its data is these bytes and blocks, which a node joins in one file.
    """

    inline: bytes
    ref: BlockRef | None
    count: int
    first_index: int | None = None
    has_origins: bool = False
    pieces: tuple[bytes | BlockRef, ...] = ()


class ColumnType(msgspec.Struct, frozen=True, array_like=True):
    """The type of a column of CSV (``readers/csv/cell_types.py``)."""

    name: str
    type: str  # the name of a class, such as "Decimal"; or "function"
    form: str = ""  # of numbers: their decimal mark; of inferred timestamps: whether with a zone
    function: int = 0  # the number of the user's function among the job's converters


class CellRules(msgspec.Struct, frozen=True, array_like=True):
    """The arguments ``types``, ``missing``, ``columns`` and ``empty_rows`` of ``Csv``."""

    types: tuple[ColumnType, ...] = ()
    missing: tuple[str, ...] = ()
    columns: tuple[str, ...] = ()  # () means all
    is_inferred: bool = False
    is_settled: bool = False  # whether a sample has given the decimal marks and inferred types
    named: tuple[str, ...] = ()  # if ``is_inferred``: the columns whose types the user has named
    unseen: tuple[str, ...] = ()  # the inferred columns that had no value in the sample
    empty_rows: str = ""  # "skip" or "keep"; "" keeps them, with a warning

    def infers(self, name: str) -> bool:
        """Whether the type of this column is inferred, and not named by the user."""
        return self.is_inferred and name not in self.named


class Rows(msgspec.Struct, frozen=True, array_like=True):
    """The records of a text: its lines, or the values in them."""

    kind: str = ""  # a name in ``readers/text/lines.py``
    separator: str = ""  # of CSV, such as ";" or ", "; "" until it is read from the first row
    columns: tuple[str, ...] = ()  # of CSV: () until the first row has named them; of tables: some
    named: bool = True  # rows are dicts; otherwise lists
    skip: int = 0  # lines above the first row
    begin: str = ""  # a pattern for the first lines of records
    escape: str = ""  # of CSV: the character before quotes within quoted fields
    quoted: bool = True  # whether quotes of CSV enclose fields
    texts: tuple[str, ...] = ()  # of tables: columns in names of folders that are not all numbers
    header: tuple[str, ...] = ()  # of CSV: the names as they are written, if ``columns`` differ
    guesses_title: bool = False  # of CSV: lines above the names are still to be looked for
    title_lines: int = 0  # of CSV: how many were found
    guesses_encoding: bool = False  # of CSV: UTF-8 can still become cp1252; cp1252 is a guess
    has_given_names: bool = False  # of CSV: ``columns`` are the user's
    any_spelling: bool = False  # of CSV: ``row[name]`` also finds other spellings of a name
    decimal: str = ""  # of CSV: the decimal mark that the user has named
    part: str = ""  # the key of a JSON array; the name of a sheet, or "/" and its position
    members: str = ""  # a pattern for the files to read in archives
    cells: CellRules | None = None  # of CSV; None if its rows have all cells, as text
    unread: tuple[str, ...] = ()  # of tables and CSV: columns that no step of a pipeline can see
    partitions: tuple[tuple[str, str], ...] | None = None  # columns in names of folders, with types
    decodes_unread: bool = False  # of tables: damage in these columns is noticed too

    @property
    def has_types(self) -> bool:
        """Whether it is CSV with ``types=``."""
        return self.cells is not None and bool(self.cells.types or self.cells.is_inferred)


class TextFormat(msgspec.Struct, frozen=True, array_like=True):
    """The rules that turn a file's bytes into records, for all code in ``map_reduce/readers``.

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
    fingerprint: int = 0  # of a local file (``readers/storage/local.py``); 0 if unknown

    @property
    def is_of_packed(self) -> bool:
        """Whether it is a part of a compressed file."""
        return self.text_start > 0 or self.text_end > 0


class LineCount(msgspec.Struct, frozen=True, array_like=True):
    """The line ends in a part of a file. ``ends_open``: whether the part ends inside a quoted
    field if it begins outside of one, and if it begins inside one."""

    lines: Count
    ends_open: tuple[bool, bool] = (False, True)


class SmallFile(msgspec.Struct, frozen=True, array_like=True):
    """A file of FileTexts. The fields from ``size`` on are like FileText's."""

    name: str  # its path after the prefix
    size: int
    mtime_ns: int
    compression: str = ""  # as TextFormat's
    ending: int = 0
    fingerprint: int = 0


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
        common_letters = takewhile(
            lambda letters: letters[0] == letters[1], zip(first, last, strict=False)
        )
        prefix = first[: len(list(common_letters))]
        files = (
            SmallFile(
                text.path[len(prefix) :],
                text.file_size,
                text.file_mtime_ns,
                ending=text.ending,
                fingerprint=text.fingerprint,
            )
            for text in texts
        )
        return cls(prefix, "", "", tuple(files), _split_for_file(texts[0], "", SmallFile("", 0, 0)))

    def texts(self) -> Iterator[FileText]:
        """Each file as its own split."""
        common = self.common
        if common is None:
            common = FileText("", 0, 0, 0, 0, 0, TextFormat(self.encoding, self.errors))
        for file in self.files:
            yield _split_for_file(common, self.prefix + file.name, file)


def _split_for_file(text: FileText, path: str, file: SmallFile) -> FileText:
    """The split of another whole file of the same kind."""
    return msgspec.structs.replace(
        text,
        path=path,
        end=file.size,
        file_size=file.size,
        file_mtime_ns=file.mtime_ns,
        ending=file.ending,
        fingerprint=file.fingerprint,
    )


class BlockText(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Like FileText, with the (decompressed) bytes in a block. ``path`` is only for messages."""

    ref: BlockRef
    path: str
    start: int  # the position of the block's first byte in the decompressed file
    first_line: int
    format: TextFormat
    lasting: bool = False  # as in BlockItems


def without_columns(split: _Split, unread: tuple[str, ...], decodes: bool = False) -> _Split:
    """Return a split with the same records, whose rows can lack these columns.

    Args:
        decodes: whether damage in them still has to be noticed.
    """
    replace = msgspec.structs.replace
    if isinstance(split, FileTexts) and split.common is not None:
        return cast(_Split, replace(split, common=without_columns(split.common, unread, decodes)))
    if not isinstance(split, FileText | BlockText):
        return split
    rows = replace(split.format.rows, unread=unread, decodes_unread=decodes)
    return cast(_Split, replace(split, format=replace(split.format, rows=rows)))


class UnreadFile(msgspec.Struct, frozen=True, array_like=True):
    """A file that could not be read when its job was submitted."""

    path: str  # for messages
    error: str
    size_bytes: int = 0  # if a store has told it


class UnreadFiles(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Unreadable files of a job that can skip bad records: each counts as one record."""

    files: tuple[UnreadFile, ...]


SingleSplit = InlineItems | BlockItems | FileText | FileTexts | BlockText | PartItems | UnreadFiles


class SplitGroup(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Neighbouring splits whose output is in the cache, and which share a task. Only masters make
    it (``scheduling/jobs/split_groups.py``). A node joins their blocks in one file."""

    splits: tuple[SingleSplit, ...]


Split = SingleSplit | SplitGroup


def get_split_block(split: Split) -> BlockRef | None:
    """The block that contains a split; None if the split is inline or in files."""
    return split.ref if isinstance(split, BlockItems | BlockText | PartItems) else None


def get_split_pieces(split: Split) -> tuple[bytes | BlockRef, ...]:
    """The pieces that a node must join for a split; () if it is in one place."""
    if isinstance(split, SplitGroup):
        return tuple(filter(None, map(get_split_block, split.splits)))
    return split.pieces if isinstance(split, PartItems) else ()


def name_largest_block(split: Split) -> str:
    """The name of the largest block that a node needs for a split; "" if it needs none."""
    pieces = get_split_block(split), *get_split_pieces(split)
    blocks = [piece for piece in pieces if isinstance(piece, BlockRef)]
    return max(blocks, key=lambda block: block.size_bytes).name if blocks else ""


def count_split_records(split: Split) -> int | None:
    """The number of records in a split; None if unknown, for example for text."""
    return split.count if isinstance(split, InlineItems | BlockItems | PartItems) else None


def is_keyed(split: Split) -> bool:
    """Whether the split's records have keys of their own, as those of a mapping or a job do."""
    if isinstance(split, SplitGroup):
        return any(map(is_keyed, split.splits))
    if isinstance(split, PartItems):
        return split.first_index is None
    return isinstance(split, InlineItems | BlockItems) and split.keyed


def get_split_path(split: Split) -> str:
    """The file that a node must open for the split, or the first of several; "" if none."""
    if isinstance(split, SplitGroup):
        return next(filter(None, map(get_split_path, split.splits)), "")
    if isinstance(split, FileTexts):
        return split.prefix + split.files[0].name if split.files else split.prefix
    return split.path if isinstance(split, FileText) else ""


def get_split_bytes(split: Split) -> int:
    """The size of a split's data."""
    if isinstance(split, SplitGroup):
        return sum(map(get_split_bytes, split.splits))
    if isinstance(split, FileText):
        return split.end - split.start
    if isinstance(split, FileTexts):
        return sum(file.size for file in split.files)
    if isinstance(split, UnreadFiles):
        return 0
    if pieces := get_split_pieces(split):
        return sum(
            len(piece) if isinstance(piece, bytes) else piece.content_bytes for piece in pieces
        )
    if (block := get_split_block(split)) is not None:
        return block.content_bytes
    return len(split.data if isinstance(split, InlineItems) else split.inline)  # type: ignore[union-attr]


def is_remote_file(split: Split) -> TypeGuard[FileText]:
    """Whether a split is one file at an address, or a part of it."""
    return isinstance(split, FileText) and "://" in split.path
