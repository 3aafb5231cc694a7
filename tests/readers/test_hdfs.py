"""Reading HDFS files through a local WebHDFS server, and through hdfs:// URLs."""

from __future__ import annotations

import functools
import gzip
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

pytest.importorskip("requests", reason="of the extra test, by moto")
pytest.importorskip("pyarrow", reason="of the extra parquet")

import pyarrow.fs as pyarrow_fs
from fsspec.implementations.arrow import HadoopFileSystem
from fsspec.implementations.local import LocalFileSystem
from loopback_only import closed_port, loopback_only
from reader_helpers import records_of
from store_servers import HdfsServer, closing_store_connections, web_server

from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files import text_splits
from map_reduce.client.inputs.files.text_splits import plan_file_splits
from map_reduce.client.pipeline import saving
from map_reduce.client.results.destinations import open_destination
from map_reduce.client.results.save import save
from map_reduce.client.results.save_options import SaveOptions
from map_reduce.errors import (
    InputChangedError,
    InputMissingError,
    InputUnreadableError,
    OutputError,
)
from map_reduce.execution.outputs.result_writer import TextWriter
from map_reduce.execution.pipeline.staging import UPLOAD_BYTES_MIN, StagingWriter
from map_reduce.files import Csv
from map_reduce.messages import Split, Storage
from map_reduce.readers.storage import connections, range_reader, timeouts, uploads
from map_reduce.readers.storage import hdfs as storage_hdfs
from map_reduce.readers.storage.store import RemoteStore

LINES = [f"line {number} of a book" for number in range(2000)]
TEXT = "\n".join(LINES).encode()


@pytest.fixture(scope="module")
def module_hdfs() -> Iterator[HdfsServer]:
    with loopback_only(), closing_store_connections(), web_server(HdfsServer) as server:
        yield server


@pytest.fixture
def hdfs(module_hdfs: HdfsServer, monkeypatch: pytest.MonkeyPatch) -> HdfsServer:
    """The HDFS server, with limits lowered so that small files need several splits and ranges."""
    monkeypatch.setattr(text_splits, "REMOTE_SPLIT_BYTES_MIN", 5000)
    monkeypatch.setattr(range_reader, "RANGE_BYTES_MIN", 1000)
    monkeypatch.setattr(timeouts, "RETRY_DELAYS_S", (0.001, 0.001))
    monkeypatch.setitem(storage_hdfs._FAST_FAILOVER, "dfs.client.failover.sleep.base.millis", "1")
    module_hdfs.reset()
    return module_hdfs


def splits_of(data: Any) -> tuple[Split, ...]:
    return plan_file_splits(describe_input(data), 2).splits  # type: ignore[arg-type]


def read(splits: tuple[Split, ...]) -> list[tuple[int, Any]]:
    return list(records_of((split, None) for split in splits))


@pytest.mark.long
def test_files_are_listed_split_and_read(hdfs: HdfsServer) -> None:
    hdfs.files = {"logs/a b.txt": TEXT, "logs/sub/c.txt": b"one\ntwo", "logs/.d.txt": b"x"}
    hdfs.files["sales.csv"] = b"city;amount\nRome;3\n"
    splits = splits_of(hdfs.address("logs/*.txt"))
    assert len(splits) > 4
    assert read(splits) == [*enumerate(LINES)]
    assert read(splits_of(hdfs.address("logs/**/*.txt")))[-2:] == [(0, "one"), (1, "two")]
    assert read(splits_of(Csv(hdfs.address("sales.csv")))) == [(1, {"city": "Rome", "amount": "3"})]


def test_unreadable_path_is_named_in_the_error(hdfs: HdfsServer) -> None:
    hdfs.files = {"logs/a.txt": TEXT}
    hdfs.denied = {"secret.txt"}
    for path, error, says in (
        ("none.txt", InputMissingError, "no file 'webhdfs://.*/none.txt'"),
        ("none/*.txt", InputMissingError, "matches no file"),
        ("logs", InputUnreadableError, r"is a folder; .* pass 'webhdfs://.*/logs/\*'"),
        ("secret.txt", InputUnreadableError, "no access to .*secret.txt': Permission denied"),
    ):
        with pytest.raises(error, match=says):
            describe_input(hdfs.address(path))


