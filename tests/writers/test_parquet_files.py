"""How the columns of saved Parquet files are encoded."""

import pytest

from map_reduce.writers import parquet as writer

pa = pytest.importorskip("pyarrow")
parquet = pytest.importorskip("pyarrow.parquet")


@pytest.mark.parametrize(
    ("other", "expected"), [("a", [False, True]), (["a"], [True, True])], ids=["flat", "nested"]
)
def test_only_columns_that_repeat_values_get_dictionaries(tmp_path, monkeypatch, other, expected):
    monkeypatch.setattr(writer, "GROUP_ROWS_MIN", 20)
    table, path = pa.table({"id": range(50), "other": [other] * 50}), tmp_path / "a.parquet"
    writer.write_parquet(path, lambda: (table[at : at + 10] for at in range(0, 50, 10)))
    metadata = parquet.read_metadata(path)
    assert [metadata.row_group(1).column(at).has_dictionary_page for at in (0, 1)] == expected
    assert (metadata.num_row_groups, parquet.read_table(path)) == (3, table)
