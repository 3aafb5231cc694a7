"""The store for cached call results: lookups, merging, corruption and eviction."""

# ruff: noqa: F811  the tests take imported fixtures as arguments

import os
import random
import shutil
import subprocess
import sys
import warnings
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest import mock

import msgspec
import pytest
from call_result_files import (
    KEY,
    OTHER_KEY,
    OWNER,
    TOKENS,
    add,  # noqa: F401
    damage,
    digest,
    folder,  # noqa: F401
    found,
    key_of,
    merge_all,
    no_delayed_sync,  # noqa: F401
    numbers_of,
    put,  # noqa: F401
    row,
    singles,
    store,  # noqa: F401
)

from map_reduce.cache import eviction_order, folder_store
from map_reduce.cache.call_results import files, merging, reader
from map_reduce.cache.call_results import writer as writer_module
from map_reduce.cache.call_results.file_format import build_index_row, decode_index, encode_index
from map_reduce.cache.call_results.index import LARGE_GROUP, NO_SLOT, CallResultIndex
from map_reduce.cache.call_results.merging import Merger
from map_reduce.cache.call_results.reader import CallResultReader
from map_reduce.cache.call_results.writer import CallResultWriter
from map_reduce.cache.folder_store import FolderStore
from map_reduce.cache.store import EntryOwner
from map_reduce.client.cache.evictions import EvictionWatch
from map_reduce.errors import MapReduceWarning
from map_reduce.execution.calls.journal import JournalWriter
from map_reduce.messages.cache import CacheEntry, derive_key
from map_reduce.messages.call_cache import CallResultKey
from map_reduce.messages.entry_names import (
    NEW_RESULTS_MARK,
    ResultFileName,
    has_old_call_results,
    has_unrecorded_files,
)


class TestSelection:
    def test_stored_result_round_trips_with_all_fields(self, store, add):
        assert CallResultReader(store, KEY).is_empty
        add(store, [row(0, counters={"tokens": 7}, needs_origin=True)])
        add(store, [row(1)], tokens=())
        first, second, third = CallResultReader(store, KEY).find([*map(key_of, range(3))])
        assert msgspec.structs.astuple(first) == (
            1,
            b"answer 0;",
            {"tokens": 7},
            True,
            TOKENS,
            False,
            b"",
            0.0,
            False,
            (),
            False,
            0,
        )
        assert (second.tokens, third) == ((), None)

    def test_failures_and_printed_lines_are_not_stored(self, store, folder, tmp_path):
        writer = CallResultWriter(store, KEY, OWNER, tmp_path)
        journal = JournalWriter(tmp_path / "j", TOKENS, lambda _, path: writer.add_journal(path))
        journal.add(row(0, has_failed=True))
        journal.flush()
        assert store.find([KEY]) == {}
        journal.add(row(1, printed=[("stdout", b"secret")]))
        journal.flush()
        assert found(store, 2) == [None, 1]
        assert not any(b"secret" in path.read_bytes() for path in folder.iterdir())
        assert (tmp_path / "j").exists()

    @pytest.mark.parametrize("count", [3, 40])
    @pytest.mark.parametrize("is_merged", [False, True])
    def test_equal_items_get_separate_results(self, store, add, tmp_path, count, is_merged):
        rows = [row(number, "a", "here") for number in range(count)]
        add(store, rows[:0:-1], rows[:2], [row(99, "a", "there", needs_origin=True)])
        assert not is_merged or merge_all(store, tmp_path)
        keys = [key_of("a", "here", occurrence) for occurrence in range(count + 1)]
        keys += [key_of("a", "there"), key_of("a", "there", 1), key_of("a", "elsewhere")]
        keys += [key_of("a", "here", 1, (2,)), key_of("a", "there", 0, (100, 1))]
        expected = [*range(count), 0, 99, 0, 0, 2, 1]
        assert numbers_of(CallResultReader(store, KEY).find(keys)) == expected

    def test_result_that_uses_origin_is_not_reused_for_another_origin(self, store, add):
        add(store, [row(0, needs_origin=True)])
        assert CallResultReader(store, KEY).find([key_of(0, "elsewhere")]) == [None]

    def test_items_with_colliding_hashes_are_distinguished(self, store, add):
        twin = (int.from_bytes(digest(0), "big") + (2**64 - 59) * (2**32 - 5)).to_bytes(16, "big")
        add(store, [row(0)])
        assert CallResultReader(store, KEY).find([CallResultKey(twin, digest(0))]) == [None]
        add(store, [row(1, origin=0, digest=twin)])
        assert numbers_of(CallResultReader(store, KEY).find([CallResultKey(twin, digest(0))])) == [
            1
        ]

    def test_lookup_stops_at_byte_limit(self, store, add, monkeypatch):
        monkeypatch.setattr(reader, "FOUND_BYTES_MAX", 1500)
        add(store, [row(0, size=2000), row(1, size=1000), row(2, size=1000), row(3)])
        own, keys = CallResultReader(store, KEY), [*map(key_of, range(4))]
        assert [numbers_of(own.find(keys[start:])) for start in (0, 1)] == [[0], [1, 2]]

    def test_reader_ignores_results_added_after_it_was_opened(self, store, add, tmp_path):
        add(store, [row(0)])
        own = CallResultReader(store, KEY)
        assert not own.is_empty
        add(store, [row(1)])
        assert merge_all(store, tmp_path)
        assert found(own, 2) == [0, None]
        assert found(store, 2) == [0, 1]


