"""Skipping a bad record or item loses nothing else, and does not reprocess the good ones."""

from __future__ import annotations

import weakref
from collections import Counter
from functools import partial

import pytest
from execution_runs import attempt, folder, items_split, results_of
from hypothesis import given
from hypothesis import strategies as st

from map_reduce import counter, origin
from map_reduce.counters import counting
from map_reduce.execution.operations import chunk_size, fusion
from map_reduce.execution.operations.record_steps import DivisibleMap, ItemSkipper, MapSections
from map_reduce.execution.skipping import buffer_limit
from map_reduce.execution.skipping.unconfirmed_failures import STREAK_MAX
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.messages import Failed, Skipping, WholeWork
from map_reduce.pickling import PROCESS
from map_reduce.plan.labels import StepLabel


class Steps(DivisibleMap):
    """Steps as (function, size): a ``flat_map`` if the size is 0, and otherwise ``map_batches``."""

    def __init__(self, *steps):
        self.steps = steps

    def start_steps(self, has_batches):
        chain, batchers = fusion.AS_VALUES, []
        for number, (function, size) in reversed([*enumerate(self.steps)]):
            label = StepLabel(number, f"step {number}")
            if not size:
                chain = fusion.expand(function, label, chain)
            elif has_batches:
                chain = fusion.prepend_fixed_batch_step(function, size, label, chain)
                batchers.insert(0, chain.batcher)
                chain = fusion.make_terminal_chain(chain)
            else:
                chain = fusion.prepend_fixed_batch_step(function, 1, label, chain)
        counts = sum((batcher.counts for batcher in batchers), chain.counts)
        skipper = ItemSkipper(counts, range(len(self.steps)))
        return MapSections(chain.many, False, tuple, tuple(batchers), None, counts, skipper=skipper)


def run(function, records, reduce=lambda key, values: values):
    """Run a task that skips bad records, and return its results and tally."""
    with folder() as here:
        functions, work = LoadedFunctions(function, reduce, None), WholeWork(items_split(records))
        outcome, path = attempt(work, functions, here / "output", skipping=Skipping())
        return dict(results_of(outcome, path)), outcome.tally


def change(name, copies, divisor, item):
    """Yield copies of an item, which is changed in place first, and fail for some items."""
    counter(name).add()
    item[0] += 1
    for copy in range(copies if item[0] % 3 else 1):
        if divisor and (item[0] + copy) % divisor == 0:
            raise ValueError(name)
        yield [item[0] + 5 * copy]


def change_all(function, batch):
    return [new for item in batch for new in function(item)]


STEP = st.tuples(
    st.sampled_from([0, 0, 1, 4, 7]), st.integers(0, 4), st.sampled_from([0, 0, 5, 37])
)


@pytest.mark.long
@given(st.lists(STEP, min_size=1, max_size=4), st.integers(0, 90), st.sampled_from([3, 20, 10**6]))
def test_results_match_nested_loops(drawn, length, held_items_max):
    functions = [partial(change, f"step {at}", *step[1:]) for at, step in enumerate(drawn)]
    items, counts, bad = [[number] for number in range(length)], Counter(), 0
    for function, (size, _, _) in zip(functions, drawn, strict=True):
        results = []
        for item in items:
            before = len(results)
            with counting() as counted:
                try:
                    results.extend(change_all(function, [item]) if size else function(item))
                    has_failed = False
                except ValueError:
                    has_failed = True
            bad += has_failed
            counts.update(counted if len(results) > before or not has_failed else {})
        items = results
    steps = [
        (partial(change_all, function) if size else function, size)
        for function, (size, _, _) in zip(functions, drawn, strict=True)
    ]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(buffer_limit, "HELD_ITEMS_MAX", held_items_max)
        results, tally = run(Steps(*steps), [[number] for number in range(length)])
    assert results.get(None, []) == items
    assert (dict(tally.counters), tally.records_skipped) == (counts, bad)


