"""Errors and warnings about tables from other programs give the cause and suggest a fix."""

from __future__ import annotations

import json
import re

import pyarrow as pa
import pytest
from loopback_only import loopback_only
from pyarrow import parquet
from store_servers import closing_store_connections, s3_server

from map_reduce import Csv, Parquet
from map_reduce.client.inputs.describe import describe_input
from map_reduce.errors import InputError, MapReduceError

pytestmark = pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning")

FILE = "shop=10/a.parquet"


def metadata(mapping="none", **partitions):
    fields = [{"name": name, "type": kind} for name, kind in {"n": "long", **partitions}.items()]
    return {
        "metaData": {
            "schemaString": json.dumps({"fields": fields}),
            "partitionColumns": [*partitions],
            "configuration": {"delta.columnMapping.mode": mapping},
        }
    }


def write_delta(folder, *actions):
    (folder / FILE).parent.mkdir()
    parquet.write_table(pa.table({"n": [1]}), folder / FILE)
    (folder / "_delta_log").mkdir()
    for version, action in enumerate([{"add": {"path": FILE}}, *actions]):
        (folder / f"_delta_log/{version}.json").write_text(json.dumps(action))


@pytest.mark.parametrize("path", ["", FILE])
@pytest.mark.parametrize(
    ("actions", "ignored"),
    [
        ([metadata(town="string")], "column 'town'"),
        ([metadata("name")], "column mapping"),
        ([{"protocol": {"readerFeatures": ["typeWidening"]}}], "typeWidening"),
    ],
)
@pytest.mark.sampled
def test_unsupported_delta_log_features_are_errors(server, tmp_path, path, actions, ignored):
    write_delta(tmp_path, *actions)
    with pytest.raises(InputError, match=f"{ignored}.*DeltaTable"):
        server.read(Parquet(tmp_path / path)).collect()


@pytest.mark.parametrize(
    ("kind", "partitions", "shop"),
    [("long", None, 10), ("string", None, "10"), ("string", {"shop": int}, 10), ("string", {}, 10)],
)
@pytest.mark.parametrize("path", ["", FILE])
def test_delta_log_gives_the_partition_types(server, tmp_path, path, kind, partitions, shop):
    protocol = {"protocol": {"readerFeatures": ["deletionVectors"]}}
    write_delta(tmp_path, metadata(), metadata(shop=kind), protocol)
    rows = server.read(Parquet(tmp_path / path, partitions=partitions))
    assert rows.collect() == [{"n": 1, "shop": shop}]


def test_local_delta_file_with_deletion_vector_is_an_error(server, tmp_path):
    write_delta(tmp_path, {"add": {"path": FILE, "deletionVector": {"cardinality": 1}}})
    with pytest.raises(InputError, match=r"deleted rows"):
        server.read(Parquet(tmp_path / FILE)).collect()


@pytest.mark.long
def test_s3_delta_file_with_deletion_vector_is_an_error(tmp_path):
    write_delta(tmp_path, {"add": {"path": FILE, "deletionVector": {"cardinality": 1}}})
    with loopback_only(), closing_store_connections(), s3_server() as s3:
        s3.files.put(str(tmp_path), "books/sales", recursive=True)
        with pytest.raises(InputError, match=r"'s3://books/sales' .* deleted rows"):
            describe_input(Parquet(f"s3://books/sales/{FILE}", storage_options=s3.options))


@pytest.mark.long
def test_column_missing_from_older_files_gives_working_hint(server, tmp_path):
    parquet.write_table(pa.table({"a": [1]}), tmp_path / "1.parquet")
    parquet.write_table(pa.table({"a": [2], "b": [3]}), tmp_path / "2.parquet")
    rows = server.read(Parquet(tmp_path))
    for failing in (
        rows.select("b"),
        rows.count_by("b"),
        server.read(Parquet(tmp_path, columns=["b"])),
    ):
        with pytest.raises(MapReduceError, match=re.escape("map(lambda row: {'b': None, **row})")):
            failing.collect()
    assert dict(rows.map(lambda row: {"b": None, **row}).count_by("b").collect()) == {None: 1, 3: 1}


def test_uppercase_header_gives_rename_hint(server, tmp_path):
    (tmp_path / "a.csv").write_text("ID,AMOUNT\n1,30\n")
    rows = server.read(Csv(tmp_path / "a.csv", types={"amount": float}))
    with pytest.raises(MapReduceError, match=re.escape("rename({'AMOUNT': 'amount'})")):
        rows.map(lambda row: row["amount"]).collect()
    assert rows.rename({"AMOUNT": "amount"}).map(lambda row: row["amount"]).collect() == [30.0]


@pytest.mark.parametrize(
    ("ending", "advice"),
    [("orc", "an ORC file"), ("arrow", "load_from_disk"), ("csv.snappy", "Hadoop")],
)
def test_unsupported_formats_get_hint_instead_of_corruption_error(server, tmp_path, ending, advice):
    (tmp_path / f"a.{ending}").write_bytes(b"\xff\xff\xff\xff\x01\x02")
    with pytest.raises(InputError, match=advice):
        server.read(tmp_path / f"a.{ending}").collect()
