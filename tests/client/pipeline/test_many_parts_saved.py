"""The small parts of a Source share saved files, which do not show how the tasks have run."""

import json
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from waiting import eventually, take_time

from map_reduce import Options, Parquet, ServerInterface, Source, origin
from map_reduce.client.pipeline.planning import task_division
from map_reduce.errors import InputUnreadableError, MapError
from map_reduce.scheduling.jobs import part_runs
from map_reduce.testing import ChaosCluster
from simulation.real_rings.records import SETTINGS

PARTS = range(1001)
FEW_PARTS = range(30)


@pytest.fixture(scope="module")
def server():
    with ServerInterface(slots=4, quiet=True) as server:
        yield server


@pytest.fixture(scope="module")
def one_worker():
    with ServerInterface(slots=1, quiet=True) as server:
        yield server


@pytest.fixture
def _runs_of_ten(monkeypatch):
    monkeypatch.setattr(task_division, "UNGROUPED_PARTS_MAX", 10)
    monkeypatch.setattr(part_runs, "RUN_PARTS_MAX", 10)


def read_rows(part):
    for number in range(part % 4):
        yield {"part": part, "key": part % 3, f"column {part % 5}": number}


def load_rows(paths):
    return [[*map(json.loads, Path(path).read_text().splitlines())] for path in paths]


def save_bytes(rows, folder, **arguments):
    paths = map(Path, rows.save(folder, **arguments))
    return [(path.relative_to(folder), path.read_bytes()) for path in paths]


def is_first_time(path):
    try:
        path.touch(exist_ok=False)
    except FileExistsError:
        return False
    return True


@pytest.mark.parametrize("slots", [4, pytest.param(32, marks=pytest.mark.long)])
def test_files_have_the_rows_and_origins_of_a_loop(tmp_path, calls, slots):
    with ServerInterface(slots=slots, quiet=True) as server:
        rows = server.read(Source(PARTS, calls.wrap("read", read_rows)))
        located = rows.map(lambda row: [row, origin().file, origin().number])
        files = load_rows(located.save(tmp_path / "out", format="jsonl"))
    assert files == [
        [
            [row, f"part {part}", number]
            for part in PARTS[first : first + 256]
            for number, row in enumerate(read_rows(part))
        ]
        for first in PARTS[::256]
    ]
    assert calls.count("read") == len(PARTS)


@pytest.mark.usefixtures("_runs_of_ten")
@pytest.mark.parametrize(
    "arguments",
    [
        {"format": "jsonl.gz"},
        {"format": "csv", "partition_by": "key"},
        {"format": "parquet"},
        {"format": "parquet", "partition_by": "key"},
        {"format": "parquet", "rows_per_file": 7},
    ],
    ids=str,
)
def test_files_do_not_depend_on_workers_timing_or_failures(server, one_worker, tmp_path, arguments):
    if arguments["format"] == "parquet":
        pytest.importorskip("pyarrow")

    def read_unreliably(part):
        take_time(0.3 * (part == 13))
        if part == 25 and is_first_time(tmp_path / "crashed"):
            os._exit(1)
        yield from read_rows(part)
        if part == 3 and is_first_time(tmp_path / "failed"):
            raise OSError("try again")

    source = Source(FEW_PARTS, read_rows)
    files = save_bytes(one_worker.read(source), tmp_path / "one", **arguments)
    assert len(files) < 10
    unreliable = server.read(Source(FEW_PARTS, read_unreliably))
    assert save_bytes(unreliable, tmp_path / "unreliable", **arguments) == files
    with ServerInterface("inline", quiet=True) as inline:
        assert save_bytes(inline.read(source), tmp_path / "inline", **arguments) == files


@pytest.mark.usefixtures("_runs_of_ten")
@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("large", [["x"] * 129, ["x" * 40_000]], ids=["many rows", "long row"])
def test_large_part_ends_a_shared_file(server, tmp_path, large, fails):
    def read(part):
        if fails and part == 11 and is_first_time(tmp_path / "failed"):
            raise OSError("try again")
        return [part]

    def expand(part):
        return large if part == 17 else ["x"] * 128

    rows = server.read(Source(FEW_PARTS, read)).flat_map(expand)
    files = load_rows(rows.save(tmp_path / "out", format="jsonl"))
    assert [*map(len, files)] == [1280, 7 * 128 + len(large), 128, 128, 1280]


