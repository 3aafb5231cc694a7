"""Workers share large captured arrays in memory, but their modifications stay private."""

import importlib
import os
import sys
import types

import pytest
from waiting import eventually

from map_reduce import Options, ServerInterface
from map_reduce.execution.shuffle.memory import choose_memory_probe
from map_reduce.system.machine import read_process_memory

np = pytest.importorskip("numpy")

pytestmark = [pytest.mark.long, pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")]


def first(key, values):
    return values[0]


def mapped_file(address):
    """Return the inode of the file mapped at ``address``, or 0 for anonymous memory."""
    with open("/proc/self/maps") as lines:
        for line in lines:
            start, end = (int(part, 16) for part in line.split()[0].split("-"))
            if start <= address < end:
                return int(line.split()[4])
    raise AssertionError("no such address")


def is_shared(array):
    return mapped_file(array.ctypes.data) != 0


def in_worker(server, function, **options):
    job = server.startup([0], lambda _, __: [(0, function())], first, options=Options(**options))
    return job.result()[0]


@pytest.fixture
def make_module(tmp_path, monkeypatch):
    name = f"weights_{tmp_path.name}"

    def make(source):
        (tmp_path / f"{name}.py").write_text(f"import numpy as np\n{source}")
        monkeypatch.syspath_prepend(tmp_path)
        return importlib.import_module(name)

    yield make
    sys.modules.pop(name, None)


def test_arrays_of_all_layouts_are_shared(server):
    cube = np.arange(60.0**3).reshape(60, 60, 60)
    holder = types.SimpleNamespace(
        arrays=[
            *(cube, cube.T, cube[:, ::2], cube[::-1], cube.transpose(1, 0, 2)),
            *(cube.astype(kind) for kind in ("M8[s]", ">i4", "U6", "?", "i2,f8")),
        ]
    )
    seen = in_worker(server, lambda: [(each, is_shared(each)) for each in holder.arrays])
    for sent, (got, shared) in zip(holder.arrays, seen, strict=True):
        assert shared
        assert np.array_equal(sent, got)
    assert seen[1][0].flags.f_contiguous


@pytest.mark.slow
def test_numeric_dataframe_columns_are_shared(server):
    pandas, polars, pyarrow = map(pytest.importorskip, ("pandas", "polars", "pyarrow"))
    columns = {"n": np.arange(20_000), "gaps": [None, 1.5] * 10_000, "text": ["a", "b"] * 10_000}
    frames = pandas.DataFrame(columns), polars.DataFrame(columns), pyarrow.table(columns)
    got, shared = in_worker(
        server, lambda: (frames, [is_shared(frame["n"].to_numpy()) for frame in frames])
    )
    assert shared == [True] * 3
    assert all(sent.equals(frame) for sent, frame in zip(frames, got, strict=True))


def test_polars_column_keeps_empty_name(server):
    frame = pytest.importorskip("polars").DataFrame({"": np.arange(20_000), "n": np.ones(20_000)})
    seen = in_worker(server, lambda: (frame.columns, is_shared(frame[""].to_numpy())))
    assert seen == (["", "n"], True)


def test_torch_model_weights_are_shared(server):
    torch = pytest.importorskip("torch")
    model = torch.nn.Linear(300, 300).to(torch.bfloat16)

    def run():
        total = model(torch.ones(300, dtype=torch.bfloat16)).sum().item()
        return total, model.weight.requires_grad, mapped_file(model.weight.data_ptr()) != 0

    assert in_worker(server, run) == (run()[0], True, True)


def test_workers_mmap_same_file_with_copy_on_write(tmp_path):
    array = np.zeros(1 << 20)

    def write(number, item):
        array[item] = 1
        (tmp_path / str(os.getpid())).touch()
        eventually(lambda: len(os.listdir(tmp_path)) >= 2)
        return [
            (os.getpid(), (item, np.flatnonzero(array).tolist(), mapped_file(array.ctypes.data)))
        ]

    with ServerInterface("embedded", slots=2, quiet=True) as server:
        one, other = server.startup([0, 1], write, first).result().values()
    assert (one[1], other[1]) == ([one[0]], [other[0]])
    assert one[2] == other[2] != 0


def test_module_level_arrays_are_shared_and_keep_their_identity(server, make_module):
    module = make_module("IMPORTED = np.ones(3 << 20)\nSET = None\n")
    module.SET = alias = np.arange(50_000)

    def look():
        return is_shared(module.IMPORTED), is_shared(alias), alias is module.SET, alias.sum()

    assert in_worker(server, look) == (True, True, True, alias.sum())


def test_module_level_view_still_shares_memory_with_its_base(server, make_module):
    module = make_module("WHOLE = np.zeros(3 << 20)\nSTART = WHOLE[:3]\n")

    def write():
        module.WHOLE[0] = 7
        return module.START[0]

    assert in_worker(server, write) == 7


def test_unreferenced_large_module_array_is_recreated_by_import(server, make_module):
    module = make_module("AB = np.ones(3 << 20)\n")
    name = "AB"
    assert in_worker(server, lambda: len(module.__dict__[name])) == 3 << 20


@pytest.mark.slow
def test_shared_arrays_do_not_count_against_memory_limit(server):
    # This array is more than twice as large as the memory limit.
    array = np.ones(36 << 20)

    def read():
        before = choose_memory_probe()(), read_process_memory(os.getpid())
        total = array.sum() + len(bytearray(8 << 20))
        after = choose_memory_probe()(), read_process_memory(os.getpid())
        return total, max(now - then for now, then in zip(after, before, strict=True))

    total, growth_bytes = in_worker(server, read, memory_mb_max=128)
    assert total == (36 + 8) << 20
    assert growth_bytes < array.nbytes / 4
