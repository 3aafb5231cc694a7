"""The ring's cache store and its nodes' services, connected by direct calls, with a fake clock."""

import random
from functools import partial
from types import SimpleNamespace

import pytest

from map_reduce.cache import ring_index, ring_ranges, ring_requests, ring_service, ring_store
from map_reduce.cache.store import EntryOwner, LastFailure
from map_reduce.dht.blocks.store import MemoryBlockStore
from map_reduce.errors import BlockMissingError, Refused, Unreachable
from map_reduce.messages import (
    BlockRef,
    DeleteCached,
    DeleteCacheGroups,
    FindCached,
    GetCacheState,
    ReadCached,
    Rejected,
    names,
)
from map_reduce.messages.cache import derive_key, derive_work_key
from map_reduce.messages.entry_names import ResultFileName
from map_reduce.messages.identifiers import Address, Member, digest_of, identifier_of

KEYS = [derive_key(number) for number in range(12)]
ROWS_MAX, KEYS_MAX, NAMES_MAX, DATA_BYTES_MAX = 3, 2, 2, 16
DISK_BLOCK = ring_index.DISK_BLOCK_BYTES
TENTH_MB = 25 * DISK_BLOCK


def result_name(age, is_automatic=False):
    return str(ResultFileName(age, 1, 1, "0" * 16, is_automatic=is_automatic))


def adopt(blocks, name, data):
    blocks.adopt_bytes(BlockRef(name, len(data), digest_of(data)), data)


class Ring:
    """The nodes of a ring. This class also stands in for the clock, transport and block service."""

    def __init__(self, folder, size, replicas, limit_mb):
        self.folder, self.replicas = folder, replicas
        self.now_s = 1000.0
        self.members = [Member(Address("node", port), 1) for port in range(1, size + 1)]
        self.me = self.members[0]
        self.down, self.full, self.deleted = set(), set(), set()
        self.sent = []
        self.write_error = None
        self.failure = LastFailure()
        self.blocks = {member: MemoryBlockStore() for member in self.members}
        self.services = {}
        self.requests = ring_requests.CacheRequests(self, lambda: self.members)
        for number, member in enumerate(self.members):
            self.blocks[member].watch(lambda name, at=member: self.services[at].changed(name))
            self.start(member, limit_mb + number)
        self.store = self.open_store()

    def open_store(self, **options):
        return ring_store.RingStore(
            self.requests, self.locate, reader=self, writer=self, replicas=self.replicas,
            place="ring", **options,
        )  # fmt: skip

    def start(self, member, limit_mb=1):
        self.services[member] = ring_service.CacheService(
            self.blocks[member],
            self.requests,
            delete=partial(self.delete, member),
            shortage=lambda: "full" if member in self.full else "",
            last_failure=lambda: self.failure,
            shared_folder="",
            limit_mb=limit_mb,
            data_folder=self.folder if member == self.me else None,
        )

    def time(self):
        return self.now_s

    monotonic = time

    def time_ns(self):
        return int(self.now_s * 1e9)

    def is_silent(self, address):
        return any(member.address == address for member in self.down)

    def handle(self, member, message):
        return self.services[member].handlers()[type(message)](message)

    def ask(self, messages, timeout_s, enough, for_all=False):
        replies = {}
        for member, message in messages.items():
            if replies and enough(replies) and not for_all:
                break
            self.sent.append((member, message))
            assert len(self.sent) < 5000
            if isinstance(message, ReadCached):
                assert len(message.rows) <= ROWS_MAX
                assert len(message.names) <= NAMES_MAX
                assert sum(row[2] for row in message.rows) <= ring_ranges.REQUEST_DATA_BYTES_MAX
            for field in ("keys", "ids", "names"):
                assert len(getattr(message, field, ())) <= KEYS_MAX
            if member not in self.down:
                reply = self.handle(member, message)
                assert len(getattr(reply, "rows", ())) <= ROWS_MAX
                if not (replies and enough(replies)):
                    replies[member] = reply
        return replies

    def delete(self, member, ended):
        assert ended.blocks
        self.deleted.add(ended.job_id)
        self.blocks[member].delete_prefix(ended.job_id)

    def locate(self, identifier):
        return random.Random(identifier).sample(self.members, min(self.replicas, len(self.members)))

    def put(self, name, data):
        if self.write_error:
            raise self.write_error
        if names.get_job_id(name) in self.deleted:
            raise Refused("the group has been deleted")
        for member in self.locate(identifier_of(name)):
            adopt(self.blocks[member], name, data)

    def put_copy(self, ref, path):
        data = path.read_bytes()
        assert (ref.size_bytes, ref.digest) == (len(data), digest_of(data))
        self.put(ref.name, data)

    def get(self, ref):
        for blocks in self.blocks.values():
            if (data := blocks.bytes_in_memory(ref.name)) and digest_of(data) == ref.digest:
                return data
        raise BlockMissingError(ref.name)

    def fetch(self, ref, path):
        path.write_bytes(b"partial")
        path.write_bytes(self.get(ref))
        return path

    def file(self, data):
        (self.folder / "entry").write_bytes(data)
        return self.folder / "entry"

    def add(self, key, name="n", data=b"data", job="job", after_s=1):
        self.now_s += after_s
        is_stored = self.store.put(key, name, self.file(data), EntryOwner(job, job))
        assert not (self.folder / "entry").exists()
        return is_stored

    def entries(self, keys=KEYS):
        return [entry for own in self.store.find(keys).values() for entry in own]

    def contents(self):
        return {(entry.key, entry.name): self.store.read(entry) for entry in self.entries()}

    def group_of(self, key):
        return names.get_job_id(self.entries([key])[0].ref.name)


