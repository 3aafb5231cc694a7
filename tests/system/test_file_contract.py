"""Cross-platform contract tests for ``system.files``."""

import errno
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from map_reduce.system import IS_WINDOWS, files
from map_reduce.system.files.access_lists import grants_to_everyone

BINARY = b"a\nb\r\n\x1a\xff"
on_windows = pytest.mark.skipif(not IS_WINDOWS, reason="only Windows has this trap")


@pytest.fixture
def path(tmp_path):
    path = tmp_path / "ä 日本"
    path.write_bytes(BINARY)
    return path


def test_positional_io_is_binary_and_keeps_file_position(tmp_path):
    descriptor = files.open_descriptor(tmp_path / "new", os.O_RDWR | os.O_CREAT | os.O_EXCL)
    with open(descriptor, "rb"):
        os.write(descriptor, BINARY)
        assert files.write_at(descriptor, b"\n", 0) == 1
        assert files.read_at(descriptor, 99, 1) == BINARY[1:]
        assert files.read_at(descriptor, 1, 99) == b""
        os.write(descriptor, b"!")
        files.sync_data(descriptor)
    files.sync_path(tmp_path / "new")
    files.sync_path(tmp_path)
    assert (tmp_path / "new").read_bytes() == b"\n" + BINARY[1:] + b"!"


def test_write_file_overwrites_existing_content(path):
    files.write_file(path, b"\n")
    assert path.read_bytes() == b"\n"


@pytest.mark.parametrize(("code", "falls_back"), [(errno.ENOTSUP, True), (errno.EIO, False)])
def test_unsupported_full_fsync_falls_back_to_fsync(monkeypatch, code, falls_back):
    def refuse(*_):
        raise OSError(code, os.strerror(code))

    fcntl, synced = pytest.importorskip("fcntl"), []
    with monkeypatch.context() as patch:
        patch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
        patch.setattr(fcntl, "fcntl", refuse)
        patch.setattr(os, "fsync", synced.append)
        with nullcontext() if falls_back else pytest.raises(OSError, match=os.strerror(code)):
            files.sync_data(7)
    assert synced == [7] * falls_back


