"""Memory-mapped arrays and out-of-band buffers, as a worker receives them."""

import io
import itertools
import mmap
import os
import pickle
import types

import numpy
import pytest

from map_reduce import pickling
from map_reduce.errors import MapReduceWarning
from map_reduce.pickling import PROCESS, arrays, buffers, memmap_references, memmaps
from map_reduce.pickling.pickler import Pickler, dump_bytes

VIEWS = {
    "whole": lambda array: array,
    "rows": lambda array: numpy.asarray(array[2:])[1:],
    "transposed": lambda array: array.T,
    "strided": lambda array: array[::-2, 1::2],
    "element": lambda array: array[3:4, 2:3],
}


@pytest.fixture
def stored(sandbox, tmp_path, monkeypatch):
    """A memmap of the script. This process acts as a worker that checks it two rows at a time."""
    monkeypatch.setattr(memmaps, "_watched", [])
    monkeypatch.setattr(memmaps, "BLOCK_BYTES", 40)
    PROCESS.become_worker()
    array = numpy.memmap(tmp_path / "array", "f8", "w+", offset=24, shape=(7, 4))
    array.flat = range(28)
    return array


def send(array):
    return pickle.loads(dump_bytes(array, Pickler))


def dump_arrays(value, **options):
    writer = arrays.ArrayPickler(file := io.BytesIO(), **options)
    writer.dump(value)
    return file.getvalue(), writer


def map_copy(value, path):
    pickled, writer = dump_arrays(value)
    path.write_bytes(buffers.pack(pickled, writer.buffers, 0))
    pickled, own = buffers.unpack(buffers.map_packed(path))
    return pickle.loads(pickled, buffers=own)


@pytest.mark.parametrize("view", VIEWS.values(), ids=list(VIEWS))
def test_writes_to_copy_or_reference_reach_the_same_elements(stored, view):
    expected = numpy.array(stored)
    copy = send(send(view(stored)))
    for _ in range(2):
        copy += 100
        assert stored.tolist() == expected.tolist()
        PROCESS.write_memmaps()
        view(expected)[...] += 100
        assert stored.tolist() == expected.tolist()
    make, arguments = memmap_references.reduce_to_reference(view(stored))
    reference = make(*arguments)
    assert type(copy) is type(reference) is type(view(stored))
    assert reference.tolist() == view(expected).tolist()
    reference[0] = view(expected)[0] = -1
    assert stored.tolist() == expected.tolist()


def test_view_of_copy_is_linked_only_if_copy_has_layout_of_file(stored):
    send(send(stored)[2:, 1])[1] = -1
    memmaps.write_changes()
    assert stored[3, 1] == -1
    assert memmaps._watched == []
    send(send(stored[::2])[:2])[0] = -2
    assert "array, but these writes do not reach the file" in str(PROCESS.finish_memmap_writes())
    assert PROCESS.finish_memmap_writes() is None
    assert -2 not in stored


def test_only_writes_to_the_same_element_conflict(stored):
    stored[0, 3] = numpy.nan
    first, second = send(stored), send(stored)
    first[0, 0] = -0.0
    second[0, 1] = 9
    memmaps.write_changes()
    assert repr(stored[0].tolist()) == "[-0.0, 9.0, 2.0, nan]"
    first[1, 0] = second[1, 0] = second[6, 0] = 1
    with pytest.warns(MapReduceWarning, match="wrote equal values to the same element"):
        memmaps.write_changes()


def test_fields_of_a_record_are_written_separately(stored, tmp_path):
    records = numpy.memmap(tmp_path / "records", [("a", "S3"), ("b", "i2")], "w+", shape=1)
    first, second = send(records), send(records)
    first["a"] = b"abc"
    second["b"] = 7
    memmaps.write_changes()
    assert records.tolist() == [(b"abc", 7)]
    second["a"] = b"xyz"
    assert "different values to the same element" in str(PROCESS.finish_memmap_writes())
    first["a"] = b"new"
    assert PROCESS.finish_memmap_writes(is_repeat=True) is None


def test_only_writable_mappings_are_linked(stored):
    locked = stored[:]
    locked.flags.writeable = False
    private = numpy.memmap(stored.filename, mode="c")
    result = pickle.loads(pickling.dumps(stored))
    for array in (locked, private, result, stored[:0], stored.copy()[1:], numpy.ones(4)[1:]):
        assert memmaps.find_location(array) is None
        assert memmap_references.reduce_to_reference(array) is NotImplemented
    assert memmaps.find_location(numpy.memmap(stored.filename, mode="r+")[3:]).offset == 3
    PROCESS.is_worker = False
    send(stored)[0] = -1
    memmaps.write_changes()
    assert -1 not in stored


@pytest.mark.posix
def test_replaced_file_is_never_written(stored, tmp_path):
    copy = send(stored)
    make, arguments = memmap_references.reduce_to_reference(stored)
    (tmp_path / "other").write_bytes(bytes(300))
    (tmp_path / "other").replace(tmp_path / "array")
    memmaps.write_changes()
    copy[0] = 1
    assert "do not reach the file" in str(PROCESS.finish_memmap_writes(is_repeat=True))
    assert (tmp_path / "array").read_bytes() == bytes(300)
    assert memmap_references.reduce_to_reference(stored) is NotImplemented
    with pytest.raises(OSError, match="deleted or replaced"):
        make(*arguments)


def test_large_read_only_memmap_is_mapped_privately(stored, monkeypatch):
    monkeypatch.setattr(memmap_references, "READ_ONLY_BYTES_MIN", stored.nbytes)
    stored.flags.writeable = False
    make, arguments = memmap_references.reduce_to_reference(stored)
    reference = make(*arguments)
    reference[0] = -1
    assert (reference.mode, reference.offset) == ("c", 24)
    assert -1 not in stored
    assert -1 not in make(*arguments)


