"""Dividing a row group among workers does not change the frames that the function receives."""

import os

import pytest
from waiting import eventually, take_time

from map_reduce import Parquet
from map_reduce.execution.batches import Batch

pa = pytest.importorskip("pyarrow")
pq = pytest.importorskip("pyarrow.parquet")


@pytest.fixture
def table(tmp_path):
    pq.write_table(pa.table({"n": range(100)}), tmp_path / "rows.parquet")
    return Parquet(tmp_path / "rows.parquet")


@pytest.mark.parametrize("size", [1, 2, 3, 5, 12, 13])
def test_frames_span_record_batch_boundaries(size):
    from map_reduce.execution.pipeline.frames import rebatch_into_frames

    read = (
        Batch([rows.start], [rows.start], [pa.record_batch({"n": rows})], 0)
        for rows in (range(5), range(5, 6), range(6, 12))
    )
    found = [
        (position, key, [n for rows in frame for n in rows.table["n"].to_pylist()])
        for batch in rebatch_into_frames(size, read)
        for position, key, frame in zip(batch.positions, batch.keys, batch.values, strict=True)
    ]
    frames = [[*range(12)[start : start + size]] for start in range(0, 12, size)]
    assert found == [(position, rows[-1], rows) for position, rows in enumerate(frames)]


@pytest.mark.long
@pytest.mark.workers
def test_two_workers_share_one_row_group(read, table, tmp_path):
    def meet(frame):
        (tmp_path / f"{os.getpid()}.worker").touch()
        eventually(lambda: len([*tmp_path.glob("*.worker")]) > 1)
        return [frame["n"].to_pylist()]

    frames = read(table).map_batches(meet, size=7, format="arrow").collect()
    assert frames == [[*range(100)[start : start + 7]] for start in range(0, 100, 7)]


@pytest.mark.long
@pytest.mark.workers
def test_small_table_reaches_second_batch_step_as_one_batch(read, table):
    def count_slowly(frame):
        take_time(0.1)
        return [len(frame)]

    counts = read(table).map_batches(count_slowly, size=10, format="arrow")
    assert counts.map_batches(lambda batch: [sum(batch)]).collect() == [100]
