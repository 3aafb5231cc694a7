"""The names, headers, compressors and size limits of saved files."""

import gzip
import importlib.util
import random
import sys
from itertools import accumulate
from pathlib import Path

import pytest

from map_reduce.errors import ConfigError
from map_reduce.writers import compressors, formats
from map_reduce.writers.file_limits import NO_LIMITS, FileLimits, fill_file


def test_format_names_determine_extension_kind_and_stored_name():
    for name, extension, kind, item_format, is_identical in [
        ("jsonl", "jsonl", "text", "jsonl", True),
        ("text", "txt", "text", "lines", True),
        ("text.gz", "txt.gz", "text", "lines.gz", False),
        ("lines.zst", "txt.zst", "text", "lines.zst", True),
        ("csv", "csv", "csv", "csv", True),
        ("csv-raw.gz", "csv.gz", "csv", "csv-raw.gz", False),
        ("parquet", "parquet", "parquet", "parquet", False),
        ("pickle", "pickle", "pickle", "pickle", True),
    ]:
        formats.check_format(name)
        row = formats.look_up_format(name)
        assert (row.kind, row.has_header) == (kind, kind == "csv")
        assert row.takes_only_lines is extension.startswith("txt")
        assert formats.file_extension(name) == extension
        assert formats.as_item_format(name) == item_format
        assert formats.is_merge_byte_identical(name) is is_identical


def test_parquet_encoders_keep_values_as_cells():
    assert formats.result_encoder("parquet")("key", 1) == 1
    assert formats.item_encoder("parquet")({"a": 1}) == ((("0", "a"),), [1])


def test_file_name_implies_a_format():
    for path, name in [
        ("a.b.CSV.GZ", "csv.gz"),
        ("a.json", "json"),
        ("a.tsv.gz", "tsv.gz"),
        ("a.ndjson.zst", "jsonl.zst"),
        ("a.parquet/", "parquet"),
        (Path("a.txt"), "text"),
        *((path, "") for path in ("csv", "csv.gz", "a.csv/b", "a.csv.bak", "a.pickle", "")),
    ]:
        assert formats.format_by_extension(path) == name


def test_unknown_or_unavailable_format_is_rejected(monkeypatch):
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    for module in ("compression", "backports"):
        monkeypatch.setitem(sys.modules, module, None)
    for name, message in [
        ("jsonll", "jsonl.gz or jsonl.zst, not as 'jsonll'.*jsonl"),
        ("csv.zip", "not as 'csv.zip'$"),
        ("csv.", "not as 'csv.'$"),
        ("pickle", "not as 'pickle'"),
        (None, "not as None"),
        ("parquet.gz", "already compressed: save results as 'parquet'"),
        ("parquet", "to save Parquet files.*pyarrow"),
        ("csv.zst", "Zstandard"),
    ]:
        with pytest.raises(ConfigError, match=message):
            formats.check_format(name, formats.TASK_FORMATS)


def test_header_must_be_unique_names_for_a_csv_file():
    for header, name in [(None, "text"), (False, "text"), (True, "csv.gz"), (("a", "b"), "csv")]:
        formats.check_header(header, name)
    for header, name, message in [
        *((header, "csv", "header must be") for header in ("ab", [], ["a", 1], {"a"}, 0, 1)),
        (["a", "a"], "csv", "must be unique"),
        (True, "jsonl", "only CSV"),
        (["a"], "parquet", "only CSV"),
    ]:
        with pytest.raises(ConfigError, match=message):
            formats.check_header(header, name)


def test_header_must_match_the_columns_only_if_there_are_rows():
    names = ["a", "b"]
    for header, expected in [(None, names), (True, names), (False, None), (["x", "y"], ["x", "y"])]:
        assert formats.choose_header(header, names, has_rows=True) == expected
    for header in (["x"], ["x", "y", "z"]):
        assert formats.choose_header(header, names, has_rows=False) == header
        with pytest.raises(ConfigError, match=rf"2 columns \(a, b\), .* has {len(header)}"):
            formats.choose_header(header, names, has_rows=True)


@pytest.mark.parametrize("hides_isal", [False, True])
def test_compressed_data_can_be_decompressed(monkeypatch, hides_isal):
    if hides_isal:
        monkeypatch.setitem(sys.modules, "isal", None)
    for name, reader in [
        ("gz", gzip),
        ("gz", compressors.import_gzip()),
        ("zst", compressors.import_zstd()),
    ]:
        compressor = compressors.make_compressor(name)
        assert reader.decompress(compressor.compress(b"data") + compressor.flush()) == b"data"


def test_limits_are_within_equal_or_looser_limits():
    for other in (NO_LIMITS, FileLimits(5, 9), FileLimits(6), FileLimits(None, 10)):
        assert FileLimits(5, 9).is_within(other)
    for own in (NO_LIMITS, FileLimits(5), FileLimits(6, 9), FileLimits(5, 10)):
        assert not own.is_within(FileLimits(5, 9))


def test_only_explicit_header_reserves_space():
    for header, size in [(None, 20), (True, 20), (False, 20), (["a", "é"], 7), (["a" * 30], 1)]:
        assert FileLimits(5, 20).reserve_header(header) == (5, size)
    assert FileLimits(5).reserve_header(["a"]) == (5, None)


def list_attempts(row_sizes, limits, guess):
    """Return the number of rows in each version of the file that ``fill_file`` writes."""
    attempts = []

    def write(rows):
        attempts.append(rows)
        assert len(attempts) < 30
        return sum(row_sizes[:rows])

    assert fill_file(write, limits, len(row_sizes), guess) == attempts[-1]
    return attempts


def test_file_is_nearly_full_and_within_its_limits():
    rng = random.Random(1)
    for _ in range(400):
        sizes = rng.choices([1, 2, 5, 90], [9, 9, 9, 1], k=rng.randint(1, 60))
        limits = FileLimits(rng.choice([None, 7, 99]), rng.randint(1, 150))
        rows = list_attempts(sizes, limits, rng.randrange(80))[-1]
        best = max(1, sum(size <= limits.size_bytes for size in accumulate(sizes[: limits.rows])))
        assert 1 <= rows <= best
        size = sum(sizes[:rows])
        assert (
            rows == best
            or size >= 0.9 * limits.size_bytes
            or size + size / rows > limits.size_bytes
        )


def test_row_count_is_extrapolated_and_then_bisected():
    for sizes, limits, guess, expected in [
        ([1] * 9, FileLimits(4), 1, [4]),
        ([1] * 9, FileLimits(40), 1, [9]),
        ([1] * 9, FileLimits(None, 100), 50, [9]),
        ([1] * 200, FileLimits(None, 100), 100, [100]),
        ([1] * 200, FileLimits(None, 100), 90, [90]),
        ([1] * 200, FileLimits(None, 100), 10, [10, 95]),
        ([40] * 9, FileLimits(None, 100), 2, [2]),
        ([50] * 9, FileLimits(None, 100), 1, [1, 2]),
        (
            [0.01] * 20 + [9999] * 80,
            FileLimits(None, 100),
            1,
            [1, 100, 2, 99, 50, 26, 14, 20, 23, 21, 20],
        ),
        (
            [70] + [0] * 99,
            FileLimits(None, 100),
            4,
            [4, 5, 6, 8, 16, 32, 64, 82, 91, 96, 98, 99, 100],
        ),
    ]:
        assert list_attempts(sizes, limits, guess) == expected
