"""Spilling to disk does not change the results of map, grouping or reduce."""

from __future__ import annotations

import gc
import itertools
import math
import pickle
import sys
from collections.abc import Iterator
from typing import Any

import pytest
from assembled import assemble
from execution_runs import attempt, folder, items_split, patch_everywhere, reduce_work, results_of
from hypothesis import given, settings
from hypothesis import strategies as st
from test_sequential_equivalence import check, inputs, jobs, last, sequential

from map_reduce.execution.map import mapper
from map_reduce.execution.reduce import external_sort
from map_reduce.execution.shuffle import partitions as partitioned
from map_reduce.execution.shuffle.disk_list import DiskListValues
from map_reduce.execution.shuffle.groups import Groups
from map_reduce.execution.shuffle.memory import (
    BatchSizer,
    MemoryGauge,
    get_machine_memory,
    spill_threshold,
)
from map_reduce.execution.shuffle.runs import RunFile
from map_reduce.execution.shuffle.serialization import dump_lists
from map_reduce.execution.skipping.reduce_wrappers import key_position
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.messages import BadRecord, Failed, MapOutput, MapWork, Skipping, Suspect, WholeWork
from map_reduce.system.machine import is_machine_low_on_memory
from map_reduce.util.native import table_memory_bytes

pytestmark = pytest.mark.long


class Tight:
    """A memory gauge that reports low memory once per ``every`` checks."""

    bound_bytes = 1 << 20

    def __init__(self, every: int) -> None:
        self.every = every
        self.looks = 0
        self.reliefs = 0

    def is_over(self) -> bool:
        self.looks += 1
        return self.looks % self.every == 0

    def should_spill_after(self, pickled_bytes: int) -> bool:
        return self.is_over()

    def has_headroom(self) -> bool:
        return self.looks // self.every % 2 == 0

    def record_spill(self) -> None:
        self.reliefs += 1

    def growth(self) -> float:
        # This growth rate leaves the batch size unchanged.
        return 1 / 32


@pytest.fixture(autouse=True, scope="module")
def often():
    """Lower the thresholds, so that memory checks are frequent and segments are tiny."""
    with pytest.MonkeyPatch.context() as patch:
        for name in ("FIRST_CHUNK_PAIRS", "FIRST_BATCH_RECORDS"):
            patch.setattr(mapper, name, 2)
        patch.setattr("map_reduce.execution.reduce.reducer.FIRST_CHECK_KEYS", 2)
        patch.setattr(partitioned, "VALUES_MAX", 3)
        patch.setattr(external_sort, "FAN_IN", 3)
        yield


NAN = float("nan")
KEYS = st.one_of(
    st.integers(100, 120),
    st.sampled_from([0, 1, 1.0, True, 2, -1, -2, "a", "b", b"a", None, NAN, -NAN, 0.5]),
    st.sampled_from([(1, None), (1.0, NAN), ("a", "b"), frozenset([None]), range(3), 2**61 - 1]),
)
RECORDS = st.lists(st.lists(st.tuples(KEYS, st.integers(0, 99)), max_size=6), max_size=20)


def run(
    functions: LoadedFunctions,
    splits: list[list[Any]],
    partitions: int,
    gauge: Any,
    skipping: Skipping | None = None,
    bounds: bytes = b"",
) -> list[tuple[Any, Any]]:
    """Run a job whose attempts all use this memory gauge, and return its results in order."""
    results = []
    with folder() as here:
        if len(splits) == 1:
            work = WholeWork(items_split(splits[0]))
            return results_of(*attempt(work, functions, here / "o", skipping=skipping, gauge=gauge))
        mapped = []
        for number, items in enumerate(splits):
            work = MapWork(items_split(items), partitions, bounds)
            outcome, path = attempt(
                work, functions, here / f"m{number}", skipping=skipping, gauge=gauge
            )
            assert isinstance(outcome, MapOutput), outcome
            assert path is not None
            assert path.stat().st_size == sum(outcome.sizes)
            mapped.append((path, outcome.sizes))
        for first in range(0, partitions, 2):
            work, local = reduce_work(mapped, first, min(partitions, first + 2))
            reduced = attempt(work, functions, here / "r", local, skipping=skipping, gauge=gauge)
            results += results_of(*reduced)
            (here / "r").unlink(missing_ok=True)
        assert len([*here.iterdir()]) == len(mapped), "something is left behind"
    return results


