"""Arrays and data frames are ordinary items and results."""

import json

import pytest

from map_reduce.writers.items import items_to_table
from map_reduce.writers.values import json_encoder

np = pytest.importorskip("numpy")
pd = pytest.importorskip("pandas")
parquet = pytest.importorskip("pyarrow.parquet")

RECORD = [("a", "i4"), ("b", "f8")]


@pytest.mark.long
def test_arrays_round_trip_unchanged_and_writable(server):
    arrays = [np.array(3.0), np.zeros((0, 3)), np.arange(12).reshape(3, 4)[:, ::2], np.ones(40_000)]
    arrays += [np.array([[1, None]]), np.array([(1, 2.0)], RECORD)]
    results = server.map(lambda array, _: (array, array.flags.writeable), arrays, np.eye(6))
    for sent, (got, was_writable) in zip(arrays, results, strict=True):
        assert repr(got) == repr(sent)
        assert was_writable
        assert got.flags.writeable


@pytest.mark.long
def test_map_over_dataframe_iterates_over_column_names(server):
    frame = pd.DataFrame({"a": [1], "b": [2], "c": [3]})
    assert list(server.map(str.upper, frame)) == ["A", "B", "C"]
    [doubled] = server.map(lambda whole: whole * 2, [frame])
    assert doubled.equals(frame * 2)


@pytest.mark.long
def test_map_batches_can_return_dataframe(server):
    rows = server.read([{"a": 1}]).map_batches(lambda batch: pd.DataFrame(batch).assign(b=2))
    assert rows.collect() == [{"a": 1, "b": 2}]


@pytest.mark.long
def test_matrix_is_saved_as_nested_list_in_parquet(server, tmp_path):
    server.read([2]).map(lambda n: {"matrix": np.eye(2) * n}).save(tmp_path / "out", "parquet")
    assert parquet.read_table(tmp_path / "out")["matrix"].to_pylist() == [[[2, 0], [0, 2]]]


@pytest.mark.parametrize(
    ("cell", "in_table"),
    [
        (np.array([(1, 2.0)], RECORD), [{"a": 1, "b": 2.0}]),
        (np.array((1, 2.0), RECORD), {"a": 1, "b": 2.0}),
        (np.ma.array([[1, 2]], mask=[[0, 1]]), [[1, None]]),
        (pd.Series([1, 2]), [1, 2]),
        (pd.DataFrame({"a": [1], "b": ["x"]}), [{"a": 1, "b": "x"}]),
        (pd.DataFrame({"a": [1]}, ["mean"]), [{"index": "mean", "a": 1}]),
    ],
)
def test_numpy_and_pandas_cells_are_converted_to_lists_and_dicts(cell, in_table):
    assert items_to_table([{"cell": cell}])["cell"].to_pylist() == [in_table]
    assert json.loads(json_encoder()(cell)) == in_table
