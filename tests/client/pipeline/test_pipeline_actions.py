"""The actions that run a pipeline, and previews that read only the start of the input."""

import asyncio
import itertools
import os
import signal

import pytest
from waiting import hang

from map_reduce import Csv, Files, JsonLines, Parquet
from map_reduce.errors import OutputError

ROWS = [{"name": f"n{n}", "text": 'a "b", c'} for n in range(3000)]
READERS = {"jsonl": JsonLines, "csv": Csv, "parquet": Parquet, "lines": Files}


@pytest.fixture
def terabyte(tmp_path):
    """A sparse 1 TiB file that starts with more lines than two preview rounds read."""
    path = tmp_path / "huge.txt"
    with open(path, "w") as file:
        file.writelines(f"{n:99}\n" for n in range(80_000))
        file.truncate(1 << 40)
    yield path
    path.unlink()


def test_take_maps_only_required_items(read, terabyte, calls):
    numbers = read(terabyte).map(calls.wrap("map", int))
    assert numbers.filter(lambda n: n % 3 == 0).take(5) == [0, 3, 6, 9, 12]
    assert calls.count("map") == 13


@pytest.mark.long
def test_take_continues_until_enough_items_pass_filter(read, terabyte):
    rare = read(terabyte).map(int).filter(lambda n: n % 10_000 == 0)
    assert rare.take(3) == [0, 10_000, 20_000]


@pytest.mark.long
def test_take_works_after_map_batches_that_changes_item_count(read, terabyte, calls):
    numbers = read(terabyte).map(int)
    sums = numbers.map_batches(calls.wrap("batch", lambda batch: [sum(batch)]), size=2)
    assert sums.take(3) == [1, 5, 9]
    assert calls.count("batch") == 3
    assert numbers.map_batches(lambda batch: batch * 2, size=2).take(5) == [0, 1, 0, 1, 2]


def test_take_stops_infinite_flat_map(read):
    assert read([5]).flat_map(itertools.count).take(2) == [5, 6]


def test_take_does_not_store_all_items_to_rebalance_them(read, calls):
    assert read(range(100)).map(calls.wrap("map")).rebalance().map(str).take(2) == ["0", "1"]
    assert calls.count("map") == 2


def test_take_returns_at_most_the_available_items(read):
    assert read([1, 2]).take(5) == [1, 2]
    assert read([1, 2]).take(0) == []
    assert read([1, 1]).count_by().take(5) == [(1, 2)]


def test_a_handle_can_be_awaited_and_attached_to(server, read):
    async def run():
        return await read([1]).map(str).start()

    assert asyncio.run(run()) == ["1"]
    handle = read([2, 1]).sort().start()
    assert server.attach(handle.id).result() == [1, 2]


@pytest.mark.long
def test_to_arrow_and_to_pandas_return_all_rows(read):
    assert read(ROWS).to_arrow().to_pylist() == ROWS
    assert read([("a", 1)]).to_pandas(["word", "n"]).to_dict("list") == {"word": ["a"], "n": [1]}
    assert read([]).to_pandas().empty


@pytest.mark.long
@pytest.mark.parametrize("count", [0, len(ROWS)])
@pytest.mark.parametrize("format", [*READERS, "jsonl.gz", "csv.zst", "lines.gz"])
def test_saved_items_can_be_read_again(read, tmp_path, format, count):
    form = format.partition(".")[0]
    items = [row["name"] if form == "lines" else row for row in ROWS[:count]]
    paths = read(items).save(tmp_path / "out", format)
    assert paths == sorted((tmp_path / "out").glob("part-*"))
    assert read(READERS[form](tmp_path / "out" / "part-*")).collect() == items
    assert read(READERS[form](tmp_path / "out")).collect() == items


def test_non_empty_output_folder_is_rejected_before_anything_runs(read, tmp_path, calls):
    with pytest.raises(OutputError):
        read([1]).map(calls.wrap("map")).save(tmp_path)
    assert not calls.count("map")


@pytest.mark.long
@pytest.mark.workers
def test_ctrl_c_frees_the_workers(read):
    script = os.getpid()

    def interrupt_and_hang(n):
        if n == 0:
            os.kill(script, signal.SIGINT)
        hang()

    with pytest.raises(KeyboardInterrupt):
        read(range(9)).map(interrupt_and_hang).sort().collect()
    assert read([2, 1]).sort().start().result(timeout_s=30) == [1, 2]
