"""How the columns of saved Parquet files are encoded."""

import subprocess
import sys
from datetime import date, datetime
from decimal import Decimal

import numpy as np
import pytest

from map_reduce.errors import OutputError
from map_reduce.util.native import compiled
from map_reduce.writers import parquet as writer
from map_reduce.writers.items import item_to_table_row, items_to_table

pa = pytest.importorskip("pyarrow")
parquet = pytest.importorskip("pyarrow.parquet")


@pytest.mark.parametrize(
    ("other", "expected"), [("a", [False, True]), (["a"], [True, True])], ids=["flat", "nested"]
)
def test_only_columns_with_repeated_values_are_dictionary_encoded(
    tmp_path, monkeypatch, other, expected
):
    monkeypatch.setattr(writer, "GROUP_ROWS_MIN", 20)
    table, path = pa.table({"id": range(50), "other": [other] * 50}), tmp_path / "a.parquet"
    writer.write_parquet(path, lambda: (table[at : at + 10] for at in range(0, 50, 10)))
    metadata = parquet.read_metadata(path)
    assert [metadata.row_group(1).column(at).has_dictionary_page for at in (0, 1)] == expected
    assert (metadata.num_row_groups, parquet.read_table(path)) == (3, table)


@pytest.mark.parametrize("rows_in_table", [1, 100])
def test_row_group_size_is_limited_in_bytes(tmp_path, monkeypatch, rows_in_table):
    monkeypatch.setattr(writer, "GROUP_BYTES", 10_000)
    table, path = pa.table({"image": [b"%1000d" % n for n in range(100)]}), tmp_path / "a.parquet"
    starts = range(0, 100, rows_in_table)
    writer.write_parquet(path, lambda: (table[at : at + rows_in_table] for at in starts))
    assert 5 <= parquet.read_metadata(path).num_row_groups <= 11
    assert parquet.read_table(path) == table


def test_shared_dictionary_does_not_shrink_row_groups(tmp_path, monkeypatch):
    monkeypatch.setattr(writer, "GROUP_BYTES", 10_000)
    table = pa.table({"name": pa.array([f"{n:1000}" for n in range(100)]).dictionary_encode()})
    writer.write_parquet(tmp_path / "a.parquet", lambda: [table])
    assert parquet.read_metadata(tmp_path / "a.parquet").num_row_groups == 1


def test_out_of_memory_is_not_reported_as_conversion_error(monkeypatch):
    def fail(values, kind):
        raise pa.ArrowMemoryError("malloc failed")

    monkeypatch.setattr(pa, "array", fail)
    with pytest.raises(MemoryError):
        items_to_table([{"image": b"x"}])


@pytest.mark.parametrize(
    ("value", "advice"), [(object(), "keep the bytes"), ([1, "a", {}], "keep the mixed values")]
)
def test_error_has_different_hints_for_objects_and_mixed_values(value, advice):
    with pytest.raises(OutputError, match=advice):
        items_to_table([{"x": value}])


@pytest.mark.parametrize("code", "?bBhHiIlLqQefd")
def test_numpy_values_are_accepted_without_a_trial_arrow_conversion(code, monkeypatch):
    vector = np.array([0, 1, -1]).astype(code)
    row = {"vector": vector[::2], "empty": vector[:0], "number": vector[-1]}
    assert items_to_table([row])["vector"].to_pylist() == [vector[::2].tolist()]
    monkeypatch.delattr("map_reduce.writers.items.build_table_from_columns")
    assert len(item_to_table_row(row)[1]) == 3


@pytest.mark.parametrize("text", ["-19.99", "0E-10", "1E+71", "1E-71", "9" * 38])
def test_common_decimals_skip_trial_conversion(text, monkeypatch):
    row = {"price": Decimal(text)}
    assert items_to_table([row]).to_pylist() == [row]
    monkeypatch.delattr("map_reduce.writers.items.build_table_from_columns")
    assert item_to_table_row(row)[1] == [Decimal(text)]


@pytest.mark.parametrize("text", ["Infinity", "1E+90", "1E-90", "0." + "1" * 90])
def test_unrepresentable_decimal_fails_during_row_conversion(text):
    with pytest.raises(OutputError, match="column 'price'"):
        item_to_table_row({"price": Decimal(text)})


def test_unsupported_vector_dtype_fails_during_row_conversion():
    with pytest.raises(OutputError, match="column 'vector'"):
        item_to_table_row({"vector": np.ones(2, "complex64")})


@pytest.mark.long
def test_aligning_parquet_schemas_does_not_import_pandas(tmp_path):
    parquet.write_table(pa.table({"a": [1]}), tmp_path / "a.parquet")
    program = (
        "import pathlib, sys; from map_reduce.writers.parquet import align_schemas;"
        "path = pathlib.Path(sys.argv[1]); align_schemas([path], {path: ['a']});"
        "assert 'pandas' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", program, tmp_path / "a.parquet"], check=True)


@pytest.mark.skipif(compiled is None, reason="the C extension is not installed")
def test_rows_of_scalars_are_not_copied_cell_by_cell(monkeypatch):
    monkeypatch.delattr("map_reduce.writers.items._copy_cell")
    cells = [2**63 - 1, 0.5, "a", b"a", True, None, date(2026, 1, 2), datetime(2026, 1, 2)]
    assert item_to_table_row(dict(enumerate(cells)))[1] == cells


def test_int_too_large_for_any_column_type_fails_during_row_conversion():
    with pytest.raises(OutputError, match="column 'id'"):
        item_to_table_row({"name": "a", "id": 10**80})
