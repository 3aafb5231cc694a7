"""Batches of a model: running out of memory, missing files, and results as arrays or tensors."""

import types
from pathlib import Path

import pyarrow as pa
import pytest

from map_reduce import Options, Retry, per_worker
from map_reduce.errors import MapReduceError
from map_reduce.execution.calls.batch_calls import BatchCall
from map_reduce.pickling.ownership import is_user_module, package_folders

pytestmark = pytest.mark.filterwarnings("ignore::map_reduce.errors.MapReduceWarning")

MODES = ["inline", pytest.param("workers", marks=[pytest.mark.workers, pytest.mark.long])]

SIZES = [1] * 5 + [100] + [1] * 10 + [3] * 8 + [1] * 8
"""In batches of eight, the first has an item that never fits, and the third is too large."""


class OutOfMemoryError(RuntimeError):
    pass


@per_worker
def get_device():
    return {"free": 20}


class Tensor:
    """Occupies the device's memory as long as anything refers to it."""

    def __init__(self, size, error):
        self.device = get_device()
        self.size = 0
        if size > self.device["free"]:
            raise error("CUDA out of memory")
        self.size = size
        self.device["free"] -= size

    def __del__(self):
        self.device["free"] += self.size


def embed(sizes, error=OutOfMemoryError):
    inputs = Tensor(10, error)
    # The generator's closure keeps the inputs too.
    return list(inputs and Tensor(sum(sizes), error) and size for size in sizes)  # noqa: C400


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("error", [OutOfMemoryError, MemoryError])
def test_batch_that_runs_out_of_memory_loses_only_its_oversized_row(read, mode, error):
    rows = read([{"size": size} for size in SIZES])
    step = rows.with_column("y", lambda some: embed(some, error), "size", batch_size=8, default=0)
    assert [row["y"] for row in step.collect()] == [size % 100 for size in SIZES]


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize(
    "add_step",
    [
        lambda items: items.map(lambda size: embed([size])[0]),
        lambda items: items.map(lambda size: embed([size])[0], retry=Retry(2, backoff_s=0)),
        lambda items: items.flat_map(lambda size: [size]).map(lambda size: embed([size])[0]),
        lambda items: items.map_batches(embed, 8),
    ],
    ids=["map", "call limits", "after flat_map", "map_batches"],
)
def test_skipped_failure_does_not_keep_memory(read, mode, add_step):
    step = add_step(read(SIZES, options=Options(on_bad_record="skip")))
    assert step.collect() == [size for size in SIZES if size != 100]


def test_full_device_stops_the_run_instead_of_giving_defaults(read):
    rows = read([{"size": 100}] * 4)
    with pytest.raises(MapReduceError, match="4 items has run out of memory, even alone"):
        rows.with_column("y", embed, "size", batch_size=4, default=None).collect()


@pytest.mark.parametrize("mode", MODES)
def test_missing_file_costs_only_its_row(read, mode, letters):
    def measure(paths):
        return [len(Path(path).read_text()) for path in paths]

    rows = read([{"path": f"{letters}{suffix}"} for suffix in ("", "", ".missing", "")])
    step = rows.with_column("length", measure, "path", batch_size=4, default=None)
    assert [row["length"] for row in step.collect()] == [6, 6, None, 6]


@pytest.mark.parametrize("convert", [pa.array, lambda values: pa.chunked_array([values])])
def test_arrow_array_yields_python_values(read, convert):
    assert read(["a", None]).map_batches(convert, 2).collect() == ["a", None]
    rows = read([{"x": "a"}, {"x": None}]).with_column("y", convert, "x", batch_size=2)
    assert [row["y"] for row in rows.collect()] == ["a", None]


def test_cached_arrow_scalars_become_python_values():
    batch = BatchCall(0, None, ["a"])
    batch.parts[0].set_substitute_result(pa.scalar("A"))
    batch.restrict_to([])
    assert batch.result == ["A"]


@pytest.mark.workers
def test_inherited_cython_classmethod_can_be_sent(read):
    rows = [{"n": 1}, {"n": 2}]
    assert read(rows).map_batches(pa.Table.from_pylist, 2).collect() == rows


def test_module_that_has_every_attribute_belongs_to_its_package():
    class Namespace(types.ModuleType):
        __file__ = "_classes.py"

        def __getattr__(self, name):
            return object()

    module = Namespace("pyarrow.classes")
    assert not is_user_module(module)
    assert package_folders(module) == []
