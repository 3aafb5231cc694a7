"""The modes, partitions and single files of ``save`` in S3."""

from __future__ import annotations

import functools
import json
import os
from collections.abc import Iterator
from typing import Any

import pytest

pytest.importorskip("moto", reason="of the extra test")
pytest.importorskip("pyarrow")

from loopback_only import loopback_only
from store_servers import S3Server, closing_store_connections, s3_server

from map_reduce import Files, Parquet, Pipeline, ServerInterface
from map_reduce.client.history import replay
from map_reduce.client.results.object_store import StoreDestination
from map_reduce.errors import MapError, OutputError
from map_reduce.messages import Storage
from map_reduce.readers.storage import remote, uploads
from map_reduce.shipping.functions import pickle_functions

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def s3() -> Iterator[S3Server]:
    with loopback_only(), closing_store_connections(), s3_server() as server:
        yield server


@pytest.fixture(scope="module")
def server(s3: S3Server) -> Iterator[ServerInterface]:
    with ServerInterface(quiet=True) as server:
        yield server


@pytest.mark.slow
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
    s3.put("out.parquet/k=c/part-00000.parquet", b"x")
    with pytest.raises(OutputError, match=r"k=c/part-00000\.parquet, which was not replaced"):
        save(rows, "overwrite")
    s3.put("out.parquet/k=c/mine", b"x")
    with pytest.raises(OutputError, match="contains k=c/mine"):
        save(rows, "overwrite")


def test_destination_check_ignores_system_files(s3):
    for name in (".DS_Store", "k=a/desktop.ini", "k=a/part-00000.csv"):
        s3.put(f"synced/{name}", b"x")
    destination = StoreDestination("s3://books/synced", json.dumps(s3.options), "append")
    destination.check()
    assert destination.earlier == ["k=a/part-00000.csv"]


def test_single_file_is_overwritten_unless_it_is_a_foreign_input(s3, server):
    address = "s3://books/single/a.txt"
    how: Any = {"single_file": True, "mode": "overwrite", "storage_options": s3.options}
    for text in ("first", "second"):
        assert server.read([text]).save(address, **how) == [address]
    assert s3.files.cat("books/single/*") == {"books/single/a.txt": b"second\n"}
    s3.put("single/a.txt", b"mine")
    lines = server.read(Files("s3://books/single/*", storage_options=s3.options))
    with pytest.raises(OutputError, match="is an input of this run"):
        lines.save(address, **how)
    server.read(["third"]).save(address, **how)
    lines.map(str.upper).save(address, **how)
    assert s3.files.cat("books/single/*") == {"books/single/a.txt": b"THIRD\n"}


def wide_rows(server: ServerInterface, *values: Any) -> Any:
    """Return a pipeline with one task per value, whose single row is large enough to be staged."""
    tasks = functools.reduce(Pipeline.concat, (server.read([value]) for value in values))
    return tasks.map(lambda n: {"k": 1, "n": 1 / n if n < 1 else n, "text": os.urandom(1_100_000)})


def uploads_in(s3: S3Server) -> list[Any]:
    return s3.files.call_s3("list_multipart_uploads", Bucket="books").get("Uploads", [])


@pytest.mark.slow
def test_script_uploads_only_staged_files_that_it_modified(s3, server, monkeypatch):
    address, uploaded, upload = "s3://books/staged.parquet", [], uploads.upload
    stale = f"staged.parquet/.staging-1-{'0' * 24}"
    s3.put(f"{stale}/token", b"x")
    s3.files.call_s3("create_multipart_upload", Bucket="books", Key=f"{stale}/file")

    def upload_and_note(files: Any, path: Any, key: str, *rest: Any, **options: Any) -> Any:
        uploaded.append(key)
        return upload(files, path, key, *rest, **options)

    monkeypatch.setattr(uploads, "upload", upload_and_note)
    options = {"partition_by": "k", "storage_options": s3.options}
    saved = wide_rows(server, 0.5, 3).save(address, **options)
    keys = [name.removeprefix("s3://") for name in saved]
    assert (uploaded, s3.files.find(address), uploads_in(s3)) == ([keys[1]], keys, [])
    table = server.read(Parquet(address, storage_options=s3.options))
    table.save(address, mode="overwrite", **options)
    assert [row["n"] for row in table] == [2, 3]


def test_a_download_creates_its_file(s3, tmp_path):
    address = s3.put("download/new", b"text")
    store = remote.open_store(address, Storage(options=json.dumps(s3.options)))
    store.download(str(tmp_path / "new"))
    assert (tmp_path / "new").read_bytes() == b"text"


def test_large_file_is_copied_in_chunks_and_appears_on_commit(s3, monkeypatch):
    data = os.urandom(6 << 20)
    store = remote.open_store(s3.put("large/old", data), Storage(options=json.dumps(s3.options)))
    monkeypatch.setattr(uploads, "COPY_PART_BYTES", 5 << 20)
    pending = uploads.move(store, "books/large/old", "books/large/new", len(data), bool)
    assert not s3.files.exists("books/large/new")
    pending.commit()
    assert s3.files.cat_file("books/large/new") == data


def test_a_failed_run_leaves_no_files_and_no_credentials(s3, server, monkeypatch):
    copies = []
    monkeypatch.setattr(
        replay, "store_functions", lambda _, job: copies.append(pickle_functions(job))
    )
    with pytest.raises(MapError):
        wide_rows(server, 1, 0).save("s3://books/failed.parquet", storage_options=s3.options)
    assert (s3.files.find("books/failed.parquet"), uploads_in(s3)) == ([], [])
    assert [s3.options["secret"].encode() in copy for copy in copies] == [False]


@pytest.mark.slow
def test_bytes_per_file_limits_uploaded_files(s3, server):
    # The output must be large enough for the task to upload its files itself.
    lines = [f"{number:999}" for number in range(2500)]
    made = server.read([0]).flat_map(lambda _: lines)
    paths = made.save("s3://books/shards.txt", bytes_per_file=10**6, storage_options=s3.options)
    files = [s3.files.cat(path) for path in paths]
    assert len(files) == 3
    assert max(map(len, files)) <= 10**6
    assert b"".join(files).decode().splitlines() == lines
