"""A cache folder lists and deletes the entries of earlier epochs, and keeps everything else."""

import os

import pytest

from map_reduce.cache import delayed_sync, folder_store
from map_reduce.cache.folder_store import FolderStore
from map_reduce.cache.store import EntryOwner, find_results
from map_reduce.cli.entry_point import main
from map_reduce.messages import derive_key, derive_work_key, epoch
from map_reduce.messages.entry_names import ResultFileName
from map_reduce.messages.epoch import WORK_EPOCH, is_outdated

OLD, CALLS, NEW = derive_key("split"), derive_key("calls"), derive_work_key("split")
PAID = str(ResultFileName(1, 1, 1, "0" * 16))
WORK = ["0-end.1", "0-5.16.sums.s.at-9f3c", "manifest", "0", "sample", "bad-0"]
OUTDATED = {*((OLD, name) for name in WORK), (CALLS, f"{PAID}.i")}
KEPT = {
    *((NEW, name) for name in WORK),
    *((CALLS, name) for name in (PAID, f"{PAID}.v3", "0-5-0123456789ab", "unknown")),
    *((CALLS, name) for name in ("last-run", "made-by", "ab" * 16, "12" * 16)),
    (CALLS, str(ResultFileName(1, 1, 1, "0" * 16, is_automatic=True))),
}


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.setattr(delayed_sync.DelayedSync, "add", lambda *_: None)
    monkeypatch.setenv("MR_CACHE_FOLDER", str(tmp_path / "cache"))
    return FolderStore(tmp_path / "cache", 1)


def put(store, folder, entries):
    for key, name in entries:
        (folder / "source").write_bytes(b"data")
        assert store.put(key, name, folder / "source", EntryOwner("0" * 64, "job"))


def put_as_earlier_epoch(folder, entries, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(folder_store, "WORK_EPOCH", WORK_EPOCH - 1)
        put(FolderStore(folder / "cache", 1), folder, entries)


def list_entries(found):
    return {(entry.key, entry.name) for entries in found.values() for entry in entries}


def test_work_is_outdated_only_in_later_epochs(monkeypatch):
    assert {entry for entry in OUTDATED | KEPT if is_outdated(*entry)} == OUTDATED
    monkeypatch.setattr(epoch, "WORK_EPOCH", WORK_EPOCH - 1)
    assert not any(is_outdated(*entry) for entry in KEPT)
    monkeypatch.setattr(epoch, "WORK_EPOCH", WORK_EPOCH + 1)
    assert sum(is_outdated(*entry) for entry in KEPT) == len(WORK) + 1


def test_command_lists_and_deletes_only_outdated_entries(store, tmp_path, monkeypatch, capsys):
    assert not store.has_outdated()
    put_as_earlier_epoch(tmp_path, OUTDATED, monkeypatch)
    put(store, tmp_path, KEPT)
    assert store.has_outdated()
    assert list_entries(find_results(store, [OLD, CALLS, NEW])) == KEPT
    assert main(["cache", "--scripts"]) == 0
    header, row, _, hint = capsys.readouterr().out.splitlines()
    assert (header.split()[3], row.split()[4]) == ("outdated", str(len(OUTDATED)))
    assert "clear --outdated" in hint

    assert main(["cache", "clear", "--scripts", "--outdated", "job"]) != 0
    assert main(["cache", "clear", "--scripts", "--outdated"]) == 0
    assert list_entries(store.find([OLD, CALLS, NEW])) == KEPT
    assert not store.has_outdated()


def test_keys_are_scanned_only_after_another_epoch_has_written(store, tmp_path, monkeypatch):
    put_as_earlier_epoch(tmp_path, [(CALLS, PAID)], monkeypatch)
    [written] = (tmp_path / "cache").glob("*/new*")
    # The file system's clock can be too coarse for two writes in one test.
    os.utime(written, (1, 1))
    assert not store.has_outdated()
    put(store, tmp_path, KEPT)
    with monkeypatch.context() as patch:
        patch.setattr(store, "_iter_outdated", lambda: pytest.fail("the keys were scanned"))
        assert not store.has_outdated()
    put_as_earlier_epoch(tmp_path, OUTDATED, monkeypatch)
    assert store.has_outdated()