def as_set(results: list[tuple[Any, Any]]) -> list[str]:
    """Return sorted reprs, which ignore order but distinguish equal keys such as 1 and 1.0."""
    return sorted(map(repr, results))


def lists(number: int, pairs: list[Any]) -> list[Any]:
    return pairs


def yields(number: int, pairs: list[Any]) -> Iterator[Any]:
    yield from pairs


def lazily(number: int, pairs: list[Any]) -> Any:
    return iter(pairs)


def as_lists(number: int, pairs: list[Any]) -> list[Any]:
    return [list(pair) for pair in pairs]


def in_order(key: Any, values: list[Any]) -> list[Any]:
    return list(values)


def total(key: Any, values: list[int]) -> int:
    return sum(values)


def joined(key: Any, values: list[Any]) -> str:
    return "".join(map(str, values))


@settings(max_examples=40, deadline=None)
@given(
    st.lists(RECORDS, min_size=1, max_size=3),
    st.integers(1, 4),
    st.integers(1, 7),
    st.sampled_from([lists, yields, lazily, as_lists]),
    st.sampled_from(
        [(in_order, None), (total, None), (total, total), (joined, joined), (max, None)]
    ),
    st.booleans(),
)
def test_spilling_to_disk_does_not_change_the_results(
    splits, partitions, every, map, rest, guarded
):
    reduce, combine = rest
    if reduce is max:
        reduce = lambda key, values: max(values)  # noqa: E731
    functions = LoadedFunctions(map, reduce, combine)
    skipping = Skipping(-1, ()) if guarded else None
    plain = run(functions, splits, partitions, MemoryGauge(1 << 40))
    short = run(functions, splits, partitions, Tight(every), skipping)
    assert as_set(short) == as_set(plain)


@settings(max_examples=40, deadline=None)
@given(inputs(), jobs, st.lists(st.integers(0, 1000), max_size=3), st.integers(1, 5))
def test_random_spilling_job_matches_sequential_run(records, functions, cuts, every):
    bounds = [0, *sorted({cut % (len(records) + 1) for cut in cuts} - {0}), len(records)]
    splits = [records[first:last] for first, last in itertools.pairwise(bounds)]
    # ``last`` mutates its list, so use an equivalent function that does not.
    if functions.reduce is last:
        functions = functions._replace(reduce=lambda key, values: values[-1])
    found = run(functions, splits, 3, Tight(every))
    check([found], sequential(records, functions), ordered=False)


@settings(max_examples=40, deadline=None)
@given(st.lists(RECORDS, min_size=1, max_size=3), st.integers(1, 4), st.integers(1, 5))
def test_spilling_does_not_change_which_records_are_skipped(splits, partitions, every):
    def map(number, pairs):
        for key, value in pairs:
            if value == 13:
                raise ValueError("13")
            yield key, value

    def reduce(key, values):
        if sum(values) % 5 == 0:
            raise ValueError("a multiple of 5")
        return list(values)

    functions = LoadedFunctions(map, reduce, None)
    skipping = Skipping(-1, ())
    plain = run(functions, splits, partitions, MemoryGauge(1 << 40), skipping)
    short = run(functions, splits, partitions, Tight(every), skipping)
    assert as_set(short) == as_set(plain)


def test_spilled_runs_are_merged_into_one_map_output_file():
    functions = LoadedFunctions(yields, in_order, None)
    items = [[(n % 10, 100 * n + m) for m in range(5)] for n in range(40)]
    with folder() as here:
        gauge = Tight(3)
        outcome, path = attempt(MapWork(items_split(items), 4), functions, here / "m", gauge=gauge)
        assert isinstance(outcome, MapOutput)
        assert gauge.reliefs > 10
        assert outcome.counts.records_out == 200
        assert [file.name for file in here.iterdir()] == ["m"]
        work, local = reduce_work([(path, outcome.sizes)], 0, 4)
        reduced = dict(results_of(*attempt(work, functions, here / "r", local)))
    assert reduced == {
        key: [100 * n + m for n in range(40) if n % 10 == key for m in range(5)]
        for key in range(10)
    }


