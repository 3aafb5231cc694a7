"""Reading rows from data frames, and from Parquet and Arrow files with any split boundaries."""

from __future__ import annotations

import datetime
import decimal
import gzip
import os
import pickle
import threading
from pathlib import Path
from typing import Any

import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from reader_helpers import blocks, records, records_of, shrink

from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files.text_splits import plan_file_splits
from map_reduce.client.inputs.items.chunking import item_chunks
from map_reduce.client.inputs.kinds import ItemInput
from map_reduce.client.inputs.sampling.key_ranges import sample_frame_rows
from map_reduce.errors import ConfigError, InputError, InputTypeError
from map_reduce.files import Files, Parquet
from map_reduce.readers.frames import DataFrameRows
from map_reduce.readers.split_reader import read_text_streams
from map_reduce.readers.tables import pyarrow_import

DAY = datetime.datetime(2024, 2, 29, 12, 0, 0, 1)


def table(rows: int) -> pa.Table:
    return pa.table(
        {
            "n": [None if number % 7 == 3 else number for number in range(rows)],
            "city": pa.array([f"ü{number % 3}" for number in range(rows)]).dictionary_encode(),
            "day": pa.array([DAY] * rows, pa.timestamp("ns")),
            "parts": [[number, None] for number in range(rows)],
        }
    )


def save(path: Path, rows: pa.Table, group_rows: int) -> None:
    if path.suffix == ".parquet":
        pq.write_table(rows, path, row_group_size=group_rows)
    else:
        with pa.OSFile(str(path), "wb") as file, pa.ipc.new_file(file, rows.schema) as out:
            out.write_table(rows, max_chunksize=group_rows)


@pytest.mark.parametrize("suffix", ["parquet", "arrow"])
@pytest.mark.parametrize(
    ("rows", "group_rows", "parts", "read_bytes"),
    [
        (0, 1, 3, 100),
        (1, 1, 9, 1),
        (40, 40, 1, 1),
        (40, 40, 9, 300),
        (40, 3, 7, 99),
        (99, 7, 30, 9),
    ],
)
@pytest.mark.sampled
def test_rows_are_read_back_for_any_row_group_and_split_size(
    tmp_path: Path, suffix: str, rows: int, group_rows: int, parts: int, read_bytes: int
) -> None:
    path = tmp_path / f"a.{suffix}"
    save(path, table(rows), group_rows)
    split_bytes = path.stat().st_size // parts
    expected = [
        {"n": None if n % 7 == 3 else n, "city": f"ü{n % 3}", "day": DAY, "parts": [n, None]}
        for n in range(rows)
    ]
    with pytest.MonkeyPatch.context() as patch:
        shrink(patch, split_bytes, read_bytes)
        assert records(Parquet(path), tmp_path) == list(enumerate(expected))
        selected = records(Parquet(path, columns=["parts", "n"]), tmp_path)
        assert [row for _, row in selected] == [
            {"n": r["n"], "parts": r["parts"]} for r in expected
        ]
        found = []
        for number, batch in _of_splits(Parquet(path, batches=True)):
            assert number == len(found)
            found += batch.column("n").to_pylist()
        assert found == [row["n"] for row in expected]


def _of_splits(files: Files) -> list[tuple[int, Any]]:
    source: Any = describe_input(files)
    return list(records_of((split, None) for split in plan_file_splits(source, 2).splits))


@pytest.mark.parametrize("suffix", ["parquet", "arrow"])
def test_file_with_single_row_group_is_split(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, suffix: str
) -> None:
    path = tmp_path / f"a.{suffix}"
    save(path, table(10_000), 10_000)
    shrink(monkeypatch, path.stat().st_size // 4, 1000)
    splits = plan_file_splits(describe_input(Parquet(path)), 2).splits  # type: ignore[arg-type]
    starts = [split.first_line for split in splits]  # type: ignore[union-attr]
    assert [round(start, -1) for start in starts] == [0, 2500, 5000, 7500]
    whole = plan_file_splits(describe_input(Parquet(path, batches=True)), 2).splits  # type: ignore[arg-type]
    assert len(whole) == 1


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"city,n\nRome,1\n", "neither a Parquet nor an Arrow file: if it is text"),
        (b"ORC\n\x06", "it is an ORC file; pass pyarrow.orc.read_table"),
        (gzip.compress(b"PAR1"), "it is compressed with gzip"),
        (b"PAR1" + bytes(100), "is damaged or incomplete"),
        (b"ARROW1\0\0" + bytes(100), "is damaged or incomplete"),
    ],
)
def test_non_parquet_files_raise_explanatory_error(
    tmp_path: Path, content: bytes, message: str
) -> None:
    (tmp_path / "a").write_bytes(content)
    with pytest.raises(InputError, match=message):
        records(Parquet(tmp_path / "a"), tmp_path)


