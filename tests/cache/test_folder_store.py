"""The cache folder: corruption, size limits, concurrent processes and CLI commands."""

import errno
import json
import os
import queue
import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path

import pytest

from map_reduce import ServerInterface
from map_reduce.cache import delayed_sync, folder_eviction, folder_store
from map_reduce.cache.folder_store import FolderStore
from map_reduce.cache.store import EntryOwner
from map_reduce.cli import run
from map_reduce.cli.entry_point import main
from map_reduce.cli.parser import build_parser
from map_reduce.dht.blocks.disk_space import DiskSpace
from map_reduce.errors import ConfigError
from map_reduce.job import Cache
from map_reduce.messages.cache import CacheEntry, derive_key
from map_reduce.messages.epoch import WORK_EPOCH
from map_reduce.system.files import allocated_bytes
from map_reduce.system.paths import to_extended_folder_path

NEW = f"new-{WORK_EPOCH}"
A, B = map(derive_key, "ab")


@pytest.fixture(autouse=True)
def _quick_sync(monkeypatch):
    """Shorten the fsync delay, because the leak check waits for the background fsync thread."""
    monkeypatch.setattr(delayed_sync, "DELAY_S", 0.01)
    # On Windows, an entry cannot be deleted while that thread has it open.
    monkeypatch.setattr(delayed_sync, "sync_path", lambda path: None)


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("MR_CACHE_FOLDER", str(tmp_path / "cache"))
    return tmp_path / "cache"


def put(store, folder, key, data=b"data", label="job"):
    path = folder.parent / "source"
    path.write_bytes(data)
    return store.put(key, "n", path, EntryOwner("0" * 64, label))


def disk_bytes(folder):
    return sum(allocated_bytes(path.stat()) for path in (folder / "entries-1/keys").rglob("*"))


@pytest.mark.posix  # uses file permissions
def test_cache_folder_is_readable_only_by_owner(folder):
    store = FolderStore(folder, 1)
    assert store.find([A]) == {}
    assert not folder.exists()
    put(store, folder, A)
    assert {path.stat().st_mode & 0o777 for path in [folder, *folder.rglob("*")]} == {0o700, 0o600}


@pytest.mark.posix  # uses file permissions and owners
@pytest.mark.parametrize("problem", ["can write to it", "belongs to another user"])
def test_foreign_or_world_writable_folder_is_rejected_with_one_warning(
    folder, problem, caplog, monkeypatch
):
    store = FolderStore(folder, 1)
    put(store, folder, A)
    [entry] = store.find([A])[A]
    if "write" in problem:
        folder.chmod(0o777)
    else:
        monkeypatch.setattr(os, "geteuid", lambda: folder.stat().st_uid + 1)
    assert store.find([A]) == {}
    assert store.fetch(entry, folder.parent / "out") is None
    assert store.read(entry) is None
    assert not put(store, folder, B)
    assert caplog.text.count(problem) == 1


@pytest.mark.parametrize(
    "damage", [lambda b: b[:-1], lambda b: b[:-1] + b"!", lambda b: bytes(len(b)), lambda b: b""]
)
@pytest.mark.parametrize("to_file", [False, True])
def test_corrupt_entry_is_deleted(folder, damage, to_file):
    store = FolderStore(folder, 1)
    put(store, folder, A)
    [entry] = store.find([A])[A]
    path = folder / "entries-1/keys" / A / "n"
    path.write_bytes(damage(path.read_bytes()))
    assert (store.fetch(entry, folder.parent / "out") if to_file else store.read(entry)) is None
    assert not path.exists()
    assert not (folder.parent / "out").exists()


def test_entries_and_folders_are_synced_even_after_sync_error(folder, monkeypatch):
    synced = queue.SimpleQueue()

    def sync_path(path):
        synced.put(path)
        raise FileNotFoundError

    monkeypatch.setattr(delayed_sync, "sync_path", sync_path)
    store, keys = FolderStore(folder, 1), Path(to_extended_folder_path(folder), "entries-1/keys")
    for key in (A, B):
        put(store, folder, key)
        missing = {keys / key / "n", keys / key, keys}
        while missing:
            missing.discard(synced.get(timeout=30))


