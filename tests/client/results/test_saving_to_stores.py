"""Saving to S3 is atomic: either all files are published, or none."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("moto", reason="of the extra test")

from loopback_only import closed_port, loopback_only
from store_servers import SECRET, S3Server, closing_store_connections, s3_server

from map_reduce.client.results import object_store, store_manifest
from map_reduce.client.results.destinations import open_destination
from map_reduce.client.results.save import save
from map_reduce.errors import OutputError
from map_reduce.readers.storage import uploads

pytestmark = pytest.mark.long

PARTS = [[[("a", 1), ("b", 2)]], [], [[("c", 3)]]]


@pytest.fixture(scope="module")
def server() -> Iterator[S3Server]:
    with loopback_only(), closing_store_connections(), s3_server() as server:
        yield server


@pytest.fixture
def s3(server: S3Server, monkeypatch: pytest.MonkeyPatch) -> Iterator[S3Server]:
    monkeypatch.setattr(store_manifest, "ABANDONED_AFTER_S", 0)
    yield server
    for name in server.files.find("books"):
        server.files.rm_file(name)


def saved(s3: S3Server, parts: Any = PARTS, **how: Any) -> list[str]:
    return save(parts, open_destination("s3://books/out/", s3.options), "text", **how)


def stored_objects(s3: S3Server) -> dict[str, bytes]:
    return {name: s3.files.cat_file(name) for name in s3.files.find("books")}


def test_files_become_visible_only_after_all_are_written(s3: S3Server) -> None:
    def parts() -> Iterator[Any]:
        yield from PARTS
        assert stored_objects(s3) == {}

    addresses = saved(s3, parts())
    assert addresses == [f"s3://books/out/part-0000{number}.txt" for number in range(3)]
    assert list(stored_objects(s3).values()) == [b"a\t1\nb\t2\n", b"", b"c\t3\n"]
    with pytest.raises(
        OutputError, match=r"s3://books/out is not empty \(it contains part-00000.txt"
    ):
        saved(s3)


def test_save_accepts_folder_marker_object_created_by_s3_console(s3: S3Server) -> None:
    s3.files.call_s3("put_object", Bucket="books", Key="out/", Body=b"")
    try:
        assert s3.files.cat_file(saved(s3)[0]) == b"a\t1\nb\t2\n"
        with pytest.raises(OutputError, match="is not empty"):
            saved(s3)
        with pytest.raises(OutputError, match="is a file"):
            open_destination(s3.put("file", b"x"), s3.options).check()
    finally:
        s3.files.call_s3("delete_object", Bucket="books", Key="out/")


def test_by_function_writes_one_file_per_key(s3: S3Server) -> None:
    assert saved(s3, by=str) == [f"s3://books/out/{key}.txt" for key in "abc"]


def test_large_files_use_multipart_upload(s3: S3Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(uploads, "CHUNK_BYTES", 5 << 20)
    [address] = saved(s3, [[[("a", "x" * (12 << 20))]]])
    assert s3.files.cat_file(address) == b"a\t" + b"x" * (12 << 20) + b"\n"


@pytest.mark.parametrize("error", [KeyboardInterrupt, ZeroDivisionError])
def test_a_failed_save_leaves_no_files(s3: S3Server, error: type[BaseException]) -> None:
    def parts() -> Iterator[Any]:
        yield PARTS[0]
        raise error

    with pytest.raises(error):
        saved(s3, parts())
    assert stored_objects(s3) == {}
    assert s3.files.list_multipart_uploads("books") == []


def test_failure_during_commit_leaves_no_files(
    s3: S3Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit = object_store.StoreDestination._commit

    def commit_or_fail(bucket: object_store.StoreDestination, name: str) -> None:
        if name.endswith("2.txt"):
            raise OSError(f"no, {SECRET}")
        commit(bucket, name)

    monkeypatch.setattr(object_store.StoreDestination, "_commit", commit_or_fail)
    with pytest.raises(OutputError, match=r"cannot save results in s3://books/out: no, …"):
        saved(s3)
    assert stored_objects(s3) == {}
    assert s3.files.list_multipart_uploads("books") == []


def test_files_left_by_a_killed_save_do_not_block_the_next_one(s3: S3Server) -> None:
    s3.put("out/.saving", json.dumps(["a.txt", "b.txt"]).encode())
    s3.put("out/a.txt", b"x")
    assert len(saved(s3)) == len(stored_objects(s3)) == 3
    s3.put("out/.saving", json.dumps(["part-00000.txt"]).encode())
    s3.put("out/mine", b"x")
    with pytest.raises(OutputError, match="not empty"):
        saved(s3)


def test_concurrent_save_to_same_folder_is_rejected(
    s3: S3Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    s3.put("out/.saving", json.dumps(["a.txt"]).encode())
    monkeypatch.setattr(store_manifest, "ABANDONED_AFTER_S", 60)
    monkeypatch.setattr(store_manifest.time, "sleep", lambda seconds: s3.put("out/a.txt", b"x"))
    with pytest.raises(OutputError, match="results are already being saved in s3://books/out"):
        saved(s3)
    assert len(stored_objects(s3)) == 2


def test_unusable_destinations_are_rejected(s3: S3Server, tmp_path: Path) -> None:
    with pytest.raises(OutputError, match=r"cannot save results in s3://none/out: .*bucket"):
        open_destination("s3://none/out", s3.options).check()
    with pytest.raises(
        OutputError, match=r"in folders or at s3://, gs:// and hdfs://; save them in a folder"
    ):
        open_destination("https://127.0.0.1/out")
    with closed_port() as nobody:
        once = {"retries": {"max_attempts": 0}}
        options = {**s3.options, "endpoint_url": f"http://{nobody}", "config_kwargs": once}
        with pytest.raises(OutputError, match="cannot save results in s3://books/out") as caught:
            open_destination("s3://books/out", options).check()
    assert SECRET not in str(caught.value)
    [path] = save([[]], open_destination(f"file://{tmp_path}/out"), "text")
    assert path == tmp_path / "out" / "part-00000.txt"
