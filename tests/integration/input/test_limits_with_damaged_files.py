"""A file or part that cannot be read to its end counts in full against the limit on bad records."""

import gzip
import zipfile

import pytest
from expected_warnings import warns_of_skipped

from map_reduce import Files, JsonArray, Options, Source, WholeFiles
from map_reduce.errors import BadRecordsError, MapReduceWarning


def read_numbers(part):
    """Yield ``length`` numbers, and fail instead of yielding the number ``bad``."""
    length, bad = part
    for number in range(length):
        if number == bad:
            raise ValueError("damaged")
        yield number


def count(server, source, limit, **options):
    return server.read(source, options=Options(on_bad_record=limit, **options)).count()


def write_shards(folder, lengths):
    for number, length in enumerate(lengths):
        text = "".join(f"{number} {line}\n" for line in range(length))
        (folder / f"{number:03}.gz").write_bytes(gzip.compress(text.encode()))
    return Files(str(folder / "*.gz"))


def truncate(path, size):
    path.write_bytes(path.read_bytes()[:size])


@pytest.mark.parametrize("limit", ["skip:1%", "skip:49%", "skip:10", "skip:900"])
@pytest.mark.parametrize("bad", [0, 3])
def test_failed_part_exceeds_limit_that_its_records_exceed(server, limit, bad):
    source = Source([(1000, None), (1000, bad)], read_numbers)
    with pytest.raises(BadRecordsError, match=r"(?s)50 % of the input .*ValueError: damaged"):
        count(server, source, limit)


@pytest.mark.parametrize("limit", ["skip:1%", "skip:25", "skip"])
def test_failed_part_within_limit_is_reported_with_its_estimated_records(server, limit):
    source = Source([*[(20, None)] * 99, (20, 0)], read_numbers)
    with pytest.warns(MapReduceWarning, match=r"1 % of the input \(about 19 more records\)"):
        assert count(server, source, limit) == 1980


@pytest.mark.parametrize("limit", ["skip:99%", "skip:1000000"])
def test_only_file_that_is_damaged_exceeds_every_limit(server, tmp_path, limit):
    (tmp_path / "a.json").write_text("[1, 2, 3, }{, 5, 6")
    with pytest.raises(BadRecordsError, match=r'100 % of the input .* on_bad_record="skip"'):
        count(server, JsonArray(tmp_path / "a.json"), limit)
    with pytest.warns(MapReduceWarning, match="100 % of the input"):
        assert count(server, JsonArray(tmp_path / "a.json"), "skip") == 3


def test_truncated_file_counts_like_the_other_files(server, tmp_path):
    files = write_shards(tmp_path, [2000] * 4)
    truncate(tmp_path / "002.gz", 30)
    with pytest.raises(BadRecordsError, match=r"(?s)25 % of the input .*002\.gz"):
        count(server, files, "skip:10%")


def test_large_damaged_file_counts_by_its_size(server, tmp_path):
    files = write_shards(tmp_path, [*[2] * 50, 20_000])
    truncate(tmp_path / "050.gz", -100)
    with pytest.raises(BadRecordsError, match=r"9\d(\.\d)? % of the input"):
        count(server, files, "skip:10%")


def read_document(path):
    with open(path, "rb") as file:
        yield file.read().decode()


def test_large_part_with_one_record_counts_once(server, tmp_path):
    paths = [tmp_path / f"{number}.txt" for number in range(5)]
    for path in paths:
        path.write_text("short")
    paths[2].write_bytes(b"\xff" * 100_000)
    with warns_of_skipped("1 bad record"):
        assert count(server, Source([*map(str, paths)], read_document), "skip:1") == 4


def test_damaged_member_that_is_one_record_counts_once(server, tmp_path):
    path = tmp_path / "images.zip"
    with zipfile.ZipFile(path, "w") as archive:
        for number in range(20):
            archive.writestr(f"{number}.jpg", f"image {number:02}")
    path.write_bytes(path.read_bytes().replace(b"image 07", b"image xx"))
    with warns_of_skipped("1 bad record"):
        assert count(server, WholeFiles(path, binary=True, unpack=True), "skip:1") == 19


def test_cached_run_applies_its_own_limit_to_a_damaged_file(server, tmp_path):
    files = write_shards(tmp_path, [500] * 4)
    truncate(tmp_path / "002.gz", 30)
    for limit in ("skip:600", "skip:600", "skip:30%"):
        with pytest.warns(MapReduceWarning, match="25 % of the input"):
            assert 1500 <= count(server, files, limit, cache=True) < 1510
    for limit in ("skip:10", "skip:10%"):
        with pytest.raises(BadRecordsError):
            count(server, files, limit, cache=True)
