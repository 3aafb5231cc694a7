"""Work stealing: other tasks map the records that an attempt releases, once each and in order."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from assembled import assemble
from execution_runs import attempt, folder, items_split, reduce_work, results_of, run_job
from hypothesis import given, settings
from hypothesis import strategies as st
from test_record_batches import file_split
from test_spilling import Tight
from waiting import WAIT_S, take_time

from map_reduce import counter, reducers
from map_reduce.execution.batches import Batch
from map_reduce.execution.map import mapper
from map_reduce.execution.tracking import work_stealing
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.execution.tracking.work_stealing import REST_S_MIN, RecordWindow, RemainingRecords
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.messages import MapOutput, MapWork, ReduceOutput, Rest, Skipping, Split, WholeWork
from map_reduce.messages.local_files import LocalInput
from map_reduce.readers import split_reader

LATER_S = 1000.0
"""A clock offset that makes every record appear slow."""


class Giving:
    """Wraps a map function, and releases the remaining records during the calls numbered ``at``."""

    def __init__(self, function: Callable[[Any, Any], Any], at: set[int]) -> None:
        self.tracker = ProgressTracker()
        self.seen: list[Any] = []
        self._function = function
        self._at = at

    def __call__(self, key: Any, value: Any) -> Any:
        self.seen.append(key)
        if len(self.seen) in self._at:
            self.tracker.window.release(time.monotonic() + LATER_S)
        return self._function(key, value)


def parted(
    functions: LoadedFunctions, split: Split, partitions: int, at: set[int], **how: Any
) -> tuple[list[tuple[Any, Any]], list[MapOutput]]:
    """Run a job in which each attempt maps the records that the previous attempt released.

    Return the results and the map outputs.
    """
    outcomes: list[MapOutput] = []
    with folder() as here:
        first, last, mapped = 0, None, []
        while True:
            giving = Giving(functions.map, at)
            work = MapWork(split, partitions, first=first, last=last, patience_s=0.0)
            outcome, path = attempt(
                work,
                functions._replace(map=giving),
                here / f"map{first}",
                tracker=giving.tracker,
                **how,
            )
            assert isinstance(outcome, MapOutput), outcome
            assert path is not None
            outcomes.append(outcome)
            mapped.append((path, outcome.sizes))
            if outcome.rest is None:
                break
            assert outcome.rest.first == first + outcome.counts.records_in
            assert outcome.rest.known >= outcome.rest.first
            assert outcome.rest.kept_bytes == outcome.counts.bytes_in
            first = outcome.rest.first
        results = []
        for partition in range(partitions):
            reducing, local = reduce_work(mapped, partition, partition + 1)
            results += results_of(*attempt(reducing, functions, here / "reduced", local))
    return results, outcomes


def listed(key: Any, value: Any) -> Any:
    return [(value % 3, key), (key, value)]


def yielded(key: Any, value: Any) -> Any:
    yield value % 3, key
    yield key, value


def pairs_as_lists(key: Any, value: Any) -> Any:
    return [[value % 3, key], [key, value]]


def tupled(key: Any, value: Any) -> Any:
    return tuple(listed(key, value))


def as_list(key: Any, values: Sequence[Any]) -> Any:
    return list(values)


def total(key: Any, values: Sequence[Any]) -> Any:
    return sum(values)


def halves(key: Any, value: Any) -> Any:
    return [(value % 3, value + 0.5)]


KINDS = {
    "lists": (listed, as_list, None),
    "generator": (yielded, as_list, None),
    "pairs as lists": (pairs_as_lists, as_list, None),
    "tuples": (tupled, as_list, None),
    "combined": (listed, total, total),
    "combined generator": (yielded, total, total),
    "sorted": (listed, as_list, None, True),
    "sorted generator": (yielded, as_list, None, True),
    "added up": (listed, total, None),
    "not to be added up": (halves, total, None),
    "counted": (yielded, reducers.count, None),
}


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
@given(items=st.lists(st.integers(0, 9), min_size=1, max_size=12), at=st.sets(st.integers(1, 6)))
@settings(max_examples=15, deadline=None)
def test_released_records_are_mapped_exactly_once_by_other_tasks(
    kind: str, items: list[int], at: set[int]
) -> None:
    functions = assemble(*KINDS[kind])
    split = items_split(items)
    [expected] = run_job(functions, [split], 1)
    results, outcomes = parted(functions, split, 1, at)
    assert results == expected
    assert sum(outcome.counts.records_in for outcome in outcomes) == len(items)
    assert sum(outcome.counts.bytes_in for outcome in outcomes) == len(split.data)


@pytest.mark.long
@given(
    lines=st.lists(st.text("ab \n", max_size=9), max_size=12),
    piece=st.integers(1, 20),
    at=st.sets(st.integers(1, 5)),
    records=st.integers(1, 5),
)
@settings(max_examples=25, deadline=None)
def test_released_lines_keep_their_line_numbers(
    lines: list[str], piece: int, at: set[int], records: int
) -> None:
    functions = LoadedFunctions(lambda number, line: [(number, line)], lambda key, v: v[0], None)
    with folder() as here, pytest.MonkeyPatch.context() as patch:
        patch.setattr(split_reader, "CHUNK_BYTES", piece)
        patch.setattr(mapper, "FIRST_BATCH_RECORDS", records)
        path = here / "text"
        path.write_text("\n".join(lines))
        split = file_split(path, first_line=7)
        [expected] = run_job(functions, [split], 1)
        results, outcomes = parted(functions, split, 1, at)
        assert results == expected
        assert sum(one.counts.bytes_in for one in outcomes) == path.stat().st_size


@pytest.mark.parametrize("careful", [True, False])
def test_bad_records_are_skipped_wherever_task_is_divided(careful: bool) -> None:
    def map(key: int, value: int) -> Any:
        return [(value, 1 // (value % 4))]

    functions = LoadedFunctions(map, as_list, None)
    skipping = Skipping()
    split = items_split([*range(12)])
    how = {"skipping": skipping, "careful": careful}
    for at in ({1}, {2}, {3, 5}, {7}):
        results, outcomes = parted(functions, split, 1, at, **how)
        assert [key for key, _ in results] == [n for n in range(12) if n % 4]
        assert sum(outcome.tally.records_skipped for outcome in outcomes) == 3


def test_single_task_job_becomes_map_task_after_releasing_records(tmp_path: Path) -> None:
    functions = LoadedFunctions(listed, as_list, None)
    giving = Giving(listed, {2})
    split = items_split([4, 5, 6, 7])
    work = WholeWork(split, patience_s=0.0)
    outcome, path = attempt(
        work, functions._replace(map=giving), tmp_path / "o", tracker=giving.tracker
    )
    assert isinstance(outcome, MapOutput)
    assert path is not None
    assert giving.seen == [0, 1]
    assert outcome.rest is not None
    assert (outcome.rest.first, outcome.rest.known) == (2, 4)
    assert outcome.sizes == (path.stat().st_size,)
    reducing, local = reduce_work([(path, outcome.sizes)], 0, 1)
    results = results_of(*attempt(reducing, functions, tmp_path / "r", local))
    assert results == [(1, [0]), (0, [4]), (2, [1])] or dict(results)[1] == [0, 5]


def test_remaining_records_are_released_only_once(tmp_path: Path) -> None:
    tracker = ProgressTracker()
    rests: list[Rest | None] = []

    def map(key: int, value: int) -> Any:
        rests.extend(tracker.window.release(time.monotonic() + LATER_S) for _ in range(3))
        return [(key, value)]

    work = MapWork(items_split([1, 2, 3]), 1, patience_s=0.0)
    attempt(work, LoadedFunctions(map, as_list, None), tmp_path / "o", tracker=tracker)
    assert [rest is None for rest in rests] == [False, True, True]


@pytest.mark.parametrize("items", [[1], [1, 2, 3]])
def test_no_records_are_released_after_the_last_record(items: list[int], tmp_path: Path) -> None:
    giving = Giving(listed, {len(items)})
    functions = LoadedFunctions(giving, as_list, None)
    work = WholeWork(items_split(items), patience_s=0.0)
    outcome, _ = attempt(work, functions, tmp_path / "o", tracker=giving.tracker)
    assert isinstance(outcome, ReduceOutput)


def test_attempt_with_infinite_threshold_never_releases_records(tmp_path: Path) -> None:
    giving = Giving(listed, {1, 2})
    functions = LoadedFunctions(giving, as_list, None)
    work = MapWork(items_split([1, 2, 3]), 1, patience_s=math.inf)
    outcome, _ = attempt(work, functions, tmp_path / "o", tracker=giving.tracker)
    assert isinstance(outcome, MapOutput)
    assert outcome.rest is None


def test_failure_after_release_names_the_correct_record() -> None:
    def map(key: int, value: str) -> Any:
        raise ValueError("no")

    giving = Giving(map, {1})
    functions = LoadedFunctions(giving, as_list, None)
    with folder() as here:
        work = MapWork(items_split(["a", "b", "c"]), 1, patience_s=0.0)
        outcome, _ = attempt(work, functions, here / "o", tracker=giving.tracker)
    assert "at item 0 (counted from 0): 'a'" in outcome.failure.message  # type: ignore[union-attr]


def test_no_records_are_released_during_reduce(tmp_path: Path) -> None:
    tracker = ProgressTracker()
    given_back: list[Rest | None] = []

    def reduce(key: Any, values: Any) -> Any:
        given_back.append(tracker.window.release(time.monotonic() + LATER_S))

    functions = LoadedFunctions(listed, reduce, None)
    work = WholeWork(items_split([1, 2, 3]), patience_s=0.0)
    outcome, _ = attempt(work, functions, tmp_path / "o", tracker=tracker)
    assert isinstance(outcome, ReduceOutput)
    assert set(given_back) == {None}


@pytest.mark.long
@pytest.mark.parametrize("kind", ["lists", "generator", "combined", "sorted", "added up"])
def test_concurrent_release_neither_loses_nor_duplicates_records(kind: str, tmp_path: Path) -> None:
    """One thread maps, while another releases the remaining records at an arbitrary moment."""
    items = [*range(3000)]
    split = items_split(items)
    functions = assemble(*KINDS[kind])
    for turn in range(12):
        tracker = ProgressTracker()
        begun = threading.Event()
        rests: list[Rest] = []

        def map(key: int, value: int, begun: threading.Event = begun) -> Any:
            begun.set()
            return KINDS[kind][0](key, value)

        def take_back(
            tracker: ProgressTracker = tracker,
            turn: int = turn,
            begun: threading.Event = begun,
            rests: list[Rest] = rests,
        ) -> None:
            begun.wait(WAIT_S)
            take_time(turn * 2e-4)
            rest = tracker.window.release(time.monotonic() + LATER_S)
            rests.extend([] if rest is None else [rest])

        thread = threading.Thread(target=take_back)
        thread.start()
        work = MapWork(split, 1, patience_s=0.0)
        outcome, path = attempt(
            work, functions._replace(map=map), tmp_path / "o", LocalInput(), tracker
        )
        thread.join()
        assert isinstance(outcome, MapOutput)
        kept = rests[0].first if rests else len(items)
        assert outcome.counts.records_in == kept
        assert path is not None
        reducing, local = reduce_work([(path, outcome.sizes)], 0, 1)
        results = results_of(*attempt(reducing, functions, tmp_path / "r", local))
        [expected] = run_job(functions, [items_split(items[:kept])], 1)
        assert results == expected


def test_fast_records_are_not_released() -> None:
    assert REST_S_MIN > 0
    tracker = ProgressTracker()
    functions = LoadedFunctions(lambda key, value: [(key, value)], as_list, None)
    given_back: list[Rest | None] = []

    def map(key: int, value: int) -> Any:
        if key % 1000 == 999:
            given_back.append(tracker.window.release(time.monotonic()))
        return [(value, 1)]

    with folder() as here:
        work = MapWork(items_split([*range(20_000)]), 1)
        attempt(work, functions._replace(map=map), here / "o", tracker=tracker)
    assert set(given_back) == {None}


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
def test_slow_records_are_mapped_once_for_any_kind_of_output(kind: str) -> None:
    """Falling back from the fast path must not map slow records again."""
    functions = assemble(*KINDS[kind])
    seen = []

    def map(key: int, value: int) -> Any:
        counter("records").add()
        seen.append(key)
        take_time(0.002)
        return KINDS[kind][0](key, value)

    slow = assemble(map, *KINDS[kind][1:])
    # Use more records than fit in the first batch.
    split = items_split([*range(70)])
    with folder() as here:
        outcome, path = attempt(MapWork(split, 1), slow, here / "o")
        assert isinstance(outcome, MapOutput), outcome
        assert seen == [*range(70)]
        assert outcome.tally.counters == (("records", 70),)
        assert path is not None
        reducing, local = reduce_work([(path, outcome.sizes)], 0, 1)
        results = results_of(*attempt(reducing, slow, here / "r", local))
    assert [results] == run_job(functions, [split], 1)


def test_records_remapped_after_float_value_are_counted_once() -> None:
    def map(key: int, value: int) -> Any:
        counter("records").add()
        return [("a", value + 0.5 if key == 900 else value)]

    functions = LoadedFunctions(map, total, None)
    with folder() as here:
        split = items_split([1] * 1000)
        outcome, _ = attempt(MapWork(split, 1), functions, here / "o")
    assert isinstance(outcome, MapOutput)
    assert outcome.tally.counters == (("records", 1000),)


@pytest.mark.parametrize(("seconds", "is_given_back"), [(0.05, False), (5.0, True)])
def test_arrow_batch_is_released_later_than_single_row(seconds, is_given_back, monkeypatch) -> None:
    rows = pytest.importorskip("pyarrow").record_batch({"n": [1, 2]})
    monkeypatch.setattr(work_stealing, "time", SimpleNamespace(monotonic=lambda: 0.0))
    window = RecordWindow(patience_s=0.001, size_bytes=100)
    part = next(window.parts(iter([Batch([0], [0], [rows], 10)])))
    assert window.enter(part, RemainingRecords(iter([])))
    assert (window.release(seconds) is not None) == is_given_back


def test_no_records_are_released_while_reading_input() -> None:
    """Releasing would not help: other tasks would have to read the input from the start too."""
    window = RecordWindow(patience_s=0.0, size_bytes=100)
    while_reading: list[Rest | None] = []

    def read() -> Iterator[Batch]:
        for number in range(5):
            while_reading.append(window.release(time.monotonic() + LATER_S))
            yield Batch(range(2), range(2), [1, 2], 10 * (number + 1))

    for part in window.parts(read()):
        values = iter(part.batch.values)
        assert window.enter(part, RemainingRecords(values))
        assert [*values] == [1, 2]
        window.leave()
    assert while_reading == [None] * 5


@pytest.mark.parametrize("careful", [False, True])
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.sampled
def test_no_records_are_released_while_spilling(kind, careful, tmp_path, monkeypatch):
    monkeypatch.setattr(mapper, "FIRST_CHUNK_PAIRS", 2)
    tracker, while_writing = ProgressTracker(), []

    class Writing(Tight):
        def record_spill(self):
            while_writing.append(tracker.window.release(time.monotonic() + LATER_S))

    work = MapWork(items_split([*range(300)]), 1, patience_s=0.0)
    how = {"careful": True, "skipping": Skipping(-1)} if careful else {}
    functions = assemble(*KINDS[kind])
    attempt(work, functions, tmp_path / "o", tracker=tracker, gauge=Writing(1), **how)
    assert set(while_writing) == {None}


def at_first_record(window: RecordWindow, batches: Iterator[Batch]) -> Iterator[Any]:
    part = next(window.parts(batches))
    values = iter(part.batch.values)
    assert window.enter(part, RemainingRecords(values))
    next(values)
    return values


def batch_of(records: int) -> Iterator[Batch]:
    yield Batch(range(records), range(records), [0] * records, 100)


@pytest.mark.parametrize(("patience_s", "first"), [(2 * LATER_S, 1), (math.inf, None)])
def test_preempted_attempt_releases_even_fast_records_if_allowed(patience_s, first) -> None:
    window = RecordWindow(patience_s=patience_s, size_bytes=100)
    at_first_record(window, batch_of(3))
    assert window.release(time.monotonic() + LATER_S) is None
    rest = window.release(time.monotonic() + LATER_S, is_preempted=True)
    assert (rest and rest.first) == first


def test_records_of_later_batches_are_also_released() -> None:
    window = RecordWindow(last=5, patience_s=0.0)
    at_first_record(window, batch_of(1))
    assert window.release(time.monotonic() + LATER_S).first == window.last == 1
    assert window.release(time.monotonic() + LATER_S) is None


def test_records_with_started_calls_are_not_released() -> None:
    window = RecordWindow(patience_s=0.0, size_bytes=100)
    values = at_first_record(window, batch_of(5))
    assert window.reserve_records_before(2)
    assert window.release(time.monotonic() + LATER_S, is_preempted=True) is None
    next(values)
    assert window.release(time.monotonic() + LATER_S, is_preempted=True).first == 2
    assert not window.reserve_records_before(math.inf)


def test_preempted_attempt_keeps_records_if_rereading_them_is_too_slow(monkeypatch) -> None:
    now_s = [0.0]
    monkeypatch.setattr(work_stealing, "time", SimpleNamespace(monotonic=lambda: now_s[0]))

    def read_for_a_minute() -> Iterator[Batch]:
        now_s[0] = 60.0
        yield from batch_of(3)

    window = RecordWindow(patience_s=LATER_S, size_bytes=100)
    at_first_record(window, read_for_a_minute())
    assert window.release(100.0, is_preempted=True) is None
    assert window.release(120.0, is_preempted=True).first == 1


def test_no_records_are_released_during_function_startup() -> None:
    window = RecordWindow(patience_s=0.0, size_bytes=100)
    (part,) = window.parts(iter([Batch(range(2), range(2), [1, 2], 100)]))
    values = iter(part.batch.values)
    assert window.enter(part, RemainingRecords(values))
    assert next(values) == 1
    with window.paused():
        assert window.release(time.monotonic() + LATER_S) is None
    rest = window.release(time.monotonic() + LATER_S)
    assert rest is not None
    assert rest.first == 1


@pytest.mark.parametrize(
    ("records", "begun", "seconds", "kept"),
    [
        (40, 3, 0.1, 8),
        (40, 8, 100.0, 8),
        (40, 9, 0.5, 16),
        (7, 3, 0.1, None),
        # The first record may be slow only because it loads a model.
        (40, 1, 1.0, None),
        (40, 1, 3.0, 1),
        (7, 3, 9.0, 3),
    ],
)
def test_slow_batch_is_interrupted_to_release_remaining_records(
    records, begun, seconds, kept, monkeypatch
):
    monkeypatch.setattr(work_stealing, "time", SimpleNamespace(monotonic=lambda: 0.0))
    window, numbers, mapped = RecordWindow(patience_s=0.001), [*range(records)], []
    window.batch_records = 8
    for part in window.parts(iter([Batch(numbers, numbers, numbers, 10)])):
        values = iter(part.batch.values)
        assert window.enter(part, RemainingRecords(values))
        for number in values:
            mapped.append(number)
            if len(mapped) == begun:
                window.release(seconds)
        window.leave()
    assert mapped == numbers[:kept]
    assert (window.rest and window.rest.first) == kept


@pytest.mark.parametrize(
    ("can_share", "has_idle_slots", "is_shared"),
    [(True, True, True), (True, False, False), (False, True, False)],
)
def test_fast_records_are_released_to_idle_slots_only_if_pipeline_allows(
    can_share: bool, has_idle_slots: bool, is_shared: bool, tmp_path: Path
) -> None:
    tracker = ProgressTracker()

    def share(key: Any, value: Any) -> Any:
        tracker.window.release(time.monotonic() + LATER_S, has_idle_slots=has_idle_slots)
        return [(0, value)]

    work = MapWork(items_split([0.1] * 10), 1, patience_s=10 * LATER_S)
    functions = assemble(share, reducers.sum, None)
    if can_share:
        functions = functions._replace(shows_borders=False)
    outcome, _ = attempt(work, functions, tmp_path / "map", tracker=tracker)
    assert isinstance(outcome, MapOutput)
    assert outcome.counts.records_in == (1 if is_shared else 10)
    if outcome.rest is not None:
        assert (outcome.rest.expected, outcome.rest.is_for_idle_slots) == (10, True)


@pytest.mark.parametrize("reduce", [total, reducers.sum, reducers.mean, reducers.collect])
@pytest.mark.parametrize(
    ("pair", "is_shared"),
    [
        (lambda number: (number % 5, 1), True),
        (lambda number: (str(number % 5), 0.5), True),
        (lambda number: (f"{number:050}", 1), False),
        (lambda number: (f"{number // 3:0200}", 0.5), False),
    ],
    ids=["few keys", "floats", "distinct keys", "sorted keys"],
)
def test_single_task_is_shared_only_if_its_shuffle_stays_small(
    pair: Any, is_shared: bool, reduce: Any, tmp_path: Path
) -> None:
    tracker = ProgressTracker()

    def share(number: int, value: Any) -> Any:
        if number < 3000:
            tracker.window.release(time.monotonic() + LATER_S, has_idle_slots=True)
        return [pair(number)]

    work = WholeWork(items_split([0] * 20_000), patience_s=10 * LATER_S)
    functions = assemble(share, reduce, None)
    whole = results_of(*attempt(work, functions, tmp_path / "whole", tracker=tracker))
    tracker = ProgressTracker()
    functions = functions._replace(shows_borders=False, needs_small_shuffle=True)
    outcome, path = attempt(work, functions, tmp_path / "shared", tracker=tracker)
    if is_shared:
        assert isinstance(outcome, MapOutput)
        assert outcome.rest is not None
        assert outcome.rest.expects_small_shuffle
    else:
        assert results_of(outcome, path) == whole
