"""How automatic results and use records are stored, and that they never displace paid results."""

import errno
import os
import random
from unittest import mock

import pytest

from map_reduce.cache import folder_eviction
from map_reduce.cache.call_results.file_format import AnswerRow, token_set_id
from map_reduce.cache.call_results.files import list_files
from map_reduce.cache.call_results.merging import FAN_IN, Merger
from map_reduce.cache.call_results.reader import CallResultReader
from map_reduce.cache.call_results.writer import CallResultWriter
from map_reduce.cache.eviction_order import IN_USE_S, EvictionOrder
from map_reduce.cache.folder_store import FolderStore
from map_reduce.cache.store import EntryOwner, find_results, is_entry_name
from map_reduce.dht.blocks.disk_space import DiskSpace
from map_reduce.messages.cache import derive_work_key
from map_reduce.messages.call_cache import CallResultKey
from map_reduce.messages.entry_names import ResultFileName, entry_kind

KEYS = A, B, C = [derive_work_key(name) for name in "abc"]
OWNER = EntryOwner("job", "job")
NOW_S = 10_000.0
RECORD, OUTPUT = "used-" + "0" * 16, "0-end.1"


def paid(age):
    return str(ResultFileName(age, 1, 1, "0" * 16))


def automatic(age):
    return str(ResultFileName(age, 1, 1, "0" * 16, is_automatic=True))


def test_longest_automatic_name_is_valid_and_parsed():
    name = ResultFileName(2**56 - 1, 2**32, 2**32, "f" * 16, is_automatic=True)
    assert is_entry_name(str(name))
    assert ResultFileName.parse(str(name)) == name


def sort(*units, **options):
    order = EvictionOrder()
    for *unit, record_bytes in units:
        order.add(*unit, record_bytes=record_bytes)
    used_bytes = sum(unit[3] for unit in units)
    return [target for target, _, _ in order.sort(NOW_S, used_bytes, **options)]


def test_automatic_results_go_after_splits_of_their_run_and_before_old_paid_results():
    units = [
        ("paid", "answers", 1, 1, 0),
        ("automatic", "automatic", 5000, 1, 0),
        ("same run", "other", 5100, 1, 0),
        ("later run", "other", 5001 + IN_USE_S, 1, 0),
    ]
    assert sort(*units) == ["same run", "automatic", "paid", "later run"]
    assert sort(*units, keeps_paid=True) == ["same run", "automatic", "later run"]


@pytest.mark.parametrize("seed", range(20))
def test_every_unit_that_precedes_a_paid_result_still_does_with_automatic_ones(seed):
    rng = random.Random(seed)
    kinds = ["answers", "note", "other"]
    plain = [(at, rng.choice(kinds), rng.uniform(8000, NOW_S), 10, 0) for at in range(30)]
    added = [("results", "automatic", rng.uniform(8000, NOW_S), 500, 0)]
    added.append(("records", "other", rng.uniform(8000, NOW_S), 500, 500))
    before, after = sort(*plain), sort(*plain, *added)
    for target in (unit[0] for unit in plain if unit[1] == "answers"):
        expected = {*before[: before.index(target)], "results", "records"}
        assert expected <= {*after[: after.index(target)]}


class Folder:
    """A cache of 1 MiB, whose entries take multiples of 4 KiB."""

    def __init__(self, path):
        self.path = path
        self.free_bytes = lambda: 1 << 40
        self.store = FolderStore(path / "cache", 1, self.measure)

    def measure(self, _):
        return mock.Mock(DiskSpace, total_bytes=0, free_bytes=self.free_bytes())

    def add(self, key, name, units=1, owner=OWNER):
        (self.path / "entry").write_bytes(bytes(units * 4096 - 1024))
        return self.store.put(key, name, self.path / "entry", owner)

    def names(self):
        return {path.name for path in self.path.glob("cache/entries-1/keys/*/*")}

    def age(self, key, used_at_s):
        os.utime(self.path / "cache/entries-1/keys" / key, (used_at_s, used_at_s))


@pytest.fixture
def folder(tmp_path):
    return Folder(tmp_path)


@pytest.mark.parametrize("key", [A, B])
def test_old_paid_results_above_the_eviction_target_survive_automatic_writes(folder, key):
    for age in range(12):
        folder.add(A, paid(age), 20)
    folder.age(A, 1)
    for age in range(30):
        assert folder.add(key, automatic(age), 4)
    assert folder.add(C, paid(12), 8)
    assert folder.names() >= {*map(paid, range(13))}
    assert automatic(0) not in folder.names()
    assert folder.store.count_result_evictions() == 0