class TestDamage:
    def test_corrupt_row_does_not_affect_other_rows(self, store, add, folder, tmp_path):
        add(store, [row(0), row(1), row(2)])
        damage(next(folder.iterdir()), b"answer 1")
        add(store, [row(3)])
        assert found(store, 4) == [0, None, 2, 3]
        assert merge_all(store, tmp_path)
        assert found(store, 4) == [0, None, 2, 3]

    def test_duplicate_row_is_served_if_one_copy_is_corrupt(self, store, add, folder):
        add(store, [row(0)], [row(0)])
        for path in folder.iterdir():
            intact = path.read_bytes()
            damage(path, b"answer 0")
            assert found(store, 1) == [0]
            path.write_bytes(intact)

    @pytest.mark.parametrize("kept_bytes", [128, 140, -3])
    def test_truncated_file_does_not_affect_other_files(
        self, store, add, folder, tmp_path, kept_bytes
    ):
        add(store, [row(0)])
        path = next(folder.iterdir())
        path.write_bytes(path.read_bytes()[:kept_bytes])
        add(store, [row(1)])
        assert found(store, 2) == [None, 1]
        assert merge_all(store, tmp_path)
        assert (found(store, 2), len([*folder.iterdir()])) == ([None, 1], 1)

    def test_evicted_file_does_not_affect_other_files(self, store, add, folder):
        add(store, *singles(2))
        own = CallResultReader(store, KEY)
        assert not own.is_empty
        min(folder.iterdir()).unlink()
        assert found(own, 2) == [None, 1]

    def test_lookups_recover_after_storage_outage(self, store, add, folder, tmp_path):
        add(store, *singles(2))
        own = CallResultReader(store, KEY)
        assert not own.is_empty
        folder.rename(tmp_path / "away")
        assert found(own, 2) == [None, None]
        (tmp_path / "away").rename(folder)
        assert found(own, 2) == [0, 1]


class Killed(BaseException):
    pass


