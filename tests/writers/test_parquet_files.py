"""How the columns of saved Parquet files are encoded."""

import pytest

from map_reduce.errors import OutputError
from map_reduce.writers import parquet as writer
from map_reduce.writers.items import items_to_table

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


@pytest.mark.parametrize("rows_in_table", [1, 100])
def test_a_row_group_ends_at_a_size(tmp_path, monkeypatch, rows_in_table):
    monkeypatch.setattr(writer, "GROUP_BYTES", 10_000)
    table, path = pa.table({"image": [b"%1000d" % n for n in range(100)]}), tmp_path / "a.parquet"
    starts = range(0, 100, rows_in_table)
    writer.write_parquet(path, lambda: (table[at : at + rows_in_table] for at in starts))
    assert 5 <= parquet.read_metadata(path).num_row_groups <= 11
    assert parquet.read_table(path) == table


def test_a_shared_dictionary_does_not_make_groups_small(tmp_path, monkeypatch):
    monkeypatch.setattr(writer, "GROUP_BYTES", 10_000)
    table = pa.table({"name": pa.array([f"{n:1000}" for n in range(100)]).dictionary_encode()})
    writer.write_parquet(tmp_path / "a.parquet", lambda: [table])
    assert parquet.read_metadata(tmp_path / "a.parquet").num_row_groups == 1


def test_a_lack_of_memory_is_no_error_of_conversion(monkeypatch):
    def fail(values):
        raise pa.ArrowMemoryError("malloc failed")

    monkeypatch.setattr(pa, "array", fail)
    with pytest.raises(MemoryError):
        items_to_table([{"image": b"x"}])


@pytest.mark.parametrize(
    ("value", "advice"), [(object(), "keep the bytes"), ([1, "a", {}], "jsonl")]
)
def test_json_is_advised_only_if_it_can_hold_the_row(value, advice):
    with pytest.raises(OutputError, match=advice):
        items_to_table([{"x": value}])
