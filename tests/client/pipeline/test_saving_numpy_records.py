"""NumPy records keep their field names in text formats, and times stay times."""

from __future__ import annotations

import pyarrow as pa
import pytest
from pyarrow import parquet

from map_reduce import Parquet

np = pytest.importorskip("numpy")

pytestmark = pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning")

RECORDS = np.array([(1, 2.5)], dtype=[("x", "i4"), ("y", "f8")])


@pytest.mark.parametrize(
    ("value", "format", "expected"),
    [
        (RECORDS[0], "csv", 'cell\n"{""x"": 1, ""y"": 2.5}"\n'),
        (RECORDS, "jsonl", '{"cell":[{"x":1,"y":2.5}]}\n'),
        (np.array("2000-01-15", "datetime64[ns]"), "csv", "cell\n2000-01-15T00:00:00.000000000\n"),
        (np.array(5, "timedelta64[ns]"), "jsonl", '{"cell":"5 nanoseconds"}\n'),
    ],
)
def test_numpy_value_keeps_its_meaning(server, tmp_path, value, format, expected):
    [path] = server.read([{"cell": value}]).save(tmp_path / "out", format)
    assert path.read_text() == expected


@pytest.mark.parametrize("axes", [(0, 1, 2), (0, 2, 1)])
def test_tensor_column_keeps_its_shape(server, tmp_path, axes):
    images = np.arange(12, dtype="uint8").reshape(2, 2, 3).transpose(axes)
    column = pa.FixedShapeTensorArray.from_numpy_ndarray(images)
    parquet.write_table(pa.table({"image": column}), tmp_path / "in.parquet")
    rows = server.read(Parquet(tmp_path / "in.parquet"))
    assert [row["image"].tolist() for row in rows.collect()] == images.tolist()
    [path] = rows.save(tmp_path / "out.parquet", single_file=True)
    assert [
        np.array(row["image"]).tolist() for row in server.read(Parquet(path)).collect()
    ] == images.tolist()
