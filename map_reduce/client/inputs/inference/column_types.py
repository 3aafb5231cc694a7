"""Determines the column types of CSV files from samples, before the job starts.

This covers the decimal mark of each numeric column and, with ``types="infer"``, the types
themselves. The results become part of the file format, so all tasks use the same types, and the
cache keys depend on them.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from functools import partial
from itertools import islice
from operator import itemgetter
from typing import NamedTuple

from msgspec.structs import replace

from map_reduce.client.inputs.inference.decimal_marks import (
    ColumnSample,
    choose_mark,
    choose_unweighted_decimal_mark,
)
from map_reduce.client.inputs.inference.notices import report_findings
from map_reduce.client.inputs.inference.samples import FileSample, describe_mark, sample_files
from map_reduce.client.inputs.kinds import FileInput
from map_reduce.errors import InputError, InputUnreadableError, shown
from map_reduce.messages.splits import CellRules, ColumnType, TextFormat
from map_reduce.readers.csv.cell_types import (
    CellReader,
    TypeMismatch,
    format_flag,
    format_override,
    format_types,
    infer_type,
)
from map_reduce.readers.csv.typed_rows import find_columns
from map_reduce.session.cluster import Session
from map_reduce.util.column_names import find_name
from map_reduce.util.user_warnings import Warnings, logged_warnings, warn
from map_reduce.util.written_numbers import (
    EITHER,
    NULL_STRINGS,
    UNKNOWN,
    UNKNOWN_VALUE,
    find_currencies,
)

_NUMBERS = ("int", "float", "Decimal")

OUTLIERS_MAX = 4
"""Maximum number of distinct outliers at which a column can still be numbers or dates."""

CELLS_PER_WORD, CELLS_PER_TYPO = 5, 50
"""Minimum ratios of cells to outliers at which a column can still be numbers or dates.

The first limit applies to words, the second to outliers that contain digits, such as ``12a``.
"""

_CODE = r"\s*\+?\d+\s*"
"""Pattern for a numeric code such as 007, which is a good reason to read a column as text."""


class _SampledCells:
    """The sampled cells of one column, from every file that has this column.

    Args:
        names: the names of all typed columns. These are never treated as other spellings of
            ``name``.
    """

    def __init__(self, name: str, names: Sequence[str], samples: Sequence[FileSample]) -> None:
        self._name = name
        self._samples: list[FileSample] = []
        self._parts: list[ColumnSample] = []
        for sample in samples:
            own = find_name(name, sample.format.rows.columns)
            if own is not None and (own == name or own not in names):
                texts = Counter(map(itemgetter(own), sample.records))
                has_semicolons = sample.format.rows.separator.startswith(";")
                self._samples.append(sample)
                count_others = partial(_count_other_cells, sample, texts)
                self._parts.append(ColumnSample(texts, count_others, has_semicolons))

    def infer_decimal_mark(self) -> str:
        """Return the decimal mark that ``number=`` would use for this column."""
        return choose_mark(self._parts)

    def infer(self, given_mark: str, missing: Sequence[str]) -> ColumnType:
        """Infer the column's type from the sampled cells."""
        texts = {text for part in self._parts for text in part.texts}
        absent = NULL_STRINGS.union(missing)
        with_marks = (text for text in texts if "," in text or "." in text)
        has_words = any(
            text.strip("0123456789.,eE+- ") for text in with_marks if text not in absent
        )
        mark = given_mark or (UNKNOWN if has_words else choose_unweighted_decimal_mark(self._parts))
        has_lists = any(sample.format.rows.separator.startswith(",") for sample in self._samples)
        # In a comma-separated file, a cell such as "1,2" may well be a list of two numbers.
        if has_lists and not given_mark and mark == ",":
            mark = UNKNOWN
        if has_lists and mark == EITHER and self._contains_any_sign(","):
            return ColumnType(self._name, "str")
        return infer_type(self._name, texts, mark, missing)

    def is_empty(self, missing: Sequence[str]) -> bool:
        """Return whether every sampled cell is empty or marks a missing value."""
        absent = NULL_STRINGS.union(missing)
        return all(text.strip() in absent for part in self._parts for text in part.texts)

    def check_outliers(self, given_mark: str, missing: Sequence[str]) -> None:
        """Raise InputError if only a few cells, such as ``n/a``, would make the column text."""
        if not (odd := self._find_outliers(given_mark or EITHER, missing)):
            return
        if (kind := self.infer(given_mark, [*missing, *map(str.strip, odd)]).type) == "str":
            return
        sources = zip(self._samples, self._parts, strict=True)
        path = next(sample.name for sample, part in sources if odd[0] in part.texts)
        absent = sorted({*missing, *(text.strip() for text in odd)})
        raise InputError(
            f"types='infer' cannot decide whether the column {self._name!r} is text or {kind}, "
            f"because {path!r} has {shown(odd[0])} in it. If that marks a missing value, pass "
            f"Csv(…, missing={absent!r}) or --missing. If the column is text, pass "
            f"{format_override(self._name, 'str')} or {format_flag(self._name, 'str')}"
        )

    def find_currency(self) -> str:
        """Return the currency of the first sampled cell that has one, or ""."""
        return next((sign for part in self._parts for sign in find_currencies(part.texts)), "")

    def _find_outliers(self, mark: str, missing: Sequence[str]) -> list[str]:
        """Return the cells that do not fit the usual type, if they are rare or mean "unknown"."""
        absent = NULL_STRINGS.union(missing)
        cells = (text for part in self._parts for text in part.texts if text.strip() not in absent)
        first = (infer_type(self._name, [one], mark, ()) for one in islice(cells, 2 * OUTLIERS_MAX))
        if (usual := next((column for column in first if column.type != "str"), None)) is None:
            return []
        usual = replace(usual, type="float") if usual.type == "int" else usual
        counts = sum((part.texts for part in self._parts), Counter[str]())
        read = CellReader(usual, missing, is_inferred=True).read_cell
        odd = [
            *islice((text for text in counts if type(read(text)) is TypeMismatch), OUTLIERS_MAX + 1)
        ]
        others = [text for text in odd if not re.fullmatch(UNKNOWN_VALUE, text.strip())]
        if len(odd) > OUTLIERS_MAX or any(re.fullmatch(_CODE, text) for text in others):
            return []
        cells_per_odd = CELLS_PER_TYPO if re.search(r"\d", "".join(others)) else CELLS_PER_WORD
        values = sum(count for text, count in counts.items() if text.strip() not in absent)
        return odd if cells_per_odd * sum(counts[text] for text in others) <= values else []

    def describe(self, mark: str) -> list[str]:
        """Return the messages about the column's decimal mark that should be shown to the user."""
        marks = filter(None, (describe_mark(mark, part) for part in self._parts))
        return [f"{text} in {self._name!r} (decimal=, --decimal)" for text in marks]

    def _contains_any_sign(self, sign: str) -> bool:
        return any(sign in text for part in self._parts for text in part.texts)


