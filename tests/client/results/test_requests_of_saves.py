"""The number of S3 requests for a save does not grow with the number of untouched partitions."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any

import pytest

pytest.importorskip("moto", reason="of the extra test")
pytest.importorskip("pyarrow")

from faulty_proxy import Proxy, Request, proxy_for
from loopback_only import loopback_only
from store_servers import S3Server, closing_store_connections, s3_server

from map_reduce import Parquet, ServerInterface
from map_reduce.client.results import store_manifest
from map_reduce.client.results.destinations import open_destination, open_location
from map_reduce.client.results.save import save
from map_reduce.client.results.save_options import SaveOptions
from map_reduce.errors import OutputError

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def s3() -> Iterator[S3Server]:
    with loopback_only(), closing_store_connections(), s3_server() as server:
        yield server


@pytest.fixture
def proxy(s3: S3Server, monkeypatch: pytest.MonkeyPatch) -> Iterator[Proxy]:
    monkeypatch.setattr(store_manifest, "HEARTBEAT_S", 3600)
    with proxy_for(s3.options) as proxy:
        yield proxy


def record(proxy: Proxy) -> list[tuple[str, bytes]]:
    """Return a list that collects the path and the response body of each further request."""
    requests = []

    def answer(request: Request) -> Any:
        response = request.forward()
        requests.append((request.path, response[2]))
        return response

    proxy.answer = answer
    return requests


@pytest.mark.parametrize("action", ["append", "overwrite", "error", "read"])
def test_request_count_does_not_depend_on_number_of_partitions(s3, proxy, action):
    def count_requests(partitions: int) -> int:
        address = f"s3://books/{os.urandom(8).hex()}"

        def write(count: int, mode: Any, options: dict[str, Any]) -> None:
            rows = server.read([{"a": n, "b": n, "value": n} for n in range(count)])
            rows.save(
                address, "parquet", mode=mode, partition_by=["a", "b"], storage_options=options
            )

        write(partitions, "error", s3.options)
        requests = record(proxy)
        if action == "read":
            assert (
                server.read(Parquet(address, storage_options=proxy.options)).count() == partitions
            )
        elif action == "error":
            with pytest.raises(OutputError, match="it contains a=0/b=0/part-00000"):
                write(1, action, proxy.options)
        else:
            write(1, action, proxy.options)
        # Exclude the unavoidable requests: reading fetches each file's data, and overwriting checks
        # each file's metadata.
        uses_each_file = action in ("read", "overwrite")
        return sum(not (uses_each_file and "/part-" in path) for path, _ in requests)

    with ServerInterface("inline", quiet=True) as server:
        assert count_requests(4) == count_requests(1)


def test_save_downloads_only_first_line_of_manifest(proxy):
    requests = record(proxy)
    save([[[(0, "a")]], [[(0, "b")]]], open_destination("s3://books/two", proxy.options), "lines")
    downloads = [body for path, body in requests if path.endswith("/.saving") and body]
    assert downloads
    assert not [body for body in downloads if b"part-" in body]


def test_opening_destination_sends_one_request(s3, proxy):
    s3.put("once/part-00000.txt", b"a\n")
    requests = record(proxy)
    with open_destination("s3://books/once", proxy.options, SaveOptions("append"), "lines"):
        assert len(requests) == 1
    with (
        pytest.raises(OutputError, match="but the format is csv"),
        open_destination("s3://books/once", proxy.options, SaveOptions("append"), "csv"),
    ):
        pass


@pytest.mark.parametrize(
    ("key", "reported"),
    [
        ("notes/a=1/part-00000.txt", "notes"),
        ("a=1/notes/.DS_Store", "a=1/notes"),
        ("a=1/notes/", "a=1/notes"),
        ("a=1/b=2", "a=1/b=2"),
        ("a=1/b=2/", None),
        ("", None),
        (f".staging-1-{'0' * 24}/file", None),
    ],
)
def test_append_to_partitions_rejects_only_unrelated_objects(s3, key, reported):
    folder = os.urandom(8).hex()
    for name in ("a=1/part-00000.txt", key):
        s3.files.call_s3("put_object", Bucket="books", Key=f"{folder}/{name}")
    place = open_location(f"s3://books/{folder}", s3.options, SaveOptions("append"))
    if reported:
        with pytest.raises(OutputError, match=f"contains {reported}, which"):
            place.check()
    else:
        place.check()
        assert place.earlier == ["a=1/part-00000.txt"]
