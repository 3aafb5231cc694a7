"""The size estimate of the cache folder, and the entries that are evicted to respect its limit."""

import errno
import os
from unittest import mock

import pytest

from map_reduce.cache import folder_eviction
from map_reduce.cache.folder_eviction import UNIT_BYTES, FolderSpace, usable_bytes
from map_reduce.dht.blocks.disk_space import DiskSpace
from map_reduce.messages.entry_names import LAST_RUN_NOTE, ResultFileName

LIMIT_UNITS = 21


class Folder:
    """A cache folder whose sizes are measured in units. A key's folder takes no space."""

    def __init__(self, path):
        self.path = path
        self.keys = path / "keys"
        self.keys.mkdir()
        self.disk = mock.Mock(total_bytes=0, free_bytes=1 << 40)
        self.space = FolderSpace(path, self.keys, LIMIT_UNITS * UNIT_BYTES, lambda _: self.disk)

    def write(self, key, used_at_s, files):
        (self.keys / key).mkdir()
        for name, units in files.items():
            (self.keys / key / name).write_bytes(bytes(units * UNIT_BYTES))
        os.utime(self.keys / key, (used_at_s, used_at_s))

    def reserve(self, units):
        self.space.reserve(units * UNIT_BYTES, is_new_key=False)

    def estimate(self):
        return (self.path / "usage").stat().st_size

    def list(self, key=""):
        return sorted(os.listdir(self.keys / key))


@pytest.fixture
def folder(tmp_path, monkeypatch):
    measure = folder_eviction._disk_bytes
    monkeypatch.setattr(folder_eviction, "allocated_bytes", lambda status: 0)
    monkeypatch.setattr(
        folder_eviction, "_disk_bytes", lambda s: 0 if s.st_mode & 0o40000 else measure(s)
    )
    return Folder(tmp_path)


def test_estimate_follows_reservations_and_merges(folder):
    folder.space.reserve(UNIT_BYTES + 1, is_new_key=True)
    assert folder.estimate() == 3
    folder.reserve(4)
    assert folder.estimate() == 7
    folder.space.record_merge([1, 1, UNIT_BYTES + 1], UNIT_BYTES + 3)
    assert folder.estimate() == 5
    folder.space.record_merge([1] * 9, 1)
    assert folder.estimate() == 0


def test_eviction_starts_above_the_limit_and_leaves_a_margin(folder):
    for number, key in enumerate("edcba"):
        folder.write(key, number, {"n": 1, "m": 1 if number < 2 else 4})
    folder.reserve(1)
    folder.write("f", 9, {"n": 1})
    folder.reserve(1)
    folder.write("g", 10, {"n": 1})
    assert (folder.list(), folder.estimate()) == ([*"abcdefg"], LIMIT_UNITS)
    folder.reserve(2)
    assert (folder.list(), folder.estimate()) == ([*"abcfg"], 19)
    assert folder.space.count_result_evictions() == 0


def test_call_results_are_evicted_file_by_file_without_counting_as_a_use(folder):
    files = [str(ResultFileName(age, 1, 1, "0" * 16)) for age in (14, 15, 16, 17)]
    folder.write("note", 1, {LAST_RUN_NOTE: 1})
    folder.write("mixed", 2, {LAST_RUN_NOTE: 1, "n": 1})
    folder.write("empty", 3, {})
    folder.write("results", 4, dict.fromkeys(files, 4))
    folder.reserve(10)
    assert folder.list() == ["empty", "note", "results"]
    assert folder.list("results") == sorted(files[2:])
    assert (folder.keys / "results").stat().st_mtime == 4
    assert folder.space.count_result_evictions() == 2


def test_folder_is_measured_again_after_a_day_or_a_clock_change(folder, monkeypatch):
    folder.reserve(0)
    folder.write("a", 1, {"n": 3})
    day_s = folder_eviction.MEASURE_INTERVAL_S
    for elapsed_s, estimate in [(day_s - 1, 8), (day_s + 1, 3), (-day_s - 1, 3)]:
        os.truncate(folder.path / "usage", 8)
        os.utime(folder.path / "measured", (1e6, 1e6))
        monkeypatch.setattr(folder_eviction, "time", mock.Mock(time=lambda s=elapsed_s: 1e6 + s))
        folder.reserve(0)
        assert folder.estimate() == estimate
        assert ((folder.path / "measured").stat().st_mtime == 1e6) == (estimate == 8)


def test_reservations_during_a_measurement_are_kept(folder, monkeypatch):
    folder.reserve(9)
    folder.write("a", 1, {"n": 3})
    scan = folder_eviction.stored_keys

    def scan_while_another_process_reserves(keys):
        os.truncate(folder.path / "usage", 11)
        return scan(keys)

    monkeypatch.setattr(folder_eviction, "stored_keys", scan_while_another_process_reserves)
    folder.space.recompute_size()
    assert folder.estimate() == 5


def test_limit_can_be_exceeded_by_a_tenth_while_another_process_evicts(folder, monkeypatch):
    monkeypatch.setattr(folder_eviction, "lock_file", mock.Mock(side_effect=BlockingIOError))
    for units in (LIMIT_UNITS, 2, 1):
        folder.reserve(units)
    with pytest.raises(OSError, match="another process"):
        folder.reserve(1)


def test_entry_must_fit_in_the_limit_and_on_the_disk(folder):
    with pytest.raises(OSError, match="larger than the limit"):
        folder.space.reserve(LIMIT_UNITS * UNIT_BYTES, is_new_key=True)
    folder.disk.free_bytes = 3 * UNIT_BYTES
    folder.reserve(3)
    with pytest.raises(OSError, match="nearly full"):
        folder.reserve(4)
    assert folder.estimate() == 3


def test_cache_leaves_a_tenth_of_the_disk_free_up_to_a_gigabyte():
    assert usable_bytes(DiskSpace(total_bytes=1000, free_bytes=300)) == 200
    assert usable_bytes(DiskSpace(total_bytes=1 << 40, free_bytes=3 << 30)) == 2 << 30


def test_only_errors_of_deleted_files_are_suppressed():
    for number in (errno.ENOENT, errno.ENOTDIR, errno.ESTALE):
        with folder_eviction.suppress_missing():
            raise OSError(number, "deleted")
    with pytest.raises(PermissionError), folder_eviction.suppress_missing():
        raise OSError(errno.EACCES, "denied")


def test_size_of_key_includes_its_folder_and_allocated_blocks(tmp_path, monkeypatch):
    monkeypatch.setattr(folder_eviction, "allocated_bytes", lambda status: 1 << 20)
    Folder(tmp_path).write("a", 5, {"m": 1, "n": 1})
    [key] = folder_eviction.stored_keys(tmp_path / "keys")
    assert (key.used_at_s, sum(key.files.values())) == (5, 3 << 20)
