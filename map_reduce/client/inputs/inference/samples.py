"""Samples a job's files for properties that a task cannot determine from its own split.

These are the decimal mark of a column, and whether all files spell their column names alike. The
results become part of the map function and of the file format. So all tasks use the same values,
however the files are split, and different values lead to different cache keys.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from typing import Any, NamedTuple

from msgspec.structs import replace

from map_reduce.client.inputs.files.growing_files import snapshot_file
from map_reduce.client.inputs.files.text_splits import TextBlock, to_blocks
from map_reduce.client.inputs.inference.decimal_marks import ColumnSample, choose_mark
from map_reduce.client.inputs.inference.notices import (
    describe_detected_settings,
    describe_format,
    report_findings,
)
from map_reduce.client.inputs.kinds import AnyInput, FileInput, RingInput
from map_reduce.errors import InputError
from map_reduce.maps import Fields
from map_reduce.messages import BlockText, TextFormat
from map_reduce.readers.record_kind import TAIL_BYTES, ConvertedText
from map_reduce.readers.split_reader import (
    peek_pipe_streams,
    read_downloaded_streams,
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

SAMPLE_POSITIONS = 8
"""Number of additional positions to sample after the start of the files.

This is the total for all files, but each file gets at least one position.
"""

POSITION_SAMPLE_BYTES = 1 << 13
"""Number of bytes to sample at each position in a file."""

CODE_UNIT_BYTES = 4
"""Size of a UTF-32 code unit, which is a multiple of the code unit size of every other encoding."""

PIPE_BYTES = 1 << 16

INFERRED_BYTES = 1 << 19
"""Total number of bytes to read from the start of the sampled files in order to infer types."""

_NAMED_KINDS = ("csv", "workbook")

_SAMPLED_KINDS = ("", "json", "array", "detected", *_NAMED_KINDS)

_PEEKED_KINDS = ("csv", "detected")
"""The record kinds for which the start of a pipe is sampled."""


class FileSample(NamedTuple):
    """A sample of a file's records, with their cells as written and not converted to any type."""

    name: str
    format: TextFormat
    records: list[Any]
    findings: list[str]
    """Messages about what the reader has detected in the file."""


def adapt_inputs_to_samples(
    session: Session | None, sources: Sequence[AnyInput], function: Any = None
) -> tuple[list[AnyInput], Any]:
    """Return the inputs and the map function, adjusted to the samples. Report the findings."""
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
        sources = [_allow_any_spelling(source) for source in sources]
        if fields is None:
            findings["column names that other files spell differently (header=, --header)"] = (
                differing
            )
    if fields is not None and needs_mark:
        mark = _find_explicit_decimal_mark(sources) or _choose_mark(samples, [fields], findings)
        mark = mark or (EITHER if _has_stored_semicolon_csv(sources) else UNKNOWN)
        function = fields.with_decimal(mark) if mark else fields
    _report(session, findings)
    return [*sources], function


def detect_decimal_mark(session: Session, files: FileInput, columns: Sequence[Fields]) -> str:
    """Return a common decimal mark for the values that several ``Fields`` functions select.

    The findings are reported as part of the notice that the next
    :func:`adapt_inputs_to_samples` call prints.
    """
    if files.format.rows.kind not in _SAMPLED_KINDS:
        return UNKNOWN
    # Suppress warnings, because the job reads the files again.
    with no_warnings():
        samples = [*sample_files(files, with_records=True)]
    findings = _describe([files], samples, columns)
    mark = _choose_mark(samples, columns, findings)
    session.unreported_findings |= findings
    return mark


def _describe(
    sources: Sequence[AnyInput], samples: list[FileSample], columns: Sequence[Fields]
) -> dict[str, str]:
    """Return the findings, each mapped to the first file that it applies to."""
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


def _report(session: Session | None, findings: dict[str, str]) -> None:
    if session is not None and (findings := session.unreported_findings | findings):
        session.unreported_findings = {}
        first, *others = dict.fromkeys(findings.values())
        report_findings(session, first, findings, has_others=bool(others))


