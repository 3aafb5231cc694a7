"""Settles the types of the columns of CSV before a job, from samples of its files.

That is the decimal mark of each column of numbers, and for ``types="infer"`` the types themselves.
They become part of the files' format, so all tasks use the same ones, and the cache knows them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from msgspec.structs import replace

from map_reduce.client.inputs.kinds import FileInput
from map_reduce.client.inputs.recognition.decimal_marks import ColumnSample, choose_mark
from map_reduce.client.inputs.recognition.notices import tell_recognised
from map_reduce.client.inputs.recognition.samples import (
    FILES_MAX,
    PLACE_BYTES,
    FileSample,
    describe_mark,
    sample_files,
)
from map_reduce.errors import InputUnreadableError
from map_reduce.messages.splits import CellRules, ColumnType
from map_reduce.readers.csv.cell_types import format_types, infer_type
from map_reduce.readers.csv.typed_rows import find_columns
from map_reduce.session.cluster import Session
from map_reduce.util.column_names import find_name
from map_reduce.util.user_warnings import no_warnings
from map_reduce.util.written_numbers import EITHER, UNKNOWN

INFERRED_PLACE_BYTES = 1 << 17
"""How much is read at each place of a single file to infer types. Several files share it."""

_NUMBERS = ("int", "float", "Decimal")


def settle_types(session: Session | None, files: FileInput) -> FileInput:
    """Return the files with complete rules for their cells, and tell the user what was found.

    Raises:
        InputUnreadableError: a file lacks a column that the user has named.
    """
    rules, given = files.format.rows.cells, files.format.rows.decimal
    assert rules is not None
    place_bytes = PLACE_BYTES
    if rules.is_inferred:
        place_bytes = max(
            place_bytes, INFERRED_PLACE_BYTES // min(len(files.paths) or 1, FILES_MAX)
        )
    has_numbers = not given and any(column.type in _NUMBERS for column in rules.types)
    sampled = sample_files(
        files, with_records=rules.is_inferred or has_numbers, place_bytes=place_bytes
    )
    samples = [sample for sample in sampled if sample.format.rows.columns]
    _check_names(rules, samples, needs_all=not files.skip_unreadable)
    cells = [_count_cells(sample) for sample in samples]
    columns = rules.types
    if rules.is_inferred:
        columns = tuple(ColumnType(name, "") for name in rules.columns or _list_names(samples))
    names, types, findings = [column.name for column in columns], [], []
    for column in columns:
        if column.type in ("", *_NUMBERS):
            parts = _sample_column(column.name, names, samples, cells)
            column = _settle(column, parts, given, rules, samples)
            is_guessed = column.type in _NUMBERS and not given
            marks = (describe_mark(column.form, part) for part in parts if is_guessed)
            findings += [
                f"{mark} in {column.name!r} (decimal=, --decimal)" for mark in marks if mark
            ]
        types.append(column)
    if rules.is_inferred:
        findings.append(format_types(types))
    if session is not None and samples:
        tell_recognised(
            session, samples[0].name, dict.fromkeys(findings), has_others=len(samples) > 1
        )
    return files.with_rows(cells=replace(rules, types=tuple(types), is_settled=True))


def _check_names(rules: CellRules, samples: Sequence[FileSample], *, needs_all: bool) -> None:
    """Raise the error of a file that lacks a column, unless the job can skip it and has others."""
    errors = []
    for sample in samples:
        try:
            find_columns(rules, sample.format.rows.columns, sample.name)
        except InputUnreadableError as error:
            errors.append(error)
    if errors and (needs_all or len(errors) == len(samples)):
        raise errors[0]


def _count_cells(sample: FileSample) -> dict[str, Counter[str]]:
    names = sample.format.rows.columns
    return {name: Counter(row[name] for row in sample.records) for name in names}


def _list_names(samples: Sequence[FileSample]) -> list[str]:
    """Return the names of all files, each in its first spelling."""
    names: list[str] = []
    for sample in samples:
        own = sample.format.rows.columns
        others = [name for name in names if name not in own]
        names += [name for name in own if name not in names and not find_name(name, others)]
    return names


def _sample_column(
    name: str,
    names: Sequence[str],
    samples: Sequence[FileSample],
    cells: Sequence[dict[str, Counter[str]]],
) -> list[ColumnSample]:
    """Return a column of each file that has it. ``names`` are those of all typed columns."""
    parts = []
    for sample, counted in zip(samples, cells, strict=True):
        own = find_name(name, counted)
        if own is None or (own != name and own in names):
            continue
        others: Counter[str] = Counter()
        if any("," in text or text[-4:-3] == "." for text in counted[own]):  # it can be doubtful
            for other in counted.keys() - {own}:
                others.update(counted[other])
        parts.append(ColumnSample(counted[own], others, sample.format.rows.separator[:1] == ";"))
    return parts


def _settle(
    column: ColumnType,
    parts: Sequence[ColumnSample],
    given: str,
    rules: CellRules,
    samples: Sequence[FileSample],
) -> ColumnType:
    """Return a column of numbers with its mark, or one without a type with the inferred type."""
    if column.type:
        return replace(column, form=given or choose_mark(parts))
    texts = {text for part in parts for text in part.texts}
    if not given and any("," in text or "." in text for text in texts):
        with no_warnings():  # the column may well be text
            mark = choose_mark(parts) if _can_be_numbers(texts, rules) else UNKNOWN
        has_lists = all(sample.format.rows.separator[:1] == "," for sample in samples)
        if has_lists and mark in (",", EITHER):  # there, "1,2" is more often two numbers than one
            mark = UNKNOWN
    else:
        mark = given or choose_mark(parts)
    inferred = infer_type(column.name, texts, mark, rules.missing)
    if inferred.type in _NUMBERS and mark == "," and not given:
        choose_mark(parts)  # for its warning
    return inferred


def _can_be_numbers(texts: set[str], rules: CellRules) -> bool:
    """Whether it is worth the time to choose a mark for these cells."""
    some = (text for text in texts if "," in text or "." in text)
    return all(
        text.strip() in rules.missing or not text.strip("0123456789.,eE+- ") for text in some
    )
