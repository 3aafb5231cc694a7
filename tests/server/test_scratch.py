"""Scratch folders, and the cleanup of those that killed processes leave behind."""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
import sys

import pytest

from map_reduce import ServerInterface
from map_reduce.system import machine
from map_reduce.system.files import lock_file
from map_reduce.util.fs import LOCK_NAME
from map_reduce.util.scratch import PREFIX, ScratchFolder, remove_abandoned


@pytest.fixture
def temporary(tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    return tmp_path


def test_scratch_folder_exists_until_closed(temporary):
    scratch = ScratchFolder()
    folder = scratch.folder("blocks")
    (folder / "x").write_text("x")
    assert folder.parent.parent == temporary
    scratch.close()
    assert list(temporary.iterdir()) == []


def test_running_nodes_folder_is_not_removed(temporary):
    one = ScratchFolder()
    two = ScratchFolder()
    assert one.path.exists()
    one.close()
    two.close()


def test_scratch_folder_of_killed_process_is_removed_by_next_process(temporary):
    code = (
        "import os, signal; from map_reduce.util.scratch import ScratchFolder as Scratch;"
        "Scratch().folder('blocks'); os.kill(os.getpid(), signal.SIGKILL)"
    )
    environ = {"TMPDIR": str(temporary), "PYTHONPATH": ":".join(sys.path)}
    subprocess.run([sys.executable, "-c", code], env=environ, check=False)
    (abandoned,) = temporary.iterdir()
    assert abandoned.name.startswith(PREFIX)
    scratch = ScratchFolder()
    assert list(temporary.iterdir()) == [scratch.path]
    scratch.close()


def test_cleanup_does_not_remove_new_folder_that_is_not_yet_locked(temporary, monkeypatch):
    def sweep_and_lock(descriptor):
        monkeypatch.setattr("map_reduce.util.scratch.lock_file", lock_file)
        remove_abandoned()
        lock_file(descriptor)

    monkeypatch.setattr("map_reduce.util.scratch.lock_file", sweep_and_lock)
    scratch = ScratchFolder()
    assert list(temporary.iterdir()) == [scratch.path]
    scratch.close()


@pytest.mark.skipif(os.name != "posix", reason="it imitates macOS")
@pytest.mark.parametrize(("chosen", "used"), [("T", "C"), ("own", "own")])
def test_scratch_folder_avoids_macos_temporary_file_cleaner(tmp_path, monkeypatch, chosen, used):
    for name in ("T", "C", "own"):
        (tmp_path / name).mkdir()
    (abandoned := tmp_path / used / f"{PREFIX}abandoned").mkdir()
    (abandoned / LOCK_NAME).touch()
    monkeypatch.setattr("map_reduce.system.files.posix.IS_MACOS", True)
    monkeypatch.setattr(os, "confstr", {65537: f"{tmp_path}/T/", 65538: f"{tmp_path}/C/"}.get)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / chosen))
    scratch = ScratchFolder()
    assert [*tmp_path.glob("*/*")] == [tmp_path / used / scratch.path.name]
    scratch.close()


def imitate_machine(monkeypatch, host, boot, file_system):
    """Fake the host name, boot id and file system, and make every lock attempt succeed."""
    monkeypatch.setattr("map_reduce.util.scratch.host_name", lambda: host)
    monkeypatch.setattr("map_reduce.util.scratch.lock_file", lambda descriptor: None)
    monkeypatch.setattr(machine, "identity", lambda: boot)
    monkeypatch.setattr(machine, "_find_mount", lambda device: (file_system, "source"))


@pytest.mark.parametrize(
    ("host", "boot", "file_system", "is_removed"),
    [
        ("a.example", "1", "lustre", True),
        ("container", "1", "lustre", True),
        ("a.example", "2", "ext4", True),
        ("a.example", "2", "lustre", False),
        ("b.example", "2", "nfs", False),
        ("container", "2", "ext4", sys.platform == "linux"),
    ],
)
def test_folder_is_kept_if_its_lock_cannot_be_checked_reliably(
    temporary, monkeypatch, host, boot, file_system, is_removed
):
    imitate_machine(monkeypatch, "a.example", "1", file_system)
    scratch = ScratchFolder()
    imitate_machine(monkeypatch, host, boot, file_system)
    remove_abandoned()
    assert scratch.path.exists() != is_removed
    scratch.close()