def sample_files(files: FileInput, *, with_records: bool) -> Iterator[FileSample]:
    """Yield samples from a few files, evenly spaced from the first file to the last."""
    peeks = with_records and files.format.rows.kind in _PEEKED_KINDS
    cells = files.format.rows.cells
    infers = cells is not None and cells.is_inferred and not cells.is_settled
    # If a server does not support range requests, download its file for a sample only if the column
    # types depend on it.
    paths = [
        path for path in files.paths if path not in files.pipes or (infers and path in files.stored)
    ]
    # Peek only at the first pipe, because later ones may have no writer until it has been read.
    paths += [path for path in files.pipes[:1] if peeks and path not in files.stored]
    count = min(len(paths), REMOTE_FILES_MAX if files.stored else FILES_MAX)
    for index in range(count):
        path = paths[index * (len(paths) - 1) // max(1, count - 1)]
        # Ignore errors here, because the job reports them when it reads the entire file.
        with suppress(InputError, OSError):
            positions = -(-SAMPLE_POSITIONS // count) if with_records else 0
            yield from _sample_file(
                files, path, positions, INFERRED_BYTES // count if infers else 0
            )


def _sample_file(
    files: FileInput, path: str, positions: int, inferred_bytes: int
) -> Iterator[FileSample]:
    """Yield the sample of a file, or one sample per member if it is an archive.

    For type inference, the first ``inferred_bytes`` are read, which can span several archive
    members.
    """
    whole = files.stored.get(path)
    if whole is None and path not in files.pipes:
        with open_file(path) as file:
            whole = snapshot_file(path, file, files.format)[0]
    if whole is None:
        texts = peek_pipe_streams(path, files.format, PIPE_BYTES)
        # Use only the first half of the peeked data, because that data ends in the middle of a row.
        inferred_bytes = min(inferred_bytes, PEEK_BYTES // 2)
    elif path in files.pipes:
        texts = read_downloaded_streams(whole, POSITION_SAMPLE_BYTES)
    else:
        texts = read_text_streams(whole, POSITION_SAMPLE_BYTES)
    with closing(texts):
        begun = ((text, block) for text in texts for block in to_blocks((text,)))
        if (beginning := next(begun, None)) is None:
            return
        text, first = beginning
        blocks = _read_blocks(first, (block for _, block in begun), inferred_bytes)
    own, *members = blocks.values()
    findings = describe_detected_settings(first.format)
    if isinstance(text.pieces, ConvertedText):
        findings += text.pieces.findings
    sampled = [*own] if positions else []
    ends = line_ends(first.format)
    # This is the offset up to which the file has been sampled so far.
    after = own[-1].start + len(own[-1].data)
    # Sampling at further positions requires a local file that is neither compressed nor converted.
    is_converted = first.packed or first.format.rows.kind == "items"
    size = whole.end if whole else 0
    if first.format.rows.skip_last:
        # The skipped rows, such as a total, must not affect the types.
        size -= TAIL_BYTES
    if whole and positions and not (is_converted or path in files.stored) and after < size:
        offsets = (
            size * step // positions - POSITION_SAMPLE_BYTES for step in range(1, positions + 1)
        )
        with open_file(path) as file:
            # The sampled ranges must not overlap, so that no cell is counted twice.
            for offset in offsets:
                # Start at the offset, or just before the end of the sample if that is later.
                earliest = max(after - CODE_UNIT_BYTES, offset, 0)
                # Round down: in UTF-16 and UTF-32, line ends are only found at aligned offsets. The
                # read is one unit longer, so that the last range still reaches the end of the file.
                start = earliest // CODE_UNIT_BYTES * CODE_UNIT_BYTES
                data = file.read_at(
                    start, min(POSITION_SAMPLE_BYTES + CODE_UNIT_BYTES, size - start)
                )
                # Keep only whole lines that are not in the sample yet.
                end = len(data) if start + len(data) == whole.end else ends.last(data)
                skipped = after - start if start <= after else ends.first(data)
                sampled.append(replace(first, data=data[skipped:end]))
                after = max(after, start + end)
    if inferred_bytes:
        # A range that starts inside a quoted cell would make other columns look like text.
        sampled[len(own) :] = [one for one in sampled[len(own) :] if not _has_open_quotes(one)]
    records = [record for block in sampled for record in _read_records(block)]
    yield FileSample(first.path, first.format, records, findings)
    for member in members:
        records = [record for block in member for record in _read_records(block)]
        yield FileSample(member[0].path, member[0].format, records, [])


def _read_blocks(
    first: TextBlock, rest: Iterator[TextBlock], size_bytes: int
) -> dict[str, list[TextBlock]]:
    """Read blocks until they total ``size_bytes``, and return them grouped by path."""
    blocks = {first.path: [first]}
    remaining = size_bytes - len(first.data)
    # Ignore errors here, because the job reports them when it reads the file.
    with suppress(InputError):
        while remaining > 0 and len(blocks) < FILES_MAX and (block := next(rest, None)):
            blocks.setdefault(block.path, []).append(block)
            remaining -= len(block.data)
    return blocks


def _has_open_quotes(block: TextBlock) -> bool:
    """Return whether any line has an odd number of quotes, which suggests a multi-line cell."""
    lines = line_ends(block.format).lines(block.data)
    return block.format.rows.quoted and any(line.count(b'"') % 2 for line in lines)


def _read_records(block: TextBlock) -> list[Any]:
    try:
        return [record for _, record, *_ in block.records(len(block.data))]
    except InputError:
        # The sampled range starts or ends inside a quoted field.
        return []


def _describe_spellings(sample: FileSample, columns: Sequence[Fields]) -> Iterator[str]:
    for name in (name for fields in columns for name in fields.all):
        if (found := find_name(name, sample.format.rows.columns)) not in (None, name):
            yield f"{found!r} as {name!r} (header=, --header)"


def _find_other_spelling(samples: list[FileSample]) -> str:
    """Return the first file that spells a column name differently from an earlier file, or ""."""
    known: dict[str, str] = {}
    for sample in samples:
        columns = sample.format.rows.columns
        if any(known.get(fold_name(name), name) not in columns for name in columns):
            return sample.name
        known |= {fold_name(name): name for name in columns}
    return ""


def _allow_any_spelling(source: AnyInput) -> AnyInput:
    if not (isinstance(source, FileInput) and source.format.rows.kind in _NAMED_KINDS):
        return source
    return source.with_rows(any_spelling=True)


def _find_explicit_decimal_mark(sources: Sequence[AnyInput]) -> str:
    """Return the decimal mark that the user specified for the inputs, or EITHER if they differ."""
    marks = set()
    for source in sources:
        if isinstance(source, FileInput):
            marks.add(source.format.rows.decimal)
        elif isinstance(source, RingInput):
            texts = (split for split in source.splits if isinstance(split, BlockText))
            marks.update(text.format.rows.decimal for text in texts)
    if len(marks) > 1:
        return EITHER
    return next(iter(marks), UNKNOWN)


def _has_stored_semicolon_csv(sources: Sequence[AnyInput]) -> bool:
    """Return whether an input contains semicolon-separated CSV that is already stored in the DHT.

    Such data is not sampled, but may well have decimal commas.
    """
    splits = (split for one in sources if isinstance(one, RingInput) for split in one.splits)
    texts = (split for split in splits if isinstance(split, BlockText))
    return any(text.format.rows.separator.startswith(";") for text in texts)


def _choose_mark(
    samples: list[FileSample], columns: Sequence[Fields], findings: dict[str, str]
) -> str:
    """Return a common decimal mark for all files, and add messages about it to ``findings``."""
    pairs = [(sample, fields) for sample in samples for fields in columns]
    sampled = [_sample_column(sample, fields) for sample, fields in pairs]
    mark = choose_mark(sampled)
    for (sample, fields), column in zip(pairs, sampled, strict=True):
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
    """Describe the decimal marks with which a column is read, for a notice to the user.

    Returns "" if the column clearly has decimal points, or has no marks at all.
    """
    signs = column.signs
    if mark == EITHER:
        both = "decimal points and commas" if signs.points else MARK_NAMES[","]
        return both if signs.commas else ""
    if mark == ",":
        return MARK_NAMES[","] if signs.commas or signs.doubtful else ""
    has_commas = any("," in text for text in column.texts)
    is_notable = has_commas if signs.points else signs.doubtful > 0
    return MARK_NAMES["."] if is_notable else ""
