"""Files in Google Cloud Storage, tested with a local emulator."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

pytest.importorskip("gcp_storage_emulator", reason="of the group gs-test")

from loopback_only import loopback_only
from store_servers import closing_store_connections

from map_reduce import ServerInterface
from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files import text_splits
from map_reduce.client.inputs.files.text_splits import plan_file_splits
from map_reduce.client.results import store_manifest
from map_reduce.client.results.destinations import open_destination
from map_reduce.client.results.save import save
from map_reduce.client.results.save_options import SaveOptions
from map_reduce.errors import InputMissingError, InputUnreadableError, OutputError
from map_reduce.execution.inputs.batch_reader import read_batches
from map_reduce.files import Files
from map_reduce.readers.storage import connections, range_reader, uploads

pytestmark = pytest.mark.long

LINES = [f"line {number} of a book" for number in range(2000)]
TEXT = "\n".join(LINES).encode() + b"\n"


@pytest.fixture
def storage_options() -> Iterator[dict[str, Any]]:
    """Start the emulator with a bucket named ``books``, and yield the options to connect to it."""
    from gcp_storage_emulator.server import create_server

    with loopback_only(), closing_store_connections(), pytest.MonkeyPatch.context() as patch:
        # Stop gcsfs from querying bucket types over gRPC, which the emulator does not support.
        patch.setenv("GCSFS_EXPERIMENTAL_ZB_HNS_SUPPORT", "false")
        server = create_server("127.0.0.1", 0, in_memory=True, default_bucket="books")
        server.start()
        try:
            port = server._api._httpd.server_port
            # The anonymous token stops gcsfs from searching for real credentials.
            yield {"endpoint_url": f"http://127.0.0.1:{port}", "token": "anon"}
        finally:
            connections.disconnect()
            server.stop()


def test_files_are_listed_split_and_read(
    storage_options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    import fsspec

    monkeypatch.setattr(text_splits, "REMOTE_SPLIT_BYTES_MIN", 5000)
    monkeypatch.setattr(range_reader, "RANGE_BYTES_MIN", 1000)
    files = fsspec.filesystem("gs", **storage_options, skip_instance_cache=True)
    files.pipe_file("books/logs/a.txt", TEXT)
    files.pipe_file("books/logs/b.txt", b"one\ntwo\n")
    source: Any = describe_input(Files("gs://books/logs/*.txt", storage_options=storage_options))
    splits = plan_file_splits(source, 2).splits
    assert len(splits) > 4
    found = [
        pair
        for split in splits
        for batch in read_batches(split, None)
        for pair in zip(batch.keys, batch.values, strict=True)
    ]
    assert found == [*enumerate(LINES), (0, "one"), (1, "two")]
    with pytest.raises(InputMissingError, match=r"no file 'gs://books/c\.txt'"):
        describe_input(Files("gs://books/c.txt", storage_options=storage_options))


def test_results_are_saved_to_bucket(storage_options: dict[str, Any]) -> None:
    import fsspec

    def parts() -> Iterator[Any]:
        yield [[("a", 1)]]
        yield [[("b", "x" * uploads.CHUNK_BYTES)]]
        assert files.find("books") == []

    files = fsspec.filesystem(
        "gs", **storage_options, skip_instance_cache=True, use_listings_cache=False
    )
    saved = save(parts(), open_destination("gs://books/out", storage_options), "text")
    assert saved == ["gs://books/out/part-00000.txt", "gs://books/out/part-00001.txt"]
    assert files.cat_file("books/out/part-00000.txt") == b"a\t1\n"
    assert files.size("books/out/part-00001.txt") == uploads.CHUNK_BYTES + 3
    with pytest.raises(OutputError, match="is not empty"):
        open_destination("gs://books/out", storage_options).check()


def test_single_file_of_another_program_is_overwritten(storage_options: dict[str, Any]) -> None:
    import fsspec

    files = fsspec.filesystem(
        "gs", **storage_options, skip_instance_cache=True, use_listings_cache=False
    )
    files.pipe_file("books/one.txt", b"old")

    def parts() -> Iterator[Any]:
        yield [[("a", 1)]]
        assert files.cat_file("books/one.txt") == b"old"

    options = SaveOptions("overwrite", single_file=True)
    save(parts(), open_destination("gs://books/one.txt", storage_options, options, "text"), "text")
    assert files.cat_file("books/one.txt") == b"a\t1\n"


def test_folder_supports_append_recovery_and_overwrite(
    storage_options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    import fsspec

    monkeypatch.setattr(store_manifest, "ABANDONED_AFTER_S", 0)
    files = fsspec.filesystem("gs", **storage_options, skip_instance_cache=True)
    folder = "gs://books/out"
    with ServerInterface("inline", quiet=True) as server:

        def write(line: str, mode: Any) -> None:
            server.read([line]).save(folder, "text", mode=mode, storage_options=storage_options)

        def read() -> list[str]:
            return server.read(Files(folder, storage_options=storage_options)).collect()

        write("a", "error")
        write("b", "append")
        assert read() == ["a", "b"]
        # Create the manifest that a killed append would leave behind.
        files.pipe_file("books/out/.saving", b'["part-00001.txt"]')
        with pytest.raises(InputUnreadableError, match="killed partway"):
            read()
        write("c", "append")
        assert read() == ["a", "c"]
        write("d", "overwrite")
        assert read() == ["d"]


def test_append_does_not_list_each_partition(
    storage_options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    from gcsfs import GCSFileSystem

    send, requests = GCSFileSystem._call, []

    async def record(files: Any, *args: Any, **keywords: Any) -> Any:
        requests.append(f"{args} {keywords.get('prefix')}")
        return await send(files, *args, **keywords)

    with ServerInterface("inline", quiet=True) as server:

        def write(keys: str, mode: Any) -> list[str]:
            rows = server.read([{"k": key} for key in keys])
            return rows.save(
                "gs://books/out", mode=mode, partition_by="k", storage_options=storage_options
            )

        write("ab", "error")
        monkeypatch.setattr(GCSFileSystem, "_call", record)
        write("c", "append")
        assert requests
        assert not [request for request in requests if "k=b" in request]
        write("d", "overwrite")
        files = Files("gs://books/out", storage_options=storage_options)
        assert server.read(files).count() == 1