@pytest.mark.usefixtures("_runs_of_ten")
@pytest.mark.parametrize("length", [1, 100])
@pytest.mark.parametrize("has_flat_map", [False, True])
def test_later_part_can_overwrite_a_buffer(server, tmp_path, length, has_flat_map):
    pytest.importorskip("pyarrow")
    buffer = [{"cell": [0]} for _ in range(length)]

    def read(part):
        for row in buffer:
            row["cell"][0] = part
        return buffer

    rows = server.read(Source(FEW_PARTS, read))
    rows = rows.flat_map(lambda row: [row]) if has_flat_map else rows
    rows.save(tmp_path / "out", format="parquet")
    expected = [{"cell": [part]} for part in FEW_PARTS for _ in range(length)]
    assert server.read(Parquet(tmp_path / "out")).collect() == expected


@pytest.mark.parametrize("divide_by_time", [False, True])
def test_later_part_can_overwrite_the_array_of_a_frame(server, tmp_path, divide_by_time):
    pyarrow = pytest.importorskip("pyarrow")
    array = pytest.importorskip("numpy").zeros(1)

    def read(part):
        array[0] = part
        return [part] * (part % 50 < 2)

    rows = server.read(Source(PARTS, read), options=Options(divide_by_time=divide_by_time))
    rows.flat_map(lambda _: pyarrow.table({"x": array})).save(tmp_path / "out", format="parquet")
    expected = [{"x": part} for part in PARTS if part % 50 < 2]
    assert server.read(Parquet(tmp_path / "out")).collect() == expected


@pytest.mark.usefixtures("_runs_of_ten")
@pytest.mark.parametrize(
    "options", [Options(seed=1), Options(on_bad_record="skip:1")], ids=["seed", "bad records"]
)
def test_each_part_keeps_its_file(server, tmp_path, options):
    rows = server.read(Source(FEW_PARTS, lambda part: [part]), options=options)
    assert load_rows(rows.save(tmp_path / "out", format="jsonl")) == [[part] for part in FEW_PARTS]


def test_errors_name_the_part_and_its_record(server, tmp_path):
    source = Source(PARTS, lambda part: (1 / number for number in (1, part - 17)))
    with pytest.raises(InputUnreadableError, match="record 1 of part 17"):
        server.read(source).save(tmp_path / "out", format="jsonl")
    rows = server.read(Source(PARTS, lambda part: [-1, part]))
    with pytest.raises(MapError, match="record 1 of part 17"):
        rows.map(lambda part: 1 / (part - 17)).save(tmp_path / "out", format="jsonl")


@pytest.mark.long
@pytest.mark.usefixtures("_runs_of_ten")
@pytest.mark.parametrize(("length", "count"), [(120, 3), (140, 8)])
def test_spooled_part_gives_the_files_of_one_task(server, one_worker, tmp_path, length, count):
    def delay(row):
        take_time(0.02 * (row[0] == 14))
        (tmp_path / f"{row[0]} in {os.getpid()}").touch()
        return row

    source = Source(FEW_PARTS, lambda part: [[part, n] for n in range(length if part == 14 else 1)])
    files = save_bytes(server.read(source).map(delay), tmp_path / "slow", format="jsonl.gz")
    assert len([*tmp_path.glob("14 in *")]) > 1
    assert len(files) == count
    assert files == save_bytes(one_worker.read(source), tmp_path / "one", format="jsonl.gz")


@pytest.mark.long
@pytest.mark.posix
@pytest.mark.parametrize("victim", ["master", "other"])
def test_files_stay_the_same_if_a_node_dies(one_worker, tmp_path, victim):
    def read(part):
        if part == 700:
            (tmp_path / "halfway").touch()
            eventually((tmp_path / "killed").exists)
        return read_rows(part)

    rows = one_worker.read(Source(PARTS, read_rows))
    expected = save_bytes(rows, tmp_path / "one", format="csv.gz")
    with (
        ChaosCluster(3, settings=SETTINGS) as cluster,
        cluster.server() as server,
        ThreadPoolExecutor(1) as thread,
    ):
        rows = server.read(Source(PARTS, read))
        saving = thread.submit(save_bytes, rows, tmp_path / "ring", format="csv.gz")
        eventually((tmp_path / "halfway").exists)
        [job] = server.jobs()
        master = cluster.master_of(job.id)
        other = next(node for node in cluster.running if node is not master)
        cluster.kill(master if victim == "master" else other)
        (tmp_path / "killed").touch()
        assert saving.result(90) == expected