@pytest.fixture
def make_ring(tmp_path, monkeypatch):
    """Returns a factory of rings whose messages have small limits, so that paging is common."""
    for module in (ring_index, ring_ranges, ring_service):
        monkeypatch.setattr(module, "CACHE_ROWS_MAX", ROWS_MAX)
    monkeypatch.setattr(ring_ranges, "NAMES_MAX", NAMES_MAX)
    monkeypatch.setattr(ring_ranges, "REQUEST_DATA_BYTES_MAX", DATA_BYTES_MAX)
    monkeypatch.setattr(ring_requests, "CACHE_KEYS_MAX", KEYS_MAX)
    monkeypatch.setattr(ring_requests, "CACHE_GROUPS_MAX", KEYS_MAX)
    monkeypatch.setattr(ring_requests, "ParallelRequester", lambda peers, *_, **__: peers)

    def make_ring(size=3, replicas=2, limit_mb=1):
        ring = Ring(tmp_path, size, replicas, limit_mb)
        for module in (ring_store, ring_service):
            monkeypatch.setattr(module, "time", ring)
        return ring

    return make_ring


@pytest.fixture
def ring(make_ring):
    return make_ring()


def test_index_matches_its_blocks_after_random_changes(monkeypatch):
    monkeypatch.setattr(ring_index, "CACHE_ROWS_MAX", ROWS_MAX)
    rng = random.Random(0)
    ids = [names.cache_group(bytes([number]) * 32) for number in range(2)]
    candidates = [*map(names.cache_label, ids)] + [
        names.cache_entry(ids[at % 2], key, name, at)
        for key in KEYS[:2]
        for name in ("m", "n", result_name(1))
        for at in (15, 16)
    ]
    disk_blocks = {0: 1, 1: 1, DISK_BLOCK: 1, DISK_BLOCK + 1: 2}
    blocks = MemoryBlockStore()
    adopt(blocks, "0" * 64 + "/functions", b"not cached")
    index = ring_index.CacheIndex(blocks, {})
    blocks.watch(index.changed)
    adopt(blocks, "0" * 64 + "/input/0", b"not cached")
    sizes = {}
    for step in range(150):
        for name in rng.choices(candidates, k=2):
            if rng.random() < (0.8 if step < 90 else 0.05):
                sizes[name] = rng.choice([*disk_blocks])
                adopt(blocks, name, bytes(sizes[name]))
            elif sizes.pop(name, None) is not None:
                blocks.discard(name)
        parsed = {name: one for name in sizes if (one := names.parse_cache_entry(name))}
        assert {ref.name: entry for ref, entry in index.entries()} == parsed
        expected = {
            id: (
                sum(name in parsed for name in own),
                sum(result_name(1) in name for name in own),
                sum(disk_blocks[sizes[name]] for name in own) * DISK_BLOCK,
            )
            for id in ids
            if (own := [name for name in sizes if name.startswith(id)])
        }
        groups = index.groups()
        assert {g.id: (g.entries, g.result_files, g.size_bytes) for g in groups} == expected
        assert index.size_bytes() == sum(group.size_bytes for group in groups)
        latest = {parsed[name][:2]: name for name in sorted(parsed, key=lambda n: parsed[n][2])}
        skip = rng.randrange(4)
        rest = [latest[pair] for key in KEYS[:2] for pair in sorted(latest) if pair[0] == key]
        rest = rest[skip:]
        uses = index.uses
        page = index.find(FindCached(tuple(KEYS[:2]), skip), 1.0)
        assert [ref.name for ref in page.rows] == rest[:ROWS_MAX]
        assert (page.more, index.uses) == (len(rest) > ROWS_MAX, uses + bool(rest))