def test_stale_temporary_files_are_deleted_and_recent_files_are_kept(folder):
    put(FolderStore(folder, 1), folder, A)
    new = folder / "entries-1" / NEW
    for name in ("killed", "running"):
        (new / name).write_bytes(b"half")
    os.utime(new / "killed", (0, 0))
    put(FolderStore(folder, 1), folder, B)
    assert os.listdir(new) == ["running"]


def test_store_and_eviction_work_without_file_locks(folder, monkeypatch):
    def lock_file(_):
        raise OSError(errno.ENOSYS, "Function not implemented")

    monkeypatch.setattr(folder_eviction, "lock_file", lock_file)
    store = FolderStore(folder, 1)
    assert all(put(store, folder, key, bytes(600_000)) for key in (A, B))
    assert [*store.find([A, B])] == [B]


@pytest.mark.long
def test_many_tiny_entries_do_not_exceed_disk_limit(folder, monkeypatch):
    scans, scan = [], folder_eviction.stored_keys
    monkeypatch.setattr(folder_eviction, "stored_keys", lambda keys: scans.append(1) or scan(keys))
    store = FolderStore(folder, 1)
    assert all(put(store, folder, derive_key(number)) for number in range(300))
    assert disk_bytes(folder) <= 1 << 20
    assert 1 < len(scans) < 20
    assert not put(store, folder, A, bytes(2 << 20))


def test_nearly_full_disk_rejects_new_entries_without_evicting(folder, caplog):
    others = [0]

    def measure(_):
        return DiskSpace(10 << 20, (2 << 20) - others[0] - disk_bytes(folder))

    store = FolderStore(folder, 100, measure)
    assert put(store, folder, A, bytes(600_000))
    assert not put(store, folder, B, bytes(600_000))
    assert store.list_full_disks() == []
    others[0] = 1 << 20
    assert not put(store, folder, B)
    assert store.list_full_disks() == [str(folder)]
    assert [*store.find([A, B])] == [A]
    assert caplog.text.count("nearly full") == 1


def test_eviction_spares_entry_stored_concurrently_by_another_run(folder, monkeypatch):
    store = FolderStore(folder, 1)
    put(store, folder, A, bytes(600_000))
    listed = [*folder_eviction.stored_keys(folder / "entries-1/keys")]
    monkeypatch.setattr(folder_eviction, "stored_keys", lambda _: listed)
    Path(listed[0].path, "later").touch()
    assert put(store, folder, B, bytes(600_000))
    assert os.listdir(listed[0].path) == ["later"]


def test_entry_replaced_during_lookup_is_found(folder, monkeypatch):
    store = FolderStore(folder, 1)
    put(store, folder, A)
    with monkeypatch.context() as patch:
        listings = iter([["part"], ["n"]])
        patch.setattr(os, "listdir", lambda _: next(listings, []))
        assert [entry.name for entry in store.find([A])[A]] == ["n"]


CHURN = """
import sys
from pathlib import Path
from map_reduce.cache.folder_store import FolderStore
from map_reduce.cache.store import EntryOwner

store, path, hits = FolderStore(Path(sys.argv[1]), 1), Path(sys.argv[2]), 0
for number in range(150):
    key = f"{number % 20:032x}"
    path.write_bytes(key.encode() * 3000)
    store.put(key, "n", path, EntryOwner("", ""))
    for entry in store.find([key]).get(key, ()):
        if store.fetch(entry, path):
            assert path.read_bytes() == key.encode() * 3000
            hits += 1
assert hits
"""


@pytest.mark.long
def test_two_processes_store_fetch_and_evict_concurrently(folder):
    commands = [[sys.executable, "-c", CHURN, folder, folder.parent / name] for name in "ab"]
    with ThreadPoolExecutor(2) as threads:
        assert [*threads.map(lambda c: subprocess.call(c, timeout=300), commands)] == [0, 0]
    assert disk_bytes(folder) < 1.5 * (1 << 20)


