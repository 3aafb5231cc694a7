"""A slow step gets full frames of a small table, and its results are saved as one file."""

import pyarrow as pa
from pyarrow import parquet

from map_reduce import Parquet, ServerInterface


def describe(frame):
    sum(range(10_000_000))  # long enough for the task to be divided
    return [{"first": frame["n"][0].as_py(), "rows": len(frame)}]


parquet.write_table(pa.table({"n": range(100)}), "rows.parquet", row_group_size=40)
with ServerInterface("embedded", slots=2, quiet=True) as server:
    frames = server.read(Parquet("rows.parquet")).map_batches(describe, size=11, format="arrow")
    for path in frames.save("frames.csv"):
        print(path.name, *path.read_text().split())
