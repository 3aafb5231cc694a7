"""Functions with large arrays use out-of-band buffers, but still load with plain pickle."""

import pickle

import pytest

from map_reduce.errors import FunctionError
from map_reduce.execution.user_code.functions import load_functions
from map_reduce.job import Job
from map_reduce.pickling import arrival, buffers
from map_reduce.shipping import functions
from map_reduce.workers import stream_pipes

np = pytest.importorskip("numpy")


def pickle_with(value):
    return functions.pickle_functions(Job(lambda key, item: value, max))


def test_functions_with_large_arrays_load_with_plain_pickle():
    array = np.arange(50_000)
    got = pickle.loads(pickle_with([array, array]))[0](0, 0)
    assert got[0] is got[1]
    assert got[0].flags.writeable
    assert np.array_equal(got[0], array)


def test_memory_mapped_buffers_are_aligned_and_copy_on_write(tmp_path):
    path, packed = tmp_path / "functions", pickle_with([np.ones(70_001, "u1"), np.ones(9000)])
    path.write_bytes(packed)
    _, mapped = buffers.unpack(buffers.map_packed(path))
    assert [np.frombuffer(each, "u1").ctypes.data % 64 for each in mapped] == [0, 0]
    mapped[0][0] = 9
    assert path.read_bytes() == packed


def test_small_arrays_are_not_stored_out_of_band(tmp_path):
    (tmp_path / "functions").write_bytes(pickle_with(np.arange(100)))
    assert buffers.map_packed(tmp_path / "functions") is None


def test_loading_in_older_version_reports_version_mismatch(monkeypatch):
    packed = pickle_with(np.arange(50_000))
    monkeypatch.delattr(arrival, "load_packed")
    with pytest.raises(FunctionError, match="different version"):
        load_functions(packed)


def test_arrays_count_towards_function_size_limit(monkeypatch):
    monkeypatch.setattr(functions, "FUNCTIONS_BYTES_MAX", 1 << 20)
    with pytest.raises(FunctionError, match="take more than 1 MiB"):
        pickle_with(np.zeros(1 << 18))


def test_dev_stderr_string_inside_array_is_not_treated_as_a_path(tmp_path):
    array, path = np.array([b"/dev/stderr"] * 9000), tmp_path / "functions"
    assert b"/dev/stderr" not in buffers.without_buffers(pickle_with(array))
    path.write_bytes(pickle_with(array))
    assert not stream_pipes.needs_stream_pipes(path)