def test_cache_commands_list_and_clear_only_cache_files(folder, capsys):
    assert main(["cache"]) == main(["cache", "clear"]) == 0
    assert "the cache is empty" in capsys.readouterr().out
    for key, label in ((A, "pages"), (B, "words")):
        put(FolderStore(folder, 1), folder, key, label=label)
    (folder / "files").mkdir()
    for name in ("memo.sqlite", "mine"):
        (folder / "files" / name).touch()
    assert main(["cache", "clear", "page"]) != 0
    assert "pages" in capsys.readouterr().err
    assert main(["cache", "clear", "pages"]) == 0
    capsys.readouterr()
    assert main(["cache", "--json"]) == 0
    assert [job["label"] for job in json.loads(capsys.readouterr().out)["jobs"]] == ["words"]
    assert main(["cache", "clear"]) == 0
    assert sorted(path.name for path in folder.rglob("*")) == ["files", "mine"]


@pytest.mark.parametrize(
    ("flags", "cache"),
    [
        ("", None),
        ("--cache", Cache()),
        ("--cache-version 2", Cache(version="2")),
        ("--depends-on a --depends-on b", Cache(files=["a", "b"])),
    ],
)
def test_run_flags_set_cache_option(flags, cache):
    assert run._cache_from_flags(build_parser().parse_args(["run", "x", *flags.split()])) == cache


@pytest.mark.posix  # external engines are not supported on Windows
def test_cache_is_rejected_on_external_engine():
    with (
        ProcessPoolExecutor(1) as executor,
        ServerInterface(executor, quiet=True) as server,
        pytest.raises(ConfigError, match="needs an embedded node or a ring"),
    ):
        _ = server._flushed_session().cache


def test_merged_entry_is_synced_before_its_parts_are_deleted(folder, monkeypatch):
    store = FolderStore(folder, 4)
    put(store, folder, A, label="first")
    parts, synced = store.find([A])[A], []
    entries = folder / "entries-1"

    def sync_path(path):
        synced.append((path.parent.name, sorted(os.listdir(entries / "keys" / A))))

    monkeypatch.setattr(folder_store, "sync_path", sync_path)
    units = (entries / "usage").stat().st_size
    (source := folder.parent / "merged").write_bytes(bytes(folder_eviction.UNIT_BYTES))
    assert store.replace(parts, "m", source)
    assert synced == [(NEW, ["n"]), ("keys", ["m", "n"])]
    assert [*store.read_labels(store.find([A])[A]).values()] == ["first"]
    assert ((entries / "usage").stat().st_size, source.exists()) == (units + 1, False)


def test_new_entry_is_counted_and_scheduled_for_sync(folder, monkeypatch):
    store, scheduled = FolderStore(folder, 4), set()
    monkeypatch.setattr(delayed_sync.DelayedSync, "add", lambda _, *paths: scheduled.update(paths))
    entries = folder / "entries-1"
    # Only the first entry under a key also pays for the key's folder.
    for units in (2, 3):
        put(store, folder, A)
        assert (entries / "usage").stat().st_size == units
    assert {path.name for path in scheduled} == {"cache", "entries-1", "keys", A, "n"}


def test_clearing_a_label_deletes_its_keys_and_corrects_the_size(folder):
    store = FolderStore(folder, 4)
    put(store, folder, A, bytes(1 << 20), label="x" * 200)
    put(store, folder, B)
    store.clear("x" * 200)
    assert os.listdir(folder / "entries-1" / "keys") == [B]
    assert (folder / "entries-1" / "usage").stat().st_size < 100


def test_invalid_keys_and_names_are_neither_stored_nor_read(folder):
    store = FolderStore(folder, 4)
    put(store, folder, A)
    for key, name in [(f"./{A}", "n"), (A, "./n")]:
        assert store.read_ranges({CacheEntry(key, name, 4): [(0, 4)]}) == {}
        with pytest.raises(ValueError, match="not the key and name"):
            store.put(key, name, folder / "source", EntryOwner("0" * 64, "job"))
    assert store.find([f"./{A}"]) == {}


def test_missing_files_cause_no_warning_but_a_rejected_entry_does(folder, caplog):
    store = FolderStore(folder, 1)
    assert not store.put(A, "n", folder.parent / "missing", EntryOwner("0" * 64, "job"))
    assert store.fetch(CacheEntry(A, "n", 4), folder.parent / "fetched") is None
    assert not (folder.parent / "fetched").exists()
    assert (store.last_failure.reason, "cannot" in caplog.text) == ("", False)
    assert not put(store, folder, A, bytes(1 << 20))
    assert "larger than the limit" in store.last_failure.reason
    assert "cannot write to" in caplog.text


