"""Generated tables that an earlier release read correctly are still read correctly.

Each release's own code reads all tables in one process. 0.1.0 did not support tables.
"""

from __future__ import annotations

import csv
import io
import json
import re
from concurrent.futures import ThreadPoolExecutor
from itertools import cycle, product
from pathlib import Path
from typing import Any, NamedTuple

import openpyxl
import pytest
from releases import Versions

import map_reduce
from map_reduce import maps, reducers
from map_reduce.testing import sequential

pytestmark = pytest.mark.long

READER = """
import json, sys, warnings
import map_reduce
from map_reduce import maps, reducers
from map_reduce.testing import sequential

def list_records(source):
    if hasattr(map_reduce, "Excel"):
        return sequential(source, lambda key, row: [(key, row)], reducers.first).items()
    from map_reduce.client.inputs import read_input  # sequential() of 0.2.0 reads no files
    from map_reduce.client.text import file_plan
    from map_reduce.workers.reading import batches_of
    splits = file_plan(read_input(source), 1).splits
    return [pair for s in splits for b in batches_of(s, None) for pair in zip(b.keys, b.values)]

def read(name, is_summed):
    source = getattr(map_reduce, "Excel" if name.endswith(".xlsx") else "Csv")(name)
    if not is_summed:
        return [row for _, row in list_records(source)]
    amounts = maps.fields("city", number="amount")
    if hasattr(map_reduce, "Excel"):
        return sequential(source, amounts, reducers.sum)["Rome"]
    return sum(value for pair in list_records(source) for _, value in amounts(*pair))

outcomes = []
for name, is_summed in json.load(open("tables.json")):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            answer, error = read(name, is_summed), ""
        except Exception as raised:
            answer, error = None, str(raised)
    outcomes.append([answer, error, sorted({str(one.message) for one in caught})])
json.dump(outcomes, sys.stdout)
"""

SETTINGS = [["Model", "DS100"], ["Points", 120], ["Interval", 0.5], ["Scale", 2], ["Offset", 0]]
HEADING = [["Example Ltd"], ["Sales by city"], ["All regions"], ["März 2026"]]
SUMMARY = [["region", "total"], ["North", 120], ["South", 90]]
GAP: list[list[Any]] = [[]]

ABOVE = {
    "nothing": [],
    "a title": HEADING[:1],
    "a heading": HEADING,
    "a heading and a gap": HEADING + GAP,
    "a long heading": [[f"Note number {number}"] for number in range(30)],
    "words": [["Report"], ["Sales"]],
    "words and a gap": [["Report"], ["Sales"], ["Europe"], ["Draft"], ["2026"], *GAP],
    "a heading with commas": [*HEADING, ["Rome, Oslo and Bern"], *GAP],
    "comments": [["# made by a program"], ["# version 2"]],
    "labels": [["From:", "May"], ["To:", "June"]],
    "settings": SETTINGS + GAP,
    "settings of figures": SETTINGS[1:] + GAP,
    "settings of figures without a gap": SETTINGS[1:],
    "settings of words": [["Author", "Ann"], ["Project", "Apollo"], *GAP],
    "settings without a gap": SETTINGS,
    "settings with units": [["Range", 5, "V"], ["Rate", 10, "Hz"], *GAP],
    "many settings": [[f"key{at}", at if at % 3 else f"on{at}x"] for at in range(40)] + GAP,
    "many settings of words": [[f"key{at}", f"on{at}x"] for at in range(40)] + GAP,
    "a heading and settings": HEADING + GAP + SETTINGS + GAP,
    "a title on settings": HEADING[:1] + SETTINGS + GAP,
    "settings and a title": SETTINGS + GAP + HEADING[:1],
    "a summary": SUMMARY + GAP,
    "a summary of the columns": [["city", "amount"], ["Rome", 120], ["Oslo", 90], *GAP],
    "a wide summary": [["region", "total", "mean"], ["North", 9, 3], ["South", 8, 4], *GAP],
    "two blocks": SETTINGS + GAP + SUMMARY + GAP,
    "the first columns": [["day", "city"], ["2026-02-01", "Rome"], ["2026-02-02", "Oslo"], *GAP],
}

CITIES = ["Köln", "Rome", "Oslo"]

TABLES = {
    "figures": [
        ["day", "city", "amount", "tax", "count"],
        *([f"2026-03-{n + 1:02}", CITIES[n % 3], n + 10, n % 4, 2] for n in range(25)),
    ],
    "three columns": [["day", "city", "amount"], *([n, CITIES[n % 3], n * 7] for n in range(25))],
    "two columns": [["city", "amount"], *([CITIES[n % 3], n] for n in range(25))],
    "words": [["day", "city", "state"], *(["Monday", CITIES[n % 3], "open"] for n in range(25))],
}

