"""``save`` with ``rows_per_file`` and ``bytes_per_file``."""

from __future__ import annotations

import random
from itertools import accumulate
from typing import Any

import pytest

from map_reduce import Csv, JsonLines, Parquet
from map_reduce.client.results import file_layout
from map_reduce.errors import ConfigError, OutputError
from map_reduce.writers.file_limits import FileLimits, fill_file

parquet = pytest.importorskip("pyarrow.parquet")

ROWS = [{"id": f"r{n}", "text": "t" + random.Random(n).randbytes(50).hex()} for n in range(3000)]
READERS = {"jsonl": JsonLines, "csv": Csv, "parquet": Parquet}


def count_rows(paths: list[Any]) -> list[int]:
    return [parquet.read_metadata(path).num_rows for path in paths]


@pytest.mark.parametrize("seed", range(30))
def test_fill_file_gets_close_to_size_limit_in_few_writes(seed):
    chance = random.Random(seed)
    sizes = [0, *accumulate(int(chance.paretovariate(0.7)) for _ in range(5000))]
    limit, written = chance.choice([1, 100, 10_000, 10**12]), []

    def write(rows: int) -> int:
        written.append(rows)
        return sizes[rows]

    rows = fill_file(write, FileLimits(None, limit), 5000, chance.choice([0, 50, 10**6]))
    assert written[-1] == rows
    assert len(written) < 30
    assert sizes[rows] <= limit or rows == 1
    is_full = sizes[rows] >= 0.9 * limit or sizes[rows] * (1 + 1 / rows) > limit
    assert is_full or rows == 5000 or sizes[rows + 1] > limit


@pytest.mark.long
@pytest.mark.parametrize("format", ["jsonl", "jsonl.gz", "csv", "csv.gz", "parquet"])
def test_file_sizes_are_close_to_bytes_per_file(server, tmp_path, format):
    paths = server.read(ROWS).start().save(tmp_path / "a", format, bytes_per_file=40_000)
    sizes = [path.stat().st_size for path in paths]
    assert 36_000 <= min(sizes[:-1]) <= max(sizes) <= 40_000
    by_tasks = server.read(ROWS).save(tmp_path / "b", format, bytes_per_file=10_000)
    assert max(path.stat().st_size for path in by_tasks) <= 10_000
    for folder in "ab":
        assert server.read(READERS[format.split(".")[0]](tmp_path / folder)).collect() == ROWS


def test_custom_header_counts_toward_bytes_per_file(server, tmp_path):
    header = ["a" * 300, "b"]
    paths = server.read(ROWS[:99]).save(tmp_path, "csv", header=header, bytes_per_file=1000)
    assert max(path.stat().st_size for path in paths) <= 1000
    assert {path.read_text().splitlines()[0] for path in paths} == {",".join(header)}


@pytest.mark.long
@pytest.mark.parametrize("partition_by", [None, "half"])
@pytest.mark.parametrize("has_frames", [False, True])
def test_rows_per_file_applies_in_all_save_modes(server, tmp_path, partition_by, has_frames):
    expected = [row | {"half": at // 1500} for at, row in enumerate(ROWS)]
    rows = server.read([0]).flat_map(lambda _: expected)
    if has_frames:
        rows = rows.map_batches(lambda table: table, size=450, format="arrow")
    counts = [700, 700, 100] * 2 if partition_by else [700, 700, 700, 700, 200]
    for mode in ("error", "overwrite", "append"):
        paths = rows.save(
            tmp_path, "parquet", mode=mode, partition_by=partition_by, rows_per_file=700
        )
        assert count_rows(paths) == counts
        if mode != "append":
            assert server.read(Parquet(tmp_path)).collect() == expected
    assert server.read(Parquet(tmp_path)).count() == 6000


def test_empty_result_is_saved_as_one_file(server, tmp_path):
    nothing = server.read([1]).filter(lambda _: False)
    assert count_rows(nothing.save(tmp_path, "parquet", rows_per_file=5)) == [0]


def test_invalid_or_unsupported_file_limits_are_rejected(server, tmp_path, monkeypatch):
    rows = server.read(ROWS[:5])
    with pytest.raises(ConfigError, match="rows_per_file needs a folder"):
        rows.save(tmp_path / "a.csv", single_file=True, rows_per_file=2)
    for limit in (0, True, 1.5, "500MB"):
        with pytest.raises(ConfigError, match="an int of at least 1"):
            rows.save(tmp_path, bytes_per_file=limit)
    with pytest.raises(ConfigError, match="without save_as"):
        rows.start(save_as="csv").save(tmp_path, rows_per_file=2)
    monkeypatch.setattr(file_layout, "PARTS_MAX", 4)
    with pytest.raises(OutputError, match="cannot save 5 files"):
        rows.save(tmp_path, rows_per_file=1)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"partition_by": "half"}], ids=["plain", "partitions"])
def test_writer_buffers_only_a_few_large_rows(server, tmp_path, options):
    def images(_):
        import tracemalloc

        tracemalloc.start()
        try:
            for _ in range(600):
                yield {"half": 0, "image": bytes(200_000), "peak": 0}
            peak = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
        yield {"half": 0, "image": b"", "peak": peak}

    [path] = server.read([0]).flat_map(images).save(tmp_path, "parquet", **options)
    assert max(parquet.read_table(path, columns=["peak"])["peak"].to_pylist()) < 50 << 20
    assert parquet.read_metadata(path).num_row_groups > 2