def test_store_matches_a_dictionary_while_one_node_is_down(ring):
    rng = random.Random(1)
    expected = {}
    for _ in range(60):
        key, name, data = rng.choice(KEYS[:5]), rng.choice("abcdefgh"), rng.randbytes(40)
        assert ring.add(key, name, data, rng.choice("xyz"))
        expected[key, name] = data
    for down in [None, *ring.members]:
        ring.down = {down} - {None}
        ring.sent.clear()
        assert ring.contents() == expected
        assert sum(member == down for member, _ in ring.sent) <= 1
        ranges = {
            entry: [(rng.randrange(45), rng.choice([0, 1, 15, 16, 17, 33])) for _ in range(count)]
            for entry, count in zip(ring.entries(), rng.choices([1, 2, 4], k=99), strict=False)
        }
        parts = {
            entry: [expected[entry.key, entry.name][at : at + size] for at, size in own]
            for entry, own in ranges.items()
        }
        assert ring.store.read_ranges(ranges) == parts
        assert ring.store.read_ranges(ranges, best_copy=True) == parts


def test_read_prefers_own_node_and_falls_back_to_other_copies(make_ring, tmp_path):
    ring = make_ring(replicas=3)
    ring.add(KEYS[0])
    [entry] = ring.entries()
    own, silent, other = ring.members
    assert ring.requests.sort_by_cost([other, own]) == [own, other]
    ring.down = {silent}
    assert ring.requests.sort_by_cost([silent, other, own]) == [own, other, silent]
    ranges = {entry: [(1, 2)]}
    ring.blocks[own].adopt_bytes(entry.ref, b"junk")
    assert ring.store.read_ranges(ranges) == {entry: [b"un"]}
    assert ring.store.read_ranges(ranges, best_copy=True) == {entry: [b"at"]}
    ring.blocks[own].discard(entry.ref.name)
    assert ring.store.read_ranges(ranges) == {entry: [b"at"]}
    path = tmp_path / "new" / "fetched"
    assert ring.store.fetch(entry, path).read_bytes() == b"data"
    ring.blocks[other].discard(entry.ref.name)
    assert ring.store.read_ranges(ranges) == {}
    ring.blocks[silent].discard(entry.ref.name)
    assert (ring.store.read(entry), ring.store.fetch(entry, path)) == (None, None)
    assert not path.exists()


