"""Each one-liner of docs/guides/shell-one-liners.md gives the rows of its twin in awk or SQL."""

from __future__ import annotations

import contextlib
import csv
import json
import os
import re
import shutil
import sqlite3
import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[2]
EXAMPLES = ROOT / "examples"
PAGE = (ROOT / "docs/guides/shell-one-liners.md").read_text(encoding="utf-8")
TWINS = re.findall(r"^\*\*(\d+)\..*\n\n    map-reduce run (.*)\n    (.*)$", PAGE, re.MULTILINE)


def ask_sqlite(query, with_header):
    name = re.search(r"FROM (\w+)", query)[1]
    if (path := EXAMPLES / f"{name}.csv").exists():
        rows = list(csv.DictReader(path.read_text().splitlines()))
    else:
        rows = list(map(json.loads, path.with_suffix(".jsonl").read_text().splitlines()))
    with contextlib.closing(sqlite3.connect(":memory:")) as database:
        database.execute(f"CREATE TABLE {name} ({', '.join(f'{c} NUMERIC' for c in rows[0])})")
        marks = ", ".join("?" * len(rows[0]))
        database.executemany(f"INSERT INTO {name} VALUES ({marks})", [[*r.values()] for r in rows])
        cursor = database.execute(query)
        header = [[column[0] for column in cursor.description]] * with_header
        return "".join(" ".join(map(str, row)) + "\n" for row in [*header, *cursor])


def cells(text):
    """Return the words of each line; numbers with the six digits that awk prints."""
    return [
        [f"{float(word):.6g}" if re.fullmatch(r"\d+\.\d+", word) else word for word in line.split()]
        for line in text.replace(",", " ").splitlines()
    ]


def test_there_are_twenty():
    assert [int(number) for number, _, _ in TWINS] == list(range(1, 21))


@pytest.mark.parametrize(("number", "arguments", "twin"), TWINS, ids=[twin[0] for twin in TWINS])
def test_a_one_liner_agrees_with_its_twin(number, arguments, twin, shell, monkeypatch):
    monkeypatch.chdir(EXAMPLES)
    if twin.startswith("SELECT"):
        expected = ask_sqlite(twin, with_header=bool(re.search("--[ct]sv", arguments)))
    elif shutil.which("awk"):
        environment = {**os.environ, "LC_ALL": "C"}
        expected = subprocess.check_output(twin, shell=True, text=True, env=environment)
    else:
        pytest.skip("awk is not installed")
    is_ordered = "--reduce" not in arguments or re.search("--sort|--top", arguments)
    arrange = list if is_ordered else sorted
    assert expected.strip()
    assert arrange(cells(shell(arguments))) == arrange(cells(expected))
    assert not re.search(r"num\(|For the column|by itself", shell.messages)


def test_the_first_example_is_what_a_terminal_shows(shell, monkeypatch):
    arguments, table = re.search(r"run (examples.*)\n\n```text\n([^`]*)", PAGE).groups()
    monkeypatch.chdir(ROOT)
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    assert shell(arguments) == table
