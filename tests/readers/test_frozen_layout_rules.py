"""The heuristics that detect a table's layout are frozen, so their decisions must not change.

Each line of ``frozen_layouts.jsonl`` has a rule's name, its arguments, and the recorded outcome.
The examples are generated tables on which a single condition or threshold decides. Many are
ambiguous, so an outcome is the established behaviour, and not necessarily the best guess.
"""

import json
import re
from pathlib import Path
from types import SimpleNamespace

import pytest
from direct_reading import format_of, with_warnings

from map_reduce.errors import InputError
from map_reduce.messages.splits import Rows
from map_reduce.readers.csv.quotes import contains_embedded_rows
from map_reduce.readers.csv.separator import detect_separator
from map_reduce.readers.csv.title import find_title
from map_reduce.readers.detection.contents import detect_format_from_text
from map_reduce.readers.excel.sheet_rows import _SheetText
from map_reduce.readers.first_rows import header_could_be_data
from map_reduce.readers.kinds import detect_format


def title(text, separator):
    return find_title(text.splitlines(keepends=True), separator, True)


def separator(text, named, columns):
    rows = Rows("csv", named=named, columns=tuple(columns))
    return detect_separator(text.splitlines(keepends=True), rows, "f", 3)


def header(text, columns, options):
    wanted = format_of("csv", columns=tuple(columns), **options)
    format, start, line = detect_format(text.encode(), wanted, "f")
    rows = format.rows
    dialect = [rows.separator, format.line_end]
    skipped = [start, line, rows.title_lines, rows.skip, rows.guesses_title]
    return dialect, rows.columns, rows.header, skipped


def sheet(text):
    rows = [
        {
            at: int(cell) if cell.isdigit() else cell
            for at, cell in enumerate(line.split(","))
            if cell
        }
        for line in text.splitlines()
    ]
    source = SimpleNamespace(
        name="s", others=[], merged=[], totals=[], rows=lambda: enumerate(rows)
    )
    converted = _SheetText(source, Rows(skip=-1), "f", 1)
    return converted.columns, [*map(extract_facts, converted.findings)]


RULES = {
    "title": title,
    "separator": separator,
    "header": header,
    "sheet": sheet,
    "repeated header": header_could_be_data,
    "embedded rows": contains_embedded_rows,
    "format": detect_format_from_text,
}


def extract_facts(message):
    """Return a message's numbers and quoted strings, so that its wording can change."""
    # Newer versions of the csv module mention this argument in their errors.
    message = message.replace("newline=''", "")
    return " ".join(re.findall(r"(?<!\w)'[^']*'|\d+", message))


def decide(rule, arguments):
    try:
        result, warnings = with_warnings(lambda: RULES[rule](*arguments))
    except InputError as error:
        return {"error": extract_facts(str(error))}
    facts = {subject: extract_facts(text) for subject, text in warnings.items()}
    return {"result": json.loads(json.dumps(result)), **facts}


@pytest.mark.parametrize("rule", RULES)
def test_frozen_rule_decides_as_recorded(rule):
    lines = Path(__file__).with_name("frozen_layouts.jsonl").read_bytes().splitlines()
    examples = [example for name, *example in map(json.loads, lines) if name == rule]
    assert examples
    for arguments, outcome in examples:
        assert decide(rule, arguments) == outcome, arguments