@pytest.mark.long
@pytest.mark.parametrize(
    "how",
    [
        "503",
        "truncated",
        "reset",
        pytest.param("silent", marks=pytest.mark.real_time("the answer has the same short limit")),
    ],
)
def test_failed_data_node_request_is_retried(
    hdfs: HdfsServer, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    connections.disconnect()
    monkeypatch.setattr(timeouts, "RESPONSE_S_MAX", 0.3 if how == "silent" else 60)
    hdfs.files = {"a.txt": b"few"}
    splits = splits_of(hdfs.address("a.txt"))
    hdfs.failing["a.txt"] = 2, how
    assert read(splits) == [(0, "few")]
    hdfs.failing["a.txt"] = 1000, how
    message = "within 0.3 s" if how == "silent" else ""
    with pytest.raises(InputUnreadableError, match=f"a.txt', after several tries: .*{message}"):
        read(splits)
    connections.disconnect()


def test_a_file_that_changed_after_submission_is_an_error(hdfs: HdfsServer) -> None:
    hdfs.files = {"a.txt": TEXT}
    splits = splits_of(hdfs.address("a.txt"))
    hdfs.changed_ms += 1
    with pytest.raises(InputChangedError, match=r"a\.txt has changed .* it was rewritten"):
        read(splits)


def test_unreachable_server_raises_connection_refused_error(hdfs: HdfsServer) -> None:
    with closed_port() as nobody:
        with pytest.raises(InputUnreadableError, match=r"a\.txt', after .* Connection refused"):
            describe_input(f"webhdfs://{nobody}/a.txt")
        pytest.importorskip("hdfs_native", reason="of the extra hdfs")
        with pytest.raises(InputUnreadableError, match=r"a\.txt', after .* Connection refused"):
            describe_input(f"hdfs://{nobody}/a.txt")


class FailingFiles(storage_hdfs.LibhdfsMixin, LocalFileSystem):
    """A local file system that imitates hdfs-native errors, once for each entry in ``failures``."""

    cachable = False
    failures: list[str]

    def _open(self, path: str, mode: str, autocommit: bool, **options: Any) -> Any:
        if not autocommit or not self.failures:
            return super()._open(path, mode, autocommit, **options)
        Path(path).write_bytes(b"the first blocks")
        kind = f"org.apache.hadoop.hdfs.server.namenode.{self.failures.pop(0)}"
        return Mock(
            write=Mock(side_effect=RuntimeError(f'RPCError("{kind}", "{path}")')),
            close=Mock(side_effect=RuntimeError("Failed to complete file in time")),
        )


def test_upload_restarts_if_block_is_not_yet_replicated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(timeouts, "RETRY_DELAYS_S", (0.001, 0.001))
    files, source, target = FailingFiles(), tmp_path / "source", tmp_path / "target"
    source.write_bytes(TEXT)
    store = RemoteStore(Mock(first=files), "hdfs://node/target", Storage())
    upload = functools.partial(uploads.upload, files, source, target.as_posix(), bool)
    files.failures = ["NotReplicatedYetException"] * 3
    with pytest.raises(RuntimeError, match="NotReplicatedYetException"):
        store.call_with_retries(upload)
    files.failures = ["NotReplicatedYetException"] * 2
    store.call_with_retries(upload).commit()
    assert (sorted(tmp_path.iterdir()), target.read_bytes()) == ([source, target], TEXT)


class LocalHadoop:
    """A stand-in for pyarrow's ``HadoopFileSystem`` that is backed by a local folder.

    Only Hadoop's native library is replaced, so our code and fsspec's code still run.
    """

    type_name = "hdfs"
    folder = ""

    def __init__(self, host: str, port: int, **_: Any) -> None:
        self.host, self.port = host, port
        self._files = pyarrow_fs.SubTreeFileSystem(self.folder, pyarrow_fs.LocalFileSystem())

    def get_file_info(self, which: Any) -> list[pyarrow_fs.FileInfo]:
        """Return file information with absolute paths, as Hadoop does."""
        return [
            pyarrow_fs.FileInfo(
                f"/{info.path.lstrip('/')}", info.type, mtime=info.mtime, size=info.size
            )
            for info in self._files.get_file_info(which)
        ]

    def __getattr__(self, name: str) -> Any:
        return getattr(self._files, name)


@pytest.mark.long
def test_hdfs_urls_are_read_through_pyarrow_file_system(
    hdfs: HdfsServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    connections.disconnect()
    monkeypatch.setattr(pyarrow_fs, "HadoopFileSystem", LocalHadoop)
    monkeypatch.setitem(sys.modules["fsspec.registry"]._registry, "hdfs", HadoopFileSystem)
    monkeypatch.setattr(LocalHadoop, "folder", str(tmp_path))
    (tmp_path / "logs" / "sub").mkdir(parents=True)
    (tmp_path / "logs" / "a b.txt").write_bytes(TEXT)
    (tmp_path / "logs" / "sub" / "c.txt").write_bytes(gzip.compress(b"one\ntwo"))
    (tmp_path / "sales.csv").write_text("city;amount\nRome;3\n")
    splits = splits_of("hdfs://node:8020/logs/*.txt")
    assert len(splits) > 4
    assert read(splits) == [*enumerate(LINES)]
    assert read(splits_of("hdfs://node:8020/logs/**/*.txt"))[-2:] == [(0, "one"), (1, "two")]
    assert read(splits_of(Csv("hdfs://node/sales.csv"))) == [(1, {"city": "Rome", "amount": "3"})]
    with pytest.raises(InputMissingError, match=r"no file 'hdfs://node:8020/none\.txt'"):
        describe_input("hdfs://node:8020/none.txt")
    with pytest.raises(InputUnreadableError, match=r"is a folder; .* 'hdfs://node:8020/logs/\*'"):
        describe_input("hdfs://node:8020/logs")
    (tmp_path / "logs" / "a b.txt").write_bytes(TEXT + b"!")
    with pytest.raises(InputChangedError, match=r"a b\.txt has changed"):
        read(splits)
    connections.disconnect()


@pytest.mark.long
def test_staged_files_are_renamed_and_only_saved_files_are_overwritten(
    hdfs: HdfsServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def create(self: LocalHadoop, path: str, **options: Any) -> Any:
        # Hadoop creates missing parent folders.
        os.makedirs(self.folder + path.rpartition("/")[0], exist_ok=True)
        return self._files.open_output_stream(path, **options)

    connections.disconnect()
    monkeypatch.setattr(pyarrow_fs, "HadoopFileSystem", LocalHadoop)
    monkeypatch.setitem(sys.modules["fsspec.registry"]._registry, "hdfs", HadoopFileSystem)
    monkeypatch.setattr(LocalHadoop, "folder", str(tmp_path))
    monkeypatch.setattr(LocalHadoop, "open_output_stream", create, raising=False)
    address, session = "hdfs://node:8020/out", Mock()
    with saving.open_staging_area(address, None, SaveOptions(), None, bool) as staging:
        # Stage two attempts, of which only the second is published.
        for letter in b"a", b"b":
            writer = StagingWriter(
                staging, lambda path, _: TextWriter(path, "lines"), tmp_path / "output", False
            )
            writer.add(1, letter * UPLOAD_BYTES_MIN)
            part = writer.finish()
        assert part.is_staged
        saving.save_parts([part], open_destination(address), "lines", session)
    assert [path.read_bytes() for path in (tmp_path / "out").iterdir()] == [b"b" * UPLOAD_BYTES_MIN]
    for mode in ("append", "overwrite", "overwrite"):
        save([[[("a", 1)]]], open_destination(address, None, SaveOptions(mode), "text"), "text")
    [path] = (tmp_path / "out").iterdir()
    path.write_bytes(b"of Hadoop")
    with pytest.raises(OutputError, match=f"contains {path.name}, which was not replaced"):
        open_destination(address, None, SaveOptions("overwrite"), "text").check()
    connections.disconnect()