def test_journals_are_listed_across_pages(make_ring):
    ring = make_ring(size=1)
    journals = [f"{'0' * 64}/calls/{number}" for number in range(2 * ROWS_MAX + 1)]
    for name in [*journals, "0" * 64 + "/functions"]:
        ring.put(name, b"data")
    assert sorted(ref.name for ref in ring.requests.find_journals("0" * 64 + "/calls/")) == journals


@pytest.mark.parametrize("size", [1, 3])
def test_listing_counts_no_replicas_and_clear_deletes_by_label(make_ring, size):
    ring = make_ring(size, limit_mb=4)
    for job in "abcdefg":
        ring.add(KEYS[0], job, job=job)
    ring.add(KEYS[1], job="b")
    listing = ring.store.listing()
    assert listing.jobs[0][:4] == ("b", 2, 3 * DISK_BLOCK, pytest.approx(ring.now_s))
    assert [job[:3] for job in listing.jobs[1:]] == [(job, 1, 2 * DISK_BLOCK) for job in "gfedca"]
    assert listing.limit_bytes == (4 if size == 1 else 6) << 20
    assert ring.store.limit_bytes() == 4 << 20
    ring.store.clear("b")
    assert sorted(ring.contents()) == [(KEYS[0], job) for job in "acdefg"]
    ring.store.clear()
    assert not any(blocks.refs() for blocks in ring.blocks.values())
    # The job's group has been deleted, so the write is retried in a new group.
    assert ring.add(KEYS[0], job="a")


def test_clear_and_listing_report_unreachable_nodes(ring):
    ring.add(KEYS[0])
    ring.down = {ring.members[1]}
    with pytest.raises(Unreachable, match=r"not cleared on [^,]*node:2[^,]*, which"):
        ring.store.clear()
    ring.down = {*ring.members}
    with pytest.raises(Unreachable, match="cannot reach any node"):
        ring.store.listing()
    assert ring.store.limit_bytes() == ring_store.GROUP_BYTES_MAX
    ring.down = set()
    assert ring.store.limit_bytes() == 1 << 20


def test_groups_are_separated_by_job_and_kind_and_limited_in_size(ring, monkeypatch):
    monkeypatch.setattr(ring_ranges, "REQUEST_DATA_BYTES_MAX", 1000)
    monkeypatch.setattr(ring_store, "OPEN_GROUPS_MAX", 3)
    ring.store = ring.open_store(group_bytes_max=12)
    writes = [("a", "n")] * 4 + [("a", result_name(1)), ("b", "n"), ("a", "n")]
    # The fourth open group closes the oldest one.
    writes += [("c", "n"), ("b", "n"), ("a", "n")]
    for key, (job, name) in zip(KEYS, writes, strict=False):
        ring.add(key, name, job=job)
    groups = [*map(ring.group_of, KEYS[: len(writes)])]
    assert [*map(groups.index, groups)] == [0, 0, 0, 3, 4, 5, 3, 7, 5, 9]
    labels = ring.store.read_labels(entries := ring.entries())
    assert [labels[entry] for entry in sorted(entries, key=lambda e: KEYS.index(e.key))] == [
        job for job, _ in writes
    ]


def test_replace_needs_all_parts_and_inherits_first_group_and_latest_time(ring):
    for name in "abcd":
        ring.add(KEYS[0], name, job=name)
    *parts, last = ring.entries()
    ring.write_error = Refused("no space")
    assert not ring.store.replace(parts, "merged", ring.file(b"abc"))
    ring.write_error = None
    assert ring.store.replace(parts, "merged", ring.file(b"abc"))
    assert not (ring.folder / "entry").exists()
    assert not ring.store.replace([last, parts[0]], "again", ring.file(b"da"))
    assert ring.contents() == {(KEYS[0], "d"): b"data", (KEYS[0], "merged"): b"abc"}
    stored_at_us = names.parse_cache_entry(parts[-1].ref.name).stored_at_us
    group = names.get_job_id(parts[0].ref.name)
    assert ring.entries()[1].ref.name == names.cache_entry(group, KEYS[0], "merged", stored_at_us)


