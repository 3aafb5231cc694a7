"""Runs the recipes from the manual and from errors with the real libraries (``.ci/run heavy``)."""

from __future__ import annotations

import json
import re
import struct
from pathlib import Path

import pytest

pytest.importorskip("deltalake")

import datasets
import deltalake
import nanoarrow
import pyarrow as pa
from arro3.core import Table
from pyiceberg.catalog.sql import SqlCatalog
from pyiceberg.utils.concurrent import ExecutorFactory

from map_reduce import Parquet
from map_reduce.errors import InputError

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("allow_one_open_socket")]

# deltalake never closes its runtimes' sockets. Open all but one of them before the leak check.
deltalake.QueryBuilder().execute("select 1").read_all()

MANUAL = Path(__file__).parents[3] / "docs/reference/table-files.md"
ROWS = [{"id": number, "shop": f"{number % 2}"} for number in range(4)]
TABLE = pa.Table.from_pylist(ROWS)


def follow_advice(server, refused, package, **names):
    """Check that reading ``refused`` suggests the manual's recipe, and run that recipe."""
    recipe = re.search(rf"`{package}` \| `server.read\((.*)\)`", MANUAL.read_text("utf-8"))[1]
    with pytest.raises(InputError, match=re.escape(recipe)):
        server.read(Parquet(refused)).collect()
    return server.read(eval(f"({recipe})", names)).sort("id").collect()


def test_hint_for_delta_table_with_deletion_vector_works(server, tmp_path):
    deltalake.write_deltalake(
        tmp_path, TABLE, configuration={"delta.enableDeletionVectors": "true"}
    )
    # A roaring bitmap of the rows 0 and 1, in Z85. Spark writes these, but deltalake does not.
    bitmap = struct.pack("<IQIIIHHI2H", 1681511377, 1, 0, 12346, 1, 0, 1, 16, 0, 1)
    digits = "0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ.-:+=^!/*?&<>()[]{}@%$#"
    words = struct.unpack(">9I", bitmap)
    text = "".join(digits[word // 85**place % 85] for word in words for place in (4, 3, 2, 1, 0))
    vector = {"storageType": "i", "pathOrInlineDv": text, "sizeInBytes": 36, "cardinality": 2}
    first = map(json.loads, (tmp_path / f"_delta_log/{0:020}.json").read_text().splitlines())
    (file,) = [action["add"] for action in first if "add" in action]
    second = [{"remove": file}, {"add": {**file, "deletionVector": vector}}]
    (tmp_path / f"_delta_log/{1:020}.json").write_text("\n".join(map(json.dumps, second)))
    names = {"DeltaTable": deltalake.DeltaTable, "path": tmp_path}
    assert follow_advice(server, tmp_path, "deltalake", **names) == ROWS[2:]
    with pytest.raises(InputError, match="deletion vectors"):
        server.read(Parquet(*deltalake.DeltaTable(tmp_path).file_uris())).count()


def test_delta_table_with_checkpoint_gives_partition_column_type(server, tmp_path):
    deltalake.write_deltalake(tmp_path, TABLE, partition_by="shop")
    table = deltalake.DeltaTable(tmp_path)
    table.create_checkpoint()
    assert server.read(Parquet(tmp_path)).sort("id").collect() == ROWS
    stream = table.scan()
    assert server.read(stream).sort("id").collect() == ROWS
    with pytest.raises(InputError, match="has not been read yet"):
        server.read(stream).count()


def test_hint_for_iceberg_table_works(server, tmp_path):
    with SqlCatalog("lake", uri="sqlite:///:memory:", warehouse=tmp_path.as_uri()) as catalog:
        catalog.create_namespace("shops")
        table = catalog.create_table("shops.sales", TABLE.schema)
        table.append(TABLE)
        table.delete("id < 2")
        assert follow_advice(server, tmp_path, "pyiceberg", table=table) == ROWS[2:]
    ExecutorFactory.get_or_create().shutdown()


def test_hint_for_hugging_face_dataset_works(server, tmp_path, monkeypatch):
    # Disable tqdm's monitor thread, which would outlive the test.
    monkeypatch.setattr("tqdm.tqdm.monitor_interval", 0)
    datasets.Dataset(TABLE).save_to_disk(tmp_path)
    assert follow_advice(server, tmp_path, "datasets", datasets=datasets, folder=tmp_path) == ROWS


@pytest.mark.parametrize("convert", [Table.from_arrow, nanoarrow.ArrayStream, nanoarrow.Array])
def test_tables_of_lightweight_arrow_libraries_are_read_as_rows(server, convert):
    assert server.read(convert(TABLE)).collect() == ROWS
