"""Cached map attempts match an uncached run, for any cache entries and task boundaries."""

from __future__ import annotations

import gzip
from collections import Counter
from itertools import pairwise

import pytest
from assembled import assemble
from execution_runs import attempt, folder, items_split, reduce_work, results_of
from hypothesis import given
from hypothesis import strategies as st

from map_reduce import counter, maps, origin, reducers
from map_reduce.client.cache.combiners import CombinerSettings
from map_reduce.client.cache.feeds import choose_ranges
from map_reduce.execution.cache import attempt as cached_attempt
from map_reduce.execution.cache import outputs
from map_reduce.execution.inputs import batch_reader
from map_reduce.execution.map import task as map_task
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.messages import (
    CachedSplit,
    CacheEntry,
    CacheWork,
    Failed,
    FileText,
    MapOutput,
    MapWork,
    Skipping,
    TextFormat,
)
from map_reduce.messages.entry_names import OutputName
from map_reduce.messages.local_files import LocalEntry, LocalInput

KEY = "0" * 32
RECORDS = 40
CUTS = st.sets(st.integers(1, RECORDS - 1), max_size=5)


class Runs:
    """Runs the same split repeatedly with a shared cache."""

    def __init__(self, here, split):
        self.here, self.split = here, split
        self.entries = {}
        self.tracker = ProgressTracker()
        self.outputs = []

    def store(self, name, path):
        self.entries[name] = path.rename(self.here / name)

    def ranges(self, place="", combining=None, skips=True):
        entries = [CacheEntry(KEY, name, 0) for name in self.entries]
        return choose_ranges(entries, place, combining or CombinerSettings(), skips=skips)

    def fetch(self, cached, in_memory):
        path = self.entries[cached.entry.name]
        return LocalEntry(None, path.read_bytes()) if in_memory else LocalEntry(path)

    def run(self, functions, cuts=(), partitions=2, lost=(), skipping=None, ranges=None):
        """Divide the split into tasks at the record indices ``cuts``, and return the results."""
        ranges = self.ranges() if ranges is None else ranges
        files = {
            cached: None if number in lost else self.fetch(cached, in_memory=number % 2 == 0)
            for number, cached in enumerate(ranges)
        }
        mapped, self.outputs = [], []
        for first, last in pairwise([0, *sorted(cuts), None]):
            own = tuple(
                cached
                for cached in ranges
                if (cached.last is None or cached.last > first)
                and (last is None or cached.first < last)
            )
            cache = CacheWork(CachedSplit(KEY, "ab", own))
            work = MapWork(self.split, partitions, first=first, last=last, cache=cache)
            self.tracker = ProgressTracker()
            self.tracker.on_entry = self.store
            local = LocalInput(entries=tuple(map(files.get, own)))
            path = self.here / f"map{first}"
            outcome, _ = attempt(work, functions, path, local, self.tracker, skipping=skipping)
            if isinstance(outcome, Failed):
                return outcome
            assert isinstance(outcome, MapOutput)
            self.outputs.append(outcome)
            mapped.append((path, outcome.sizes))
        work, local = reduce_work(mapped, 0, partitions)
        return dict(results_of(*attempt(work, functions, self.here / "reduced", local)))


def as_list(key, values):
    return list(values)


@pytest.mark.long
@given(
    runs=st.lists(
        st.tuples(CUTS, CUTS, st.integers(1, 5), st.sets(st.integers(0, 6))), min_size=2, max_size=4
    )
)
def test_only_uncached_records_are_mapped_regardless_of_task_boundaries(runs):
    with folder() as here:
        cache = Runs(here, items_split(list(range(RECORDS))))
        for cuts, piece_ends, partitions, lost in runs:
            calls = []

            def remainder(index, number, calls=calls, piece_ends=piece_ends):
                calls.append(number)
                counter("seen").add()
                if number in piece_ends:
                    cache.tracker.window.end_partial_output()
                return [(number % 3, number)]

            stored = {
                record
                for number, cached in enumerate(cache.ranges())
                if number not in lost
                for record in range(cached.first, RECORDS if cached.last is None else cached.last)
            }
            results = cache.run(LoadedFunctions(remainder, as_list, None), cuts, partitions, lost)
            assert results == {key: list(range(key, RECORDS, 3)) for key in range(3)}
            assert calls == sorted(set(range(RECORDS)) - stored)
            made = cache.outputs
            assert sum(dict(out.tally.counters).get("seen", 0) for out in made) == RECORDS
            assert sum(out.counts.records_in for out in made) == RECORDS
            assert sum(out.counts.records_reused for out in made) == len(stored)