def test_failed_write_pauses_the_store_and_warns_once_per_job(ring, caplog):
    ring.write_error = Refused("no space")
    for job in "aab":
        assert not ring.add(KEYS[0], job=job, after_s=ring_store.PAUSE_S)
    assert caplog.text.count("cannot store work") == 2
    ring.write_error = None
    assert not ring.add(KEYS[0], after_s=ring_store.PAUSE_S / 2)
    assert ring.store.last_failure.reason == "no space"
    assert ring.add(KEYS[0], after_s=ring_store.PAUSE_S / 2)


def test_missing_file_or_invalid_name_does_not_pause_the_store(ring, tmp_path):
    assert not ring.store.put(KEYS[0], "n", tmp_path / "missing", EntryOwner("job", "job"))
    for key, name in [("short", "n"), (KEYS[0], "N/A")]:
        with pytest.raises(ValueError, match="not the key and name"):
            ring.add(key, name, after_s=0)
    assert ring.add(KEYS[0], after_s=0)


def test_disks_count_as_full_once_a_replica_group_can_lose_its_majority(make_ring):
    for size, replicas, tolerated in [(1, 3, 0), (2, 3, 0), (3, 2, 0), (5, 3, 1), (5, 5, 2)]:
        ring = make_ring(size, replicas)
        ring.full = {*ring.members[:tolerated]}
        assert ring.store.list_full_disks() == []
        assert ring.add(KEYS[0])
        ring.full.add(ring.members[tolerated])
        assert ring.store.list_full_disks() == [f"node:{n + 1}" for n in range(tolerated + 1)]
        assert ring.add(KEYS[0], after_s=ring_store.PAUSE_S / 2)
        assert not ring.add(KEYS[0], after_s=ring_store.PAUSE_S / 2)
        assert "nearly full" in ring.store.last_failure.reason


def test_node_over_its_limit_evicts_least_recently_used_groups_everywhere(make_ring):
    ring = make_ring(size=2)
    # Eight groups, each with a label, fill the limit exactly.
    for key in KEYS[:8]:
        ring.add(key, data=b"x" * (31 * DISK_BLOCK), job=key)
    ring.services[ring.me].step()
    assert not ring.deleted
    ring.now_s += 1
    ring.handle(ring.members[1], FindCached((KEYS[0],)))
    ring.add(KEYS[8], data=b"x" * DISK_BLOCK)
    ring.services[ring.me].step()
    assert {entry.key for entry in ring.entries()} == {*KEYS[:9]} - {KEYS[1]}
    ring.add(KEYS[9], data=b"x" * (40 * DISK_BLOCK))
    ring.services[ring.me].step()
    assert len(ring.deleted) == 3
    assert ring.store.count_result_evictions() == 0


def test_evicted_call_results_raise_the_counter_on_all_nodes(make_ring):
    ring = make_ring(size=2)
    other = ring.members[1]
    ring.handle(other, DeleteCached((), 5))
    ring.handle(other, DeleteCached((), 2))
    assert ring.store.count_result_evictions() == 5
    for age in range(11):
        ring.add(KEYS[0], result_name(age), b"x" * TENTH_MB)
    ring.services[ring.me].step()
    assert [entry.name for entry in ring.entries()] == [*map(result_name, range(2, 11))]
    assert [state.result_evictions for state in ring.requests.states().values()] == [6, 6]
    assert ring.store.count_result_evictions() == 6
    ring.down = {*ring.members}
    assert ring.store.count_result_evictions() == 6


@pytest.mark.parametrize("key", KEYS[:2])
def test_old_paid_results_above_the_eviction_target_survive_automatic_ones(make_ring, key):
    ring = make_ring(size=2)
    for age in range(10):
        ring.add(KEYS[0], result_name(age), b"x" * TENTH_MB)
    ring.add(key, result_name(20, is_automatic=True), b"x" * TENTH_MB, after_s=9999)
    ring.services[ring.me].step()
    assert [entry.name for entry in ring.entries()] == [*map(result_name, range(10))]
    assert ring.store.count_result_evictions() == 0


