"""Locking in the block stores, on code paths that the contract tests do not cover."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest
from guards import guard_calls

from map_reduce.dht.blocks.deletion_log import DiskDeletionLog
from map_reduce.dht.blocks.disk_store import DiskBlockStore
from map_reduce.dht.blocks.store import MemoryBlockStore
from map_reduce.dht.blocks.tiered_store import TieredBlockStore
from map_reduce.messages import BlockRef, EndedJob
from map_reduce.messages.identifiers import CHUNK_BYTES, digest_of


def block(name: str, data: bytes) -> BlockRef:
    return BlockRef(name, len(data), digest_of(data))


def test_memory_store_accesses_state_with_lock_held():
    class Checked(MemoryBlockStore):
        def __getattribute__(self, name):
            if name in ("_whole", "_whole_bytes", "_partial_bytes"):
                assert self._lock.locked(), f"{name} without the lock"
            return super().__getattribute__(name)

    store = Checked()
    store.adopt_bytes(block("job/a", b"hello"), b"hello")
    assert store.bytes_in_memory("job/a") == b"hello"
    assert store.read("job/a", 1, 2) == (b"el", 5)
    assert (store.usage(), store.held_bytes) == ((1, 5), 5)


def test_space_for_large_block_is_reserved_with_lock_held(tmp_path):
    store = DiskBlockStore(tmp_path / "blocks", temporary=True)
    guard_calls(store, store._lock, "_reserve")
    data = bytes(CHUNK_BYTES + 1)
    store.adopt_bytes(block("job/a", data), data)
    assert store.usage() == (1, len(data))


def test_space_for_cross_device_file_is_reserved_with_lock_held(tmp_path, monkeypatch):
    store = DiskBlockStore(tmp_path / "blocks", temporary=True)
    guard_calls(store, store._lock, "_reserve")
    far, rename = tmp_path / "far", os.replace
    far.write_bytes(b"hello")

    def only_nearby(path, target):
        if Path(path) == far:
            raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))
        return rename(path, target)

    monkeypatch.setattr(os, "replace", only_nearby)
    store.adopt_file(block("job/a", b"hello"), far)
    assert store.read("job/a", 0, 9) == (b"hello", 5)
    assert not far.exists()


OPERATIONS = {
    "put_chunk": (block("job/b", b"new"), 0, b"new"),
    "adopt_bytes": (block("job/b", b"new"), b"new"),
    "path_of": ("job/a",),
    "delete_prefix": ("job/",),
    "discard": ("job/a",),
    "refs": (),
    "ref_of": ("job/a",),
}


@pytest.mark.parametrize("name", OPERATIONS)
def test_tiered_store_operations_hold_demotion_lock(tmp_path, name):
    store = TieredBlockStore(DiskBlockStore(tmp_path / "b", temporary=True), memory_bytes_max=99)
    store.adopt_bytes(block("job/a", b"hello"), b"hello")
    guard_calls(store._memory, store._demotion, *OPERATIONS.keys() - {"path_of"}, "whole")
    getattr(store, name)(*OPERATIONS[name])
    left = {"put_chunk": 2, "adopt_bytes": 2, "delete_prefix": 0, "discard": 0}.get(name, 1)
    assert len(store.refs()) == left


def test_deletion_log_is_synced_with_lock_held(tmp_path, monkeypatch):
    ended, held = DiskDeletionLog(tmp_path), []
    monkeypatch.setattr(os, "fsync", lambda descriptor: held.append(ended._lock.locked()))
    ended.add(EndedJob("job", True))
    assert held == [True]
