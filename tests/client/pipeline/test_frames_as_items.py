"""The table writers warn if a whole item is a data frame, and their remedy gives its rows."""

import re

import pandas
import polars
import pyarrow
import pytest

from map_reduce import Csv, JsonLines, Parquet, Source
from map_reduce.errors import MapReduceError, OutputError

pytestmark = pytest.mark.long

ROWS = [{"n": 1, "text": "a"}, {"n": 2, "text": "b"}]

MAKERS = {
    "pandas": pandas.DataFrame,
    "polars": polars.DataFrame,
    "table": lambda rows: pyarrow.Table.from_pylist(rows),
    "batch": lambda rows: pyarrow.RecordBatch.from_pylist(rows),
}


def save(format, **arguments):
    def save_items(items, folder):
        items.save(folder, format, **arguments)
        reader = {"parquet": Parquet, "jsonl": JsonLines}.get(format, Csv)
        return reader(folder)

    return save_items


def save_from_handle(items, folder):
    items.start().save(folder, "parquet")
    return Parquet(folder)


WRITERS = {
    "parquet": save("parquet"),
    "limited": save("parquet", rows_per_file=2),
    "csv": save("csv"),
    "csv-raw": save("csv-raw"),
    "jsonl": save("jsonl"),
    "handle": save_from_handle,
    "to_arrow": lambda items, _: items.to_arrow(),
    "to_pandas": lambda items, _: items.to_pandas(),
    "step": lambda items, _: items.map_batches(lambda table: table, format="arrow").to_arrow(),
    "write": lambda items, _: range(items.write(len, format="pandas", commit=sum)),
}


def read_frames(server, maker):
    make = MAKERS[maker]

    def read_chunks(part):
        yield make(ROWS)

    return server.read(Source([0, 1, 2], read_chunks))


def apply_remedy(items, message):
    step = re.search(r"add the step (flat_map\(.*?\))", str(message))[1]
    return eval(f"items.{step}", {"items": items})


@pytest.mark.parametrize("maker", MAKERS)
@pytest.mark.parametrize("writer", WRITERS)
def test_writer_rejects_a_frame_and_its_remedy_gives_the_rows(
    worker_server, tmp_path, maker, writer
):
    frames = read_frames(worker_server, maker)
    with pytest.raises(MapReduceError, match="an item is a whole") as caught:
        WRITERS[writer](frames, tmp_path / "cells")
    rows = WRITERS[writer](apply_remedy(frames, caught.value), tmp_path / "rows")
    assert worker_server.read(rows).count() == 3 * len(ROWS)


@pytest.mark.parametrize("maker", MAKERS)
@pytest.mark.parametrize(
    "write",
    [
        lambda items, folder: items.to_sql(f"sqlite:///{folder}/rows.db", "rows"),
        lambda items, folder: items.save(folder / "rows", "parquet", partition_by="text"),
    ],
)
def test_writer_that_rejects_a_frame_names_the_remedy(worker_server, tmp_path, maker, write):
    frames = read_frames(worker_server, maker)
    with pytest.raises(OutputError, match="is a whole") as caught:
        write(frames, tmp_path)
    assert write(apply_remedy(frames, caught.value), tmp_path)


@pytest.mark.filterwarnings("error")
def test_frame_in_a_dict_or_a_preview_causes_no_warning(worker_server):
    frames = read_frames(worker_server, "pandas")
    frames.show()
    table = frames.map(lambda frame: {"value": frame}).to_arrow()
    assert table.to_pylist() == [{"value": ROWS}] * 3
