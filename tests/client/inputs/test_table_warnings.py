"""Warnings about table rows that do not look like data."""

from __future__ import annotations

import re
import warnings
from pathlib import Path
from typing import Any

import pytest

from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files.text_splits import plan_file_splits
from map_reduce.client.inputs.inference.table_warnings import (
    INSPECTED_BYTES,
    warn_of_non_data_rows,
)
from map_reduce.client.inputs.kinds import FileInput
from map_reduce.execution.inputs.batch_reader import read_batches
from map_reduce.files import Csv, Files

ROWS = "Rome,12.50,3\nOslo,7,-1\nBonn,,2\n"


def warning_for(path: Path, kind: type[Files] = Csv, **how: Any) -> str:
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        source = describe_input(kind(path, **how))
        assert isinstance(source, FileInput)
        warn_of_non_data_rows(source)
    return "".join(str(each.message) for each in caught)


@pytest.mark.parametrize(
    ("text", "how", "says"),
    [
        (f"city,amount,days\n,EUR,\n{ROWS}", {}, "line 2 .*units.*'EUR'.*skip_lines=2"),
        (f"city,amount,days\n-,$,[d]\n{ROWS}", {}, "line 2 .*units.*skip_lines=2"),
        (f"city,amount,days\n{ROWS}Total:,19.50,4\n", {}, r"row\['city'\] == 'Total:'"),
        ("city;amount\na;1,5\nb;2\nSUMME;3,5\n", {}, r"row\['city'\] == 'SUMME'"),
        (f"{ROWS}Total,19.50,4\n", {"header": False}, r"row\[0\] == 'Total'"),
        (f"Place,,X\ncity,amount,days\n{ROWS}", {}, "line 2 .*amount, days.*skip_lines=1"),
        (f"Bath,1.50,2\n{ROWS}", {}, "column names .*'Bath, 1.50, 2'.*header=False"),
        ("City,X\na,1\nb,2\n", {"header": ["city", "x"]}, "repeats the column names.*skip_lines=1"),
    ],
)  # fmt: skip
def test_rows_that_are_not_data_cause_a_warning(
    tmp_path: Path, text: str, how: dict[str, Any], says: str
) -> None:
    path = tmp_path / "a.csv"
    path.write_text(text)
    assert re.search(says, warning_for(path, **how))


def test_arguments_suggested_by_warning_skip_non_data_rows(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_text(f"city,amount,days\n,EUR,\n{ROWS}")
    advice = re.search(r"header=(\[.*\]), skip_lines=(\d)", warning_for(path))
    assert advice
    how = {"header": ["city", "amount", "days"], "skip_lines": int(advice[2])}
    assert advice[1] == str(how["header"])
    assert warning_for(path, **how) == ""
    [split] = plan_file_splits(describe_input(Csv(path, **how)), 1).splits  # type: ignore[arg-type]
    [batch] = read_batches(split, None)
    assert batch.values[0] == {"city": "Rome", "amount": "12.50", "days": "3"}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_total_row_at_end_of_large_table_warns(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "a.csv"
    text = "city,amount,days\n" + ROWS * (INSPECTED_BYTES // len(ROWS) * 20)
    path.write_text(text, encoding=encoding)
    assert warning_for(path) == ""
    path.write_text(f"{text}Total,1,2\n", encoding=encoding)
    assert "'Total, 1, 2'" in warning_for(path)


@pytest.mark.parametrize(
    "text",
    [
        f"city,amount,days\nRome,n/a,\n{ROWS}",
        f"city,amount,days\n,-,n/a\n{ROWS}",
        f"city,amount,days\nRome,pending,3\n{ROWS}",
        f"city,amount,days\n{ROWS}Total,,\n",
        "name,text\nann,x\nbob,y\ncid,total\n",
        f"city,2023,2024\n{ROWS}",
        f"city,1,sum\n{ROWS}",
        "0,1\n5,6\n7,8\n9,1\n",
        "2024-01,2024-02\n5,6\n7,8\n9,1\n",
        "city,amount\n",
        "",
        'a,b\n1,"2\n',  # the reader reports the unclosed quote later
    ],
)
def test_ordinary_data_rows_do_not_warn(tmp_path: Path, text: str) -> None:
    path = tmp_path / "a.csv"
    path.write_text(text)
    assert warning_for(path) == ""
