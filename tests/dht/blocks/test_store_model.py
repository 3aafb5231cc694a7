"""The block stores agree with a dictionary over random operations, and respect their limits."""

import os
import random
from collections import Counter

import pytest

from map_reduce.dht.blocks import disk_store, received_ranges
from map_reduce.dht.blocks.disk_space import DiskSpace, DiskSpaceMonitor
from map_reduce.dht.blocks.disk_store import DiskBlockStore
from map_reduce.dht.blocks.received_ranges import ReceivedRanges
from map_reduce.dht.blocks.store import MemoryBlockStore
from map_reduce.dht.blocks.tiered_store import SMALL_BYTES_MAX, TieredBlockStore
from map_reduce.errors import BlockCorruptError, BlockMissingError, ProtocolError
from map_reduce.messages import BlockRef
from map_reduce.messages.identifiers import digest_of

CONTENTS = {f"{job}/{n}": job.encode() * 2 * n for job in "ab" for n in (1, 2, 3)}


def block(name, data):
    return BlockRef(name, len(data), digest_of(data))


def tiered(folder, memory_bytes_max):
    disk = DiskBlockStore(folder, temporary=True)
    return TieredBlockStore(disk, memory_bytes_max=memory_bytes_max)


@pytest.mark.parametrize("kind", ["memory", "disk", "tiered"])
def test_store_matches_model_over_random_operations(tmp_path, kind):
    folder = tmp_path / "blocks"
    store = {
        "memory": MemoryBlockStore,
        "disk": lambda: DiskBlockStore(folder, temporary=True),
        "tiered": lambda: tiered(folder, 8),
    }[kind]()
    rng = random.Random(1)
    whole, halves, changed = {}, {}, set()
    store.watch(changed.add)
    for _ in range(400):
        name, action = rng.choice([*CONTENTS]), rng.randrange(14)
        data = CONTENTS[name]
        ref, half = block(name, data), len(data) // 2
        listed = {*store.refs()}
        changed.clear()
        if action < 2:
            prefix = name[: rng.choice((1, 3))]
            doomed = [n for n in (*whole, *halves) if n.startswith(prefix)]
            assert store.delete_prefix(prefix) == len(doomed)
            whole = {n: r for n, r in whole.items() if n not in doomed}
            halves = {n: h for n, h in halves.items() if n not in doomed}
        elif action == 2:
            store.discard(name)
            whole.pop(name, None)
            halves.pop(name, None)
        elif action == 3:
            path = store.path_of(name)
            expected = data if name in whole and kind != "memory" else None
            assert (path and path.read_bytes()) == expected
        elif action < 8 and name not in (*whole, *halves):
            if action == 4:
                whole[name] = rng.choice((ref, BlockRef(name, len(data), b"")))
                store.adopt_bytes(whole[name], data)
            elif action == 5:
                with pytest.raises(BlockCorruptError):
                    store.put_chunk(ref, 0, data.upper())
            elif action == 6:
                store.adopt_bytes(ref, data.upper())
                assert store.delete_if_damaged(name) == ref
        else:
            offset = rng.choice((0, half))
            if name not in whole and halves.setdefault(name, offset) != offset:
                whole[name] = ref
                del halves[name]
            assert store.put_chunk(ref, offset, data[:half]) == (name in whole)

        assert store.delete_if_damaged(name) is None
        assert Counter(store.refs()) == Counter(r for r in whole.values() if r.digest)
        assert {r.name for r in listed ^ {*store.refs()}} <= changed
        sizes = sum((Counter({n[0]: r.size_bytes}) for n, r in whole.items()), Counter())
        assert store.bytes_by_job() == sizes
        assert store.usage() == (len(whole), sum(sizes.values()))
        assert store.ref_of(name) == (ref if whole.get(name) == ref else None)
        if name in whole:
            assert store.read(name, 1, 2) == (data[1:3], len(data))
        else:
            with pytest.raises(BlockMissingError):
                store.read(name, 0, 1)
        if kind == "memory":
            assert store.held_bytes == sum(len(CONTENTS[n]) for n in (*whole, *halves))
        if kind == "tiered":
            assert sum(len(store.bytes_in_memory(n) or b"") for n in whole) <= 8
    store.delete_prefix("a")
    store.delete_prefix("b")
    assert not [path for path in folder.glob("*") if path.is_file()]
    store.close()
    assert not folder.exists()


