"""A corrupt line or cell either fails the run, or leaves all other records unchanged."""

from __future__ import annotations

import json
import tempfile
import warnings
from collections import Counter
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st
from reader_helpers import records_of

from map_reduce import Csv, Files, JsonArray, JsonLines, maps
from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files.text_splits import plan_file_splits
from map_reduce.client.inputs.inference import recognise_inputs, with_columns
from map_reduce.errors import InputError, MapReduceWarning
from map_reduce.execution.batches import UnreadableInput
from map_reduce.readers.text.lines import Undecodable

NAMES = ("id", "city", "amount", "machines")
CITIES = ("Rome", "București", "New York")

NUMBERS = {
    "whole": {"7": 7, "1200": 1200},
    "points": {"7.5": 7.5, "1.250": 1.25},
    "three places": {"1.250": 1.25, "12.125": 12.125},
    "commas": {"7,50": 7.5, "1.200": 1200, "1,250": 1.25},
    "thousands": {"7.50": 7.5, "1,200": 1200},
}
CELLS = ("1,5", "1.5", "1,500", "1.500", "1.200,50", "NA", "", "pending", "a;b", "a|b", "\udcf6")
LINES = ("", "oops", "some other words", "# a, b", "a,b;c", "a,b,c,d,e", "{", "[", '"', "\udcf6")


class Form(NamedTuple):
    kind: Any
    ending: str
    separator: str = ""
    names_separator: str = ""
    """The separator in the header row, or "" if the file has no header."""


FORMS = {
    "commas": Form(Csv, "csv", ",", ","),
    "spaced names": Form(Csv, "csv", ",", ", "),
    "semicolons": Form(Csv, "csv", ";", ";"),
    "bars": Form(Csv, "csv", "|", "|"),
    "tabs": Form(Csv, "tsv", "\t", "\t"),
    "no names": Form(lambda path: Csv(path, header=False), "csv", ";"),
    "JSON lines": Form(JsonLines, "jsonl"),
    "JSON lines by path": Form(Path, "log"),
    "JSON array": Form(JsonArray, "json"),
    "text": Form(Files, "txt", " "),
}


def write_line(form: Form, cells: list[str]) -> str:
    if not form.separator:
        return json.dumps(dict(zip(NAMES, cells, strict=True)), ensure_ascii=False)
    if form.kind is Files:
        return " ".join(cell.replace(" ", "_") for cell in cells)
    return form.separator.join(f'"{cell}"' if form.separator in cell else cell for cell in cells)


def write_lines(form: Form, rows: list[list[str]]) -> list[str]:
    lines = [write_line(form, row) for row in rows]
    if form.kind is JsonArray:
        return [f"[{lines[0]},", *(f"{line}," for line in lines[1:-1]), f"{lines[-1]}]"]
    return [form.names_separator.join(NAMES), *lines] if form.names_separator else lines


def run(form: Form, lines: list[str], bad_max: int) -> Counter[Any] | None:
    """Return the pairs of a job that can skip up to ``bad_max`` records, or None if it fails."""
    has_names = form.names_separator or not form.separator
    fields = maps.fields(NAMES[:2], number="amount") if has_names else maps.fields([1, 2], number=3)
    pairs: Counter[Any] = Counter()
    bad = 0
    with tempfile.TemporaryDirectory() as folder, warnings.catch_warnings():
        warnings.simplefilter("ignore")
        path = Path(folder, f"a.{form.ending}")
        path.write_bytes("".join(f"{line}\n" for line in lines).encode(errors="surrogateescape"))
        try:
            source = describe_input(with_columns(form.kind(path), maps.column_names(fields)))
            [source], function = recognise_inputs(None, [source], fields)
            splits = [(split, None) for split in plan_file_splits(source, 1).splits]
            for key, record in records_of(splits, keep_bad=bad_max > 0):
                if isinstance(record, UnreadableInput):
                    # The whole file is rejected, which fails the job.
                    return None
                try:
                    if isinstance(record, Undecodable):
                        bad += 1
                    else:
                        pairs.update(function(key, record))
                except (TypeError, ValueError):
                    bad += 1
        except (InputError, MapReduceWarning):
            return None
    return pairs if bad <= bad_max else None


@pytest.mark.long
@pytest.mark.parametrize("name", FORMS)
@given(
    numbers=st.sampled_from([*NUMBERS]),
    count=st.sampled_from([12, 30, 400]),
    bad_max=st.sampled_from([0, 2]),
    data=st.data(),
)
def test_corrupt_line_does_not_affect_other_records(
    name: str, numbers: str, count: int, bad_max: int, data: st.DataObject
) -> None:
    form, values = FORMS[name], NUMBERS[numbers]
    amounts = [*values] * count
    rows = [[f"n{at}", CITIES[at % 3], amounts[at], "2"] for at in range(count)]
    clean = write_lines(form, rows)
    cities = [city.replace(" ", "_") if form.kind is Files else city for city in CITIES]
    expected = [((row[0], cities[at % 3]), values[row[2]]) for at, row in enumerate(rows)]
    is_ambiguous = (form.separator, numbers) == (";", "three places") or (
        name == "no names" and numbers in ("commas", "thousands")
    )
    assert run(form, clean, 0) in (Counter(expected), *[None] * is_ambiguous)

    at = data.draw(st.sampled_from([0, 1, 2, len(clean) // 2, len(clean) - 1]), "line")
    row, line = at - bool(form.names_separator), clean[at]
    if row >= 0 and data.draw(st.booleans(), "a cell"):
        rows[row][data.draw(st.integers(1, 3), "column")] = data.draw(st.sampled_from(CELLS))
        lines = write_lines(form, rows)
    else:
        cut = data.draw(st.integers(1, len(line) - 1), "cut")
        changed = [line[:cut], line[cut:], line * 2, f"{line[:cut]}\n{line[cut:]}", f"{line},x"]
        lines = [*clean[:at], data.draw(st.sampled_from([*changed, *LINES])), *clean[at + 1 :]]
    if (found := run(form, lines, bad_max)) is not None:
        others = Counter(pair for number, pair in enumerate(expected) if number != row)
        assert others <= found
        assert (found - others).total() <= 2
