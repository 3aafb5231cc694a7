"""Tests saving and caching with simulated Windows file behaviour that Wine does not reproduce."""

import builtins
import io
import os
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from map_reduce import Options, ServerInterface
from map_reduce.cache.folder_store import FolderStore
from map_reduce.cache.store import EntryOwner
from map_reduce.client.inputs.files import growing_files
from map_reduce.client.inputs.stable import content_chunking
from map_reduce.files import Csv, Parquet
from map_reduce.messages import TextFormat
from map_reduce.messages.cache import derive_key
from map_reduce.readers.storage.local import open_file
from map_reduce.system import IS_WINDOWS
from map_reduce.util.scratch import ScratchFolder

ROWS = [{"city": city, "name": city * 2} for city in ("Köln", "東京", "Inc.")]


@pytest.fixture(scope="module")
def server():
    with ServerInterface(slots=1, quiet=True) as server:
        yield server


class Created:
    """A stat result whose ``st_ctime`` is the creation time, as on Windows."""

    st_ctime_ns = 123456789

    def __init__(self, status):
        self._status = status

    def __getattr__(self, name):
        return getattr(self._status, name)


@pytest.mark.long
def test_cache_detects_change_with_same_size_and_timestamps(server, tmp_path, monkeypatch):
    fstat, path = os.fstat, tmp_path / "in.txt"
    monkeypatch.setattr(os, "fstat", lambda descriptor: Created(fstat(descriptor)))
    if not IS_WINDOWS:
        monkeypatch.setattr(content_chunking, "changed_at_ns", lambda status: 0)
    for word in ("old", "new"):
        path.write_bytes(f"{word}\n".encode())
        os.utime(path, (1e9, 1e9))
        assert server.read(path, options=Options(cache=True)).map(str.upper).collect() == [
            word.upper()
        ]


def test_scratch_and_cache_cleanup_work_without_renaming_folders(tmp_path, monkeypatch):
    def refusing(rename):
        def checked(source, target):
            if os.path.isdir(source):
                raise PermissionError(13, "Access is denied")
            return rename(source, target)

        return checked

    for owner in (os, Path):
        for name in ("rename", "replace"):
            monkeypatch.setattr(owner, name, refusing(getattr(owner, name)))
    ScratchFolder().close()
    store, key = FolderStore(tmp_path / "cache", 1), derive_key("a")
    (tmp_path / "entry").write_bytes(b"data")
    assert store.put(key, "n", tmp_path / "entry", EntryOwner("0" * 64, "job"))
    store.clear()
    assert not os.listdir(tmp_path / "cache")


@pytest.fixture
def short_paths_only(monkeypatch):
    """Enforce Windows' 260-character limit for paths without the extended-length prefix."""

    def limited(operation):
        def checked(*arguments, **options):
            for path in arguments[:2]:
                is_long = isinstance(path, str | Path) and len(str(path)) >= 260
                if is_long and not str(path).startswith("\\\\?\\"):
                    raise FileNotFoundError(2, "The system cannot find the path specified", path)
            return operation(*arguments, **options)

        return checked

    if IS_WINDOWS:
        names = "open stat lstat mkdir rmdir listdir scandir rename replace unlink link chmod"
        for owner, name in [(builtins, "open"), (io, "open"), *((os, n) for n in names.split())]:
            monkeypatch.setattr(owner, name, limited(getattr(owner, name)))


@pytest.fixture
def deep(tmp_path, short_paths_only):
    return tmp_path.joinpath(*["ä b" * 30] * 3)


@pytest.mark.long
def test_all_save_modes_work_with_long_unicode_paths(server, deep):
    for mode in ("error", "overwrite", "append"):
        saved = server.read(ROWS).save(deep / "out.csv", mode=mode)
        assert {path.parent for path in saved} == {deep / "out.csv"}
    assert server.read(Csv(deep / "out.csv")).collect() == ROWS * 2
    server.read(ROWS).save(deep / "one.csv", single_file=True)
    assert server.read(Csv(deep / "on*.csv")).collect() == ROWS


@pytest.mark.long
def test_partitioned_parquet_works_with_long_paths(server, deep):
    pytest.importorskip("pyarrow")
    server.read(ROWS).save(deep / "out.parquet", partition_by="city")
    read = server.read(Parquet(deep / "out.parquet")).collect()
    assert sorted(read, key=ROWS.index) == ROWS


def test_incomplete_last_line_is_awaited_if_os_cannot_detect_writers(tmp_path, monkeypatch):
    path = tmp_path / "log"
    path.write_bytes(b"one\ntw")
    monkeypatch.setattr(growing_files, "CAN_SEE_WRITERS", False)
    monkeypatch.setattr(growing_files, "QUIET_S", 600)
    with open(path, "ab", buffering=0) as log, open_file(str(path)) as file:
        clock = SimpleNamespace(time=time.time, sleep=lambda seconds: log.write(b"o\nthr"))
        # Patch only this module, because the shared server's threads also call time.sleep.
        monkeypatch.setattr(growing_files, "time", clock)
        assert growing_files.snapshot_file(str(path), file, TextFormat())[0].end == len(
            b"one\ntwo\n"
        )