@pytest.mark.parametrize("copies", [1, 3])
@pytest.mark.parametrize(("error", "tries"), [(ValueError, 1), (OSError, 2)])
def test_good_items_are_processed_once_and_batches_stay_full(copies, error, tries):
    calls, sizes = Counter(), []

    def decode(item):
        calls[item] += 1
        if item[0] % 50 == 7 and item[1] == copies - 1:
            raise error("damaged")
        return [item]

    def model(batch):
        sizes.append(len(batch))
        return batch

    members = (lambda number: [(number, copy) for copy in range(copies)], 0)
    results, tally = run(Steps(members, (decode, 0), (model, 16)), [*range(300)])
    assert len(results[None]) == sum(sizes) == 300 * copies - 6
    assert set(sizes[:-1]) == {16}
    assert all(count == (tries if item[0] % 50 == 7 else 1) for item, count in calls.items())
    assert tally.records_skipped == 6


def test_only_the_failing_batch_is_retried_item_by_item():
    batches = []

    def model(batch):
        batches.append(batch)
        return [1 // (number - 13) for number in batch]

    _, tally = run(Steps((lambda _: [origin().number], 0), (model, 10)), [[]] * 30)
    alone = [[number] for number in range(10, 20)]
    assert batches == [[*range(10)], [*range(10, 20)], *alone, [*range(20, 30)]]
    assert [(bad.where, bad.record) for bad in tally.skipped] == [("item 13, in step 1", "[]")]


@pytest.mark.long
def test_items_of_large_record_do_not_accumulate_in_memory(monkeypatch):
    monkeypatch.setattr(buffer_limit, "HELD_ITEMS_MAX", 100)
    # Disable the time limit, so that list lengths do not depend on the machine's speed.
    monkeypatch.setattr(chunk_size, "LIST_S_MAX", 1000)
    alive, most = weakref.WeakSet(), 0

    class Frame:
        pass

    def frames(length):
        nonlocal most
        for _ in range(length):
            alive.add(frame := Frame())
            most = max(most, len(alive))
            yield frame
            del frame
        if length % 2:
            raise ValueError("cut off")

    results, tally = run(Steps((frames, 0), (lambda batch: [len(batch)], 8)), [30_000, 30_001, 2])
    assert (sum(results[None]), tally.records_skipped) == (60_003, 1)
    assert most < 5 * chunk_size.ITEMS_AT_A_TIME < 30_000


def test_retry_receives_unmodified_record():
    errors = [ConnectionResetError()]

    def fetch(_, row):
        name = row.pop("name")
        if name == "b" and errors:
            raise errors.pop()
        return [(name, 1)]

    results, tally = run(fetch, [{"name": name} for name in "abc"])
    assert ([*results], tally.records_skipped) == ([*"abc"], 0)


def test_long_streak_of_failures_fails_attempt_as_unconfirmed(tmp_path):
    def fetch(_, item):
        raise BrokenPipeError

    work = WholeWork(items_split([*range(STREAK_MAX + 1)]))
    outcome, _ = attempt(
        work, LoadedFunctions(fetch, max, None), tmp_path / "o", skipping=Skipping()
    )
    assert isinstance(outcome, Failed)
    assert outcome.doubtful


@pytest.mark.parametrize("phase", ["map", "reduce"])
@pytest.mark.parametrize(
    ("holds_values", "failing", "doubtful"),
    [(True, "def", 3), (True, "cde", 0), (False, "def", 0)],
)
def test_failures_at_end_of_task_are_unconfirmed_if_worker_is_stateful(
    phase, holds_values, failing, doubtful, tmp_path, monkeypatch
):
    def send(sender, key):
        if sender == phase and key in failing:
            raise BrokenPipeError
        return [(key, 1)]

    monkeypatch.setattr(PROCESS, "holds_values", holds_values)
    functions = LoadedFunctions(
        lambda _, key: send("map", key), lambda key, _: send("reduce", key), None
    )
    work = WholeWork(items_split([*"abcdef"]))
    outcome, _ = attempt(work, functions, tmp_path / "o", skipping=Skipping())
    assert len(outcome.doubtful if isinstance(outcome, Failed) else ()) == doubtful


def test_failing_key_is_skipped_without_rerunning_other_keys():
    calls = Counter()

    def reduce(key, values):
        calls[key] += 1
        if key in "bc":
            raise ValueError if key == "b" else OSError
        return len(values)

    results, tally = run(lambda _, item: [(item, 1)], [*"abcd"], reduce)
    assert (results, tally.keys_skipped) == ({"a": 1, "d": 1}, 2)
    assert calls == {"a": 1, "b": 1, "c": 2, "d": 1}
