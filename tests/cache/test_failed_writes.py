"""Results are cached, or the script warns that they are not."""

import errno
import time
from contextlib import closing, nullcontext
from dataclasses import replace

import pytest
from memory_ring import QUICK, MemoryRing

from map_reduce import Options, ServerInterface
from map_reduce.cache import folder_store
from map_reduce.cache.call_results.files import FileBuilder
from map_reduce.cache.store import EntryOwner
from map_reduce.cli.doctor import doctor
from map_reduce.cli.health import ring as ring_command
from map_reduce.client.cache.evictions import EvictionWatch
from map_reduce.client.cluster import ring_report
from map_reduce.client.cluster.cache_failures import describe_cache_failures
from map_reduce.dht.blocks.disk_space import DiskSpace
from map_reduce.dht.blocks.service import RingBlocks
from map_reduce.errors import MapReduceWarning
from map_reduce.messages.cache import derive_key

pytestmark = [
    pytest.mark.long,
    pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning"),
]

KEY = derive_key("ask")


def fail(*_):
    raise OSError(errno.EIO, "Input/output error")


def store_on(node, folder):
    (folder / "entry").write_bytes(b"paid")
    return node.cache.put(KEY, "entry", folder / "entry", EntryOwner("0" * 64, "job"))


def open_ring(shared):
    shared.mkdir(mode=0o700)
    return closing(MemoryRing(2, cluster=replace(QUICK, shared_cache_folder=str(shared))))


@pytest.mark.parametrize(
    ("limits", "broken"),
    [
        ({}, (folder_store, "write_entry")),
        ({"retry": 2}, (folder_store, "write_entry")),
        ({"retry": 2}, (FileBuilder, "write")),
    ],
    ids=["chunks", "calls", "temporary folder"],
)
def test_quiet_loop_warns_once_if_writes_fail(tmp_path, monkeypatch, limits, broken):
    monkeypatch.setenv("MR_CACHE_FOLDER", str(tmp_path / "cache"))
    options = Options(cache=True)
    with ServerInterface("embedded", slots=1, quiet=True) as server:
        with monkeypatch.context() as patch:
            patch.setattr(*broken, fail)
            with pytest.warns(MapReduceWarning, match="cannot store.*Input/output") as caught:
                assert sum(server.map(abs, iter(range(20)), options=options, **limits)) == 190
        assert len(caught) == 1
        assert [*server.map(abs, [-1], options=options, **limits)] == [1]


@pytest.mark.parametrize("is_shared", [True, False], ids=["shared folder", "blocks"])
def test_write_that_fails_midway_is_reported_once(tmp_path, monkeypatch, is_shared):
    with open_ring(tmp_path / "shared") if is_shared else closing(MemoryRing(2)) as ring:
        node = ring.nodes[1]
        watch = EvictionWatch(ring.access.cache, ring.access)
        assert store_on(node, tmp_path)
        watch.check()
        monkeypatch.setattr(folder_store, "write_entry", fail)
        monkeypatch.setattr(RingBlocks, "put_copy", fail)
        assert not store_on(node, tmp_path)
        with pytest.warns(MapReduceWarning, match=f"{node.address}: .*Input/output"):
            watch.check()
        watch.check()
        node.cache.last_failure.at_s -= 60
        assert not describe_cache_failures(ring.access, time.monotonic())


@pytest.mark.parametrize("exists", [True, False], ids=["local folder", "no folder"])
def test_node_without_shared_disk_is_reported_before_any_write(tmp_path, monkeypatch, exists):
    with open_ring(tmp_path / "shared") as ring:
        node = ring.nodes[1]
        node._parts.cache.service._shared_folder = str(tmp_path / "local")
        if exists:
            (tmp_path / "local").mkdir(mode=0o700)
        with pytest.warns(MapReduceWarning, match=f"{node.address}: .*local"):
            EvictionWatch(ring.access.cache, ring.access).check()
        assert not [*(tmp_path / "shared").iterdir()]
        monkeypatch.setattr(ring_report, "open_cluster", lambda *_: nullcontext(ring.access))
        text, status = ring_command(str(node.address), None, wait_s=30)
    assert status == 0
    assert f"warning: the cache cannot store all results ({node.address}" in text
    assert "no problems" not in text


def test_doctor_reports_unusable_cache_folder_without_cluster(tmp_path, monkeypatch):
    monkeypatch.setenv("MR_CACHE_FOLDER", str(tmp_path))
    _, status_before = doctor(None, None)
    monkeypatch.setattr(folder_store, "measure", fail)
    text, status = doctor(None, None)
    assert f"cannot write to {tmp_path}" in text
    assert status == status_before


@pytest.mark.parametrize("free_mb", [0, 900], ids=["full", "nearly full"])
def test_one_full_disk_does_not_stop_caching(tmp_path, free_mb):
    with closing(MemoryRing(3, tmp_path)) as ring:
        watch = EvictionWatch(ring.access.cache, ring.access)
        ring.nodes[0].repair._room._measure = lambda _: DiskSpace(500 << 30, free_mb << 20)
        assert all(store_on(node, tmp_path) for node in ring.nodes)
        watch.check()
        (entry,) = ring.access.cache.find([KEY])[KEY]
        assert ring.access.cache.read(entry) == b"paid"