def _count_other_cells(sample: FileSample, own: Counter[str]) -> Counter[str]:
    return Counter(cell for row in sample.records for cell in row.values()) - own


class _Inference(NamedTuple):
    """The samples of an input, the warnings about them, and each column's type and cells."""

    samples: list[FileSample]
    warnings: Warnings
    columns: list[tuple[ColumnType, _SampledCells]]


Inferences = dict[tuple[tuple[str, ...], int, TextFormat], _Inference]
"""Earlier results, by the paths, the size and the format of their input."""


def resolve_column_types(
    session: Session | None, files: FileInput, known: Inferences | None = None
) -> FileInput:
    """Return the input with its CSV column types resolved, and report the findings to the user.

    Raises:
        InputUnreadableError: a column that the user has named is missing from a file.
        InputError: a few outliers would turn an inferred column into text.
    """
    rules = files.format.rows.cells
    given = files.format.rows.decimal
    assert rules is not None
    known = {} if known is None else known
    # The samples have all columns, whichever of them the job reads.
    key = files.paths, files.size_bytes, files.with_rows(unread=(), decodes_unread=False).format
    if key not in known:
        known[key] = _infer(files, rules)
    samples, warnings, columns = known[key]
    for subject, text in warnings:
        warn(text, subject=subject)
    _check_names(rules, samples, needs_all=not files.skip_unreadable)
    named = {column.name for column in rules.types}
    findings = []
    unseen = []
    for column, cells in columns:
        if column.type in _NUMBERS and not given:
            findings += cells.describe(column.form)
        if column.name not in named and column.type == "str":
            if cells.is_empty(rules.missing):
                unseen.append(column.name)
            elif session is not None and column.name not in files.format.rows.unread:
                cells.check_outliers(given, rules.missing)
    types = tuple(column for column, _ in columns)
    if rules.is_inferred:
        findings.append(format_types(types))
    if session is not None and samples:
        path = samples[0].name
        has_others = len(samples) > 1
        report_findings(session, path, dict.fromkeys(findings), has_others=has_others)
    amounts = (one for one in columns if one[0].name in named and one[0].type in _NUMBERS)
    currencies = tuple(
        (one.name, sign) for one, cells in amounts if (sign := cells.find_currency())
    )
    settled = replace(
        rules, types=types, is_settled=True, unseen=tuple(unseen), currencies=currencies
    )
    return files.with_rows(cells=settled)


def _infer(files: FileInput, rules: CellRules) -> _Inference:
    given = files.format.rows.decimal
    needs_marks = not given and any(column.type in _NUMBERS for column in rules.types)
    with logged_warnings(raises=False) as log:
        sampled = sample_files(files, with_records=rules.is_inferred or needs_marks)
        samples = [sample for sample in sampled if sample.format.rows.columns]
    named = {column.name: column for column in rules.types}
    names = [*named]
    if rules.is_inferred:
        names = [*(rules.columns or _list_names(samples))]
        spellings = {find_name(name, names): name for name in named}
        names = [*dict.fromkeys([*(spellings.get(name, name) for name in names), *named])]
    columns = []
    for name in names:
        cells = _SampledCells(name, names, samples)
        column = named.get(name) or cells.infer(given, rules.missing)
        if name in named and column.type in _NUMBERS:
            column = replace(column, form=given or cells.infer_decimal_mark())
        columns.append((column, cells))
    return _Inference(samples, log.as_tuple(), columns)


def _check_names(rules: CellRules, samples: Sequence[FileSample], *, needs_all: bool) -> None:
    """Raise InputUnreadableError if a sampled file is missing a required column.

    Unless ``needs_all`` is set, the error is raised only if every file is missing a column.
    """
    errors = []
    for sample in samples:
        try:
            find_columns(rules, sample.format.rows.columns, sample.name)
        except InputUnreadableError as error:
            errors.append(error)
    if errors and (needs_all or len(errors) == len(samples)):
        raise errors[0]


def _list_names(samples: Sequence[FileSample]) -> list[str]:
    """Return the column names from all sampled files, each in the first spelling that occurs."""
    names: list[str] = []
    for sample in samples:
        own = sample.format.rows.columns
        others = [name for name in names if name not in own]
        names += [name for name in own if name not in names and not find_name(name, others)]
    return names
