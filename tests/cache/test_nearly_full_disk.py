"""On a nearly full disk, cached results are kept, and a run warns before its first call."""

from functools import partial

import pytest
from memory_ring import MemoryRing

from map_reduce import Options, ServerInterface
from map_reduce.cache import ring_store
from map_reduce.cache.store import EntryOwner
from map_reduce.client.cache import evictions
from map_reduce.dht.blocks import disk_space
from map_reduce.messages.cache import derive_key

pytestmark = pytest.mark.long

CROWDED = disk_space.DiskSpace(500 << 30, 900 << 20)


def ask(log, number):
    with open(log, "a") as calls:
        calls.write(".")
    return number


@pytest.mark.parametrize("limits", [{}, {"retry": 2}], ids=["chunks", "answers"])
def test_loop_keeps_cached_results_and_warns_before_first_call(tmp_path, monkeypatch, limits):
    monkeypatch.setenv("MR_CACHE_FOLDER", str(tmp_path / "cache"))
    log = tmp_path / "calls"
    options = Options(cache=True)
    with ServerInterface("embedded", slots=1, quiet=True) as server:
        run = partial(server.map, partial(ask, str(log)), options=options, **limits)
        assert [*run([1, 2])] == [1, 2]
        monkeypatch.setattr(disk_space, "disk_bytes", lambda _: CROWDED)
        warned = []
        monkeypatch.setattr(
            evictions, "warn", lambda text: warned.append((text[:34], log.read_text()))
        )
        assert [*run([3]), *run([1, 2])] == [3, 1, 2]
    assert warned == [("the cache cannot store new results", calls) for calls in ("..", "...")]
    assert log.read_text() == "..."


def test_ring_keeps_entries_and_resumes_storing_when_space_is_free(tmp_path, monkeypatch):
    monkeypatch.setattr(ring_store, "PAUSE_S", 0.0)
    key = derive_key("ask")
    ring = MemoryRing(2, tmp_path)

    def put(name):
        (tmp_path / name).write_bytes(b"paid")
        return ring.access.cache.put(key, name, tmp_path / name, EntryOwner("0" * 64, "job"))

    try:
        assert put("before")
        node = ring.nodes[0]
        with monkeypatch.context() as patch:
            patch.setattr(node.repair._room, "_measure", lambda _: CROWDED)
            node._parts.cache.service.step()
            assert ring.access.cache.list_full_disks() == [str(node.address)]
            assert not put("during")
        assert put("after")
        assert {entry.name for entry in ring.access.cache.find([key])[key]} == {"before", "after"}
    finally:
        ring.close()