def test_block_stays_in_memory_only_if_it_is_small_and_fits(tmp_path):
    for limit, largest in ((10, 10), (1 << 20, SMALL_BYTES_MAX)):
        for size in (largest, largest + 1):
            store, data = tiered(tmp_path / "blocks", limit), bytes(size)
            store.put_chunk(block("a", data), 0, data)
            assert (store.bytes_in_memory("a") == data) == (size == largest)
            store.discard("a")
            store.adopt_bytes(block("a", data), data)
            assert (store.bytes_in_memory("a") == data) == (size == largest)
            store.close()


def test_partial_block_is_restarted_if_other_data_is_sent_under_its_name(tmp_path):
    for store in (MemoryBlockStore(), DiskBlockStore(tmp_path / "blocks", temporary=True)):
        assert not store.put_chunk(block("a", b"1234"), 0, b"12")
        assert not store.put_chunk(block("a", b"5678"), 2, b"78")
        assert store.put_chunk(block("a", b"5678"), 0, b"56")
        assert store.read("a", 0, 9) == (b"5678", 4)


def test_partial_block_reserves_its_missing_bytes_until_reservation_expires(tmp_path, monkeypatch):
    monitor = DiskSpaceMonitor([tmp_path], 0, lambda folder: DiskSpace(1000, 100))
    monkeypatch.setattr(disk_store, "DiskSpaceMonitor", lambda folders, keep_mb: monitor)
    store = DiskBlockStore(tmp_path, temporary=True)
    store.put_chunk(block("a", bytes(70)), 0, bytes(10))
    with pytest.raises(OSError, match="do not fit"):
        store.put_chunk(block("b", bytes(41)), 0, bytes(1))
    assert not store.has_block("b")
    assert not store.put_chunk(block("b", bytes(40)), 0, bytes(1))
    store.discard("b")
    (part,) = tmp_path.iterdir()
    os.utime(part, (1, 1))
    assert not store.put_chunk(block("c", bytes(100)), 0, bytes(1))


def test_reopening_deletes_map_outputs_only_if_disk_is_nearly_full(tmp_path, monkeypatch):
    store, ref = DiskBlockStore(tmp_path, temporary=True), block("a/b-c", b"x")
    store.adopt_bytes(ref, b"x")
    store.adopt_bytes(BlockRef("a/map/1", 1, b""), b"x")
    for missing_bytes, outputs in ((0, ["a/map/1"]), (1, [])):
        space = 1 << 40, disk_store.START_FREE_BYTES_MIN - missing_bytes
        monkeypatch.setattr(disk_store, "disk_bytes", lambda folder, space=space: space)
        store = DiskBlockStore(tmp_path, temporary=True)
        assert (store.map_outputs(), store.refs()) == (outputs, (ref,))
    assert store.delete_prefix("a") == 1


def test_received_ranges_are_complete_exactly_when_all_bytes_are_covered():
    for seed in range(60):
        rng = random.Random(seed)
        ranges, missing = ReceivedRanges(10), set(range(10))
        while missing:
            assert not ranges.complete
            offset, length = rng.randrange(-1, 10), rng.randint(1, 4)
            if offset < 0 or offset + length > 10:
                with pytest.raises(ProtocolError):
                    ranges.add(offset, length)
            else:
                ranges.add(offset, length)
                missing -= set(range(offset, offset + length))
        assert ranges.complete


def test_only_last_range_can_grow_at_range_limit(monkeypatch):
    monkeypatch.setattr(received_ranges, "RANGES_MAX", 3)
    ranges = ReceivedRanges(20)
    for offset in (4, 0, 2, 5):
        ranges.add(offset, 1)
    with pytest.raises(ProtocolError, match="gaps"):
        ranges.add(8, 1)
