"""Which columns of a polars frame are pickled out of band."""

import io
import pickle

import polars

from map_reduce.pickling import arrays


def test_only_large_numeric_columns_without_nulls_are_out_of_band(monkeypatch):
    monkeypatch.setattr(arrays, "BUFFER_BYTES_MIN", 16)
    frame = polars.DataFrame({"": [1, 2], "nulls": [1.5, None], "text": ["a" * 9, "b" * 9]})
    writer = arrays.ArrayPickler(file := io.BytesIO())
    writer.dump([frame, frame[""].alias("named")])
    copy, column = pickle.loads(file.getvalue(), buffers=writer.buffers)
    assert (copy.schema, copy.rows(), column.name) == (frame.schema, frame.rows(), "named")
    assert writer.buffer_bytes == 32