PLAIN = {
    "a blank row and an unnamed column": [
        *[["name", "city", ""], ["Ann", "Rome", ""], ["Bob", "Oslo", ""], ["", "", ""]],
        *[["Cid", "Bern", "new"], ["Dan", "Graz", ""], ["Eve", "Linz", ""]],
    ],
    "groups of rows": [["item", "kg"], ["nut", 1], ["pin", 2], [], ["bolt", "soon"], ["nail", 3]],
    "groups of rows below months": [
        *[["city", "2026-01", "2026-02"], ["Rome", 1, 2], ["Oslo", 3, 4], []],
        *[["Bern", "closed", "closed"], ["Graz", 5, 6], ["Linz", 7, 8]],
    ],
    "a summary below": [*TABLES["three columns"], [], ["what", "value", "unit"], ["sum", 9, "kg"]],
    "one column": [["remark"], *([f"very good {n}x"] for n in range(40)), ["a;b"], ["c;d"]],
}
"""Tables whose header is the first row, although a later row also looks like a header."""

THOUSANDS = [1200 + 531 * n for n in range(60)]

NUMBERS = {
    "whole": [(f"{n}", n) for n in THOUSANDS],
    "cents": [(f"{n:,}.50", n + 0.5) for n in THOUSANDS],
    "thousands and one million": [(f"{n:,}", n) for n in [*THOUSANDS, 1_250_000]],
    "thousands and millions": [(f"{n:,}", n) for n in [1_250_000, *THOUSANDS, 2_000_000]],
    "thousands and cents": [(f"{n:,}", n) for n in THOUSANDS] + [("1,250.50", 1250.5)] * 2,
    "currencies": [(f"${n:,}", n) for n in [*THOUSANDS, 1_250_000]],
    "thousands and a fraction": [(f"{n:,}", n) for n in THOUSANDS] + [("7.5", 7.5)],
    "three places": [("1.250", 1.25)] * 60,
    "three places and cents": [("1.250", 1.25)] * 60 + [("1,250.50", 1250.5)],
    "three places and a fraction": [("1.250", 1.25)] * 60 + [("7.5", 7.5)],
}

TWO_READINGS = [
    # The lines above the header could be the first rows of a table that gains columns.
    r"settings without a gap above",
    r"the first columns above",
    r"settings of words above words",
    # The single fraction could be a typo, and trusting it would scale all other cells by 1,000.
    r"(thousands|three places) and a fraction with",
    # In semicolon-separated files, 1.250 usually means 1250.
    r"three places with decimal points, separator ';'",
]

ENCODINGS = ["utf-8", "cp1252", "utf-8-sig", "utf-16", "utf-8"]


class Table(NamedTuple):
    """A generated table.

    ``answer`` is the expected rows or sum. ``argument`` has the reader options that remove
    ambiguity.
    """

    description: str
    path: Path
    answer: Any
    argument: dict[str, Any]

    @property
    def is_summed(self) -> bool:
        return "decimal" in self.argument


class Outcome(NamedTuple):
    answer: Any
    error: str
    warnings: list[str]


def save_csv(path: Path, rows: list[list[Any]], separator: str, encoding: str = "utf-8") -> Path:
    text = io.StringIO()
    csv.writer(text, delimiter=separator).writerows(rows)
    path.write_bytes(text.getvalue().encode(encoding))
    return path


def save_sheet(path: Path, rows: list[list[Any]]) -> Path:
    book = openpyxl.Workbook()
    for row in rows:
        book.active.append(row)
    book.save(path)
    return path


def as_dicts(table: list[list[Any]], convert: Any = str) -> list[dict[str, Any]]:
    names = [name or "C" for name in table[0]]
    return [dict(zip(names, map(convert, row), strict=True)) for row in table[1:] if any(row)]


