"""Cutting a divided task's files keeps every row once and in order, and fills each file."""

import gzip
import random
from itertools import count, pairwise

import pytest

from map_reduce.client.results.file_cutting import cut_files
from map_reduce.client.results.small_files import TaskFile
from map_reduce.writers.file_limits import FileLimits


def cut(folder, format, write, sizes, limit, has_header=False):
    """Write consecutive numbers to files of these sizes, and return the new files."""
    paths = (folder / str(number) for number in count())
    files = []
    first = 0
    for size in sizes:
        write(path := next(paths), range(first, first + size))
        files.append(TaskFile(path, None, (0, first), size, 0))
        first += size
    return cut_files(files, format, FileLimits(limit), paths.__next__, has_header=has_header)


def expect(total, limit):
    return [range(*ends) for ends in pairwise([*range(0, total, limit), total])]


@pytest.mark.parametrize(
    ("format", "header", "row"),
    [("jsonl", "", "{}\n"), ("csv", "n\n", '"a\n{}"\n'), ("csv.gz", "n\n", "{}\n")],
    ids=["jsonl", "csv", "gzip"],
)
def test_text_files_are_cut_between_rows(tmp_path, format, header, row):
    def encode(numbers):
        return (header + "".join(map(row.format, numbers))).encode()

    pack, unpack = (gzip.compress, gzip.decompress) if "gz" in format else (bytes, bytes)

    def write(path, numbers):
        path.write_bytes(pack(encode(numbers)))

    rng = random.Random(0)
    for limit in 1, 3, 4, 7, 99:
        sizes = [rng.randint(1, 6) for _ in range(3)]
        paths = cut(tmp_path, format, write, sizes, limit, bool(header))
        assert [unpack(path.read_bytes()) for path in paths] == [
            *map(encode, expect(sum(sizes), limit))
        ]


def test_parquet_files_are_cut_inside_any_row_group(tmp_path):
    parquet = pytest.importorskip("pyarrow.parquet")
    import pyarrow as pa

    def write(path, numbers):
        buffer = pa.py_buffer(bytes(numbers))
        column = pa.Array.from_buffers(pa.uint8(), len(numbers), [None, buffer])
        parquet.write_table(pa.Table.from_arrays([column], ["n"]), path, row_group_size=3)

    def read(path):
        with parquet.ParquetFile(path) as file:
            return file.read(use_threads=False)["n"].to_pylist()

    for limit in 3, 4, 7:
        paths = cut(tmp_path, "parquet", write, [10, 1, 6], limit)
        assert [*map(read, paths)] == [*map(list, expect(17, limit))]