class TestMerging:
    @pytest.mark.parametrize("method", ["find", "read_ranges"])
    @pytest.mark.parametrize("turn", range(2))
    def test_lookup_finds_all_results_despite_concurrent_merge(
        self, store, add, tmp_path, method, turn
    ):
        add(store, *singles(3))
        other, real, turns = FolderStore(tmp_path / "cache", 1024), getattr(store, method), []

        def merge_meanwhile(*arguments, **options):
            turns.append(1)
            if len(turns) == turn + 1:
                assert merge_all(other, tmp_path)
                if method == "find":
                    # A listing during a merge can miss both the input files and the merged file.
                    return {}
            return real(*arguments, **options)

        setattr(store, method, merge_meanwhile)
        assert found(store, 3) == [0, 1, 2]
        assert len(turns) > turn

    def test_lookups_succeed_while_old_files_are_deleted_after_merge(
        self, store, add, folder, tmp_path
    ):
        add(store, *singles(4))
        own = CallResultReader(store, KEY)
        assert not own.is_empty
        parts = {path: path.read_bytes() for path in folder.iterdir()}
        assert merge_all(store, tmp_path)
        for path, data in parts.items():
            path.write_bytes(data)
        for path in parts:
            path.unlink()
            assert found(own, 4) == [0, 1, 2, 3]

    def test_merge_preserves_v3_file_suffix(self, store, add, folder, tmp_path):
        add(store, *singles(2))
        converted = max(folder.iterdir())
        converted.rename(f"{converted}.v3")
        assert merge_all(store, tmp_path)
        assert [ResultFileName.parse(name).is_of_0_3 for name in os.listdir(folder)] == [True]
        assert found(store, 2) == [0, 1]

    @pytest.mark.parametrize(
        ("mark", "is_old", "is_unrecorded"),
        [("123456", True, True), ("0b0b0b", False, True), (NEW_RESULTS_MARK, False, False)],
    )
    def test_merged_file_is_as_old_as_its_oldest_part(
        self, store, add, folder, tmp_path, mark, is_old, is_unrecorded
    ):
        add(store, *singles(2))
        part = max(folder.iterdir())
        part.rename(folder / part.name.replace(f".{NEW_RESULTS_MARK}", f".{mark}"))
        assert merge_all(store, tmp_path)
        [name] = os.listdir(folder)
        assert (has_old_call_results(name), has_unrecorded_files(name)) == (is_old, is_unrecorded)

    def test_merge_interrupted_at_any_point_loses_no_results(
        self, store, add, folder, tmp_path, monkeypatch
    ):
        """A power failure can lose any unsynced write, while any deletion can persist."""
        add(store, *singles(3))
        shutil.copytree(folder, tmp_path / "before")
        parts = {*folder.iterdir()}
        for point in range(100):
            steps, synced_files, synced_names = [], set(), set()

            def step(real, *arguments, steps=steps, point=point):
                if len(steps) >= point:
                    raise Killed
                steps.append(real)
                return real(*arguments)

            def sync(path, inodes=synced_files, names=synced_names):
                names.update(os.listdir(path)) if path.is_dir() else inodes.add(path.stat().st_ino)

            with monkeypatch.context() as patch:
                patch.setattr(folder_store, "sync_path", sync)
                for name in ("write_entry", "sync_path", "replace_equal_file", "discard_file"):
                    real = getattr(folder_store, name)
                    patch.setattr(folder_store, name, lambda *a, real=real: step(real, *a))
                try:
                    is_done = merge_all(store, tmp_path)
                except Killed:
                    is_done = False
            assert found(store, 3) == [0, 1, 2]
            for path in {*folder.iterdir()} - parts:
                if path.name not in synced_names or path.stat().st_ino not in synced_files:
                    path.unlink()
            assert found(store, 3) == [0, 1, 2]
            if is_done:
                break
            shutil.rmtree(folder)
            shutil.copytree(tmp_path / "before", folder)
        assert (point, len([*folder.iterdir()])) == (8, 1)

    def test_threads_write_merge_and_read_concurrently(self, store, tmp_path):
        def work(first):
            writer = CallResultWriter(FolderStore(tmp_path / "cache", 1024), KEY, OWNER, tmp_path)
            for number in range(first, 200, 4):
                writer.add(TOKENS, [row(number)])
                if number % 5 == 0:
                    assert found(store, 200)[first : number + 1 : 4] == [
                        *range(first, number + 1, 4)
                    ]
            writer.close()

        with ThreadPoolExecutor(4) as threads:
            [*threads.map(work, range(4))]
        assert found(store, 200) == [*range(200)]

    def test_run_with_only_cache_hits_writes_nothing(self, store, folder, tmp_path):
        writer = CallResultWriter(store, KEY, OWNER, tmp_path)
        for rows in singles(70):
            writer.add(TOKENS, rows)
        writer.close()
        store.put = store.replace = None
        assert found(store, 70) == [*range(70)]
        CallResultWriter(store, KEY, OWNER, tmp_path / "unused").close()
        assert len([*folder.iterdir()]) < 20
        assert not (tmp_path / "unused").exists()

    def test_merge_keeps_labels_separate_and_limits_file_size(self, add, folder, tmp_path):
        store = FolderStore(tmp_path / "cache", 1)
        rows = singles(80, size=2500)
        add(store, *rows[:40])
        add(store, *rows[40:], owner=EntryOwner("1" * 64, "later"))
        Merger(store, tmp_path).merge_tiers(files.list_files(store, KEY))
        assert found(store, 80) == [*range(80)]
        sizes = [entry.size_bytes for entry in store.find([KEY])[KEY]]
        assert len(sizes) == 4
        assert max(sizes) <= (1 << 20) // 16
        store.clear("later")
        max(folder.iterdir()).unlink()
        left = [number for number in found(store, 80) if number is not None]
        assert left == [*range(len(left))]
        assert 20 <= len(left) < 40

    @pytest.mark.parametrize(
        ("calls", "files_max"), [(1500, 250), pytest.param(100_000, 1000, marks=pytest.mark.slow)]
    )
    def test_many_writers_of_single_results_create_few_files(self, monkeypatch, calls, files_max):
        """This is the worst case: calls are so slow that each result is written separately."""

        def write_to_memory(builder, scratch):
            index = encode_index(builder._index, builder._token_sets)
            return b"".join([index, *builder._rows]), len(index)

        monkeypatch.setattr(files.FileBuilder, "write", write_to_memory)
        store = MemoryStore()
        writers = [CallResultWriter(store, KEY, OWNER, None) for _ in range(500)]
        for number in range(calls):
            writers[number % len(writers)].add(TOKENS, [row(number, size=1000)])
        assert store.files_max <= files_max
        assert store.written_bytes < 5 * 1100 * calls
        assert found(store, calls) == [*range(calls)]