def test_paid_results_that_exceed_the_limit_are_evicted_after_all_automatic_ones(folder):
    for age in range(11):
        folder.add(A, paid(age), 20)
    folder.add(A, automatic(99), 10)
    folder.add(A, paid(11), 50)
    assert folder.names() == {*map(paid, range(2, 12))}


def test_automatic_result_is_rejected_without_repeated_scans_if_paid_ones_leave_no_room(folder):
    folder.add(A, paid(0), 250)
    scan = mock.Mock(wraps=folder_eviction.stored_keys)
    with mock.patch.object(folder_eviction, "stored_keys", scan):
        assert not any(folder.add(B, name, 10) for name in (automatic(1), automatic(2), RECORD))
    assert (folder.names(), scan.call_count) == ({paid(0)}, 1)
    assert "MR_CACHE_MB_MAX" in folder.store.last_failure.reason


def test_automatic_results_make_room_for_paid_ones_on_a_full_disk(folder):
    for age in range(3):
        folder.add(A, automatic(age))
    folder.free_bytes = lambda: (3 - len(folder.names())) * 8192
    assert not folder.add(B, OUTPUT)
    assert folder.add(B, paid(5))
    assert folder.names() == {automatic(1), automatic(2), paid(5)}


def test_automatic_results_leave_a_margin_while_another_process_evicts(folder, monkeypatch):
    folder.add(A, paid(0), 250)
    busy = BlockingIOError(errno.EAGAIN, "locked")
    monkeypatch.setattr(folder_eviction, "lock_file", mock.Mock(side_effect=busy))
    assert not all(folder.add(B, automatic(age), 4) for age in range(20))
    assert folder.add(A, paid(1))


def row(number):
    return AnswerRow(bytes([number]) * 16, b"", number + 1, bytes([number]), {}, False, 0)


def test_writing_merging_and_listing_automatic_results_is_no_use_of_paid_ones(folder):
    folder.add(A, paid(0), 100)
    folder.add(B, paid(1), 100)
    folder.age(A, 1)
    folder.age(B, 2)
    writer = CallResultWriter(folder.store, A, OWNER, folder.path, is_automatic=True)
    for number in range(FAN_IN):
        writer.add_rows((), [row(number)])
    writer.close()
    listed = list_files(folder.store, A, is_automatic=True)
    assert sorted(entry_kind(entry.name) for entry in listed) == ["answers", "automatic"]
    folder.add(C, paid(2), 100)
    assert folder.names() == {paid(1), paid(2)}


def test_merges_keep_the_kinds_apart_and_a_reader_finds_both(folder):
    tokens = (("name", "token"),)
    with mock.patch.object(CallResultWriter, "_merge"):
        for number in range(2 * FAN_IN):
            is_automatic = number % 2 == 1
            writer = CallResultWriter(
                folder.store, A, OWNER, folder.path, is_automatic=is_automatic
            )
            writer.add_rows(tokens, [row(number)])
    assert Merger(folder.store, folder.path).merge_tiers(list_files(folder.store, A)) == 2
    parsed = map(ResultFileName.parse, folder.names())
    assert {(name.rows, name.is_automatic) for name in parsed} == {(FAN_IN, False), (FAN_IN, True)}
    keys = [CallResultKey(row(number).digest, b"") for number in range(2 * FAN_IN)]
    found = CallResultReader(folder.store, A).find(keys)
    assert [one.pickled for one in found] == [bytes([number]) for number in range(2 * FAN_IN)]
    assert {token_set_id(one.tokens) for one in found} == {token_set_id(tokens)}


def test_listing_counts_automatic_files_but_no_use_records_and_clear_deletes_both(folder):
    folder.add(A, paid(0), owner=EntryOwner("other", "other"))
    for key, name in [(A, automatic(1)), (B, RECORD), (B, OUTPUT)]:
        folder.add(key, name)
    assert {job.label: job.entries for job in folder.store.listing().jobs} == {"job": 2, "other": 1}
    folder.store.clear("job")
    assert folder.names() == {paid(0)}


def test_key_with_only_a_use_record_has_no_results(folder):
    for key, name in [(A, RECORD), (B, RECORD), (B, OUTPUT)]:
        folder.add(key, name)
    [(key, [entry])] = find_results(folder.store, KEYS).items()
    assert (key, entry.name) == (B, OUTPUT)
