"""Saving empty dicts to Parquet files."""

import pytest

from map_reduce import Parquet
from map_reduce.client.pipeline.saving import save_items
from map_reduce.client.pipeline.source_columns import read_schema
from map_reduce.client.results.destinations import open_destination
from map_reduce.client.results.save_options import SaveOptions
from map_reduce.testing.input_records import read_records
from map_reduce.util.schema import Schema
from map_reduce.writers.file_limits import FileLimits

parquet = pytest.importorskip("pyarrow.parquet")

SHAPES = pytest.mark.parametrize(
    "wrap",
    [lambda meta: meta, lambda meta: [meta, None], lambda meta: {"n": 1, "in": [{"meta": meta}]}],
    ids=["plain", "list", "nested"],
)


def save(values, path, find_schema=Schema, **options):
    """Save each value in a file of its own, as if each came from another task."""
    destination = open_destination(path, None, SaveOptions(**options), "parquet")
    rows = [{"x": value} for value in values]
    save_items(rows, destination, "parquet", None, (), find_schema, FileLimits(rows=1))


def read(path):
    return [record.value["x"] for record in read_records(Parquet(path))]


@SHAPES
@pytest.mark.parametrize("single_file", [False, True])
def test_empty_dicts_round_trip_through_parquet(tmp_path, wrap, single_file):
    values, path = [wrap({}), None, wrap({})], tmp_path / "out.parquet"
    save(values, path, single_file=single_file)
    assert read(path) == values


@SHAPES
@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("appends", [False, True])
@pytest.mark.sampled
def test_empty_dicts_get_keys_from_other_files_in_dataset(tmp_path, wrap, order, appends):
    values = [wrap({}), wrap({"year": 1900})][::order]
    for part in (values[:1], values[1:]) if appends else (values,):
        save(part, tmp_path, mode="append")
    expected = [wrap({"year": None}), wrap({"year": 1900})][::order]
    assert read(tmp_path) == parquet.read_table(tmp_path)["x"].to_pylist() == expected


@SHAPES
def test_empty_dict_placeholder_does_not_leak_into_later_files(tmp_path, wrap):
    save([wrap({})], tmp_path / "a")
    schema = read_schema(Parquet(tmp_path / "a"), with_types=True)
    save([wrap({}), wrap({"year": 1})], tmp_path / "b", lambda: schema)
    assert read(tmp_path / "b") == [wrap({"year": None}), wrap({"year": 1})]
