"""Runs our snippets from the manual's tables that compare this library with others."""

from __future__ import annotations

import re
import runpy
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from map_reduce import Pipeline

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[2]
PYTHON = re.compile(r"^```python\n(.*?)^```", re.MULTILINE | re.DOTALL)
# Captures the rows of each table whose last column has our code.
COMPARISON_TABLE = re.compile(r"\| map-reduce \|\n\| --- .*\n((?:\|.*\n)+)")
LAST_CELL = re.compile(r"^\|.* \| `([^`]+)` \|$", re.MULTILINE)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["from-pandas", "from-pool-and-joblib", "from-dask-and-pyspark"])
def test_snippets_in_comparison_tables_run(name, tmp_path, monkeypatch):
    for package in ("joblib", "pandas", "pyarrow"):
        pytest.importorskip(package)
    text = (ROOT / f"docs/start/{name}.md").read_text(encoding="utf-8")
    tables = "".join(COMPARISON_TABLE.findall(text))
    lines = LAST_CELL.findall(tables)
    assert len(lines) == tables.count("\n") > 5
    shutil.copytree(ROOT / "examples", tmp_path / "examples")
    monkeypatch.chdir(tmp_path)
    Path("page.py").write_text("".join(PYTHON.findall(text)), encoding="utf-8")
    names = runpy.run_path("page.py", run_name="__main__")
    with names["server"]:
        for line in dict.fromkeys(lines):
            value = eval(line, names)
            if isinstance(value, Pipeline | Iterator):
                assert list(value), line
