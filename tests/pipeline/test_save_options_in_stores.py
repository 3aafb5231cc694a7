"""The modes, partitions and single files of ``save`` in S3."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

pytest.importorskip("moto", reason="of the extra test")
pytest.importorskip("pyarrow")

from loopback_only import loopback_only
from store_servers import S3Server, nothing_kept, s3_server

from map_reduce import Parquet, ServerInterface
from map_reduce.client.results.object_store import StoreDestination
from map_reduce.errors import OutputError

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def s3() -> Iterator[S3Server]:
    with loopback_only(), nothing_kept(), s3_server() as server:
        yield server


@pytest.fixture(scope="module")
def server(s3: S3Server) -> Iterator[ServerInterface]:
    with ServerInterface(quiet=True) as server:
        yield server


def test_partitions_are_appended_and_overwritten(s3, server, monkeypatch):
    address = "s3://books/out.parquet"
    table = Parquet(address, storage_options=s3.options)

    def save(rows: list[Any], mode: Any) -> None:
        server.read(rows).save(address, mode=mode, partition_by="k", storage_options=s3.options)

    def refuse(*_: object) -> None:
        raise OSError("no")

    rows = [{"k": "a/b", "n": 1}, {"k": "a/b", "n": 2.5}, {"k": "c", "n": 3}]
    save(rows[:1], "append")
    save(rows[1:], "append")
    with monkeypatch.context() as patch:
        patch.setattr(StoreDestination, "_commit", refuse)
        with pytest.raises(OutputError):
            save(rows[:1], "overwrite")
    assert server.read(table).collect() == rows
    save(rows[:1], "overwrite")
    assert s3.files.find("books/out.parquet") == ["books/out.parquet/k=a%2Fb/part-00000.parquet"]
    s3.put("out.parquet/k=c/mine", b"x")
    with pytest.raises(OutputError, match="has k=c/mine"):
        save(rows, "overwrite")


def test_only_a_saved_single_file_is_overwritten(s3, server):
    address = "s3://books/single/a.txt"
    how: Any = {"single_file": True, "mode": "overwrite", "storage_options": s3.options}
    for text in ("first", "second"):
        assert server.read([text]).save(address, **how) == [address]
    assert s3.files.cat("books/single/*") == {"books/single/a.txt": b"second\n"}
    s3.put("single/a.txt", b"mine")
    with pytest.raises(OutputError, match="save has not written it"):
        server.read(["third"]).save(address, **how)