def test_arrow_file_written_by_polars_is_read(tmp_path: Path) -> None:
    frame = pl.DataFrame({"a": ["x", "y" * 50, None]})
    frame = frame.with_columns(b=frame["a"].cast(pl.Categorical))
    frame.write_ipc(tmp_path / "a.arrow")
    expected = [{"a": text, "b": text} for text in frame["a"]]
    assert [row for _, row in records(Parquet(tmp_path / "a.arrow"), tmp_path)] == expected
    assert list(DataFrameRows.of(frame)) == expected


def test_invalid_input_is_explained(tmp_path: Path) -> None:
    save(tmp_path / "a.parquet", table(3), 3)
    with pytest.raises(InputError, match=r"no column 'town'; it has 'n', 'city'"):
        records(Parquet(tmp_path / "a.parquet", columns=["town"]), tmp_path)
    with pytest.raises(ConfigError, match="must be a list"):
        Parquet("a", columns="city")
    with pytest.raises(InputError, match=r"pass Parquet\(…\)"):
        records(Files(tmp_path / "a.parquet"), tmp_path)


def test_parquet_is_read_from_a_pipe(tmp_path: Path) -> None:
    save(tmp_path / "a.parquet", table(3), 2)
    data = (tmp_path / "a.parquet").read_bytes()
    os.mkfifo(tmp_path / "pipe")
    writer = threading.Thread(target=(tmp_path / "pipe").write_bytes, args=(data,), daemon=True)
    writer.start()
    source: Any = describe_input(Parquet(tmp_path / "pipe"))
    found = list(records_of(blocks(source, tmp_path)))
    writer.join()
    assert [row["city"] for _, row in found] == ["ü0", "ü1", "ü2"]


@pytest.mark.parametrize("suffix", ["parquet", "arrow"])
def test_partition_folders_become_columns(tmp_path: Path, suffix: str) -> None:
    """Spark, Dask and pyarrow use this layout for partitioned tables."""
    for number, town in enumerate(("Rome", "S%C3%A3o [x]", "__HIVE_DEFAULT_PARTITION__")):
        folder = tmp_path / "sales [1]" / f"year=202{number}" / f"town={town}"
        folder.mkdir(parents=True)
        save(folder / f"a.{suffix}", pa.table({"n": [number]}), 1)
    (tmp_path / "sales [1]" / "_SUCCESS").touch()
    files = [*(tmp_path / "sales [1]").glob(f"*/*/*.{suffix}")]
    named = (tmp_path / "sales [1]",) if suffix == "parquet" else sorted(files)
    expected = [
        {"n": 0, "year": 2020, "town": "Rome"},
        {"n": 1, "year": 2021, "town": "São [x]"},
        {"n": 2, "year": 2022, "town": None},
    ]
    assert [row for _, row in records(Parquet(*named), tmp_path)] == expected
    years = records(Parquet(*named, columns=["year"]), tmp_path)
    assert years == [(0, {"year": 2020}), (0, {"year": 2021}), (0, {"year": 2022})]


def test_folders_skip_temporary_files_and_reject_delta_and_iceberg_tables(tmp_path: Path) -> None:
    for name in ("a", "_temporary/0/b", "_x=1/c"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        save(tmp_path / f"{name}.parquet", pa.table({"n": [1]}), 1)
    source: Any = describe_input(Parquet(tmp_path))
    assert [Path(path).name for path in source.paths] == ["c.parquet", "a.parquet"]
    for name, what in (("_delta_log/0.json", "Delta"), ("metadata/1.metadata.json", "Iceberg")):
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).touch()
        with pytest.raises(
            InputError, match=f"is an? {what} table, so its files also contain deleted"
        ):
            describe_input(Parquet(tmp_path))
        (tmp_path / name).unlink()
    (tmp_path / "text").mkdir()
    (tmp_path / "text" / "a.csv").touch()
    with pytest.raises(InputError, match=r"there is no \.parquet file in"):
        describe_input(Parquet(tmp_path / "text"))


ROWS = [{"city": "Rome", "n": 1.5, "day": DAY}, {"city": None, "n": None, "day": None}]


@pytest.mark.parametrize(
    "frame",
    [
        pytest.param(pd.DataFrame(ROWS), id="pandas"),
        pytest.param(pd.DataFrame([{}, *ROWS])[1:], id="with an index"),
        pytest.param(pl.DataFrame(ROWS), id="polars"),
        pytest.param(pa.Table.from_pylist(ROWS), id="table"),
        pytest.param(pa.RecordBatch.from_pylist(ROWS), id="batch"),
    ],
)
def test_data_frame_is_read_as_rows(frame: Any) -> None:
    source = describe_input(frame)
    assert isinstance(source, ItemInput)
    [chunk] = item_chunks(source, 1)
    assert (chunk.first_index, chunk.count) == (0, 2)
    assert pickle.loads(chunk.data) == ROWS
    rows = source.records
    assert isinstance(rows, DataFrameRows)
    assert [list(rows), rows[1], list(rows[::-1])] == [ROWS, ROWS[1], ROWS[::-1]]


