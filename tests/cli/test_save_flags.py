"""Tests the ``map-reduce run`` flags that control output files."""

from __future__ import annotations

import json
from pathlib import Path

import pyarrow as pa
import pytest
from pyarrow import parquet


@pytest.fixture(autouse=True)
def _files(working_folder):
    Path("t.csv").write_text("city,n\nRome,1\nOslo,2\n")


@pytest.mark.long
def test_single_file_is_replaced_only_in_overwrite_mode(shell):
    shell("t.csv --key city --reduce count --sort --output o.csv --single-file")
    assert Path("o.csv").read_text() == "city,count\nOslo,1\nRome,1\n"
    job = 't.csv --map \'fields("city", number="n")\' --reduce sum --sort --output o.csv'
    assert "overwrite" in shell(f"{job} --single-file", 1)
    shell(f"{job} --single-file --mode overwrite")
    assert Path("o.csv").read_text() == "Oslo,2\nRome,1\n"


@pytest.mark.long
def test_append_mode_adds_files_to_partitions(shell):
    shell("t.csv --output o --partition-by city")
    shell("t.csv --key city --value n --output o --partition-by city --mode append")
    rows = [json.loads(path.read_text()) for path in sorted(Path("o/city=Rome").glob("part-*"))]
    assert [row["n"] for row in rows] == ["1", "1"]


@pytest.mark.long
def test_output_files_respect_row_and_byte_limits(shell):
    shell("t.csv --key city --reduce count --sort --output o.csv --rows-per-file 1")
    shell("t.csv --output o.csv.gz --bytes-per-file 1")
    files = sorted(Path("o.csv").glob("part-*"))
    assert [path.read_text() for path in files] == ["city,count\nOslo,1\n", "city,count\nRome,1\n"]
    assert len([*Path("o.csv.gz").glob("part-*")]) == 2


@pytest.mark.long
def test_empty_output_files_keep_their_columns(shell):
    shell("t.csv --where False --key city --reduce count --output o.csv --single-file")
    assert Path("o.csv").read_text() == "city,count\n"
    parquet.write_table(table := pa.table({"n": pa.array([1], pa.int8())}), "t.parquet")
    shell("t.parquet --where 'row[\"n\"] > 5' --output o.parquet")
    assert parquet.read_table("o.parquet") == table[:0]


@pytest.mark.parametrize(
    ("flags", "says"),
    [
        ("--single-file", "need --output"),
        ("--rows-per-file 5", "need --output"),
        ("--map words --reduce count --output o --bytes-per-file 500", "use --key"),
        (
            "--map words --reduce count --output o --by str --mode append",
            "cannot be used with --by",
        ),
        ("--map words --reduce count --output o --partition-by word", "use --key"),
    ],
)
def test_invalid_save_flags_are_rejected(shell, flags, says):
    assert says in shell(f"t.csv {flags}", 2)


@pytest.mark.long
@pytest.mark.parametrize("query", ["", "--map 'fields(\"city\")' --reduce count"])
def test_overwrite_replaces_a_foreign_file_but_not_the_input(shell, query):
    command = f"t.csv {query} --single-file --mode overwrite --output"
    assert "is an input of this run" in shell(f"{command} t.csv", 1)
    Path("o.csv").write_text("old")
    shell(f"{command} o.csv")
    assert "Rome" in Path("o.csv").read_text()


@pytest.mark.long
@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--csv", "apostrophe"),
        ("--output o.csv", "apostrophe"),
    ],
)
def test_surprising_output_is_reported_once(shell, recwarn, flags, message):
    Path("phones.csv").write_text("@id,phone\n1,=A1\n2,=A2\n")
    shell(f"phones.csv {flags}")
    assert (shell.messages + str([*map(str, recwarn)])).count(message) == 1
