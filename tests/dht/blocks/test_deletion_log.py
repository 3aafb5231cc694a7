"""After a restart, a node still knows which jobs it has deleted."""

from __future__ import annotations

import pytest

from map_reduce.dht.blocks.deletion_log import FILE_NAME, DiskDeletionLog
from map_reduce.dht.blocks.deletions import DELETION_KEPT_S
from map_reduce.dht.blocks.disk_store import DiskBlockStore
from map_reduce.errors import ConfigError
from map_reduce.messages import EndedJob

ONE, TWO = EndedJob("one", True), EndedJob('"two"\n', False)


def test_deleted_jobs_and_their_age_survive_restart(tmp_path):
    now_s = [1000.0]
    first = DiskDeletionLog(tmp_path / "data", wall_s=lambda: now_s[0])
    assert first.known() == ()
    first.add(ONE)
    now_s[0] += 10
    first.add(TWO)
    now_s[0] += 5
    again = DiskDeletionLog(tmp_path / "data", wall_s=lambda: now_s[0])
    assert again.known() == ((ONE, 15.0), (TWO, 5.0))
    # Set the clock back.
    now_s[0] = 900.0
    assert again.known() == ((ONE, 0.0), (TWO, 0.0))


def test_old_entries_expire(tmp_path):
    now_s = [0.0]
    DiskDeletionLog(tmp_path, wall_s=lambda: now_s[0]).add(ONE)
    now_s[0] = DELETION_KEPT_S / 2
    DiskDeletionLog(tmp_path, wall_s=lambda: now_s[0]).add(TWO)
    now_s[0] = DELETION_KEPT_S + 1
    assert [job for job, _ in DiskDeletionLog(tmp_path, wall_s=lambda: now_s[0]).known()] == [TWO]
    assert len((tmp_path / FILE_NAME).read_bytes().splitlines()) == 1


@pytest.mark.parametrize(
    "end", [b'{"at_s":1.0,"jo', b"\xff\xfe", b'{"at_s":"x","job":[]}\n', b"[]"]
)
def test_truncated_or_invalid_line_is_skipped(tmp_path, end):
    DiskDeletionLog(tmp_path).add(ONE)
    with open(tmp_path / FILE_NAME, "ab") as file:
        file.write(end)
    again = DiskDeletionLog(tmp_path)
    again.add(TWO)
    assert [job for job, _ in DiskDeletionLog(tmp_path).known()] == [ONE, TWO]


def test_block_store_ignores_deletion_log_file(tmp_path):
    DiskDeletionLog(tmp_path).add(ONE)
    store = DiskBlockStore(tmp_path, temporary=False)
    assert store.refs() == ()
    assert store.delete_prefix("") == 0
    assert [job for job, _ in DiskDeletionLog(tmp_path).known()] == [ONE]


def test_unusable_folder_raises_config_error_with_path(tmp_path):
    (tmp_path / "data").write_text("a file")
    with pytest.raises(ConfigError, match="data"):
        DiskDeletionLog(tmp_path / "data")
