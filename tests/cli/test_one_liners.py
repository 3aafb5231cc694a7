"""Runs docs/guides/shell-one-liners.md, and compares its numbered commands with awk or SQL."""

from __future__ import annotations

import contextlib
import csv
import json
import os
import re
import shlex
import shutil
import sqlite3
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[2]
EXAMPLES = ROOT / "examples"
PAGE = (ROOT / "docs/guides/shell-one-liners.md").read_text(encoding="utf-8")
NUMBERED = re.compile(r"^\*\*(\d+)\..*\n\n    map-reduce run (.*)\n    (.*)$", re.MULTILINE)
TWINS = NUMBERED.findall(PAGE)
OTHER_COMMANDS = re.findall(
    r"^    (\S.*)$", re.sub(r"(?ms)^```.*?^```", "", NUMBERED.sub("", PAGE)), re.MULTILINE
)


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
    """Split each line into cells, rounding floats to six significant digits as awk does."""
    return [
        [f"{float(word):.6g}" if re.fullmatch(r"\d+\.\d+", word) else word for word in line.split()]
        for line in text.replace(",", " ").splitlines()
    ]


def test_guide_has_twenty_numbered_one_liners():
    assert [int(number) for number, _, _ in TWINS] == list(range(1, 21))


@pytest.mark.parametrize(("number", "arguments", "twin"), TWINS, ids=[twin[0] for twin in TWINS])
def test_one_liner_matches_awk_or_sql_equivalent(number, arguments, twin, shell, monkeypatch):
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
    assert not re.search(r"num\(|For the column|on its own", shell.messages)


def test_first_example_matches_terminal_output(shell, monkeypatch):
    arguments, table = re.search(r"run (examples.*)\n\n```text\n([^`]*)", PAGE).groups()
    monkeypatch.chdir(ROOT)
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    assert shell(arguments) == table


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("bash"), reason="bash is not installed")
def test_unnumbered_guide_commands_run_verbatim(tmp_path):
    shutil.copytree(EXAMPLES, tmp_path / "examples")
    program = f'map-reduce() {{ {shlex.quote(sys.executable)} -m map_reduce "$@"; }}'
    path = os.pathsep.join([str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])])
    saving = [command for command in OTHER_COMMANDS if "--output" in command]
    assert saving
    # Repeat the commands that save, to test them with existing output files.
    for command in [*OTHER_COMMANDS, *saving]:
        done = subprocess.run(
            ["bash", "-e", "-o", "pipefail", "-c", f"{program}\n{command}"],
            cwd=tmp_path,
            env={**os.environ, "PYTHONPATH": path},
            capture_output=True,
            text=True,
            timeout=100,
        )
        assert done.returncode == 0, f"{command}: {done.stderr}"
        assert done.stdout or command in saving, command
    assert {path.name for path in tmp_path.iterdir()} == {"examples", "out"}
