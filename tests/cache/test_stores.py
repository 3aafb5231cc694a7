"""Contract tests for the folder and cluster cache stores, and tests of cache replication."""

from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest
from waiting import eventually

from map_reduce.cache import delayed_sync, ring_index, ring_ranges
from map_reduce.cache.call_results.reader import CallResultReader
from map_reduce.cache.call_results.writer import CallResultWriter
from map_reduce.cache.folder_store import FolderStore
from map_reduce.cache.store import EntryOwner
from map_reduce.cli.entry_point import main
from map_reduce.dht.blocks.store import MemoryBlockStore
from map_reduce.execution.calls.journal import JournalRow
from map_reduce.messages import BlockRef, FindCached, names
from map_reduce.messages.cache import derive_key
from map_reduce.messages.call_cache import CallResultKey
from map_reduce.messages.identifiers import digest_of, identifier_of
from map_reduce.testing.cluster import ChaosCluster

A, B, C = map(derive_key, "abc")


@pytest.fixture(scope="module")
def ring():
    with ChaosCluster(3, keep_data=True, settings={"MR_CACHE_MB_MAX": "4"}) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def shares_a_ring():
    """Defer the leak check to the end of the module, as ``store`` requests the ring lazily."""


@pytest.fixture(
    params=["folder", pytest.param("ring", marks=[pytest.mark.long, pytest.mark.posix])]
)
def store(request, tmp_path, monkeypatch):
    if request.param == "folder":
        # Shorten the delay, because teardown waits for the fsync thread.
        monkeypatch.setattr(delayed_sync, "DELAY_S", 0.01)
        yield FolderStore(tmp_path / "cache", 4)
    else:
        with request.getfixturevalue("ring").access() as session:
            session.cache.clear()
            yield session.cache


@pytest.fixture
def put(tmp_path):
    def put(store, key, name, data, label="job"):
        path = tmp_path / f"{key}-{name}"
        path.write_bytes(data)
        is_stored = store.put(key, name, path, EntryOwner(derive_key(label) * 2, label))
        assert not path.exists()
        return is_stored

    return put


@pytest.fixture
def read(tmp_path):
    def read(store, *keys):
        entries = [entry for own in store.find(keys).values() for entry in own]
        for entry in entries:
            path = store.fetch(entry, tmp_path / "fetched" / "entry")
            assert path.read_bytes() == store.read(entry)
        return {(entry.key, entry.name): store.read(entry) for entry in entries}

    return read


@pytest.mark.usefixtures("shares_a_ring")
class TestBothStores:
    def test_stored_entries_round_trip(self, store, put, read):
        entries = {(A, "0-5"): b"", (A, "x" * 64): b"long name", (B, "all"): b"ab" * 600_000}
        assert store.find([A]) == {}
        for (key, name), data in entries.items():
            assert put(store, key, name, data)
        assert read(store, A, B, C) == entries
        many = [*map(derive_key, range(5000)), B]
        assert [entry.size_bytes for entry in store.find(many)[B]] == [1_200_000]

    def test_put_replaces_existing_entry(self, store, put, read):
        for label in ("one", "two", "one"):
            assert put(store, A, "n", label.encode(), label)
            assert [entry.name for entry in store.find([A])[A]] == ["n"]
            assert read(store, A) == {(A, "n"): label.encode()}

    def test_entries_are_listed_and_cleared_by_label(self, store, put, read, tmp_path):
        for key, label in ((A, "old"), (B, "é" * 200), (C, "é" * 200)):
            put(store, key, "n", b"x", label)
        [gone] = store.find([B])[B]
        assert {(job.label, job.entries) for job in store.listing().jobs} == {
            ("old", 1),
            ("é" * 56, 2),
        }
        store.clear("é" * 200)
        assert [*store.find([A, B, C])] == [A]
        assert store.fetch(gone, tmp_path / "gone") is None
        assert not (tmp_path / "gone").exists()
        store.clear()
        assert store.listing().jobs == []
        assert put(store, A, "n", b"a job goes on after that", "old")
        assert read(store, A, B) == {(A, "n"): b"a job goes on after that"}

    def test_least_recently_used_entries_are_evicted_first(self, store, put):
        for key in (A, B):
            assert put(store, key, "n", bytes(1_500_000), key)
        store.find([A])
        assert put(store, C, "n", bytes(1_500_000), C)
        # Nodes evict periodically, and not on each write.
        eventually(lambda: len(store.listing().jobs) == 2)
        assert {*store.find([A, B, C])} == {A, C}

    def test_read_ranges_returns_requested_bytes(self, store, put, monkeypatch):
        monkeypatch.setattr(ring_ranges, "REQUEST_DATA_BYTES_MAX", 100)
        data = bytes(range(256))
        for name in ("a", "b", "gone"):
            assert put(store, A, name, data, name)
        first, second, gone = sorted(store.find([A])[A], key=lambda entry: entry.name)
        store.clear("gone")
        ranges = {first: [(7, 2), (0, 250), (250, 9), (3, 0)], gone: [(0, 1)], second: [(1, 1)]}
        expected = {first: [data[7:9], data[:250], data[250:], b""], second: [b"\1"]}
        assert store.read_ranges(ranges) == store.read_ranges(ranges, best_copy=True) == expected
        assert store.read_labels([first, second, gone]) == {first: "a", second: "b"}

    def test_replace_succeeds_only_if_all_source_entries_exist(self, store, put, read, tmp_path):
        for name in "abc":
            assert put(store, A, name, b"part", "pages")
        parts = sorted(store.find([A])[A], key=lambda entry: entry.name)
        for name, own, is_replaced in (("ab", parts[:2], True), ("bc", parts[1:], False)):
            (tmp_path / name).write_bytes(b"merged")
            assert store.replace(own, name, tmp_path / name) == is_replaced
            assert not (tmp_path / name).exists()
        contents = read(store, A)
        assert {(A, "ab"): b"merged", (A, "c"): b"part"}.items() <= contents.items()
        assert contents.keys().isdisjoint({(A, "a"), (A, "b"), (A, "bc")})
        assert [job.label for job in store.listing().jobs] == ["pages"]

    def test_oldest_call_results_are_evicted_first_and_counted(self, store, put, tmp_path):
        assert store.limit_bytes() == 4 << 20
        evictions = store.count_result_evictions()
        assert put(store, B, "last-run", b"note")
        assert put(store, C, "0-end.1", bytes(100_000))
        writer = CallResultWriter(store, A, EntryOwner(derive_key("job") * 2, "job"), tmp_path)
        keys = [CallResultKey(digest_of(b"%d" % number), b"") for number in range(22)]
        for key in keys:
            writer.add((), [JournalRow(0, key.digest, b"", False, False, bytes(200_000), {}, [])])
        eventually(lambda: store.count_result_evictions() > evictions)
        eventually(lambda: [*store.find([B, C])] == [B])
        eventually(lambda: CallResultReader(store, A).find(keys[:1]) == [None])
        assert all(CallResultReader(store, A).find(keys[6:]))

    def test_result_files_are_merged_alongside_legacy_journals(self, store, put, tmp_path):
        keys = [CallResultKey(digest_of(b"%d" % number), b"") for number in range(24)]
        rows = [JournalRow(0, key.digest, b"", False, False, key.digest, {}, []) for key in keys]
        for number, row in enumerate(rows[:4]):
            assert put(store, A, f"0-1-{number:016x}", msgspec.msgpack.encode([(), [row]]))
        owner = EntryOwner(derive_key("job") * 2, "job")
        writer = CallResultWriter(store, A, owner, tmp_path)
        for row in rows[4:]:
            writer.add((), [row])
        writer.close()
        assert len(store.find([A])[A]) < 4 + 16
        assert [one.pickled for one in CallResultReader(store, A).find(keys)] == [
            key.digest for key in keys
        ]

    def test_threads_store_entries_concurrently(self, store, put, read):
        entries = {(A, str(number)): b"%d" % number for number in range(16)}
        with ThreadPoolExecutor(4) as threads:
            assert all(threads.map(lambda place: put(store, *place, entries[place]), entries))
        assert read(store, A) == entries