def test_use_of_automatic_results_does_not_protect_paid_results_of_their_key(make_ring):
    ring = make_ring(size=2)
    for age, key in enumerate(KEYS[:2]):
        ring.add(key, result_name(age), b"x" * 4 * TENTH_MB, job=key)
    ring.add(KEYS[0], result_name(5, is_automatic=True), job=KEYS[0])
    assert len(ring.store.find(KEYS[:1], is_automatic=True)[KEYS[0]]) == 2
    ring.add(KEYS[2], result_name(2), b"x" * 4 * TENTH_MB)
    ring.services[ring.me].step()
    assert {entry.name for entry in ring.entries()} == {result_name(1), result_name(2)}


def test_time_of_last_use_survives_restart(make_ring):
    ring = make_ring(size=1)
    ring.add(KEYS[0])
    saved = ring.folder / ring_service.USES_FILE
    for now_s in (2000, 3000):
        ring.now_s = now_s
        ring.entries()
        ring.services[ring.me].step()
        contents = saved.read_bytes()
        saved.unlink()
        ring.services[ring.me].step()
        assert not saved.exists()
    for data, used_at_s in [(contents, 3000), (b"damaged", 1001)]:
        saved.write_bytes(data)
        ring.start(ring.me)
        assert ring.store.listing().jobs[0].used_at_s == used_at_s


def test_state_reports_last_failure_with_its_age(ring):
    assert ring.handle(ring.me, GetCacheState("")).failure == ""
    ring.failure = SimpleNamespace(reason="no space", at_s=ring.now_s - 7)
    state = ring.handle(ring.me, GetCacheState(""))
    assert (state.failure, state.failure_age_s) == ("no space", 7)


def test_requests_that_include_blocks_of_jobs_are_rejected(make_ring):
    ring = make_ring(size=1)
    ring.add(KEYS[0])
    ring.put(block := "0" * 64 + "/functions", b"code")
    blocks = ring.entries()[0].ref.name, block
    for message in (
        DeleteCacheGroups(tuple(map(names.get_job_id, blocks))),
        DeleteCached(blocks, 0),
        ReadCached(blocks, ((1, 0, 4),)),
    ):
        assert isinstance(ring.handle(ring.me, message), Rejected)
    assert len(ring.blocks[ring.me].refs()) == 3


def test_unresponsive_nodes_are_awaited_only_if_there_are_no_others(ring):
    ring.ask = lambda messages, timeout_s, enough, for_all: enough
    messages = dict.fromkeys(ring.members)
    ring.down = {*ring.members[1:]}
    assert ring.requests.request_all(messages)({ring.me: None})
    ring.down = {*ring.members}
    assert not ring.requests.request_all(messages)({ring.me: None})


def test_outdated_entries_are_deleted_from_a_group_that_also_has_paid_results(ring):
    group = names.cache_group(bytes(32))
    ring.put(names.cache_label(group), b"old")
    for key in KEYS:
        ring.put(names.cache_entry(group, key, "0-end.1", 1), b"work")
    ring.put(names.cache_entry(group, KEYS[0], result_name(1), 1), b"paid")
    current = derive_work_key("split")
    ring.add(current, "0-end.1")
    counts = {job.label: (job.entries, job.outdated_entries) for job in ring.store.listing().jobs}
    assert counts == {"old": (len(KEYS) + 1, len(KEYS)), "job": (1, 0)}

    ring.down.add(ring.members[1])
    with pytest.raises(Unreachable, match="was not cleared"):
        ring.store.clear_outdated()
    ring.down.clear()
    assert ring.store.has_outdated()
    ring.store.clear_outdated()
    assert not ring.store.has_outdated()
    assert ring.contents() == {(KEYS[0], result_name(1)): b"paid"}
    assert len(ring.entries([current])) == 1