def test_nfs_server_does_not_remove_scratch_folders_of_its_clients(temporary, monkeypatch):
    imitate_machine(monkeypatch, "client", "1", "nfs")
    scratch = ScratchFolder()
    imitate_machine(monkeypatch, "server", "2", "ext4")
    remove_abandoned()
    assert scratch.path.exists()
    scratch.close()


@pytest.mark.parametrize(("file_system", "is_removed"), [("xfs", True), ("wekafs", False)])
def test_folders_from_old_releases_are_removed_only_on_local_disks(
    temporary, monkeypatch, file_system, is_removed
):
    (folder := temporary / f"{PREFIX}old").mkdir()
    (folder / "owner.lock").touch()
    imitate_machine(monkeypatch, "a", "1", file_system)
    remove_abandoned()
    assert folder.exists() != is_removed


def test_file_system_without_locks_is_usable(temporary, monkeypatch):
    def refuse(descriptor):
        raise OSError(errno.ENOLCK, "No locks available")

    with monkeypatch.context() as patch:
        patch.setattr("map_reduce.util.scratch.lock_file", refuse)
        scratch = ScratchFolder()
    remove_abandoned()
    assert scratch.path.exists()
    scratch.close()
    assert list(temporary.iterdir()) == []


def test_unrelated_folders_are_not_touched(temporary):
    (temporary / f"{PREFIX}without-a-lock").mkdir()
    (temporary / "something-else").mkdir()
    ScratchFolder().close()
    assert len(list(temporary.iterdir())) == 2


def is_locked(folder):
    """Test the folder's lock as systemd-tmpfiles does."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        lock_file(descriptor)
    except BlockingIOError:
        return True
    finally:
        os.close(descriptor)
    return False


@pytest.mark.skipif(os.name != "posix", reason="Windows has no locks on folders")
@pytest.mark.parametrize("deleted", ["", "*.lock", "blocks"])
def test_deleted_scratch_folder_is_recreated_with_lock_and_permissions(temporary, deleted):
    scratch = ScratchFolder()
    scratch.folder("blocks")
    assert is_locked(scratch.path)
    before = sorted(scratch.path.iterdir())
    (path,) = scratch.path.glob(deleted) if deleted else [scratch.path]
    (shutil.rmtree if path.is_dir() else os.unlink)(path)
    scratch.path.mkdir(mode=0o755, exist_ok=True)
    scratch.on_restore = lambda: (scratch.path / "blocks").chmod(0o710)

    scratch.restore()
    remove_abandoned()

    assert sorted(scratch.path.iterdir()) == before
    assert scratch.path.stat().st_mode & 0o777 == 0o700
    assert (scratch.path / "blocks").stat().st_mode & 0o777 == 0o710
    assert is_locked(scratch.path)
    scratch.close()
    scratch.restore()
    assert list(temporary.iterdir()) == []


@pytest.mark.skipif(os.name != "posix", reason="Windows cannot delete a folder that is in use")
def test_restore_rejects_symlink_at_folder_path(temporary):
    scratch = ScratchFolder()
    shutil.rmtree(scratch.path)
    (other := temporary / "other").mkdir()
    scratch.path.symlink_to(other)
    with pytest.raises(PermissionError, match="replaced"):
        scratch.restore()
    assert list(other.iterdir()) == []
    scratch.close()


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
def test_workers_do_not_inherit_folder_lock(temporary):
    def list_open_files(_):
        return [os.path.realpath(entry.path) for entry in os.scandir("/proc/self/fd")]

    with ServerInterface("embedded", quiet=True) as server:
        (folder,) = temporary.glob(f"{PREFIX}*")
        (in_worker,) = server.map(list_open_files, [0])
        assert str(folder) in list_open_files(0)
        assert str(folder) not in in_worker
