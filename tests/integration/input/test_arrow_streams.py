"""Objects with Arrow's stream interface as input."""

from __future__ import annotations

import itertools

import pyarrow as pa
import pytest

from map_reduce.errors import InputUnreadableError

ROWS = [{"n": number, "tags": ["a"]} for number in range(5)]
TABLE = pa.Table.from_pylist(ROWS)


class Stream:
    def __init__(self, source):
        self._source = source

    def __arrow_c_stream__(self, requested_schema=None):
        return self._source.__arrow_c_stream__(requested_schema)


@pytest.mark.long
def test_each_run_of_a_pipeline_gets_all_rows(server):
    rows = server.read(Stream(TABLE.to_reader(2)))
    assert rows.take(1) == ROWS[:1]
    assert rows.collect() == ROWS
    assert rows.count() == 5


def test_a_job_gets_numbered_rows(server):
    job = server.startup(Stream(TABLE), lambda at, row: [(at, row)], lambda _, rows: rows[0])
    assert dict(job.result()) == dict(enumerate(ROWS))


def test_a_stream_is_read_only_as_far_as_needed(server):
    batches = itertools.repeat(TABLE.to_batches()[0], 100_000)
    stream = Stream(pa.RecordBatchReader.from_batches(TABLE.schema, batches))
    assert server.read(stream).take(5) == ROWS
    assert next(batches, None) is not None


@pytest.mark.long
@pytest.mark.parametrize(("wrap", "items"), [(Stream, ROWS), (iter, TABLE.to_batches())])
def test_consumed_stream_is_empty_like_any_iterator(server, wrap, items):
    stream = wrap(TABLE.to_reader())
    assert server.read(stream).collect() == items
    assert server.read(stream).collect() == []


@pytest.mark.parametrize(
    ("source", "reason"),
    [
        (TABLE["n"], "a stream of a table"),
        (pa.table({"day": pa.array([0, 10**8], pa.date32())}), "a row of the Arrow stream.*'day'"),
    ],
)
def test_unreadable_stream_raises_input_error(server, source, reason):
    with pytest.raises(InputUnreadableError, match=reason):
        server.read(Stream(source)).collect()
