"""Looks at samples of a job's files for what a task cannot tell from its own split.

These are the decimal mark of a column, and whether the files spell their names alike. The answers
become part of the map function and of the files' format. So all tasks use the same ones, however
the files are cut, and the cache tells results for different answers apart.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from typing import Any, NamedTuple

from msgspec.structs import replace

from map_reduce.client.inputs.files.growing_files import snapshot_file
from map_reduce.client.inputs.files.text_splits import TextBlock, to_blocks
from map_reduce.client.inputs.inference.decimal_marks import (
    ColumnSample,
    choose_mark,
    count_signs,
)
from map_reduce.client.inputs.inference.notices import (
    describe_format,
    describe_guesses,
    tell_recognised,
)
from map_reduce.client.inputs.kinds import AnyInput, FileInput, RingInput
from map_reduce.errors import InputError
from map_reduce.maps import Fields
from map_reduce.messages import BlockText, TextFormat
from map_reduce.readers.record_kind import ConvertedText
from map_reduce.readers.split_reader import (
    peek_pipe_texts,
    read_downloaded_texts,
    read_text_streams,
)
from map_reduce.readers.storage.local import open_file
from map_reduce.readers.storage.pipes import PEEK_BYTES
from map_reduce.readers.text.line_endings import line_ends
from map_reduce.session.cluster import Session
from map_reduce.util.column_names import find_name, fold_name
from map_reduce.util.user_warnings import no_warnings
from map_reduce.util.written_numbers import EITHER, MARK_NAMES, UNKNOWN

FILES_MAX = 24
"""Maximum number of files to sample. They are spread evenly from the first to the last."""

REMOTE_FILES_MAX = 2
"""Maximum number of files to sample, if the input has remote files."""

PLACES = 8
"""Number of places to sample after the beginnings, in all files together; at least one in each."""

PLACE_BYTES = 1 << 13
"""Size of the sample at each place."""

CODE_UNIT_BYTES = 4
"""Size of the widest code unit, that of UTF-32. Those of all other encodings divide it."""

PIPE_BYTES = 1 << 16

INFERRED_BYTES = 1 << 19
"""How much of the beginnings is read to infer types, in all files together."""

_NAMED_KINDS = ("csv", "workbook")

_SAMPLED_KINDS = ("", "json", "array", "detected", *_NAMED_KINDS)

_PEEKED_KINDS = ("csv", "detected")
"""Pipes of these kinds are sampled at their beginning."""


class FileSample(NamedTuple):
    """Some records of a file. Their cells are as they are written, whatever their types are."""

    name: str
    format: TextFormat
    records: list[Any]
    findings: list[str]
    """What its reader has recognised."""


def recognise(
    session: Session | None, sources: Sequence[AnyInput], function: Any = None
) -> tuple[list[AnyInput], Any]:
    """Return the inputs and their map function with what was recognised, and tell the user."""
    fields = function if type(function) is Fields else None
    needs_mark = fields is not None and fields.is_number and not fields.decimal
    samples = [
        sample
        for source in sources
        if isinstance(source, FileInput)
        and source.format.rows.kind in (_SAMPLED_KINDS if needs_mark else _NAMED_KINDS)
        for sample in sample_files(source, with_records=needs_mark)
    ]
    findings = _describe(sources, samples, [fields] if fields else [])
    if differing := _find_other_spelling(samples):
        sources = [_with_any_spelling(source) for source in sources]
        if fields is None:
            findings["names that other files spell differently (header=, --header)"] = differing
    if fields is not None and needs_mark:
        mark = _find_given_mark(sources) or _choose_mark(samples, [fields], findings)
        mark = mark or (EITHER if _has_stored_semicolons(sources) else UNKNOWN)
        function = fields.with_decimal(mark) if mark else fields
    _tell(session, findings)
    return [*sources], function


def recognise_mark(session: Session, files: FileInput, columns: Sequence[Fields]) -> str:
    """Return one decimal mark for the values of several functions. The user is told of it in
    the line of the next :func:`recognise`."""
    if files.format.rows.kind not in _SAMPLED_KINDS:
        return UNKNOWN
    with no_warnings():  # the job reads the files again
        samples = [*sample_files(files, with_records=True)]
    findings = _describe([files], samples, columns)
    mark = _choose_mark(samples, columns, findings)
    session.untold_findings |= findings
    return mark


def _describe(
    sources: Sequence[AnyInput], samples: list[FileSample], columns: Sequence[Fields]
) -> dict[str, str]:
    """Return the findings, each with the first file that has it."""
    findings = {
        text: source.name_of(source.paths[0])
        for source in sources
        if isinstance(source, FileInput) and source.paths
        for text in describe_format(source)
    }
    for sample in samples:
        for text in (*sample.findings, *_describe_spellings(sample, columns)):
            findings.setdefault(text, sample.name)
    return findings


def _tell(session: Session | None, findings: dict[str, str]) -> None:
    if session is not None and (findings := session.untold_findings | findings):
        session.untold_findings = {}
        first, *others = dict.fromkeys(findings.values())
        tell_recognised(session, first, findings, has_others=bool(others))


def sample_files(files: FileInput, *, with_records: bool) -> Iterator[FileSample]:
    """Yield samples of some files, from the first to the last."""
    peeks = with_records and files.format.rows.kind in _PEEKED_KINDS
    cells = files.format.rows.cells
    infers = cells is not None and cells.is_inferred and not cells.is_settled
    # A file whose server sends no parts is downloaded for a sample only if types depend on that.
    paths = [
        path for path in files.paths if path not in files.pipes or (infers and path in files.stored)
    ]
    # A later pipe may have no writer until the first one is read.
    paths += [path for path in files.pipes[:1] if peeks and path not in files.stored]
    count = min(len(paths), REMOTE_FILES_MAX if files.stored else FILES_MAX)
    for index in range(count):
        path = paths[index * (len(paths) - 1) // max(1, count - 1)]
        with suppress(InputError, OSError):  # the job reads the entire file and reports the error
            places = -(-PLACES // count) if with_records else 0
            yield from _sample_file(files, path, places, INFERRED_BYTES // count if infers else 0)


def _sample_file(
    files: FileInput, path: str, places: int, inferred_bytes: int
) -> Iterator[FileSample]:
    """Yield the sample of a file. To infer types, ``inferred_bytes`` of its beginning are read, and
    these can be from several members of an archive."""
    whole = files.stored.get(path)
    if whole is None and path not in files.pipes:
        with open_file(path) as file:
            whole = snapshot_file(path, file, files.format)[0]
    if whole is None:
        texts = peek_pipe_texts(path, files.format, PIPE_BYTES)
        inferred_bytes = min(inferred_bytes, PEEK_BYTES // 2)  # what is seen ends inside a row
    elif path in files.pipes:
        texts = read_downloaded_texts(whole, PLACE_BYTES)
    else:
        texts = read_text_streams(whole, PLACE_BYTES)
    with closing(texts):
        begun = ((text, block) for text in texts for block in to_blocks((text,)))
        if (beginning := next(begun, None)) is None:
            return
        text, first = beginning
        blocks = _read_blocks(first, (block for _, block in begun), inferred_bytes)
    own, *members = blocks.values()
    findings = describe_guesses(first.format)
    if isinstance(text.pieces, ConvertedText):
        findings += text.pieces.findings
    pieces = [*own] if places else []
    ends = line_ends(first.format)
    after = own[-1].start + len(own[-1].data)  # the offset at which the sample ends so far
    # Further places need a local file whose bytes are the text itself.
    is_converted = first.packed or first.format.rows.kind == "items"
    if whole and places and not (is_converted or path in files.stored) and after < whole.end:
        starts = (whole.end * place // places - PLACE_BYTES for place in range(1, places + 1))
        with open_file(path) as file:
            for place in starts:  # they do not overlap, so that no cell counts twice
                # Begin at the place, or just before the end of the sample if that is later.
                earliest = max(after - CODE_UNIT_BYTES, place, 0)
                # Round down: in UTF-16 and UTF-32, line ends are only found at aligned offsets. The
                # read is one unit longer, so the last place still reaches the file's end.
                start = earliest // CODE_UNIT_BYTES * CODE_UNIT_BYTES
                data = file.read_at(start, min(PLACE_BYTES + CODE_UNIT_BYTES, whole.end - start))
                # Keep only whole lines that are not in the sample yet.
                end = len(data) if start + len(data) == whole.end else ends.last(data)
                skipped = after - start if start <= after else ends.first(data)
                pieces.append(replace(first, data=data[skipped:end]))
                after = max(after, start + end)
    if inferred_bytes:  # a place that begins inside a cell would make text of other columns
        pieces[len(own) :] = [piece for piece in pieces[len(own) :] if not _has_open_quotes(piece)]
    records = [record for piece in pieces for record in _read_records(piece)]
    yield FileSample(first.path, first.format, records, findings)
    for member in members:
        records = [record for block in member for record in _read_records(block)]
        yield FileSample(member[0].path, member[0].format, records, [])


def _read_blocks(
    first: TextBlock, rest: Iterator[TextBlock], size_bytes: int
) -> dict[str, list[TextBlock]]:
    """Return the blocks by their paths, from the first one on until they have this size."""
    blocks = {first.path: [first]}
    left = size_bytes - len(first.data)
    with suppress(InputError):  # the job reports it
        while left > 0 and len(blocks) < FILES_MAX and (block := next(rest, None)):
            blocks.setdefault(block.path, []).append(block)
            left -= len(block.data)
    return blocks


def _has_open_quotes(block: TextBlock) -> bool:
    """Whether a line has an odd number of quotes, so that a cell can span several lines."""
    lines = line_ends(block.format).lines(block.data)
    return block.format.rows.quoted and any(line.count(b'"') % 2 for line in lines)


def _read_records(block: TextBlock) -> list[Any]:
    try:
        return [record for _, record, *_ in block.records(len(block.data))]
    except InputError:  # the place begins or ends within a quoted field
        return []


def _describe_spellings(sample: FileSample, columns: Sequence[Fields]) -> Iterator[str]:
    for name in (name for fields in columns for name in fields.all):
        if (found := find_name(name, sample.format.rows.columns)) not in (None, name):
            yield f"{found!r} as {name!r} (header=, --header)"


def _find_other_spelling(samples: list[FileSample]) -> str:
    """Return the first file that spells a name differently than an earlier one, or ""."""
    known: dict[str, str] = {}
    for sample in samples:
        columns = sample.format.rows.columns
        if any(known.get(fold_name(name), name) not in columns for name in columns):
            return sample.name
        known |= {fold_name(name): name for name in columns}
    return ""


def _with_any_spelling(source: AnyInput) -> AnyInput:
    if not (isinstance(source, FileInput) and source.format.rows.kind in _NAMED_KINDS):
        return source
    return source.with_rows(any_spelling=True)


def _find_given_mark(sources: Sequence[AnyInput]) -> str:
    """Return the mark that the user has named for the inputs; EITHER if they differ in that."""
    marks = set()
    for source in sources:
        if isinstance(source, FileInput):
            marks.add(source.format.rows.decimal)
        elif isinstance(source, RingInput):
            texts = (split for split in source.splits if isinstance(split, BlockText))
            marks.update(text.format.rows.decimal for text in texts)
    return EITHER if len(marks) > 1 else next(iter(marks), UNKNOWN)


def _has_stored_semicolons(sources: Sequence[AnyInput]) -> bool:
    """Whether CSV in the ring, of which there is no sample, may well have decimal commas."""
    splits = (split for one in sources if isinstance(one, RingInput) for split in one.splits)
    texts = (split for split in splits if isinstance(split, BlockText))
    return any(text.format.rows.separator.startswith(";") for text in texts)


def _choose_mark(
    samples: list[FileSample], columns: Sequence[Fields], findings: dict[str, str]
) -> str:
    """Return the decimal mark for all files, and add to ``findings`` what is worth telling."""
    places = [(sample, fields) for sample in samples for fields in columns]
    sampled = [_sample_column(sample, fields) for sample, fields in places]
    mark = choose_mark(sampled)
    for (sample, fields), column in zip(places, sampled, strict=True):
        if marks := describe_mark(mark, column):
            findings.setdefault(f"{marks} in {fields.value!r} (decimal=, --decimal)", sample.name)
    return mark


def _sample_column(sample: FileSample, fields: Fields) -> ColumnSample:
    texts = Counter(cell for cell in fields.find_values(sample.records) if type(cell) is str)

    def count_others() -> Counter[str]:
        rows = (row.values() if isinstance(row, dict) else row for row in sample.records)
        tables = (row for row in rows if hasattr(row, "__iter__") and not isinstance(row, str))
        return Counter(cell for row in tables for cell in row if type(cell) is str) - texts

    separator = sample.format.rows.separator or fields.separator or ""
    return ColumnSample(texts, count_others, separator.startswith(";"))


def describe_mark(mark: str, column: ColumnSample) -> str:
    """Name the marks with which a column is read; "" if it plainly has decimal points, or none."""
    signs = count_signs(column.texts)
    if mark == EITHER:
        both = "decimal points and commas" if signs.points else MARK_NAMES[","]
        return both if signs.commas else ""
    if mark == ",":
        return MARK_NAMES[","] if signs.commas or signs.doubtful else ""
    has_commas = any("," in text for text in column.texts)
    return MARK_NAMES["."] if (has_commas if signs.points else signs.doubtful) else ""