@pytest.mark.posix
def test_shared_mapping_is_reused_until_file_grows(stored):
    def refer(array):
        return memmap_references.map_array(*memmap_references.reduce_to_reference(array)[1])

    first = refer(stored)
    assert refer(stored[1:]).base is first.base
    assert len(refer(numpy.memmap(stored.filename, mode="r+", shape=9000))) == 9000


def test_copy_is_refreshed_only_if_it_can_be_stale(stored, monkeypatch):
    clock = types.SimpleNamespace(time=itertools.count(10).__next__, time_ns=lambda: 10**9)
    monkeypatch.setattr(memmaps, "time", clock)
    copy = send(stored)

    def sees_write(submitted_s, modified_s=5):
        stored[-1, -1] += 1
        os.utime(stored.filename, (modified_s, modified_s))
        with PROCESS.with_current_memmaps(submitted_s):
            return copy[-1, -1] == stored[-1, -1]

    assert sees_write(0)
    assert not sees_write(9)
    assert sees_write(10)
    assert sees_write(0, modified_s=6)
    clock.time = itertools.count(1000).__next__
    assert sees_write(0, modified_s=6)
    with memmaps.refreshing_copies(0):
        assert not sees_write(2000)
    copy[-1, 0] = -1
    assert sees_write(2000)
    assert (stored[-1, 0], os.stat(stored.filename).st_mtime) == (-1, 1)


def test_refresh_includes_writes_to_other_copies(stored):
    first, second = send(stored), send(stored)
    second[0, 0] = -1
    with memmaps.refreshing_copies(0):
        assert first[0, 0] == -1


def test_mapped_copy_writes_elements_at_block_boundaries(stored, tmp_path, monkeypatch):
    block = 16 * mmap.PAGESIZE
    monkeypatch.setattr(memmaps, "BLOCK_BYTES", block)
    large = numpy.memmap(tmp_path / "large", "u1", "w+", shape=4 * block)
    copy = map_copy(numpy.asarray(large), tmp_path / "functions")
    for index in (2 * block, 0, 4 * block - 1, block - 1):
        copy[index] = 1
        memmaps.write_changes()
        assert large[index] == 1


def test_copy_on_write_array_is_independent(sandbox, tmp_path):
    table = numpy.arange(9000.0).reshape(90, 100).T
    mapped = map_copy([table + 1, table], tmp_path / "functions")[1]
    assert buffers.find_mapping(mapped)[1] == tmp_path / "functions"
    assert buffers.find_mapping(table) is buffers.find_mapping(mapped[::2]) is None
    for array in (mapped, table):
        copy = buffers.copy_on_write(array)
        assert numpy.array_equal(copy, table)
        assert copy.strides == table.strides
        copy[0] = -1
        assert -1 not in array


def test_packed_buffers_are_found_by_index(sandbox, tmp_path):
    contents = [pickle.dumps("large"), b"", b"x" * 64, b"yz"]
    packed = buffers.pack(b"functions", [*map(memoryview, contents)], 2)
    spans = buffers.locate_buffers(packed)
    assert [packed[start:end] for start, end in spans] == contents
    assert {start % 64 for start, _ in spans} == {0}
    head = buffers.without_buffers(packed)
    assert head == packed[: spans[0][0]].rstrip(b"\0")
    assert (buffers.find_buffers_in_file(file := io.BytesIO(packed)), file.tell()) == (len(head), 0)
    assert (buffers.locate_buffers(b"plain"), buffers.without_buffers(b"plain")) == ([], b"plain")
    (tmp_path / "buffer").write_bytes(b"separate")
    unpacked = buffers.unpack(memoryview(packed)[64:], files={1: tmp_path / "buffer"})
    assert unpacked == (b"functions", contents[2:])
    assert buffers.get_buffers([3, 1]) == [b"yz", b"separate"]
    PROCESS.main.a = "present"
    assert [buffers.load_global(names, 0) for names in ("a", "ab")] == ["present", "large"]


def test_large_arrays_of_any_layout_are_out_of_band():
    table = numpy.arange(1 << 14, dtype="i8").reshape(64, 256)
    large = [table, table.T, table[:, ::2], table.view("M8[s]")]
    values = [*large, table[:31], table[:32].astype(object)]
    pickled, writer = dump_arrays(values)
    assert writer.buffer_bytes == sum(array.nbytes for array in large)
    assert writer.allocations[:5] == [table.ctypes.data] * 5
    copies = pickle.loads(pickled, buffers=writer.buffers)
    assert all(map(numpy.array_equal, copies, values))
    assert copies[1].flags.f_contiguous
    assert not dump_arrays(large, in_band=True)[1].buffers
    assert not dump_arrays(pickle.PickleBuffer(bytes(1 << 17)))[1].buffers


def test_only_large_tensor_storage_in_main_memory_is_out_of_band():
    memory = numpy.arange(arrays.BUFFER_BYTES_MIN // 8, dtype="i8")
    storage = type("TypedStorage", (), {"__module__": "torch.storage", "dtype": "int64"})()
    writer = arrays.ArrayPickler(io.BytesIO())

    def reduce(device, size):
        storage._untyped_storage = types.SimpleNamespace(
            device=types.SimpleNamespace(type=device),
            nbytes=lambda: size,
            data_ptr=lambda: memory.ctypes.data,
        )
        return writer.reducer_override(storage)

    assert reduce("cuda", memory.nbytes) is reduce("cpu", memory.nbytes - 1) is NotImplemented
    _, (buffer, dtype) = reduce("cpu", memory.nbytes)
    assert (bytes(buffer), dtype, writer.allocations) == (
        memory.tobytes(),
        "int64",
        [memory.ctypes.data],
    )
