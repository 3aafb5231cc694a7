"""Defines the kinds of splits, which are the inputs of map tasks.

Splits are stored in job specifications, so their class names and field order must not change.
"""

from collections.abc import Iterator, Sequence
from itertools import takewhile
from typing import TypeGuard, TypeVar, cast

import msgspec

from map_reduce.messages.base import Count

_Split = TypeVar("_Split", bound="Split")


class BlockRef(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """A reference to a block: its name, size and digest (``messages/identifiers.py``).

    ``plain_bytes`` is the uncompressed size if the block is compressed, and otherwise 0.
    """

    name: str
    size_bytes: Count
    digest: bytes
    plain_bytes: Count = 0

    @property
    def content_bytes(self) -> int:
        """The uncompressed size. Planning uses it, so that compression does not affect plans."""
        return self.plain_bytes or self.size_bytes

    @property
    def stored(self) -> "BlockRef":
        """This reference without ``plain_bytes``, which stores and transfers do not use."""
        return BlockRef(self.name, self.size_bytes, self.digest)


class InlineItems(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """A split of a few items that are embedded in the job's specification.

    Attributes:
        data: a pickled list of items, or of (key, value) pairs if ``keyed`` is true.
        first_index: if the items have no keys, they get the keys first_index, first_index + 1, …
        picked: whether the items were picked from all over the input. Each is then (key, value,
            file, number), which includes its origin (``counters.py``).
        has_origins: false if the items are a pipeline's results, whose indexes are no origins.
    """

    data: bytes
    count: int
    first_index: int
    keyed: bool
    picked: bool = False
    has_origins: bool = True

    def in_block(self, ref: BlockRef, *, lasting: bool = False) -> "BlockItems":
        """Return an equivalent split whose data is stored in the block ``ref``."""
        rest = {name: getattr(self, name) for name in self.__struct_fields__ if name != "data"}
        return BlockItems(ref=ref, lasting=lasting, **rest)


class BlockItems(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """A split like InlineItems, but with the pickled list stored in a block.

    ``lasting`` is true if the block outlives the job, so that other jobs can read it too.
    """

    ref: BlockRef
    count: int
    first_index: int
    keyed: bool
    lasting: bool = False
    picked: bool = False
    has_origins: bool = True


class PartItems(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """A split of (key, result) pairs that another job or stage has produced.

    The data is a sequence of pickled ([keys], [values]), either inline or in that job's block.

    Attributes:
        first_index: if set, the split holds pipeline items, which are numbered from this index. An
            item is a pair, or only the value if there are no keys or the keys are origins.
        has_origins: whether the keys are the items' origins.
        pieces: if not empty, the data consists of these byte strings and blocks, which a node
            concatenates into one file.
        absent: the number of leading items that the data omits. They are included in ``count``.
    """

    inline: bytes
    ref: BlockRef | None
    count: int
    first_index: int | None = None
    has_origins: bool = False
    pieces: tuple[bytes | BlockRef, ...] = ()
    absent: Count = 0


class SourcePart(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """A split whose records the user's function reads from one part of a ``Source``.

    Attributes:
        name: identifies the part in errors and origins.
        function: the index of the user's function among the job's converters.
        data: a pickled list that contains the part, or b"" if that is stored in the block ``ref``.
        size_bytes: the size of the file that the part names, or 0.
    """

    name: str
    function: int
    data: bytes
    ref: BlockRef | None = None
    size_bytes: Count = 0


STATEFUL = "stateful"
"""The ``ColumnType.form`` of a converter whose results can depend on the earlier rows."""


class ColumnType(msgspec.Struct, frozen=True, array_like=True):
    """The type of a CSV column (``readers/csv/cell_types.py``).

    Attributes:
        type: the name of a class, such as "Decimal", or "function" for a converter.
        form: for numbers, the decimal mark. For inferred timestamps, whether they have a time zone.
        function: the index of the user's function among the job's converters.
    """

    name: str
    type: str
    form: str = ""
    function: int = 0


class CellRules(msgspec.Struct, frozen=True, array_like=True):
    """The ``types``, ``missing``, ``columns`` and ``empty_rows`` arguments of ``Csv``.

    Attributes:
        columns: the columns to read, or () for all.
        is_settled: whether the decimal marks and inferred types have been determined from a sample.
        named: if ``is_inferred``, the columns whose types the user has specified.
        unseen: the inferred columns that had no value in the sample.
        currencies: the name of each numeric column that has a currency in the sample, with it.
        empty_rows: "skip" or "keep". With "", only typed rows before the last value are kept.
    """

    types: tuple[ColumnType, ...] = ()
    missing: tuple[str, ...] = ()
    columns: tuple[str, ...] = ()
    is_inferred: bool = False
    is_settled: bool = False
    named: tuple[str, ...] = ()
    unseen: tuple[str, ...] = ()
    empty_rows: str = ""
    currencies: tuple[tuple[str, str], ...] = ()

    def infers(self, name: str) -> bool:
        """Return whether a column's type is inferred rather than specified by the user."""
        return self.is_inferred and name not in self.named


class Rows(msgspec.Struct, frozen=True, array_like=True):
    """Describes how a file's content is parsed into records: as lines, or as structured values.

    Attributes:
        kind: the name of a record format in ``readers/text/lines.py``.
        separator: the CSV delimiter, such as ";" or ", ". It is "" until it has been detected from
            the first row.
        columns: for CSV, the column names, or () until the header has been read. For tables, a
            selection of columns.
        named: whether rows are dicts rather than lists.
        skip: the number of lines above the first row.
        begin: a pattern that matches the first line of each record.
        escape: the character that escapes quotes within quoted CSV fields.
        quoted: whether quotes enclose CSV fields.
        texts: in datasets that were stored without ``found_partitions``, the columns of strings.
        header: the CSV column names as written in the file, if they differ from ``columns``.
        guesses_title: whether title lines above the CSV header still have to be detected.
        title_lines: the number of title lines that were detected.
        guesses_encoding: whether a CSV file's encoding is a guess. UTF-8 can then still change to
            a code page.
        has_given_names: whether the user has supplied the CSV ``columns``.
        any_spelling: whether ``row[name]`` also matches other spellings of a CSV column's name.
        decimal: the decimal mark that the user has specified for CSV.
        part: the key of a JSON array, or a sheet's name, or "/" followed by a sheet's position.
        members: a pattern that selects the files to read from archives.
        cells: the rules for CSV cells, or None if rows contain all cells as strings.
        unread: the columns of a table or CSV file that no step of the pipeline can see.
        partitions: the partition columns in folder names, with their types.
        decodes_unread: whether a table's ``unread`` columns are decoded anyway, to detect
            corruption.
        found_partitions: the partition columns that ``partitions`` does not name, with the types
            that their values have in all paths. A column in the file itself takes precedence.
        skip_last: the number of rows to skip at the end of each file, or None to reject totals.
        confirmed: the arguments with which the user has settled a doubt about a table. It is None
            in datasets that were stored without such checks, and that must stay readable.
        header_could_be_data: whether a CSV row that equals the header is an error, and not skipped.
    """

    kind: str = ""
    separator: str = ""
    columns: tuple[str, ...] = ()
    named: bool = True
    skip: int = 0
    begin: str = ""
    escape: str = ""
    quoted: bool = True
    texts: tuple[str, ...] = ()
    header: tuple[str, ...] = ()
    guesses_title: bool = False
    title_lines: int = 0
    guesses_encoding: bool = False
    has_given_names: bool = False
    any_spelling: bool = False
    decimal: str = ""
    part: str = ""
    members: str = ""
    cells: CellRules | None = None
    unread: tuple[str, ...] = ()
    partitions: tuple[tuple[str, str], ...] | None = None
    decodes_unread: bool = False
    found_partitions: tuple[tuple[str, str], ...] = ()
    skip_last: int | None = None
    confirmed: tuple[str, ...] | None = None
    header_could_be_data: bool = False

    def confirms(self, argument: str) -> bool:
        """Return whether the user has passed "skip_lines", "quotes" or "pad_rows"."""
        return self.confirmed is None or argument in self.confirmed

    @property
    def has_types(self) -> bool:
        """Whether the format is CSV with ``types=``."""
        return self.cells is not None and bool(self.cells.types or self.cells.is_inferred)


class TextFormat(msgspec.Struct, frozen=True, array_like=True):
    """The rules by which ``map_reduce/readers`` turns a file's bytes into records.

    For a whole file, these are only the user's choices, and the rest is detected from the file's
    first bytes. For a part of a file, the rules are complete.
    """

    encoding: str = "utf-8"
    errors: str = "strict"
    compression: str = ""
    """Unused, since the first bytes show the compression. Stored specifications have the field."""
    line_end: str = "\n"  # or "\r"
    rows: Rows = Rows()


class Storage(msgspec.Struct, frozen=True, array_like=True):
    """The settings for accessing a remote file. ``repr()`` hides them to protect credentials.

    Attributes:
        address: the full URL, if the split's path omits its secret parts.
        options: the options for the file system, as JSON.
    """

    address: str = ""
    options: str = ""

    def __repr__(self) -> str:
        return "Storage(…)"


class FileText(msgspec.Struct, frozen=True, tag=True, array_like=True, gc=False):
    """A split of a file that the node opens itself: the bytes start … end, aligned to lines.

    A compressed file is either a single split, with start 0 and end = file_size, or several splits
    of its decompressed text. Each of those has the lines that start between ``text_start``
    (inclusive) and ``text_end`` (exclusive), and its start and end only represent its fraction of
    the file.

    Attributes:
        path: an absolute path or a URL.
        first_line: the 0-based number of the line at ``start``.
        file_size, file_mtime_ns: the file's state at submission. Together with ``ending`` and
            ``fingerprint``, they detect changes. The file is allowed to grow.
        ending: a checksum of the inode and the last bytes, or of the ETag; 0 if unknown.
        text_end: 0 means the end of the text.
        is_numbered: False if the preceding lines were not counted. ``first_line`` is then 0.
        fingerprint: a local file's fingerprint (``readers/storage/local.py``), or 0 if unknown.
    """

    path: str
    start: int
    end: int
    first_line: int
    file_size: int
    file_mtime_ns: int
    format: TextFormat
    ending: int = 0
    storage: Storage = Storage()
    text_start: int = 0
    text_end: int = 0
    is_numbered: bool = True
    fingerprint: int = 0

    @property
    def is_compressed_file_part(self) -> bool:
        """Whether this split is one of several parts of a compressed file."""
        return self.text_start > 0 or self.text_end > 0


class LineCount(msgspec.Struct, frozen=True, array_like=True):
    """The number of line breaks in a part of a file.

    ``ends_open`` says whether the part ends inside a quoted field, for two cases: if it starts
    outside a quoted field, and if it starts inside one.
    """

    lines: Count
    ends_open: tuple[bool, bool] = (False, True)


class SmallFile(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One file of a :class:`FileTexts` split. The fields after ``name`` are as in FileText."""

    name: str  # the path without the common prefix
    size: int
    mtime_ns: int
    compression: str = ""  # see ``TextFormat.compression``
    ending: int = 0
    fingerprint: int = 0


class FileTexts(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """A split of several whole files, which the node opens itself and reads in order.

    What the files have in common is stored only once, so that a job can have very many of them.

    Attributes:
        prefix: the common prefix of all paths.
        encoding, errors: unused, but stored specifications have these positions.
        common: a template with the fields that are equal for all files.
    """

    prefix: str
    encoding: str
    errors: str
    files: tuple[SmallFile, ...]
    common: FileText | None = None

    @classmethod
    def of(cls, texts: Sequence[FileText]) -> "FileTexts":
        """Create a split from whole files, which must all have the same format and storage."""
        first = min(text.path for text in texts)
        last = max(text.path for text in texts)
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
        """Yield a separate split for each file."""
        common = self.common
        if common is None:
            common = FileText("", 0, 0, 0, 0, 0, TextFormat(self.encoding, self.errors))
        for file in self.files:
            yield _split_for_file(common, self.prefix + file.name, file)


def _split_for_file(text: FileText, path: str, file: SmallFile) -> FileText:
    """Return a split for a whole file, using ``text`` as the template for the other fields."""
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
    """A split like FileText, with the decompressed data in a block. ``path`` is only displayed."""

    ref: BlockRef
    path: str
    start: int  # offset of the block's first byte in the decompressed file
    first_line: int
    format: TextFormat
    lasting: bool = False  # as in BlockItems


def without_columns(split: _Split, unread: tuple[str, ...], decodes: bool = False) -> _Split:
    """Return a split with the same records, whose rows may omit the ``unread`` columns.

    Args:
        decodes: whether corruption in these columns must still be detected.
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

    path: str  # only used in error messages
    error: str
    size_bytes: int = 0  # the size that the storage reported, if any
    is_one_record: bool = False  # whether the file would have been a single record


class UnreadFiles(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """A split of unreadable files, for a job that skips bad records. Each file is one record."""

    files: tuple[UnreadFile, ...]


SingleSplit = (
    InlineItems
    | BlockItems
    | FileText
    | FileTexts
    | BlockText
    | PartItems
    | UnreadFiles
    | SourcePart
)


class SplitGroup(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Adjacent splits that share one task: splits with cached output, or a run of small parts.

    Only masters create groups (``scheduling/jobs/split_groups.py`` and ``part_runs.py``). A node
    concatenates the splits' blocks into one file.
    """

    splits: tuple[SingleSplit, ...]


Split = SingleSplit | SplitGroup


def get_split_block(split: Split) -> BlockRef | None:
    """Return the block that contains a split, or None if the split is inline or in files."""
    return split.ref if isinstance(split, BlockItems | BlockText | PartItems | SourcePart) else None


def get_split_chunks(split: Split) -> tuple[bytes | BlockRef, ...]:
    """Return the chunks that a node must concatenate for a split, or () if it is contiguous."""
    if isinstance(split, SplitGroup):
        return tuple(filter(None, map(get_split_block, split.splits)))
    return split.pieces if isinstance(split, PartItems) else ()


def get_largest_block_name(split: Split) -> str:
    """Return the name of the largest block that a split needs, or "" if it needs none."""
    chunks = get_split_block(split), *get_split_chunks(split)
    blocks = [chunk for chunk in chunks if isinstance(chunk, BlockRef)]
    return max(blocks, key=lambda block: block.size_bytes).name if blocks else ""


def count_split_records(split: Split) -> int | None:
    """Return the number of records in a split, or None if it is unknown, as for text."""
    return split.count if isinstance(split, InlineItems | BlockItems | PartItems) else None


def is_keyed(split: Split) -> bool:
    """Return whether a split's records have their own keys, like a mapping or a job's result."""
    if isinstance(split, SplitGroup):
        return any(map(is_keyed, split.splits))
    if isinstance(split, PartItems):
        return split.first_index is None
    return isinstance(split, InlineItems | BlockItems) and split.keyed


def get_split_path(split: Split) -> str:
    """Return the path of the first file that a node must open for a split, or "" if none."""
    if isinstance(split, SplitGroup):
        return next(filter(None, map(get_split_path, split.splits)), "")
    if isinstance(split, FileTexts):
        return split.prefix + split.files[0].name if split.files else split.prefix
    return split.path if isinstance(split, FileText) else ""


def get_split_bytes(split: Split) -> int:
    """Return the size of a split's data in bytes."""
    if isinstance(split, SplitGroup):
        return sum(map(get_split_bytes, split.splits))
    if isinstance(split, FileText):
        return split.end - split.start
    if isinstance(split, FileTexts):
        return sum(file.size for file in split.files)
    if isinstance(split, UnreadFiles):
        return 0
    if isinstance(split, SourcePart):
        return split.size_bytes
    if chunks := get_split_chunks(split):
        return sum(
            len(chunk) if isinstance(chunk, bytes) else chunk.content_bytes for chunk in chunks
        )
    if (block := get_split_block(split)) is not None:
        return block.content_bytes
    return len(split.data if isinstance(split, InlineItems) else split.inline)  # type: ignore[union-attr]


def is_remote_file(split: Split) -> TypeGuard[FileText]:
    """Return whether a split is all or part of a single file at a URL."""
    return isinstance(split, FileText) and "://" in split.path