def generate(folder: Path) -> list[Table]:
    tables: list[Table] = []
    encodings, separators = cycle(ENCODINGS), cycle(",;\t,|;,")

    def new(ending: str) -> Path:
        return folder / f"{len(tables)}.{ending}"

    for (top, above), (kind, table) in product(ABOVE.items(), TABLES.items()):
        skip = {"skip_lines": len(above)}
        padded = [row + [""] * (len(table[0]) - len(row)) for row in above]
        for lines, separator in zip((above, padded), separators, strict=False):
            form = f"separator {separator!r}{', padded' * (lines is padded)}"
            path = save_csv(new("csv"), lines + table, separator, next(encodings))
            tables.append(Table(f"{top} above {kind}, {form}", path, as_dicts(table), skip))
        if kind == "figures":
            path, rows = save_sheet(new("xlsx"), above + table), as_dicts(table, lambda cell: cell)
            tables.append(Table(f"{top} above {kind}, Excel", path, rows, skip))
    for (kind, table), separator in product(PLAIN.items(), ",\t"):
        path = save_csv(new("csv"), table, separator)
        tables.append(Table(f"{kind}, {separator!r}", path, as_dicts(table), {"skip_lines": 0}))
    for (kind, cells), separator, mark in product(NUMBERS.items(), ",;\t", ".,"):
        signs = str.maketrans(".,", ".," if mark == "." else ",.")
        rows = [["city", "amount"], *(["Rome", text.translate(signs)] for text, _ in cells)]
        form = f"decimal {'points' if mark == '.' else 'commas'}, separator {separator!r}"
        path, total = save_csv(new("csv"), rows, separator), sum(value for _, value in cells)
        tables.append(Table(f"{kind} with {form}", path, total, {"decimal": mark}))
    return tables


@pytest.fixture(scope="module")
def readings(tmp_path_factory) -> list[tuple[Table, dict[str | None, Outcome]]]:
    """Each table with its outcomes by release. The key None stands for the current code."""
    versions = Versions(tmp_path_factory.mktemp("tables"))
    tables = generate(versions.home)
    listed = [(table.path.name, table.is_summed) for table in tables]
    (versions.home / "tables.json").write_text(json.dumps(listed))
    (versions.home / "read.py").write_text(READER)
    releases = ("0.2.0", "0.3.0", "0.4.0", "0.5.0", None)
    with ThreadPoolExecutor() as pool:
        printed = pool.map(lambda release: versions.run(release, "read.py"), releases)
        outcomes = dict(zip(releases, map(json.loads, printed), strict=True))
    return [
        (table, {release: Outcome(*found[at]) for release, found in outcomes.items()})
        for at, table in enumerate(tables)
    ]


def is_right_in(table: Table, outcomes: dict[str | None, Outcome], *releases: str | None) -> bool:
    return any(outcomes[release].answer == table.answer for release in releases)


def has_two_readings(table: Table) -> bool:
    return any(re.search(pattern, table.description) for pattern in TWO_READINGS)


@pytest.mark.slow
def test_every_release_reads_plain_tables(readings):
    table, outcomes = readings[0]
    assert [outcome.answer for outcome in outcomes.values()] == [table.answer] * 5


def test_tables_read_correctly_by_old_releases_are_still_read_correctly(readings):
    lost = [
        table.description
        for table, outcomes in readings
        if not is_right_in(table, outcomes, None) and "could hold the" not in outcomes[None].error
        if is_right_in(table, outcomes, "0.4.0", "0.5.0")
        or (is_right_in(table, outcomes, "0.2.0", "0.3.0") and not has_two_readings(table))
    ]
    assert lost == []


def test_tables_rejected_by_old_releases_do_not_give_wrong_results(readings):
    wrong = [
        table.description
        for table, outcomes in readings
        if (outcomes["0.4.0"].error or outcomes["0.5.0"].error) and not outcomes[None].error
        if not is_right_in(table, outcomes, None)
    ]
    assert wrong == []


def test_only_a_table_above_the_header_needs_confirmation(readings):
    doubtful = [
        table
        for table, outcomes in readings
        if "could hold the" in outcomes[None].error and is_right_in(table, outcomes, *outcomes)
    ]
    assert doubtful
    for table in doubtful:
        assert re.match(r".*(settings|summary|blocks|first columns).* above", table.description)


@pytest.mark.filterwarnings("ignore::map_reduce.errors.MapReduceWarning")
def test_hint_gives_working_argument_if_format_is_no_longer_detected(readings):
    lost = [
        (table, outcomes[None])
        for table, outcomes in readings
        if is_right_in(table, outcomes, *outcomes) and not is_right_in(table, outcomes, None)
    ]
    assert lost
    for table, outcome in lost:
        [(name, value)] = table.argument.items()
        assert f"{name}={value!r}" in " ".join([outcome.error, *outcome.warnings]), (
            table.description
        )
        kind = map_reduce.Excel if table.path.suffix == ".xlsx" else map_reduce.Csv
        source = kind(table.path, **table.argument)
        if table.is_summed:
            answer = sequential(source, maps.fields("city", number="amount"), reducers.sum)["Rome"]
        else:
            answer = [*sequential(source, lambda key, row: [(key, row)], reducers.first).values()]
        assert answer == table.answer, table.description