@pytest.mark.posix
@pytest.mark.parametrize(("name", "mode"), [("", 0o720), ("entries-1", 0o702)])
def test_folder_that_becomes_writable_by_others_is_no_longer_used(folder, name, mode):
    store = FolderStore(folder, 4)
    put(store, folder, A)
    [entry] = store.find([A])[A]
    (folder / name).chmod(mode)
    assert (store.find([A]), store.read(entry), store.read_labels([entry])) == ({}, None, {})
    assert not put(store, folder, B)
    assert "other users can write" in folder_store.diagnose_folder(folder / name)
    with pytest.raises(ConfigError, match="other users can write"):
        store.listing()


def test_diagnosis_reports_another_folder_or_a_full_disk(folder, monkeypatch):
    put(FolderStore(folder, 4), folder, A)
    disk = DiskSpace(total_bytes=1000, free_bytes=101)
    monkeypatch.setattr(folder_store, "measure", lambda _: disk)
    assert folder_store.diagnose_folder(folder, "entries-1") == ""
    assert "mount the shared disk" in folder_store.diagnose_folder(folder, "missing")
    disk = DiskSpace(total_bytes=1000, free_bytes=100)
    assert "nearly full" in folder_store.diagnose_folder(folder)


def test_lookup_refreshes_nfs_folders_from_the_root_down(folder, monkeypatch):
    store = FolderStore(folder, 4)
    put(store, folder, A)
    opened, scandir, listdir = [], os.scandir, os.listdir
    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", lambda path: opened.append(path) or scandir(path))
        patch.setattr(os, "listdir", lambda path: opened.append(path) or listdir(path))
        assert [*store.find([B, A])] == [A]
    assert [Path(path).name for path in opened] == [
        "cache",
        "entries-1",
        "keys",
        B,
        f"{B}.i",
        A,
        f"{A}.i",
    ]


@pytest.mark.posix
@pytest.mark.parametrize("name", ["", "entries-1"])
def test_nothing_is_created_in_a_folder_that_others_can_write_to(folder, name):
    folder.mkdir(mode=0o700)
    (shared := folder / name).mkdir(exist_ok=True)
    shared.chmod(0o777)
    assert not put(FolderStore(folder, 4), folder, A)
    assert os.listdir(shared) == []


@pytest.mark.posix
def test_folder_that_others_can_read_is_used_but_a_writable_one_is_not_cleared(folder):
    store = FolderStore(folder, 4)
    put(store, folder, A)
    folder.chmod(0o777)
    for label in (None, "job"):
        with pytest.raises(ConfigError, match=r"cannot clear.*other users can write"):
            store.clear(label)
    folder.chmod(0o755)
    assert store.read(store.find([A])[A][0]) == b"data"


def test_lookup_records_use_and_skips_only_entries_without_a_complete_header(folder):
    store = FolderStore(folder, 4)
    for key in (A, B):
        put(store, folder, key, b"")
    keys = folder / "entries-1/keys"
    os.truncate(keys / B / "n", folder_store.HEADER_BYTES - 1)
    os.utime(keys / A, (0, 0))
    assert store.find([A, B]) == {A: [CacheEntry(A, "n", 0)]}
    assert (keys / A).stat().st_mtime > 0


def test_entry_that_replaces_a_damaged_one_during_a_read_is_kept(folder, monkeypatch):
    store = FolderStore(folder, 4)
    put(store, folder, A)
    path, [entry] = folder / "entries-1/keys" / A / "n", store.find([A])[A]
    with monkeypatch.context() as patch:
        patch.setattr(folder_store, "read_entry", lambda *_: False)
        patch.setattr(os.path, "samestat", lambda *_: False)
        assert store.read(entry) is None
    assert path.exists()


def test_merge_with_a_deleted_part_changes_nothing(folder):
    store = FolderStore(folder, 4)
    put(store, folder, A)
    parts = store.find([A])[A]
    (source := folder.parent / "merged").write_bytes(b"merged")
    assert not store.replace([*parts, CacheEntry(A, "deleted", 4)], "m", source)
    assert store.find([A])[A] == parts
    assert (os.listdir(folder / "entries-1" / NEW), source.exists()) == ([], False)