class MemoryStore:
    """An in-memory store for one key, which tracks the bytes written and the peak file count."""

    def __init__(self):
        self.entries, self.files_max, self.written_bytes = {}, 0, 0

    def find(self, keys, is_automatic=False):
        return {KEY: [*self.entries]}

    def put(self, key, name, data, owner):
        self.entries[CacheEntry(key, name, len(data))] = data
        self.written_bytes += len(data)
        self.files_max = max(self.files_max, len(self.entries))
        return True

    def replace(self, parts, name, data):
        self.put(KEY, name, data, OWNER)
        return all([*map(self.entries.pop, parts)])

    def read_ranges(self, ranges, best_copy=False):
        return {one: [self.entries[one][a : a + n] for a, n in own] for one, own in ranges.items()}

    def read_labels(self, entries):
        return dict.fromkeys(entries, OWNER.label)

    def limit_bytes(self):
        return 1 << 30


class TestEviction:
    @pytest.fixture
    def store(self, tmp_path):
        return FolderStore(tmp_path / "cache", 1)

    def test_oldest_results_are_evicted_with_one_warning(self, store, put, tmp_path):
        notes = {derive_key(name): name for name in ("last-run", "made-by", "f" * 32)}
        for key, name in notes.items():
            put(store, key, name, b"note")
        watch = EvictionWatch(FolderStore(tmp_path / "cache", 1), SimpleNamespace(is_embedded=True))
        writer = CallResultWriter(store, KEY, OWNER, tmp_path)
        rows = singles(150, size=10_000)
        for own in rows[:70]:
            writer.add(TOKENS, own)
        watch.check()
        assert found(store, 70) == [*range(70)]
        for own in rows[70:]:
            writer.add(TOKENS, own)
        with pytest.warns(MapReduceWarning, match=r"MR_CACHE_MB_MAX \(now 1;"):
            watch.check()
        writer.add(TOKENS, [row(150, size=300_000)])
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            watch.check()
        left = [number for number in found(store, 151) if number is not None]
        assert left == [*range(left[0], 151)]
        assert len(left) > 35
        assert store.find(notes).keys() == notes.keys()

    def test_results_of_running_step_are_evicted_last(self, store, add, put):
        add(store, *singles(30, size=10_000))
        add(store, *singles(30, size=10_000), key=OTHER_KEY)
        assert not CallResultReader(store, KEY).is_empty
        put(store, derive_key("output"), "0-end.1", bytes(200_000))
        add(store, *singles(50, size=10_000)[30:])
        assert store.find([derive_key("output")]) == {}
        assert store.count_result_evictions() == 0
        add(store, *singles(72, size=10_000)[50:])
        assert found(store, 72) == [*range(72)]
        assert found(store, 30, OTHER_KEY)[::29] == [None, 29]

    def test_unused_results_are_evicted_before_newer_entries(self, store, add, put, folder):
        add(store, *singles(40, size=10_000))
        long_ago = folder.stat().st_mtime - 2 * eviction_order.IN_USE_S
        os.utime(folder, (long_ago, long_ago))
        keys = [derive_key(number) for number in range(7)]
        for key in keys:
            put(store, key, "0-end.1", random.randbytes(100_000))
        assert len(store.find(keys)) == 7
        assert found(store, 40)[::39] == [None, 39]

    @pytest.mark.long
    def test_pipeline_warns_once_when_its_results_are_evicted(self, tmp_path):
        def run(limit_mb):
            settings = {"MR_CACHE_FOLDER": str(tmp_path / "cache"), "MR_CACHE_MB_MAX": limit_mb}
            environment = {**os.environ, **settings, "MR_SLOTS": "1"}
            (tmp_path / "calls").write_text("")
            command = [sys.executable, "-W", "always", "program.py"]
            done = subprocess.run(
                command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=True
            )
            return done.stderr.count("MR_CACHE_MB_MAX (now"), (tmp_path / "calls").stat().st_size

        (tmp_path / "program.py").write_text(PROGRAM)
        assert run("4") == (1, 120)
        warnings_given, calls = run("100")
        assert (warnings_given, 0 < calls < 60) == (0, True)


