"""Settles the types of the columns of CSV before a job, from samples of its files.

That is the decimal mark of each column of numbers, and for ``types="infer"`` the types themselves.
They become part of the files' format, so all tasks use the same ones, and the cache knows them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import partial
from operator import itemgetter

from msgspec.structs import replace

from map_reduce.client.inputs.kinds import FileInput
from map_reduce.client.inputs.recognition.decimal_marks import (
    ColumnSample,
    choose_evident_mark,
    choose_mark,
)
from map_reduce.client.inputs.recognition.notices import tell_recognised
from map_reduce.client.inputs.recognition.samples import FileSample, describe_mark, sample_files
from map_reduce.errors import InputUnreadableError
from map_reduce.messages.splits import CellRules, ColumnType
from map_reduce.readers.csv.cell_types import format_types, infer_type
from map_reduce.readers.csv.typed_rows import find_columns
from map_reduce.session.cluster import Session
from map_reduce.util.column_names import find_name
from map_reduce.util.written_numbers import EITHER, NULL_TEXTS, UNKNOWN

_NUMBERS = ("int", "float", "Decimal")


class _SampledCells:
    """The sampled cells of a column, in each file that has it.

    Args:
        names: those of all typed columns, which are no other spellings of this one.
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

    def find_mark(self) -> str:
        """Return the mark that ``number=`` would use."""
        return choose_mark(self._parts)

    def infer(self, given_mark: str, missing: Sequence[str]) -> ColumnType:
        """Return the type that the cells evidently have."""
        texts = {text for part in self._parts for text in part.texts}
        absent = NULL_TEXTS.union(missing)
        signed = (text for text in texts if "," in text or "." in text)
        has_words = any(text.strip("0123456789.,eE+- ") for text in signed if text not in absent)
        mark = given_mark or (UNKNOWN if has_words else choose_evident_mark(self._parts))
        has_lists = any(sample.format.rows.separator.startswith(",") for sample in self._samples)
        if has_lists and not given_mark and mark == ",":  # there, "1,2" can well be two numbers
            mark = UNKNOWN
        if has_lists and mark == EITHER and self._has(","):
            return ColumnType(self._name, "str")
        return infer_type(self._name, texts, mark, missing)

    def describe(self, mark: str) -> list[str]:
        """Return the findings about the mark that are worth telling."""
        marks = filter(None, (describe_mark(mark, part) for part in self._parts))
        return [f"{text} in {self._name!r} (decimal=, --decimal)" for text in marks]

    def _has(self, sign: str) -> bool:
        return any(sign in text for part in self._parts for text in part.texts)


def _count_other_cells(sample: FileSample, own: Counter[str]) -> Counter[str]:
    return Counter(cell for row in sample.records for cell in row.values()) - own


def settle_types(session: Session | None, files: FileInput) -> FileInput:
    """Return the files with complete rules for their cells, and tell the user what was found.

    Raises:
        InputUnreadableError: a file lacks a column that the user has named.
    """
    rules, given = files.format.rows.cells, files.format.rows.decimal
    assert rules is not None
    needs_marks = not given and any(column.type in _NUMBERS for column in rules.types)
    sampled = sample_files(files, with_records=rules.is_inferred or needs_marks)
    samples = [sample for sample in sampled if sample.format.rows.columns]
    _check_names(rules, samples, needs_all=not files.skip_unreadable)
    named = {column.name: column for column in rules.types}
    names = [*(rules.columns or _list_names(samples))] if rules.is_inferred else [*named]
    types, findings = [], []
    for name in names:
        cells = _SampledCells(name, names, samples)
        column = named.get(name) or cells.infer(given, rules.missing)
        if name in named and column.type in _NUMBERS:
            column = replace(column, form=given or cells.find_mark())
        if column.type in _NUMBERS and not given:
            findings += cells.describe(column.form)
        types.append(column)
    if rules.is_inferred:
        findings.append(format_types(types))
    if session is not None and samples:
        path, has_others = samples[0].name, len(samples) > 1
        tell_recognised(session, path, dict.fromkeys(findings), has_others=has_others)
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


def _list_names(samples: Sequence[FileSample]) -> list[str]:
    """Return the names of all files, each in its first spelling."""
    names: list[str] = []
    for sample in samples:
        own = sample.format.rows.columns
        others = [name for name in names if name not in own]
        names += [name for name in own if name not in names and not find_name(name, others)]
    return names
