"""Timeouts for storage servers that accept a connection but never respond."""

from __future__ import annotations

import gc
import socket
import threading
from collections.abc import Iterator
from typing import Any

import pytest

pytest.importorskip("fsspec", reason="of the extra test")

import fsspec
from loopback_only import loopback_only
from store_servers import closing_store_connections

from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files.text_splits import plan_file_splits
from map_reduce.client.results.destinations import open_destination
from map_reduce.errors import InputUnreadableError, OutputError
from map_reduce.execution.inputs.batch_reader import read_batches
from map_reduce.messages import FileText, TextFormat
from map_reduce.readers.storage import connections, remote, timeouts

pytestmark = pytest.mark.long

TEXT = b"one\ntwo\n"


@pytest.fixture
def silent(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Yield the address of a server that never responds, and shorten the timeouts."""
    monkeypatch.setattr(timeouts, "RESPONSE_S_MAX", 0.1)
    monkeypatch.setattr(timeouts, "LIST_S_MAX", 0.1)
    monkeypatch.setattr(timeouts, "RETRY_DELAYS_S", (0.001,))
    with (
        loopback_only(),
        closing_store_connections(),
        socket.create_server(("127.0.0.1", 0)) as server,
    ):
        yield f"127.0.0.1:{server.getsockname()[1]}"
    connections.disconnect()
    for thread in threading.enumerate():
        if thread.name == "map-reduce-store":
            # The server is closed, so the thread's request fails and the thread exits.
            thread.join()
    gc.collect()


class Mute(fsspec.AbstractFileSystem):  # type: ignore[misc]
    """A file system with one file, ``a.txt``. The operations in ``mute`` block on the server."""

    protocol = "mute"
    mute: frozenset[str] = frozenset()

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._server = options["host"], int(options["port"])
        self._call("connect")

    def _call(self, what: str) -> None:
        if what in self.mute:
            with socket.create_connection(self._server) as connection:
                connection.recv(1)

    @classmethod
    def _strip_protocol(cls, path: str) -> str:
        return path.rpartition("/")[2]

    @staticmethod
    def _get_kwargs_from_urls(path: str) -> dict[str, Any]:
        host, _, port = path.split("/")[2].partition(":")
        return {"host": host, "port": port}

    def info(self, path: str, **options: Any) -> dict[str, Any]:
        self._call("info")
        return {"name": path, "size": len(TEXT), "type": "file"}

    def glob(self, path: str, **options: Any) -> dict[str, Any]:
        self._call("glob")
        return {}

    def cat_file(self, path: str, start: int = 0, end: int = -1, **options: Any) -> bytes:
        self._call("read")
        return TEXT[start:end]

    def get_file(self, path: str, to: str, **options: Any) -> None:
        with open(to, "wb", buffering=0) as file:
            file.write(TEXT)
            self._call("get")


@pytest.fixture
def mute(silent: str, monkeypatch: pytest.MonkeyPatch) -> str:
    fsspec.register_implementation("mute", Mute, clobber=True)
    monkeypatch.setattr(Mute, "mute", frozenset())
    return f"mute://{silent}/a.txt"


def records(address: str) -> list[Any]:
    [split] = plan_file_splits(describe_input(address), 1).splits  # type: ignore[arg-type]
    return [value for batch in read_batches(split, None) for value in batch.values]


@pytest.mark.parametrize("what", ["connect", "info", "read"])
def test_read_from_unresponsive_server_times_out(
    mute: str, what: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def records_in_any_time() -> list[Any]:
        with monkeypatch.context() as patch:
            patch.setattr(timeouts, "RESPONSE_S_MAX", 60)
            patch.setattr(timeouts, "LIST_S_MAX", 60)
            return records(mute)

    assert records_in_any_time() == ["one", "two"]
    connections.disconnect()
    monkeypatch.setattr(Mute, "mute", {what})
    with pytest.raises(InputUnreadableError, match=r"a\.txt'.*: no answer within 0\.1 s. Check"):
        records(mute)
    monkeypatch.setattr(Mute, "mute", frozenset())
    assert records_in_any_time() == ["one", "two"], "a new connection"


def test_listing_on_unresponsive_server_times_out(
    mute: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Mute, "mute", {"glob"})
    monkeypatch.setattr(Mute, "info", lambda *_: (_ for _ in ()).throw(FileNotFoundError()))
    with pytest.raises(InputUnreadableError, match=r"\*\.txt': no answer within"):
        describe_input(mute.replace("a.txt", "*.txt"))


def test_stalled_whole_file_download_times_out(mute: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Mute, "mute", {"get"})
    with pytest.raises(InputUnreadableError, match="no answer within"):
        remote.download_file(FileText(mute, 0, 0, 0, 0, 0, TextFormat()))


def test_ftp_handshake_times_out(silent: str) -> None:
    with pytest.raises(InputUnreadableError, match=r"a\.txt': no answer within 0\.1 s. Check"):
        describe_input(f"ftp://{silent}/a.txt")


def test_saving_to_unresponsive_server_times_out(silent: str) -> None:
    pytest.importorskip("s3fs", reason="of the extra test")
    options = {"key": "any", "secret": "any", "endpoint_url": f"http://{silent}"}
    with pytest.raises(
        OutputError, match="cannot save results in s3://books/out: no answer within"
    ):
        open_destination("s3://books/out", options).check()