@pytest.mark.long
def test_long_task_caches_partial_outputs_and_reads_its_file_once(tmp_path, monkeypatch):
    path = tmp_path / "lines.txt"
    path.write_text("".join(f"{number:03999}\n" for number in range(600)))
    status = path.stat()
    split = FileText(
        str(path), 0, status.st_size, 0, status.st_size, status.st_mtime_ns, TextFormat()
    )
    reads = []

    def counting_reads(*arguments, **options):
        reads.append(1)
        return batch_reader.read_batches(*arguments, **options)

    monkeypatch.setattr(map_task, "read_batches", counting_reads)
    monkeypatch.setattr(cached_attempt, "PARTIAL_OUTPUT_S", 0.0)
    monkeypatch.setattr(outputs, "HELD_BYTES_MAX", 1000)
    cache = Runs(tmp_path, split)
    functions = LoadedFunctions(lambda number, line: [(0, (number, int(line)))], as_list, None)
    assert cache.run(functions) == {0: [(number, number) for number in range(600)]}
    assert len(cache.entries) > 10
    assert len(reads) == 1
    assert cache.outputs[0].counts.bytes_in == status.st_size


@pytest.mark.parametrize("cuts", [(), (7, 40)])
def test_builtin_count_of_compressed_file_is_cached_in_partial_outputs(tmp_path, monkeypatch, cuts):
    text = "".join(f"{number % 7} {'x' * 49_999}\r\n\n" for number in range(50)) + "end"
    path = tmp_path / "lines.gz"
    path.write_bytes(gzip.compress(text.encode(), 1))
    size, modified_ns = path.stat().st_size, path.stat().st_mtime_ns
    cache = Runs(tmp_path, FileText(str(path), 0, size, 0, size, modified_ns, TextFormat()))
    monkeypatch.setattr(cached_attempt, "PARTIAL_OUTPUT_S", 0.0)
    functions, expected = assemble(maps.words, reducers.sum, None), Counter(text.split())
    assert cache.run(functions) == expected
    assert cache.outputs[0].counts.records_in == 101
    combining = CombinerSettings(tuple({OutputName.parse(name).combiner for name in cache.entries}))
    ranges = cache.ranges(combining=combining)
    assert len(ranges) > 2
    monkeypatch.setattr(cached_attempt, "PARTIAL_OUTPUT_S", 60.0)
    for kept in (ranges[:1], ranges[1:2], ranges[::2], ranges):
        assert cache.run(functions, cuts, ranges=kept) == expected
    monkeypatch.setattr(map_task, "has_text_fast_path", lambda functions: False)
    assert cache.run(functions, cuts, ranges=ranges[::2]) == expected


def test_partial_outputs_before_failed_record_stay_cached(tmp_path):
    cache = Runs(tmp_path, items_split(list(range(10))))

    def fail_at_7(index, number):
        if number == 4:
            cache.tracker.window.end_partial_output()
        return [(0, 1 // (number - 7))]

    assert isinstance(cache.run(LoadedFunctions(fail_at_7, as_list, None)), Failed)
    assert [(cached.first, cached.last) for cached in cache.ranges()] == [(0, 5)]


def test_rerun_retries_only_the_record_with_a_transient_error(tmp_path):
    cache = Runs(tmp_path, items_split(list(range(10))))
    calls, down = [], {3}

    def fetch(index, number):
        calls.append(number)
        if number in down:
            raise ConnectionError("refused")
        return [(0, 10 // (number - 8) * 0 + number)]

    functions = LoadedFunctions(fetch, as_list, None)
    assert isinstance(cache.run(functions, skipping=Skipping(has_other_nodes=True)), Failed)
    calls.clear()
    down.clear()
    results = cache.run(functions, skipping=Skipping(), ranges=cache.ranges(place="ab"))
    assert results == {0: [0, 1, 2, 3, 4, 5, 6, 7, 9]}
    assert calls == [3]
    assert [bad.where for bad in cache.outputs[0].tally.skipped] == ["item 8"]
    assert [cached.last for cached in cache.ranges(place="ab", skips=False)] == [3, 4]


@pytest.mark.parametrize("asks", [False, True])
def test_cache_entry_depends_on_position_only_if_map_calls_origin(tmp_path, asks):
    cache = Runs(tmp_path, items_split([1]))
    cache.run(LoadedFunctions(lambda i, item: [(asks and origin().number, 1)], as_list, None))
    assert cache.ranges(place="ab")
    assert bool(cache.ranges(place="cd")) is not asks


def test_cached_map_output_is_reused_by_count_reducer(tmp_path):
    cache = Runs(tmp_path, items_split(["a", "b", "a"]))
    cache.run(LoadedFunctions(lambda index, word: [(word, "text")], as_list, None))
    counting = assemble(lambda index, word: 1 / 0, reducers.count, None)
    assert cache.run(counting) == {"a": 2, "b": 1}