PROGRAM = """
from map_reduce import Options, ServerInterface

def ask(number):
    with open("calls", "a") as calls:
        calls.write(".")
    return bytes(40_000)

with ServerInterface("embedded") as server:
    server.read(range(120), options=Options(cache=True)).map(ask, retry=1).count()
"""


class TwoCopies:
    """A store whose nearest copy of each file has zeros in place of ``damaged``."""

    def __init__(self, store, damaged):
        self.store, self.damaged = store, damaged

    def __getattr__(self, name):
        return getattr(self.store, name)

    def read_ranges(self, ranges, *, best_copy=False):
        read = self.store.read_ranges(ranges)
        if best_copy:
            return read
        zeros = bytes(len(self.damaged))
        return {
            entry: [part.replace(self.damaged, zeros) for part in parts]
            for entry, parts in read.items()
        }


class TestReplicas:
    @pytest.mark.parametrize("damaged", [b"answer 1;", b"Reply"], ids=["row", "index"])
    def test_lookup_and_merge_use_best_copy_of_damaged_file(self, store, add, tmp_path, damaged):
        add(store, [row(0), row(1)], [row(2)])
        assert found(TwoCopies(store, damaged), 3) == [0, 1, 2]
        assert merge_all(TwoCopies(store, damaged), tmp_path)
        assert found(store, 3) == [0, 1, 2]

    def test_merged_file_has_oldest_time_and_no_duplicates(self, store, add, tmp_path):
        add(store, [row(0), row(1)], [row(1), row(2)])
        before = [ResultFileName.parse(entry.name) for entry in files.list_files(store, KEY)]
        assert merge_all(store, tmp_path)
        [entry] = files.list_files(store, KEY)
        assert ResultFileName.parse(entry.name)[:2] == (min(before).stored_at_us, 3)
        assert not merge_all(store, tmp_path)