def test_record_that_yields_many_pairs_spills_while_yielding():
    held = []

    def map(number, item):
        for n in range(5000):
            held.append(len(side_groups()))
            yield n, n

    def side_groups():
        import gc

        return max((o for o in gc.get_objects() if type(o) is Groups), key=len, default=())

    functions = LoadedFunctions(map, total, None)
    with folder() as here:
        work = MapWork(items_split([None]), 1)
        outcome, _ = attempt(work, functions, here / "m", gauge=Tight(2))
    assert isinstance(outcome, MapOutput)
    assert max(held) < 50


def reduced_tightly(items: list[Any], reduce: Any, every: int = 2) -> list[tuple[Any, Any]]:
    """Run a one-partition job in which only the reduce task is low on memory."""
    functions = LoadedFunctions(lists, reduce, None)
    with folder() as here:
        outcome, path = attempt(MapWork(items_split(items), 1), functions, here / "m")
        assert isinstance(outcome, MapOutput)
        work, local = reduce_work([(path, outcome.sizes)], 0, 1)
        reduced = attempt(work, functions, here / "r", local, gauge=Tight(every))
        results = results_of(*reduced)
        assert {file.name for file in here.iterdir()} <= {"m", "r"}
    return results


def test_hot_key_gets_disk_backed_values():
    kinds = []

    def reduce(key, values):
        kinds.append((key, type(values)))
        return sum(values), len(values), values[-1]

    items = [[("hot", n), (n % 7, n)] if n % 3 else [("hot", n)] for n in range(600)]
    found = dict(reduced_tightly(items, reduce, every=20))
    assert found["hot"] == (sum(range(600)), 600, 599)
    expected: dict[int, list[int]] = {}
    for n in range(600):
        if n % 3:
            expected.setdefault(n % 7, []).append(n)
    assert {k: v for k, v in found.items() if k != "hot"} == {
        k: (sum(v), len(v), v[-1]) for k, v in expected.items()
    }
    assert ("hot", DiskListValues) in kinds


class Alike:
    """A key with a constant hash, so that hash partitioning cannot separate instances."""

    def __init__(self, n: int) -> None:
        self.n = n

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Alike) and other.n == self.n

    def __hash__(self) -> int:
        return 7

    def __repr__(self) -> str:
        return f"Alike({self.n})"


def test_keys_with_equal_hashes_are_still_reduced():
    items = [[(Alike(n % 40), n)] for n in range(160)]
    found = {key.n: value for key, value in reduced_tightly(items, in_order)}
    assert found == {n: [n, n + 40, n + 80, n + 120] for n in range(40)}


def test_failing_key_is_reported_identically_with_and_without_spilling():
    def reduce(key, values):
        if key == 33:
            raise ValueError("33")
        return 0

    functions = LoadedFunctions(lists, reduce, None)
    spots = []
    for gauge in (MemoryGauge(1 << 40), Tight(2), Tight(3)):
        with folder() as here:
            work = WholeWork(items_split([[(n, n)] for n in range(100)]))
            outcome, _ = attempt(work, functions, here / "o", gauge=gauge)
            assert isinstance(outcome, Failed)
            assert not [*here.iterdir()]
        assert "key 33" in outcome.failure.message
        spot = outcome.suspect
        assert spot is not None
        assert list(pickle.loads(spot.bad.call)[1][1]) == [33]
        spots.append((spot.position, spot.bad.where, spot.bad.error, spot.cause))
    assert spots[0] == spots[1] == spots[2]


@pytest.mark.parametrize("gauge", [MemoryGauge(1 << 40), Tight(2)])
def test_known_bad_key_is_skipped_but_keys_with_same_hash_are_kept(gauge):
    assert hash(-1) == hash(-2)
    functions = LoadedFunctions(lists, in_order, None)
    bad = BadRecord("key -2", "", "it ended two processes")
    skipping = Skipping(5, (Suspect("reduce", key_position(-2), bad, ""),))
    with folder() as here:
        work = WholeWork(items_split([[(n, n)] for n in range(-9, 9)]))
        ended = attempt(work, functions, here / "o", skipping=skipping, careful=True, gauge=gauge)
        found = dict(results_of(*ended))
    assert found == {n: [n] for n in range(-9, 9) if n != -2}


