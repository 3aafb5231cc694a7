"""Retention and eviction in a node's upload cache."""

from __future__ import annotations

import pytest

from map_reduce.dht.blocks.disk_space import DiskSpace, DiskSpaceMonitor
from map_reduce.dht.blocks.disk_store import KEPT, DiskBlockStore
from map_reduce.errors import Refused
from map_reduce.messages import BlockRef, names
from map_reduce.messages.identifiers import digest_of
from map_reduce.messages.timeouts import SCRIPT_ABSENT_S
from map_reduce.server.stores import open_upload_cache

SCRIPT, OTHER = "a" * 64, "b" * 64


class Keeper:
    """An upload cache on a fake 1,000-byte disk, which counts as nearly full at 950 bytes."""

    def __init__(self, folder):
        self.now_s = 0.0
        self.used_bytes = 0
        self.room = DiskSpaceMonitor([folder], 0, self._measure)
        self.kept = open_upload_cache(folder, self.room, lambda: self.now_s)

    def _measure(self, folder):
        return DiskSpace(1000, 1000 - self.used_bytes - self.kept.store.usage()[1])

    def keep(self, size, script=SCRIPT):
        digest = digest_of(bytes(size))
        ref = BlockRef(names.kept(script, digest), size, digest)
        self.kept.prepare(ref, size)
        self.kept.store.put_chunk(ref, 0, bytes(size))

    def sizes(self):
        return [ref.size_bytes for ref in self.kept.store.refs()]


@pytest.fixture
def node(tmp_path):
    node = Keeper(tmp_path)
    node.keep(100)
    node.keep(200, OTHER)
    return node


def test_cached_uploads_are_evicted_only_if_their_script_is_gone(node):
    node.now_s += SCRIPT_ABSENT_S + 1
    node.kept.clear_disconnected_clients(lambda script: script == OTHER)
    node.now_s += 1
    node.kept.clear_disconnected_clients(lambda script: False)
    assert node.sizes() == [200]


def test_old_parts_are_evicted_for_new_parts(node):
    node.keep(250)
    assert node.sizes() == [200, 250]


def test_cached_parts_are_evicted_to_fit_block(node):
    node.kept.prepare(BlockRef("job/input/0", 900, b""), 900)
    assert not node.sizes()


def test_cached_parts_are_evicted_before_reporting_low_disk_space(node):
    node.used_bytes = 690
    assert not node.room.describe_shortage()
    assert not node.sizes()


def test_part_larger_than_available_space_is_rejected(node):
    with pytest.raises(Refused, match="no room"):
        node.keep(500)


def test_number_of_cached_parts_is_bounded(node, monkeypatch):
    monkeypatch.setattr("map_reduce.dht.blocks.upload_cache.PARTS_MAX", 1)
    node.kept.make_room()
    assert node.sizes() == [200]


def test_restart_clears_upload_cache(node, tmp_path):
    DiskBlockStore(tmp_path, temporary=False)
    assert not [*(tmp_path / KEPT).iterdir()]


def test_user_folder_next_to_upload_cache_is_not_deleted(tmp_path):
    own = tmp_path / "kept" / "kept.txt"
    own.parent.mkdir()
    own.touch()
    DiskBlockStore(tmp_path, temporary=False).close()
    DiskBlockStore(tmp_path / KEPT, temporary=True).close()
    assert own.exists()