class TestRetries:
    def test_retried_lookup_is_truncated_at_byte_limit(self, store, add, monkeypatch):
        add(store, [row(number, size=1000) for number in range(4)])
        own, keys = CallResultReader(store, KEY), [*map(key_of, [9, 0, 8, 1, 7, 2, 3])]
        assert not own.is_empty
        read_ranges = store.read_ranges

        def fail_once(ranges, best_copy):
            # The lower limit simulates a retry that selects larger rows.
            monkeypatch.setattr(reader, "FOUND_BYTES_MAX", 1500)
            monkeypatch.setattr(store, "read_ranges", read_ranges)
            return {}

        monkeypatch.setattr(store, "read_ranges", fail_once)
        assert numbers_of(own.find(keys)) == [None, 0, None, 1, None]

    def test_result_that_exactly_reaches_byte_limit_is_the_last(self, store, add, monkeypatch):
        add(store, [row(0), row(1)])
        [(_, index)] = files.read_indexes(store, files.list_files(store, KEY))
        for extra_bytes, expected in [(0, [0]), (1, [0, 1])]:
            monkeypatch.setattr(reader, "FOUND_BYTES_MAX", index.sizes[0] + extra_bytes)
            assert numbers_of(CallResultReader(store, KEY).find([key_of(0), key_of(1)])) == expected

    def test_unreadable_file_gets_limited_attempts_and_is_not_dropped(self, store, add):
        add(store, [row(0)], [row(1)])
        own, keys = CallResultReader(store, KEY), [*map(key_of, [9, 8, 1])]
        assert not own.is_empty
        for failures, expected in [(reader.READS_MAX, None), (reader.READS_MAX - 1, 1), (0, 1)]:
            effects = [{}] * failures + [mock.DEFAULT]
            read = mock.Mock(wraps=store.read_ranges, side_effect=effects)
            with mock.patch.object(store, "read_ranges", read):
                assert numbers_of(own.find(keys)) == [None, None, expected]
            assert read.call_count == min(failures + 1, reader.READS_MAX)

    @pytest.mark.parametrize("is_merged", [False, True])
    def test_failed_read_of_best_copy_does_not_drop_results(self, store, add, tmp_path, is_merged):
        add(store, [row(0), row(1)], [row(2)])
        copies = TwoCopies(store, b"answer 1;")
        own, read_ranges, reads = CallResultReader(copies, KEY), copies.read_ranges, []
        assert not own.is_empty

        def fail_first_best_copy(ranges, best_copy=False):
            reads.append(best_copy)
            if reads == [False, True]:
                assert not is_merged or merge_all(store, tmp_path)
                return {}
            return read_ranges(ranges, best_copy=best_copy)

        copies.read_ranges = fail_first_best_copy
        with mock.patch.object(reader, "READS_MAX", 2):
            assert found(own, 3) == [0, 1, 2]

    def test_damaged_rows_are_dropped_together_and_not_read_again(self, store, add, folder):
        add(store, [*map(row, range(4))])
        for text in (b"answer 0", b"answer 2"):
            damage(next(folder.iterdir()), text)
        own = CallResultReader(store, KEY)
        assert found(own, 1) == [None]
        with mock.patch.object(store, "read_ranges", wraps=store.read_ranges) as read:
            assert found(own, 4) == [None, 1, None, 3]
        assert read.call_count == 1

    def test_adjacent_rows_are_read_as_one_range(self, store, add):
        add(store, [*map(row, range(6))])
        own = CallResultReader(store, KEY)
        assert not own.is_empty
        with mock.patch.object(store, "read_ranges", wraps=store.read_ranges) as read:
            assert numbers_of(own.find([*map(key_of, [5, 1, 0, 3, 4])])) == [5, 1, 0, 3, 4]
        [ranges] = read.call_args.args[0].values()
        assert (read.call_count, len(ranges)) == (1, 2)

    def test_listing_is_repeated_until_stable_or_limit(self, store, add, monkeypatch):
        add(store, *singles(reader.LISTINGS_MAX + 1))
        entries = files.list_files(store, KEY)
        for counts, results in [([0, 1, 2, 2, 3], 2), (range(1, 99), reader.LISTINGS_MAX)]:
            listings = mock.Mock(side_effect=(entries[:count] for count in counts))
            monkeypatch.setattr(reader, "list_files", listings)
            assert len({*found(store, len(entries))} - {None}) == results

    def test_closed_reader_releases_its_index(self, store, add):
        own = CallResultReader(store, KEY)
        assert found(own, 2) == [None, None]
        add(store, [row(0)])
        own.close()
        assert found(own, 2) == [0, None]


class TestMergePlan:
    """Tests which files are merged. Each file is given as (rows, size in bytes, label)."""

    @staticmethod
    def plan(described, bytes_max=1 << 24, succeeds=True):
        labels = {
            CacheEntry(KEY, str(ResultFileName(age, rows, 1, "0" * 16)), size_bytes): label
            for age, (rows, size_bytes, label) in enumerate(described)
        }
        store = SimpleNamespace(
            limit_bytes=lambda: bytes_max * files.FILES_IN_LIMIT_MIN,
            read_labels=lambda entries: {entry: labels[entry] for entry in entries},
        )
        merger, batches = Merger(store, None), []
        merger.merge = lambda batch: batches.append([*map([*labels].index, batch)]) or succeeds
        assert merger.merge_tiers([*labels][::-1]) == (len(batches) if succeeds else 0)
        return batches

    def test_merge_needs_enough_files_with_same_tier_and_label(self):
        count = merging.FAN_IN
        for rows, last, is_merged in [
            (1, (count - 1, 1, "a"), True),
            (1, (count, 1, "a"), False),
            (count, (count**2 - 1, 1, "a"), True),
            (count, (count**2, 1, "a"), False),
            (1, (1, 1, "b"), False),
        ]:
            batches = self.plan([(rows, 1, "a")] * (count - 1) + [last])
            assert batches == ([[*range(count)]] if is_merged else [])

    def test_file_is_final_only_with_both_many_rows_and_many_bytes(self):
        rows, size_bytes = merging.FINAL_ROWS, merging.FINAL_BYTES
        assert not self.plan([(rows, size_bytes, "a")] * merging.FAN_IN)
        assert self.plan([(rows - 1, size_bytes, "a")] * merging.FAN_IN)
        assert self.plan([(rows, size_bytes - 1, "a")] * merging.FAN_IN)

    def test_batches_respect_limits_and_stop_at_first_failure(self, monkeypatch):
        described = [(1, 10, "a")] * 17
        pairs = [[age, age + 1] for age in range(0, 16, 2)]
        assert self.plan(described, bytes_max=20) == pairs
        assert self.plan(described, bytes_max=19) == []
        assert self.plan(described, bytes_max=20, succeeds=False) == pairs[:1]
        monkeypatch.setattr(merging, "MERGE_INPUTS_MAX", 2)
        assert self.plan(described) == pairs


