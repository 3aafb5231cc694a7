"""Saved files are the same regardless of how their tasks were divided."""

import os
import random
import zlib
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from waiting import take_time

from map_reduce.client.pipeline.saving import save_parts
from map_reduce.client.results import file_merging
from map_reduce.client.results.destinations import open_destination
from map_reduce.client.results.save_options import SaveOptions
from map_reduce.client.results.small_files import (
    SMALL_FILE_BYTES,
    TaskFile,
    group_by_source,
    is_small,
    pack_within_limits,
)
from map_reduce.execution.outputs.file_writers import open_file_writer
from map_reduce.messages import PartSpan
from map_reduce.writers.columns import PIPELINE
from map_reduce.writers.file_limits import NO_LIMITS, FileLimits
from map_reduce.writers.formats import item_encoder

pq = pytest.importorskip("pyarrow.parquet")

ROWS = [{"n": n, "a\nb": str(random.Random(n).random())} for n in range(3000)]

# A stub session is enough, because the data of all parts is inline.
SESSION = SimpleNamespace(is_embedded=True)


@pytest.mark.parametrize(
    ("sources", "size_bytes", "limits", "expected"),
    [
        ("aaabb", 10, NO_LIMITS, "012 34"),
        ("ababa", 10, NO_LIMITS, "024 13"),
        ("aaa", SMALL_FILE_BYTES, NO_LIMITS, ""),
        ("aaaaa", 10, FileLimits(rows=4), "01 23 4"),
        ("aaaaa", 10, FileLimits(size_bytes=30), "012 34"),
        ("aa", 10, FileLimits(size_bytes=5), "0 1"),
    ],
)
def test_small_files_from_same_source_are_merged_within_limits(
    sources, size_bytes, limits, expected
):
    files = [TaskFile(Path(str(at)), one, (0, at), 2, size_bytes) for at, one in enumerate(sources)]
    groups = filter(is_small, group_by_source(files))
    runs = (paths for group in groups for paths in pack_within_limits(group, limits))
    assert ["".join(map(str, paths)) for paths in runs] == expected.split()


def save_in_parts(folder, format, rows_per_part, **options):
    """Save two splits of 1,500 rows, and return the contents of the files."""
    parts = []
    for first in range(0, len(ROWS), rows_per_part):
        path = folder.with_suffix(".part")
        with closing(open_file_writer(format, PIPELINE, path, digests=False)) as writer:
            writer.values += map(item_encoder(format), ROWS[first : first + rows_per_part])
            writer.keys += [None] * rows_per_part
            span = None if rows_per_part == 1500 else PartSpan(*divmod(first, 1500), 0)
            parts.append(replace(writer.finish(), span=span))
    destination = open_destination(folder, None, SaveOptions(**options), format)
    return {
        path.name: path.read_bytes() for path in save_parts(parts, destination, format, SESSION)
    }


@pytest.mark.parametrize("format", ["csv", "jsonl.zst", "parquet"])
def test_divided_tasks_save_same_files_as_undivided_tasks(tmp_path, format):
    files = save_in_parts(tmp_path / "whole", format, 1500)
    assert len(files) == 2
    assert save_in_parts(tmp_path / "divided", format, 100) == files


def test_large_files_are_merged_only_if_they_can_be_concatenated(tmp_path, monkeypatch):
    monkeypatch.setattr("map_reduce.client.results.small_files.SMALL_FILE_BYTES", 1)
    assert len(save_in_parts(tmp_path / "text", "csv", 500)) == 2
    assert len(save_in_parts(tmp_path / "zstd", "csv.zst", 500)) == 2
    assert len(save_in_parts(tmp_path / "packed", "csv.gz", 500)) == 6


def test_single_gzip_file_is_one_stream_regardless_of_task_division(tmp_path, monkeypatch):
    monkeypatch.setattr(file_merging, "CHUNK_BYTES", 20_000)
    [text] = save_in_parts(tmp_path / "text", "csv", 1500, single_file=True).values()
    [whole] = save_in_parts(tmp_path / "whole", "csv.gz", 1500, single_file=True).values()
    [divided] = save_in_parts(tmp_path / "divided", "csv.gz", 100, single_file=True).values()
    assert divided == whole
    assert zlib.decompressobj(wbits=31).decompress(divided) == text


@pytest.mark.long
@pytest.mark.workers
def test_slow_tasks_save_one_file_per_partition_value_and_type(read, tmp_path):
    def embed(line):
        take_time(0.1)
        key = 1 if int(line) % 2 else "1"
        # The vector makes the output large enough to be staged.
        return {"n": int(line), "key": key, "vector": os.urandom(40_000)}

    source = tmp_path / "numbers.txt"
    source.write_text("".join(f"{n}\n" for n in range(16)))
    paths = read(source).map(embed).save(tmp_path / "out.parquet", partition_by="key")
    numbers = [pq.ParquetFile(path).read()["n"].to_pylist() for path in paths]
    assert numbers == [[*range(0, 16, 2)], [*range(1, 16, 2)]]
    assert [*map(file_merging.read_partition_types, paths)] == [{("key", "str")}, {("key", "int")}]


@pytest.mark.long
@pytest.mark.workers
@pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning")
def test_sort_gives_one_file_per_partition_unless_limited(read, tmp_path):
    sources = [tmp_path / f"{number}.txt" for number in range(4)]
    for source in sources:
        source.write_text("".join(f"{n}\n" for n in range(50)))
    rows = read(sources).map(lambda line: {"a": int(line) // 7, "b": int(line) % 7 or None})
    assert len(rows.save(tmp_path / "many.jsonl", partition_by=["a", "b"])) == 200
    ordered = rows.sort(["a", "b"])
    assert len(ordered.save(tmp_path / "few.jsonl", partition_by=["a", "b"])) == 50
    assert len(ordered.save(tmp_path / "limited.jsonl", partition_by="a", rows_per_file=1)) == 200
