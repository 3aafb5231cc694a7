"""The thresholds at which a node warns about its disks, rejects data, and accepts data again."""

import errno
from pathlib import Path

import pytest

from map_reduce.dht.blocks import disk_space
from map_reduce.dht.blocks.disk_space import DiskSpace, DiskSpaceMonitor

MIB = 1 << 20
FIRST, SECOND = Path("first"), Path("second")


class Disks:
    """Two fake disks and their monitor. A disk whose free space is None cannot be measured."""

    def __init__(self, total_mb=1000, keep_mb=8, **options):
        self.total_bytes = total_mb * MIB
        self.free = dict.fromkeys((FIRST, SECOND), self.total_bytes)
        self.monitor = DiskSpaceMonitor([*self.free], keep_mb, self.measure, **options)

    def measure(self, folder):
        if self.free[folder] is None:
            raise OSError(errno.EIO, "I/O error")
        return DiskSpace(self.total_bytes, self.free[folder])

    def accepts(self, folder, free_bytes, more_bytes=0):
        self.free[folder] = free_bytes
        return not self.monitor.refusal(more_bytes)


def test_full_disk_accepts_data_again_at_a_quarter_above_reserve():
    # The reserve is at most a tenth of the disk.
    for total_mb, reserve in ((1000, 8 * MIB), (40, 4 * MIB)):
        for folder in (FIRST, SECOND):
            disks = Disks(total_mb)
            resume = reserve + reserve // 4
            for _ in range(2):
                assert disks.accepts(folder, reserve)
                assert not disks.accepts(folder, reserve - 1)
                assert not disks.accepts(folder, resume - 1)
                assert not disks.accepts(folder, resume, 1)
                assert disks.accepts(folder, resume)


def test_rejecting_oversized_block_does_not_mark_disk_as_full():
    disks = Disks()
    assert not disks.accepts(FIRST, 9 * MIB, MIB + 1)
    with pytest.raises(OSError, match="2 MiB do not fit on the disk of first"):
        disks.monitor.check(2 * MIB)
    assert disks.accepts(FIRST, 9 * MIB, MIB)


def test_each_disk_is_marked_as_full_separately():
    disks = Disks()
    assert not disks.accepts(SECOND, 0)
    assert not disks.accepts(FIRST, 0)
    disks.free[SECOND] = 9 * MIB
    assert not disks.accepts(FIRST, 10 * MIB)
    disks.free[FIRST] = 9 * MIB
    assert disks.accepts(SECOND, 10 * MIB)


def test_warning_threshold_depends_on_disk_size_and_reserve():
    for total_mb, keep_mb, warn_mb in ((1000, 8, 50), (1000, 40, 80), (100_000, 8, 2048)):
        disks = Disks(total_mb, keep_mb)
        disks.free[SECOND] = warn_mb * MIB
        assert (disks.monitor.spare_bytes(), disks.monitor.describe_shortage()) == (0, "")
        disks.free[SECOND] -= 1
        assert disks.monitor.spare_bytes() == -1
        assert "second is nearly full" in disks.monitor.describe_shortage()
        assert disks.monitor.free_bytes() == warn_mb * MIB - 1
        disks.free[SECOND] = 0
        assert "second is full" in disks.monitor.describe_shortage()


def test_disk_that_cannot_be_measured_counts_as_full():
    disks = Disks()
    disks.free[SECOND] = None
    assert "written to second: I/O error" in disks.monitor.refusal()
    assert disks.monitor.measure_fullest_disk() == (0, 0)
    assert disks.monitor.spare_bytes() == 0


def test_folders_are_restored_and_space_is_freed_before_measuring():
    disks = Disks(restore=lambda: disks.free.update({FIRST: 100 * MIB}))
    disks.monitor.make_room = lambda: disks.free.update({SECOND: 100 * MIB})
    disks.free = {FIRST: None, SECOND: 0}
    assert disks.monitor.refusal() == ""


def test_failure_to_restore_folder_rejects_data(tmp_path):
    assert "temporary folder" in Disks(restore=tmp_path.mkdir).monitor.refusal()


def test_measuring_read_only_folder_raises(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(disk_space.os, "access", lambda folder, mode: mode != disk_space.os.W_OK)
        with pytest.raises(OSError, match="read-only"):
            disk_space.measure(tmp_path)