class Process:
    def __init__(self) -> None:
        self.taken = 1000

    def __call__(self) -> int:
        return self.taken


def test_memory_gauge_triggers_only_above_its_limit():
    process = Process()
    gauge = MemoryGauge(10_000, process)
    assert not gauge.is_over()
    process.taken = 10_000
    assert not gauge.is_over()
    process.taken = 10_001
    assert gauge.is_over()


def test_process_above_memory_limit_does_not_spill_constantly():
    process = Process()
    gauge = MemoryGauge(8_000, process)
    spills = 0
    for _ in range(100):
        # Memory usage only grows, even after a spill.
        process.taken += 100
        if gauge.is_over():
            gauge.record_spill()
            spills += 1
    assert 1 <= spills <= 4


def test_process_that_starts_above_limit_does_not_spill_immediately():
    process = Process()
    process.taken = 50_000
    gauge = MemoryGauge(8_000, process)
    assert not gauge.is_over()
    process.taken += 1_001
    assert gauge.is_over()


@pytest.mark.slow
@pytest.mark.parametrize(("combine", "sorts"), [(None, False), (total, False), (None, True)])
def test_memory_use_stays_near_its_limit(monkeypatch, combine, sorts):
    """Memory is measured by counting allocated blocks, which is deterministic.

    The data should be spilled about once by the map tasks, and once by the reduce task.
    """
    patch_everywhere(monkeypatch, VALUES_MAX=256)
    monkeypatch.setattr(external_sort, "FAN_IN", 64)
    bound, peak, on_disk = 1_500_000, 0, 0
    add = RunFile.add

    def counted(runs, segments) -> None:
        nonlocal on_disk
        on_disk -= runs.bytes
        add(runs, segments)
        on_disk += runs.bytes

    monkeypatch.setattr(RunFile, "add", counted)
    # Free the garbage of earlier tests now, so that it does not distort the measurement.
    gc.collect()
    blocks_before, tables_before = sys.getallocatedblocks(), table_memory_bytes()

    def held() -> int:
        nonlocal peak
        blocks = sys.getallocatedblocks() - blocks_before
        taken = blocks * 64 + table_memory_bytes() - tables_before
        peak = max(peak, taken)
        return taken

    def map(number, first):
        for key in range(first, first + 2000):
            yield f"key {key}", key

    def reduce(key, values):
        return [*values, key]

    functions = LoadedFunctions(map, reduce, combine, sorts)
    gauge = MemoryGauge(bound, held, lambda: False)
    splits = [[first * 1000 for first in range(15)], [first * 1000 for first in range(15, 30)]]
    found = dict(run(functions, splits, 1, gauge))
    assert len(found) == 31_000
    assert found["key 1500"] == ([3000, "key 1500"] if combine else [1500, 1500, "key 1500"])
    assert peak < 1.6 * bound
    keys = [key for first in range(30) for key in range(first * 1000, first * 1000 + 2000)]
    assert 0 < on_disk < 1.9 * len(dump_lists([f"key {key}" for key in keys], keys))


def test_memory_gauge_measures_only_after_enough_data():
    looks = []
    gauge = MemoryGauge(1 << 20, lambda: looks.append(1) or 1000)
    looks.clear()
    for _ in range(100):
        assert not gauge.should_spill_after(100)
    assert 5 <= len(looks) <= 15
    looks.clear()
    pace = BatchSizer(gauge, 64, 64)
    for _ in range(100):
        assert not pace.advance(10)
    assert len(looks) == 100 * 10 // 70


def test_process_spills_when_machine_is_low_on_memory():
    process, short = Process(), [False]
    gauge = MemoryGauge(80_000, process, lambda: short[0])
    assert not gauge.is_over()
    process.taken = 30_000
    assert not any(gauge.is_over() for _ in range(100))
    short[0] = True
    assert any(gauge.is_over() for _ in range(100))
    # This spill frees no memory.
    gauge.record_spill()
    assert not any(gauge.is_over() for _ in range(100))
    process.taken += 10_001
    assert any(gauge.is_over() for _ in range(100))


