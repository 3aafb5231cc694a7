"""The parts of a remote row group share one download."""

from __future__ import annotations

import io
import random
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context

import pyarrow as pa
import pytest
from msgspec.structs import replace
from pyarrow import fs, parquet
from support.faulty_proxy import proxy_for
from support.loopback_only import loopback_only
from support.store_servers import KEY, REGION, SECRET, closing_store_connections, s3_server
from support.waiting import eventually

from map_reduce import Parquet, ServerInterface
from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files import text_splits
from map_reduce.errors import InputChangedError
from map_reduce.execution.inputs.batch_reader import read_batches
from map_reduce.messages.splits import FileText, TextFormat
from map_reduce.readers.storage.range_reader import RemoteFile
from map_reduce.readers.storage.shared_ranges import SharedRanges
from map_reduce.readers.tables import rows
from map_reduce.util import scratch
from map_reduce.util.running_task import DOWNLOADS

SPLIT = FileText("s3://books/a", 0, 100, 0, 100, 0, TextFormat())
TABLE = pa.table(
    {name: [random.Random(f"{name}{row}").randbytes(5000) for row in range(200)] for name in "abc"}
)


@pytest.fixture
def folder(tmp_path):
    token = DOWNLOADS.set(tmp_path / "downloads")
    yield DOWNLOADS.get()
    DOWNLOADS.reset(token)


def leave_room(monkeypatch, size_bytes: int) -> None:
    free_bytes = scratch.RESERVED_BYTES + size_bytes / scratch.FREE_DISK_FRACTION
    monkeypatch.setattr(scratch, "disk_bytes", lambda folder: (0, free_bytes))


def test_readers_share_a_download_of_the_same_version(folder):
    downloads = []

    def download(whole):
        downloads.append(whole)
        return bytes(whole)

    with ThreadPoolExecutor(8) as threads:
        reads = [
            threads.submit(copy_context().run, SharedRanges(one).read, range(5, 9), 7, 9, download)
            for one in [SPLIT, replace(SPLIT, ending=1)] * 4
        ]
    assert {read.result() for read in reads} == {bytes([7, 8])}
    assert len(downloads) == 2


def test_disk_usage_of_shared_downloads_is_limited(folder, monkeypatch):
    leave_room(monkeypatch, 35)
    shared = SharedRanges(SPLIT)
    ranges = [range(start, start + 10) for start in range(0, 100, 10)]
    for whole in ranges:
        assert shared.read(whole, whole.start, 10, bytes) == bytes(whole)
    assert 0 < sum(path.stat().st_size for path in folder.iterdir()) <= 35
    assert b"" in [shared.read(whole, whole.start, 10, pytest.fail) for whole in ranges]


@pytest.fixture(scope="module")
def s3():
    with loopback_only(), closing_store_connections(), s3_server() as server:
        yield server


@pytest.fixture
def sizes() -> list[int]:
    """A list that records the sizes of the store's responses."""
    return []


@pytest.fixture
def source(s3, sizes, monkeypatch):
    def answer(request):
        response = request.forward()
        sizes.append(len(response[2]))
        return response

    monkeypatch.setattr(text_splits, "REMOTE_SPLIT_BYTES_MIN", 300_000)
    file = io.BytesIO()
    parquet.write_table(TABLE, file)
    with proxy_for(s3.options) as proxy:
        proxy.answer = answer
        yield Parquet(s3.put("a/b/c.parquet", file.getvalue()), storage_options=proxy.options)


def cut(source) -> tuple[FileText, ...]:
    return text_splits.plan_file_splits(describe_input(source), 8).splits


def read(splits) -> list[dict]:
    return [row for split in splits for batch in read_batches(split, None) for row in batch.values]


@pytest.mark.long
@pytest.mark.parametrize("where", [(), ("inline",)])
def test_divided_row_group_is_read_with_few_requests(source, sizes, where, tmp_path, monkeypatch):
    endpoint = source.storage_options["endpoint_url"]
    files = fs.S3FileSystem(
        access_key=KEY,
        secret_key=SECRET,
        region=REGION,
        endpoint_override=endpoint,
        request_timeout=60,
    )
    parquet.read_table("books/a/b/c.parquet", filesystem=files)
    # Each of the three folders above the file is checked for a Delta log, with two requests: once
    # for the types of the columns, and once for the rows.
    requests_max = 2 * len(sizes) + 2 * 3 * 2
    sizes.clear()
    monkeypatch.setattr(scratch, "_scratch_parent", lambda: str(tmp_path))
    with ServerInterface(*where, quiet=True) as server:
        server.read(source).save(tmp_path / "saved", format="parquet")
        eventually(lambda: not [*tmp_path.glob("*/downloads-*")])
    assert len([*tmp_path.glob("saved/*.parquet")]) > 1
    assert parquet.read_table(tmp_path / "saved").to_pylist() == TABLE.to_pylist()
    assert len(sizes) <= requests_max
    assert sum(sizes) < 1.2 * TABLE.nbytes


@pytest.mark.long
def test_large_chunks_are_fetched_in_bounded_ranges(source, sizes, folder, monkeypatch):
    monkeypatch.setattr(rows, "RUN_BYTES_MAX", 800_000)
    splits = cut(source)
    sizes.clear()
    assert read(splits) == TABLE.to_pylist()
    _footer, *ranges, _rest = sizes
    assert ranges == [800_000] * 3


@pytest.mark.long
@pytest.mark.parametrize("kept_bytes", [0, 1, 1000])
def test_truncated_downloads_of_killed_worker_do_not_corrupt_reads(source, folder, kept_bytes):
    first, *others = cut(source)
    found = read([first])
    for path in folder.iterdir():
        path.write_bytes(path.read_bytes()[:kept_bytes])
    assert found + read(others) == TABLE.to_pylist()


@pytest.mark.long
def test_reading_works_without_free_disk_space(source, folder, monkeypatch):
    leave_room(monkeypatch, 0)
    assert read(cut(source)) == TABLE.to_pylist()
    assert not [*folder.iterdir()]


@pytest.mark.long
def test_download_is_not_shared_if_remote_object_changed(s3, source, folder):
    split = cut(source)[0]
    s3.put("a/b/c.parquet", bytes(split.file_size))
    with pytest.raises(InputChangedError):
        RemoteFile(split).read_shared(range(10), 0, 10)
    assert RemoteFile(split).read_shared(range(10), 0, 10) == b""
