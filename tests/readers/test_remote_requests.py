"""The number and the size of the requests for a remote table."""

from __future__ import annotations

import io
import threading
from collections.abc import Iterator

import fsspec
import pyarrow as pa
import pytest
from fsspec.spec import AbstractBufferedFile
from msgspec.structs import replace
from pyarrow import parquet

from map_reduce import Parquet
from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files import text_splits
from map_reduce.errors import InputUnreadableError, MapReduceWarning
from map_reduce.execution.inputs.batch_reader import read_batches
from map_reduce.readers.storage import connections, timeouts
from map_reduce.readers.tables import files, rows
from map_reduce.util.user_warnings import warn

ADDRESS = "hf://a.parquet"
TABLE = pa.table({f"c{number}": range(number, number + 8000) for number in range(20)})


class Hub(fsspec.AbstractFileSystem):
    """A fake Hugging Face file system, which reads ahead and caches its listings."""

    protocol = "hf"
    data = b""
    sizes: list[int]
    bytes_max = 1 << 30
    listed = None

    def info(self, path, **options):
        self.listed = self.listed or {"size": len(self.data), "blob_id": hash(self.data)}
        return {"name": path, "type": "file", **self.listed}

    def _open(self, path, mode, block_size, autocommit, cache_options):
        return HubFile(self, path)


class HubFile(AbstractBufferedFile):
    def _fetch_range(self, start, end):
        if end - start > Hub.bytes_max:
            raise TimeoutError
        Hub.sizes.append(end - start)
        return Hub.data[start:end]


@pytest.fixture(autouse=True)
def hub(monkeypatch) -> Iterator[None]:
    monkeypatch.setattr(fsspec, "get_filesystem_class", lambda scheme: Hub)
    yield
    connections.disconnect()


def store(table: pa.Table, group_rows: int) -> None:
    file = io.BytesIO()
    parquet.write_table(table, file, group_rows, compression="none", use_dictionary=False)
    Hub.data = file.getvalue()
    Hub.sizes = []


def read(begins_small: bool = False, skips: bool = False, **options) -> list[dict]:
    found = replace(describe_input(Parquet(ADDRESS, **options)), begins_small=begins_small)
    splits = text_splits.plan_file_splits(replace(found, skip_unreadable=skips), 2).splits
    return [row for split in splits for batch in read_batches(split, None) for row in batch.values]


@pytest.mark.long
def test_small_row_groups_share_a_request():
    table = TABLE.append_column("a.b", pa.array([{"x": 1, "y": [2]}] * len(TABLE)))
    store(table, 400)
    assert read() == table.to_pylist()
    assert len(Hub.sizes) == 2


def test_only_the_needed_columns_are_fetched():
    store(TABLE, 4000)
    columns = ["c9", "c3", "c2"]
    assert read(columns=columns) == TABLE.select(columns).to_pylist()
    _footer, *sizes = Hub.sizes
    assert len(sizes) == 4
    assert sum(sizes) < 1.1 * TABLE.select(columns).nbytes


def test_request_size_is_limited(monkeypatch):
    monkeypatch.setattr(rows, "RUN_BYTES_MAX", 200_000)
    store(TABLE, 400)
    assert read() == TABLE.to_pylist()
    assert max(Hub.sizes) <= 200_000


@pytest.mark.long
def test_huge_row_group_is_streamed_in_small_requests(monkeypatch):
    monkeypatch.setattr(rows, "RUN_BYTES_MAX", 500_000)
    monkeypatch.setattr(files, "REMOTE_BUFFER_BYTES", 20_000)
    store(TABLE, len(TABLE))
    assert read() == TABLE.to_pylist()
    assert max(Hub.sizes) < 100_000


@pytest.mark.parametrize("skips", [False, True])
def test_a_row_group_is_fetched_by_one_task(monkeypatch, skips):
    monkeypatch.setattr(text_splits, "REMOTE_SPLIT_BYTES_MIN", 100_000)
    store(TABLE, len(TABLE))
    assert read(begins_small=True, skips=skips) == TABLE.to_pylist()
    assert sum(Hub.sizes) < 1.2 * len(Hub.data)


def test_a_slow_link_gets_smaller_requests(monkeypatch):
    monkeypatch.setattr(Hub, "bytes_max", 100_000)
    monkeypatch.setattr(timeouts, "RETRY_DELAYS_S", ())
    store(TABLE, 4000)
    assert read() == TABLE.to_pylist()


def test_file_version_depends_on_hash_and_endpoint_but_not_credentials():
    def version(**options):
        return describe_input(Parquet(ADDRESS, storage_options=options)).versions[ADDRESS][0]

    Hub.data = b"old"
    old = version()
    assert version(token="new", client_kwargs={"aws_session_token": "new"}) == old
    assert version(client_kwargs={"endpoint_url": "other"}) != old
    Hub.data = b"new"
    assert version() != old


@pytest.fixture
def large_files(monkeypatch):
    monkeypatch.setattr(text_splits, "REMOTE_SPLIT_BYTES_MIN", 1000)
    store(TABLE.select(["c0"]), 400)
    return describe_input(Parquet(ADDRESS, "hf://b.parquet"))


def test_splits_are_the_same_if_no_inspection_thread_can_start(large_files, monkeypatch):
    def reject(*arguments):
        raise RuntimeError("cannot schedule new futures after interpreter shutdown")

    plan = text_splits.plan_file_splits(large_files, 2)
    assert len(plan.splits) == 8
    monkeypatch.setattr("concurrent.futures.ThreadPoolExecutor.submit", reject)
    assert text_splits.plan_file_splits(large_files, 2) == plan


def plan_second_file_first(files, monkeypatch, report):
    """Plan two files, of which the first waits until ``report`` was called for the second."""
    reported = threading.Event()

    def divide(whole, *arguments):
        assert whole.path != ADDRESS or reported.wait(30)
        try:
            report(whole.path)
        finally:
            reported.set()
        return [whole]

    monkeypatch.setattr(text_splits, "_divide_file", divide)
    return text_splits.plan_file_splits(files, 2)


def test_concurrent_inspection_reports_errors_in_file_order(large_files, monkeypatch):
    def fail(path):
        raise InputUnreadableError(path)

    with pytest.raises(InputUnreadableError, match=ADDRESS):
        plan_second_file_first(large_files, monkeypatch, fail)
    plan = plan_second_file_first(replace(large_files, skip_unreadable=True), monkeypatch, fail)
    assert [file.path for file in plan.unread] == [*large_files.paths]


def test_concurrent_inspection_warns_in_file_order(large_files, monkeypatch):
    with pytest.warns(MapReduceWarning) as caught:
        plan_second_file_first(large_files, monkeypatch, warn)
    assert [str(warning.message) for warning in caught] == [*large_files.paths]
    assert {warning.filename for warning in caught} == {__file__}