class TestWriter:
    def test_files_are_merged_by_chance_and_once_on_close(self, store, tmp_path, monkeypatch):
        def add_row(drawn, **changes):
            def urandom(size):
                return bytes([drawn]) if size == 1 else os.urandom(size)

            monkeypatch.setattr(writer_module, "os", SimpleNamespace(urandom=urandom))
            writer.add(TOKENS, [row(0, **changes)])

        # The first merge fills the next tier, so it takes three rounds.
        merge_tiers = mock.Mock(side_effect=[1, 1, 0, 0, 0])
        monkeypatch.setattr(Merger, "merge_tiers", merge_tiers)
        writer = CallResultWriter(store, KEY, OWNER, tmp_path)
        for action, rounds in [
            (lambda: add_row(0, has_failed=True), 0),
            (writer.close, 0),
            (lambda: add_row(1), 0),
            (lambda: add_row(merging.FAN_IN), 3),
            (lambda: add_row(0), 4),
            (writer.close, 5),
            (writer.close, 5),
        ]:
            action()
            assert merge_tiers.call_count == rounds

    def test_unwritable_scratch_folder_is_recorded_as_failure(self, store, tmp_path):
        (tmp_path / "file").touch()
        CallResultWriter(store, KEY, OWNER, tmp_path / "file").add(TOKENS, [row(0)])
        assert store.last_failure.reason.startswith("cannot write to")


class TestIndex:
    @staticmethod
    def file(name, rows):
        described = [build_index_row(one, one.answer_id, 10) for one in rows]
        entry = CacheEntry(KEY, name, 0)
        return files.ResultFile(entry), decode_index(encode_index(described, {}))

    @pytest.mark.parametrize("origin", ["here", "elsewhere"])
    def test_dropped_results_are_no_longer_selected(self, origin):
        count = LARGE_GROUP + 1
        index = CallResultIndex([self.file("a", [row(n, "a", "here") for n in range(count)])])
        for slot in range(count):
            assert index.select(key_of("a", origin)) == slot
            assert index.list_slots({0}) == [*range(slot, count)]
            index.drop([slot])
        assert index.select(key_of("a", origin)) == NO_SLOT

    def test_relocation_moves_results_and_drops_duplicates_and_missing_ones(self):
        index = CallResultIndex([self.file("a", map(row, [0, 1, 2])), self.file("b", [row(1)])])
        merged = self.file("merged", map(row, [7, 1]))
        others = [self.file("unrelated", [row(9)]), merged, self.file("c", [row(0)])]
        index.relocate(range(4), others)
        assert [file.entry.name for file in index.files] == ["a", "b", "merged", "c"]
        assert [index.list_slots({number}) for number in range(4)] == [[], [], [1], [0]]
        assert index.offsets[1] == merged[1].offsets[1]
        assert [index.select(key_of(number)) for number in range(3)] == [0, 1, NO_SLOT]

    def test_misses_do_not_count_towards_byte_limit(self, store, add, monkeypatch):
        add(store, [row(number, size=1000) for number in range(3)])
        monkeypatch.setattr(reader, "FOUND_BYTES_MAX", 1500)
        keys = [*map(key_of, [7, 8, 0, 9, 1, 2])]
        assert numbers_of(CallResultReader(store, KEY).find(keys)) == [None, None, 0, None, 1]
