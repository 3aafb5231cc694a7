"""A node's data folder: who can access it, and what happens if its disk is full."""

from __future__ import annotations

import errno
import os
import shutil
import stat
import time
from pathlib import Path

import pytest

from map_reduce.dht.blocks import disk_space, disk_store
from map_reduce.dht.blocks.deletion_log import DiskDeletionLog
from map_reduce.dht.blocks.disk_space import DiskSpace, DiskSpaceMonitor
from map_reduce.dht.blocks.disk_store import DiskBlockStore
from map_reduce.errors import ConfigError
from map_reduce.messages import BlockRef
from map_reduce.server.stores import open_records
from map_reduce.util.data_folder import choose_data_folder, make_private


def test_new_data_folder_is_accessible_only_to_owner(tmp_path: Path) -> None:
    folder = tmp_path / "new" / "data"
    make_private(folder)
    assert stat.S_IMODE(folder.stat().st_mode) == 0o700
    # An existing folder is accepted, as after a restart.
    make_private(folder)


@pytest.mark.posix
@pytest.mark.parametrize(("before", "after"), [(0o755, 0o700), (0o775, 0o770), (0o2755, 0o2750)])
def test_node_removes_other_users_access_to_existing_folder(
    tmp_path: Path, before: int, after: int
) -> None:
    tmp_path.chmod(before)
    open_records(tmp_path).close()
    assert stat.S_IMODE(tmp_path.stat().st_mode) == after


def test_world_writable_folder_is_rejected_with_chmod_hint(tmp_path: Path) -> None:
    folder = tmp_path / "open"
    folder.mkdir()
    folder.chmod(0o777)
    with pytest.raises(ConfigError, match=f"chmod o-w {folder}"):
        make_private(folder)
    # Kubernetes volumes are group-writable, so this mode must be accepted.
    folder.chmod(0o775)
    make_private(folder)


def test_world_writable_volume_gets_private_subfolder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tmp_path.chmod(0o2777)
    # Only a mount point gets a subfolder. Users can change the mode of an ordinary folder.
    assert choose_data_folder(tmp_path) == tmp_path
    monkeypatch.setattr(os.path, "ismount", lambda path: path == tmp_path)
    inner = choose_data_folder(tmp_path)
    assert inner.parent == tmp_path
    make_private(inner)
    assert stat.S_IMODE(inner.stat().st_mode) & 0o777 == 0o700
    tmp_path.chmod(0o770)
    # The subfolder holds the data, so it stays in use after the mode changes.
    assert choose_data_folder(tmp_path) == inner


def test_world_writable_volume_with_existing_data_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os.path, "ismount", lambda path: path == tmp_path)
    tmp_path.chmod(0o2770)
    assert choose_data_folder(tmp_path) == tmp_path
    (tmp_path / "records").mkdir()
    tmp_path.chmod(0o2777)
    assert choose_data_folder(tmp_path) == tmp_path
    with pytest.raises(ConfigError, match="chmod o-w"):
        make_private(tmp_path)


def test_folder_owned_by_another_user_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    owner = tmp_path.stat().st_uid or os.geteuid() + 1
    if owner != tmp_path.stat().st_uid:
        # The test is running as root. Root's folders are always accepted, so change the owner.
        os.chown(tmp_path, owner, -1)
    monkeypatch.setattr(os, "geteuid", lambda: owner + 1)
    with pytest.raises(ConfigError, match=f"belongs to user {owner}, and this node runs as user"):
        make_private(tmp_path)


def test_folder_creation_error_includes_path(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match=f"cannot keep data in {tmp_path / 'file' / 'data'}"):
        make_private(tmp_path / "file" / "data")


def test_blocks_are_added_with_lock_held(tmp_path: Path) -> None:
    class Guarded(DiskBlockStore):
        def _add(self, ref: BlockRef) -> None:
            assert self._lock.locked()
            super()._add(ref)

    store = Guarded(tmp_path / "blocks", temporary=True)
    store.adopt_bytes(BlockRef("job/x", 1, b""), b"a")
    assert store.read("job/x", 0, 1) == (b"a", 1)


def test_output_that_does_not_fit_on_disk_leaves_no_partial_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def on_another_disk(path: Path, target: Path) -> None:
        raise OSError(errno.EXDEV, "Invalid cross-device link")

    def is_full(source: Path, target: Path) -> None:
        target.write_bytes(source.read_bytes()[:2])
        raise OSError(errno.ENOSPC, "No space left on device")

    output = tmp_path / "output"
    output.write_bytes(b"bytes")
    blocks = DiskBlockStore(tmp_path / "data", temporary=False)
    monkeypatch.setattr(os, "replace", on_another_disk)
    monkeypatch.setattr(shutil, "copyfile", is_full)
    with pytest.raises(OSError, match="No space left"):
        blocks.adopt_file(BlockRef("job/map/0.0", 5, b""), output)
    assert not [*(tmp_path / "data").iterdir()]
    assert output.exists()


def test_partial_files_are_deleted_on_startup_unless_folder_is_in_use(tmp_path: Path) -> None:
    left = tmp_path / "unfinished.part"
    left.write_bytes(b"x")
    first = open_records(tmp_path)
    assert not left.exists()
    left.write_bytes(b"x")
    with pytest.raises(ConfigError, match="in use by another node"):
        open_records(tmp_path)
    assert left.exists(), "it belongs to the other node"
    first.close()
    left.unlink()
    # A directory with this name makes the deletion fail.
    left.mkdir()
    with pytest.raises(ConfigError, match="cannot keep records"):
        open_records(tmp_path)
    left.rmdir()
    open_records(tmp_path).close()


def test_output_from_another_disk_respects_free_space_reserve(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def on_another_disk(path: Path, target: Path) -> None:
        raise OSError(errno.EXDEV, "Invalid cross-device link")

    output = tmp_path / "output"
    output.write_bytes(b"bytes")
    data = tmp_path / "data"
    blocks = DiskBlockStore(data, temporary=False, keep_mb=shutil.disk_usage(tmp_path).total >> 20)
    monkeypatch.setattr(disk_space, "RESERVE_FRACTION_MAX", 1.0)
    monkeypatch.setattr(os, "replace", on_another_disk)
    with pytest.raises(OSError, match="do not fit on the disk"):
        blocks.adopt_file(BlockRef("job/map/0.0", 5, b""), output)


def test_incomplete_uploads_reserve_disk_space_until_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    free_bytes = 100
    blocks = DiskBlockStore(tmp_path, temporary=False)
    blocks._room = DiskSpaceMonitor([tmp_path], 0, lambda folder: DiskSpace(1000, free_bytes))
    first, second, third = (BlockRef(name, 60, b"digest") for name in "abc")
    blocks.put_chunk(first, 0, bytes(20))
    free_bytes -= 20
    with pytest.raises(OSError, match="do not fit on the disk"):
        blocks.put_chunk(second, 0, bytes(20))
    assert not blocks.has_block("b")
    blocks.discard("a")
    blocks.put_chunk(second, 0, bytes(20))
    with pytest.raises(OSError, match="do not fit on the disk"):
        blocks.put_chunk(third, 0, bytes(20))
    later_s = time.time() + disk_store.RESERVATION_S
    monkeypatch.setattr(time, "time", lambda: later_s)
    # The second upload's reservation has expired.
    blocks.put_chunk(third, 0, bytes(20))


def test_startup_on_full_disk_fails_with_hint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def is_full(path: Path, data: bytes) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(Path, "write_bytes", is_full)
    with pytest.raises(ConfigError, match="No space left on device; free some space there, then"):
        DiskDeletionLog(tmp_path)