def test_partition_column_with_numbers_and_strings_is_read_as_strings(tmp_path: Path) -> None:
    for grade in ("1", "K"):
        folder = tmp_path / f"year=2024/grade={grade}"
        folder.mkdir(parents=True)
        pq.write_table(pa.table({"n": [1]}), folder / "a.parquet")
    rows = [row for _, row in records(Parquet(tmp_path), tmp_path)]
    assert rows == [{"n": 1, "year": 2024, "grade": grade} for grade in ("1", "K")]


@pytest.mark.long
def test_large_data_frame_is_chunked_and_sampled() -> None:
    source = describe_input(pl.DataFrame({"n": range(100_000)}))
    assert isinstance(source, ItemInput)
    chunks = list(item_chunks(source, 2))
    assert [chunk.first_index for chunk in chunks][:2] == [0, 1024]
    assert [row["n"] for chunk in chunks for row in pickle.loads(chunk.data)] == [*range(100_000)]
    [picked] = sample_frame_rows(source.records)  # type: ignore[arg-type]
    assert picked.count == 4000
    assert all(key == row["n"] for key, row, _, _ in pickle.loads(picked.data))


def test_pandas_columns_and_index_keep_their_names() -> None:
    frame = pd.DataFrame({0: [1], 1: [decimal.Decimal("1.5")]}, index=pd.Index(["x"], name="id"))
    assert list(DataFrameRows.of(frame)) == [{0: 1, 1: decimal.Decimal("1.5"), "id": "x"}]


def test_unnamed_index_is_kept_unless_it_is_plain_integers() -> None:
    frame = pd.DataFrame({"n": [1]}, index=["x"])
    assert list(DataFrameRows.of(frame)) == [{"n": 1, "index": "x"}]
    assert list(DataFrameRows.of(frame.set_axis([7]))) == [{"n": 1}]
    frame = pd.DataFrame({"n": [1]}, index=pd.MultiIndex.from_tuples([(7, "x")]))
    assert list(DataFrameRows.of(frame)) == [{"n": 1, "level_0": 7, "level_1": "x"}]


def test_column_unsupported_by_arrow_raises_error_with_hint() -> None:
    with pytest.raises(InputTypeError, match=r'pass frame.to_dict\("records"\)'):
        describe_input(pd.DataFrame({"a": [1j]}))


@pytest.mark.parametrize(
    ("frame", "says"),
    [
        (pd.DataFrame([[1, 2]], columns=["a", "a"]), "several columns named 'a'"),
        (pa.table([[1], [2]], ["a", "a"]), "several columns named 'a'"),
        (pl.DataFrame({"a": [Path("x")]}), "column 'a'"),
    ],
    ids=range(3),
)
def test_duplicate_or_unconvertible_frame_columns_are_rejected(frame: Any, says: str) -> None:
    with pytest.raises(InputTypeError, match=says):
        describe_input(frame)


def test_file_with_duplicate_column_names_is_rejected(tmp_path: Path) -> None:
    pq.write_table(pa.table([[1], [2]], ["a", "a"]), tmp_path / "a")
    with pytest.raises(InputError, match="has several columns named 'a'"):
        records(Parquet(tmp_path / "a"), tmp_path)


def test_lazy_frame_is_rejected_with_hint_to_collect() -> None:
    with pytest.raises(InputTypeError, match=r"LazyFrame.* pass the result of its collect\(\)"):
        describe_input(pl.LazyFrame({"a": [1]}))


def test_series_is_read_as_list_of_values() -> None:
    for column in (pd.Series([1, 2]), pl.Series([1, 2])):
        source = describe_input(column)
        assert isinstance(source, ItemInput)
        assert list(source.records) == [1, 2]


def test_missing_pyarrow_raises_error_with_hint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(__import__("sys").modules, "pyarrow", None)
    with pytest.raises(InputError, match=r"pip install pyarrow"):
        pyarrow_import.import_pyarrow()
    with pytest.raises(InputTypeError, match=r"or pass frame.to_dicts\(\)"):
        describe_input(pl.DataFrame(ROWS))


def test_long_repeated_values_are_read_in_small_chunks(tmp_path):
    path, texts = tmp_path / "long.parquet", [f"{number:02}" * 10_000 for number in range(45)]
    pq.write_table(pa.table({"text": texts * 20}), path)
    [split] = plan_file_splits(describe_input(Parquet(path)), 1).splits
    sizes = [len(data) for text in read_text_streams(split) for data, _ in text.pieces]
    assert sum(sizes) > 18_000_000
    assert max(sizes) < 6_000_000
