"""Turns a case into the text of a program."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from table_cases import Case, Table

IMPORTS = """\
import math, pickle, random
from datetime import date, datetime
from decimal import Decimal
from pathlib import Path
"""

LIBRARY_IMPORTS = "from map_reduce import Csv, JsonLines, Options, Parquet, maps, reducers\n"

DEFINITIONS = {
    "VECTORS": "VECTORS = [[1, 0, 0], [0, 1, 0], [0, 0, 1]]\n",
    "is_odd": """\
def is_odd(*cells):
    return sum(str(cell)[-1] in "13579a" for cell in cells if type(cell) in (int, float, str)) % 2
""",
    "reuse_row": """\
def reuse_row(item, count):
    row = {}
    for row["copy"] in range(count):
        row["item"] = item
        yield row
        row.clear()
""",
    "add_in_place": """\
def add_in_place(total, vector):
    for index, number in enumerate(vector):
        total[index] += number
    return total
""",
    "mix_in_place": """\
def mix_in_place(total, vector):
    for index, number in enumerate(vector):
        total[index] = (31 * total[index] + number) % 1000003
    return total
""",
    "extend_in_place": """\
def extend_in_place(values, more):
    values += more
    return values
""",
}
"""The global names that steps can use. A program defines only those that it needs."""

_GLOBALS: dict[str, Any] = {}
exec(IMPORTS + "".join(DEFINITIONS.values()), _GLOBALS)


def evaluate(code: str) -> Callable[..., Any]:
    """Return the function for a lambda of a program, so that a plain loop can call it too."""
    return eval(code, _GLOBALS)


def write_program(
    case: Case,
    last: Table,
    action: str,
    *,
    cached: bool = False,
    skips: bool = False,
    persisted: Table | None = None,
) -> str:
    """Return a program that needs the variable ``server``, and assigns ``action`` to ``result``."""
    lines = [f"folder = Path({str(case.folder)!r})"]
    on_bad_record = "skip:5" if skips else "fail"
    lines.append(f"options = Options(seed={case.seed}, cache={cached}, {on_bad_record=})")
    for table in last.lineage():
        suffix = ".persist()" if table is persisted else ""
        lines.append(f"{table.name} = {table.code}{suffix}")
    lines.append(f"result = {action}\n")
    body = "\n".join(lines)
    definitions = [code for name, code in DEFINITIONS.items() if name in body]
    return "\n".join([IMPORTS + LIBRARY_IMPORTS, *definitions, body])
