"""Redistributes the rows of a divided task's files into files that fill the size limits.

The result is the files that an undivided task writes (``execution/saving/partitions.py``).
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import accumulate, chain, islice
from pathlib import Path
from typing import Any

from map_reduce.client.results.small_files import TaskFile
from map_reduce.execution.outputs.csv_files import read_raw_row, unpack
from map_reduce.system.files import open_for_writing
from map_reduce.writers import parquet as parquet_files
from map_reduce.writers.file_limits import FIRST_GUESS_ROWS, FileLimits, fill_file
from map_reduce.writers.formats import look_up_format, make_packer

RowRange = tuple[Path, int, int]
"""A file, and the start and the exclusive end of a range of its rows."""


def cut_files(
    files: Sequence[TaskFile],
    format: str,
    limits: FileLimits,
    new_path: Callable[[], Path],
    *,
    has_header: bool,
) -> list[Path]:
    """Write the rows of files that have the same columns to new files. Raises OSError."""
    offsets = [*accumulate((file.rows for file in files), initial=0)]
    total = offsets[-1]
    is_parquet = look_up_format(format).kind == "parquet"
    copy = _copy_tables if is_parquet else partial(_copy_text, format, has_header)
    paths: list[Path] = []
    first = 0

    def write(count: int) -> int:
        copy([*_find_ranges(files, offsets, first, first + count)], paths[-1])
        return paths[-1].stat().st_size

    count = FIRST_GUESS_ROWS
    while first < total:
        paths.append(new_path())
        count = fill_file(write, limits, total - first, guess=count)
        first += count
    return paths


def _find_ranges(
    files: Sequence[TaskFile], offsets: Sequence[int], start: int, stop: int
) -> Iterator[RowRange]:
    """Yield the part of each file that lies in a range of all their rows.

    ``offsets`` has the number of rows before each file.
    """
    for index in range(bisect_right(offsets, start) - 1, bisect_left(offsets, stop)):
        file = files[index]
        offset = offsets[index]
        yield file.path, max(0, start - offset), min(file.rows, stop - offset)


def _copy_tables(ranges: Sequence[RowRange], target: Path) -> None:
    def tables() -> Iterator[Any]:
        for path, start, stop in ranges:
            position = 0
            for table in parquet_files.read_tables(path):
                if start < position + len(table) and position < stop:
                    yield table[max(0, start - position) : stop - position]
                position += len(table)

    parquet_files.write_parquet(target, tables)


def _copy_text(format: str, has_header: bool, ranges: Sequence[RowRange], target: Path) -> None:
    if has_header:
        below_header = ((path, start + 1, stop + 1) for path, start, stop in ranges)
        ranges = [(ranges[0][0], 0, 1), *below_header]
    rows = chain.from_iterable(_read_rows(format, *one) for one in ranges)
    packer = make_packer(format)
    with open_for_writing(target) as file:
        if packer is None:
            file.writelines(rows)
            return
        file.writelines(map(packer.compress, rows))
        file.write(packer.flush())


def _read_rows(format: str, path: Path, start: int, stop: int) -> Iterator[bytes]:
    with open(path, "rb") as file:
        text = unpack(file, format)
        is_csv = look_up_format(format).kind == "csv"
        rows = iter(partial(read_raw_row, text), b"") if is_csv else text
        yield from islice(rows, start, stop)
