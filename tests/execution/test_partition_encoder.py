"""The partition encoder's caches do not confuse similar rows."""

from map_reduce.execution.saving.partitions import partition_encoder
from map_reduce.writers.columns import split_item


def test_equal_values_of_different_types_get_different_partitions():
    encode = partition_encoder("csv", ["a"])
    partitions = [encode({"a": value})[0] for value in (1, True, "1")]
    assert partitions == [("a=1/", "int"), ("a=true/", "bool"), ("a=1/", "str")]


def test_partition_columns_are_omitted_when_the_column_order_changes():
    encode = partition_encoder("parquet", ["a", "b"])
    for row in ({"a": 1, "b": 2, "c": 3}, {"b": 2, "c": 3, "a": 1}):
        assert encode(row) == (("a=1/b=2/", "int,int"), split_item({"c": 3}))
        assert len(row) == 3