@pytest.mark.long
@pytest.mark.posix
def test_ring_reads_corrupt_result_from_another_replica(ring, tmp_path):
    answer = b"paid for, and kept three times"
    with ring.access() as session:
        session.cache.clear()
        writer = CallResultWriter(
            session.cache, A, EntryOwner(derive_key("job") * 2, "job"), tmp_path
        )
        writer.add((), [JournalRow(0, b"item", b"", False, False, answer, {}, [])])
        [entry] = session.cache.find([A])[A]
        first = session.locate_cached(identifier_of(entry.ref.name))[0]
        [node] = [node for node in ring.running if node.address == first.address]
        files = (path for path in node.data_folder.rglob("*") if path.is_file())
        [path] = [path for path in files if answer in path.read_bytes()]
        path.write_bytes(path.read_bytes().replace(b"paid", b"lost"))
        assert b"lost" in session.cache.read_ranges({entry: [(0, entry.size_bytes)]})[entry][0]
        [found] = CallResultReader(session.cache, A).find([CallResultKey(b"item", b"")])
        assert found.pickled == answer


@pytest.mark.long
@pytest.mark.posix
def test_ring_keeps_entries_across_node_crashes_and_restarts(ring, put, read, capsys):
    with ring.access() as session:
        session.cache.clear()
        assert put(session.cache, A, "n", b"kept", "pages")
    address = ["--address", str(ring.running[0].address)]
    assert main(["cache", *address]) == 0
    assert "pages" in capsys.readouterr().out
    ring.kill(ring.running[-1])
    with ring.access() as session:
        assert read(session.cache, A) == {(A, "n"): b"kept"}
        assert put(session.cache, B, "n", b"later")
    ring.kill(*ring.running)
    ring.restart_all()
    ring.await_whole()
    with ring.access() as session:
        assert read(session.cache, A, B) == {(A, "n"): b"kept", (B, "n"): b"later"}
        assert main(["cache", *address, "clear", "pages"]) == 0
        assert [*session.cache.find([A, B])] == [B]


@pytest.mark.long
def test_long_index_response_is_paginated(monkeypatch):
    monkeypatch.setattr(ring_index, "CACHE_ROWS_MAX", 2)
    blocks, group = MemoryBlockStore(), names.cache_group(bytes(32))
    refs = [BlockRef(names.cache_entry(group, A, n, 1), 1, digest_of(b"x")) for n in "abc"]
    for ref in refs:
        blocks.adopt_bytes(ref, b"x")
    index = ring_index.CacheIndex(blocks, {})
    first, second = (index.find(FindCached((A,), skip), 0.0) for skip in (0, 2))
    assert ([*first.rows, *second.rows], first.more, second.more) == (refs, True, False)