def test_file_operations_raise_standard_exception_types(path):
    with pytest.raises(FileExistsError):
        files.open_descriptor(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
    for operation in (files.open_no_follow, files.sync_path):
        with pytest.raises(FileNotFoundError):
            operation(path.with_name("missing"))
    with pytest.raises(FileNotFoundError):
        files.replace_file(path.with_name("missing"), path)
    with pytest.raises(ValueError, match="null"):
        files.open_descriptor(f"{path}\0", os.O_RDONLY)


def test_threads_read_at_their_own_offsets(path):
    with open(path, "rb") as file, ThreadPoolExecutor(4) as threads:
        read = threads.map(lambda at: files.read_at(file.fileno(), 1, at % 7), range(700))
        assert b"".join(read) == BINARY * 100


def test_two_appending_writers_do_not_overwrite_each_other(path):
    with (
        open(path, "ab", buffering=0, opener=files.open_descriptor) as first,
        open(path, "ab", buffering=0, opener=files.open_descriptor) as second,
    ):
        for file in (first, second, first):
            file.write(b"1" if file is first else b"2")
    assert path.read_bytes() == BINARY + b"121"


def test_open_file_stays_readable_after_rename_and_delete(path):
    with open(path, "rb", opener=files.DELETABLE) as file:
        files.replace_file(path, moved := path.with_name("moved"))
        files.delete_file(moved)
        assert file.read() == BINARY
    files.delete_file(moved)
    files.discard_file(moved)
    assert not os.listdir(path.parent)


def test_file_lock_blocks_other_locks_but_not_readers(path):
    with open(path, "rb") as second:
        with open(path, "ab", opener=files.DELETABLE) as first:
            files.lock_file(first.fileno())
            with pytest.raises(BlockingIOError):
                files.lock_file(second.fileno())
            assert second.read() == BINARY
            if IS_WINDOWS:  # Wine allows reading a locked range, but not locking it again.
                import msvcrt

                second.seek(0)
                msvcrt.locking(second.fileno(), msvcrt.LK_NBLCK, 1 << 30)
        files.lock_file(second.fileno(), wait=True)


def test_file_lock_is_released_when_holder_is_killed(path):
    code = (
        "import sys; from map_reduce.system import files; file = open(sys.argv[1]);"
        "files.lock_file(file.fileno()); print(flush=True); input()"
    )
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with (
        subprocess.Popen([sys.executable, "-c", code, path], **pipes) as holder,
        open(path, "rb") as file,
    ):
        holder.stdout.readline()
        with pytest.raises(BlockingIOError):
            files.lock_file(file.fileno())
        holder.kill()
        files.lock_file(file.fileno(), wait=True)


@pytest.mark.parametrize(
    ("operation", "left"),
    [
        (lambda path: files.replace_file(path, path.with_name("new")), ["new"]),
        (files.delete_file, []),
        (lambda path: files.remove_tree(path.parent), []),
    ],
    ids=["replace", "delete", "remove"],
)
def test_operation_is_retried_while_virus_scanner_holds_file(path, monkeypatch, operation, left):
    with open(path, "rb") as scanner:
        monkeypatch.setattr(time, "sleep", lambda seconds: scanner.close())
        operation(path)
    assert [file.name for file in path.parent.glob("*")] == left


@on_windows
def test_a_file_that_stays_open_is_named_in_the_error(path, monkeypatch):
    monkeypatch.setattr("map_reduce.system.files.windows.HELD_S_MAX", 0.01)
    with open(path, "rb"):
        files.discard_file(path)
        with pytest.raises(PermissionError, match=f"{path.name} is open in another program"):
            files.delete_file(path)


def test_replacing_open_file_with_identical_content_succeeds(path):
    (new := path.with_name("new")).write_bytes(BINARY)
    with open(path, "rb"):
        files.replace_equal_file(new, path)
    assert [file.read_bytes() for file in path.parent.iterdir()] == [BINARY]


def test_remove_tree_deletes_read_only_files(path):
    path.chmod(0o400)
    files.remove_tree(path.parent)
    assert not path.parent.exists()


def test_disk_size_owner_and_file_identity_are_reported(path):
    total_bytes, free_bytes = files.disk_bytes(path.parent)
    assert total_bytes > free_bytes > 0
    assert path.stat().st_uid == files.user_id()
    huge = [SimpleNamespace(st_dev=1, st_ino=high << 64 | 5) for high in (0, 1, 1 << 63)]
    assert [files.file_identity(status)[1] for status in huge] == [5, 4, 1 << 63 | 5]


def test_private_folder_is_not_writable_by_others(tmp_path):
    (folder := tmp_path / "private").mkdir(0o700)
    assert not files.is_open_to_others(folder, folder.stat(), 0o022)


@pytest.mark.parametrize(
    ("entries", "can_write", "can_read"),
    [
        ("(A;OICI;FA;;;SY)(A;OICI;FA;;;BA)(A;OICI;FA;;;S-1-5-21-1-2-3-1001)", False, False),
        ("AI(A;OICIID;0x1200a9;;;BU)", False, True),
        ("AI(A;ID;0x1301bf;;;AU)", True, True),
        ("(A;OICIIOID;SDGXGWGR;;;AU)", True, True),
        ("(A;CI;LC;;;BU)", True, True),
        ("(D;;FA;;;WD)", False, False),
        ("NO_ACCESS_CONTROL", True, True),
    ],
)
def test_windows_acl_grants_to_everyone_are_detected(entries, can_write, can_read):
    assert grants_to_everyone(f"D:{entries}", reading=False) == can_write
    assert grants_to_everyone(f"D:{entries}", reading=True) == can_read


@pytest.mark.parametrize("data", [b"", b"x"])
def test_checking_for_empty_pipe_consumes_no_data(data):
    reading, writing = os.pipe()
    os.write(writing, data)
    os.close(writing)
    with open(reading, "rb") as pipe:
        assert files.is_pipe_empty(reading) == (not data)
        assert pipe.read() == data