@pytest.mark.parametrize(("available", "short"), [(999, True), (1001, False)])
def test_low_machine_memory_is_detected_from_meminfo(tmp_path, monkeypatch, available, short):
    file = tmp_path / "meminfo"
    file.write_text(f"MemTotal:    10000 kB\nMemFree:  1 kB\nMemAvailable: {available} kB\n")
    monkeypatch.setattr("map_reduce.system.machine.MEMINFO", file)
    assert is_machine_low_on_memory() is short
    file.unlink()
    assert not is_machine_low_on_memory()


def test_batch_size_adapts_to_memory_growth():
    process = Process()
    pace = BatchSizer(MemoryGauge(64_000, process), 10, 100)
    for _ in range(5):
        assert not pace.advance(pace.size)
    assert pace.size == 100
    process.taken += 20_000
    pace.advance(pace.size)
    assert pace.size == 25
    # Moderate growth leaves the batch size unchanged.
    process.taken += 2_000
    pace.advance(pace.size)
    assert pace.size == 25
    for _ in range(9):
        process.taken += 20_000
        over = pace.advance(pace.size)
    assert (pace.size, over) == (1, True)


def test_default_spill_threshold_is_a_fraction_of_machine_memory():
    assert spill_threshold(256, slots=7) == 128 << 20
    assert 4 * spill_threshold(0, slots=4) == pytest.approx(spill_threshold(0, slots=1), rel=1e-6)
    assert spill_threshold(0, slots=1) <= get_machine_memory() / 2


def test_memory_gauge_measures_current_process():
    gauge = MemoryGauge(1)
    before = gauge._measure()
    data = bytearray(b"x") * (64 << 20)
    assert math.isclose(gauge._measure() - before, len(data), rel_tol=0.2)


def test_segment_size_is_limited_even_for_a_single_key(monkeypatch):
    monkeypatch.setattr(partitioned, "VALUES_MAX", 1000)
    made = [
        values for _, _, values in partitioned.encode_groups({"key": [0] * 4500}, 2, plain=True)
    ]
    assert made == [1000, 1000, 1000, 1000, 500]
    grouped = {number: [0] * 30 for number in range(100)}
    made = [values for _, _, values in partitioned.encode_groups(grouped, 1, plain=True)]
    assert made == [990, 990, 990, 30]
    long_keys = {"k" * 100_000 + str(number): [number] for number in range(200)}
    made = [values for _, _, values in partitioned.encode_groups(long_keys, 1, plain=True)]
    assert sum(made) == 200
    assert 30 <= max(made) <= 45


@given(
    splits=st.lists(
        st.lists(st.lists(st.tuples(st.integers(0, 40), st.integers(0, 99)), max_size=6)),
        min_size=1,
        max_size=4,
    ),
    bounds=st.lists(st.integers(0, 40), max_size=2),
    every=st.integers(1, 7),
)
@settings(max_examples=max(1, (settings.default or settings()).max_examples // 2))
def test_sorted_results_stay_sorted_if_memory_is_short(
    splits: list[Any], bounds: list[int], every: int
) -> None:
    functions = assemble(lists, lambda key, values: list(values), None, sort=True)
    pickled = dump_lists(sorted(bounds))
    got = run(functions, splits, len(bounds) + 1, Tight(every), bounds=pickled)
    groups: dict[int, list[int]] = {}
    for split in splits:
        for pairs in split:
            for key, value in pairs:
                groups.setdefault(key, []).append(value)
    assert got == sorted(groups.items())


def test_sorted_job_with_spilled_hot_key_keeps_key_order() -> None:
    """The hot key is in the middle of the key range, so other keys sort on both sides of it."""
    pairs = [(key, n) for n in range(40) for key in (5, 5, 5, n % 10)]
    functions = assemble(lists, lambda key, values: list(values), None, sort=True)
    gauge = Tight(2)
    got = run(functions, [[pairs[:80]], [pairs[80:]]], 1, gauge)
    assert gauge.reliefs > 5
    assert [key for key, _ in got] == list(range(10))
    assert dict(got) == {k: [n for key, n in pairs if key == k] for k in range(10)}
