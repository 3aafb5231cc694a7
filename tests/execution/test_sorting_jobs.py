"""A sorting job returns the sequential results in key order, for any splits and partitions."""

from __future__ import annotations

import pytest
from assembled import assemble
from execution_runs import attempt, folder, items_split, patch_everywhere, results_of, run_job
from hypothesis import given, settings
from hypothesis import strategies as st

from map_reduce import Job, reducers
from map_reduce.errors import ConfigError
from map_reduce.execution.map import sort_sample
from map_reduce.execution.map.sort_sample import choose_bounds
from map_reduce.execution.shuffle.ranges import RangePartitioner
from map_reduce.execution.shuffle.serialization import dump_lists, load
from map_reduce.execution.user_code.functions import sums_values
from map_reduce.messages import Failed, MapWork, Sampled, SampleWork, WholeWork
from map_reduce.util.ordering import in_order

NAN = float("nan")

few = settings(max_examples=max(1, (settings.default or settings()).max_examples // 3))
"""Run fewer Hypothesis examples, because these tests are slow."""

KEYS = {
    "texts": st.text(alphabet="abé", max_size=3),
    "ints": st.integers(-5, 5),
    "numbers": st.one_of(st.integers(-2, 2), st.sampled_from([0.5, NAN, -0.0, None, True])),
    "tuples": st.tuples(
        st.sampled_from("ab"), st.one_of(st.none(), st.integers(0, 2), st.just(NAN))
    ),
}
REDUCERS = [
    lambda key, values: list(values),
    lambda key, values: sum(values),
    reducers.sum,
    reducers.count,
    reducers.last,
    reducers.mean,
]


class Card:
    """A key that is ordered only by suit, so unequal cards can tie."""

    def __init__(self, suit, rank):
        self.suit, self.rank = suit, rank

    def __eq__(self, other):
        return (self.suit, self.rank) == (other.suit, other.rank)

    def __hash__(self):
        return hash((self.suit, self.rank))

    def __lt__(self, other):
        return self.suit < other.suit


class Beast:
    """A key whose ``__hash__`` or ``__lt__`` can be made to raise."""

    def __init__(self, hashes=True, compares=True):
        self.hashes, self.compares = hashes, compares

    def __hash__(self):
        return 1 if self.hashes else 1 // 0

    def __eq__(self, other):
        return self is other

    def __lt__(self, other):
        return 1 // 0 if not self.compares else NotImplemented


def identity(index, pairs):
    return pairs


def normalize_nans(key):
    if isinstance(key, float) and key != key:
        return NAN
    return tuple(map(normalize_nans, key)) if type(key) is tuple else key


def sequential(splits, reduce):
    groups = {}
    for split in splits:
        for pairs in split:
            for key, value in pairs:
                groups.setdefault(normalize_nans(key), []).append(value)
    return [(key, reduce(key, groups[key])) for key in in_order(groups)]


def in_job(splits, reduce, bounds, per_task=1):
    functions = assemble(identity, reduce, None, sort=True)
    pickled = dump_lists(bounds)
    pieces = [items_split(split) for split in splits]
    parts = run_job(functions, pieces, len(bounds) + 1, per_task, bounds=pickled)
    return [pair for part in parts for pair in part]


@few
@given(data=st.data())
def test_sorted_job_matches_sequential_run(data):
    keys = KEYS[data.draw(st.sampled_from(sorted(KEYS)))]
    split = st.lists(st.lists(st.tuples(keys, st.integers(0, 9)), max_size=5), max_size=3)
    splits = data.draw(st.lists(split, max_size=3))
    # Duplicate bounds are allowed.
    bounds = in_order(data.draw(st.lists(keys, max_size=3)))
    reduce = data.draw(st.sampled_from(REDUCERS))
    got = in_job(splits, reduce, bounds, data.draw(st.integers(1, 2)))
    assert repr(got) == repr(sequential(splits, reduce))


@few
@given(
    st.lists(st.tuples(st.integers(0, 3), st.integers(0, 3)), max_size=20),
    st.lists(st.integers(0, 3), max_size=3),
    st.integers(1, 5),
)
def test_keys_that_compare_as_ties_keep_input_order(cards, suits, per_split):
    pairs = [(Card(suit, rank), n) for n, (suit, rank) in enumerate(cards)]
    splits = [[pairs[at : at + per_split]] for at in range(0, len(pairs), per_split)]
    bounds = [Card(suit, 9) for suit in sorted(suits)]
    got = in_job(splits, lambda key, values: values, bounds)
    first = list(dict.fromkeys(cards))
    expected = sorted(first, key=lambda card: card[0])
    assert [(key.suit, key.rank) for key, _ in got] == expected


def test_single_task_job_sorts_keys():
    functions = assemble(identity, reducers.collect, None, sort=True)
    with folder() as here:
        work = WholeWork(items_split([[("b", 1), ("a", 2), ("b", 3)]]))
        outcome, path = attempt(work, functions, here / "out")
        assert results_of(outcome, path) == [("a", [2]), ("b", [1, 3])]


def test_range_partition_includes_its_lower_bound():
    partition_keys = RangePartitioner(["b", "d"]).partition_keys(["d", "c", "b", "a", "e"])
    assert partition_keys == [["a"], ["b", "c"], ["d", "e"]]
    assert RangePartitioner([]).partition_keys("ba") == [["a", "b"]]


@pytest.mark.parametrize("work", [MapWork, SampleWork, WholeWork])
def test_incomparable_keys_are_named_in_the_error(work):
    functions = assemble(identity, reducers.collect, None, sort=True)
    split = items_split([[("a", 1)], [(2, 2)]])
    with folder() as here:
        order = WholeWork(split) if work is WholeWork else work(split, 2)
        order = SampleWork((split,), 2) if work is SampleWork else order
        outcome, _ = attempt(order, functions, here / "out")
    assert isinstance(outcome, Failed)
    assert outcome.failure.kind == "BadKeyError"
    assert not outcome.retry
    for part in ("2 and 'a' cannot be sorted", "sort=True", "they are int and str"):
        assert part in outcome.failure.message
    if work is SampleWork:
        assert "'a' is from the record [('a', 1)]" in outcome.failure.message
        assert "2 is from the record [(2, 2)]" in outcome.failure.message


def test_incomparable_keys_from_different_map_tasks_are_named_in_the_error():
    splits = [items_split([[(key, 1)]]) for key in (("x", "a"), ("x", 2))]
    functions = assemble(identity, reducers.collect, None, sort=True)
    with pytest.raises(AssertionError) as caught:
        run_job(functions, splits, 1)
    said = str(caught.value)
    assert "BadKeyError" in said
    assert "('x', 2) and ('x', 'a') cannot be sorted" in said.replace("\\", "")
    assert "they contain int and str" in said


def sampled(records, map=identity, ranges=4, reduce=max):
    functions = assemble(map, reduce, None, sort=True)
    with folder() as here:
        outcome, _ = attempt(SampleWork((items_split(records),), ranges), functions, here / "out")
    assert isinstance(outcome, Sampled), outcome
    bounds = load(outcome.pickled, "bounds")[0] if outcome.pickled else []
    assert len(bounds) == outcome.bounds
    return bounds


@given(st.lists(st.tuples(st.integers(0, 99), st.integers(1, 9)), min_size=1), st.integers(1, 9))
def test_chosen_ranges_have_nearly_equal_weights(weighted, ranges):
    weights = dict(sorted(weighted))
    keys = list(weights)
    cuts = choose_bounds(keys, list(weights.values()), ranges)
    assert cuts == sorted(set(cuts))
    assert len(cuts) < max(1, ranges)
    assert not cuts or cuts[0] != keys[0]
    share = sum(weights.values()) / ranges
    for first, last in zip([None, *cuts], [*cuts, None], strict=True):
        inside = [
            key for key in keys if (first is None or key >= first) and (last is None or key < last)
        ]
        assert sum(weights[key] for key in inside) <= share + 2 * max(weights.values())


def test_ranges_are_balanced_by_pair_count_unless_there_is_a_combiner():
    records = [[("a", 1)] * 97 + [("b", 1), ("c", 1), ("d", 1)]]
    # The key "a" has almost all pairs, so it gets its own range.
    assert sampled(records) == ["b"]
    assert sampled([*records, [("0", 1)]]) == ["a", "b"]
    assert sampled(records, reduce=reducers.sum) == ["b", "c", "d"]


def test_failing_records_are_omitted_from_the_sample():
    def fails_at_times(index, n):
        return [(1 // (n % 3), None), (n, None)]

    assert sampled(range(9), fails_at_times, 3) == [2, 4]
    assert sampled(range(9), lambda index, n: None) == []
    assert sampled([]) == []


@pytest.mark.parametrize("bad", [Beast(hashes=False), Beast(compares=False), "no pair at all"])
def test_records_that_fail_midway_add_nothing_to_the_sample(bad):
    def half_way(index, letter):
        yield (1 if letter == "x" else letter), None
        if letter == "x":
            yield bad if isinstance(bad, str) else (bad, None)

    assert sampled("axbxcx", half_way, 3) == ["b", "c"]


def test_a_sample_is_bounded_in_time_pairs_and_bytes(monkeypatch):
    monkeypatch.setattr(sort_sample, "SAMPLE_S_MAX", 0.0)
    seen = []

    def slow(index, item):
        seen.append(item)
        return [(item, 1)]

    assert sampled("abc", slow) == []
    # At least one record is always sampled.
    assert seen == ["a"]
    monkeypatch.undo()
    patch_everywhere(monkeypatch, BOUNDS_BYTES_MAX=5000)
    letters = [[(letter * 1000, 1)] for letter in "abcdefgh"]
    assert [bound[0] for bound in sampled(letters, ranges=8)] == ["c", "e", "g"]
    monkeypatch.setattr(sort_sample, "SAMPLE_PAIRS_MAX", 10)
    seen.clear()
    sampled(range(99), lambda index, n: slow(index, n) * 5)
    assert len(seen) == 2


def test_unpicklable_keys_do_not_fail_the_sample():
    assert sampled([0, 1, 2, 3], lambda index, n: [((n, lambda: n), 1)][:0] or [(n, 1)]) == [
        1,
        2,
        3,
    ]


VALUES = st.one_of(st.integers(-3, 3), st.sampled_from([None, NAN, 0.5, -0.0, True]))
BY = [True, lambda value: None if value is None else -value, lambda value: value is None]


@few
@given(data=st.data())
def test_sort_values_passes_stably_sorted_values_to_reduce(data):
    pairs = st.lists(st.tuples(st.sampled_from("ab"), VALUES), max_size=6)
    splits = data.draw(st.lists(st.lists(pairs, max_size=3), max_size=3))
    by = data.draw(st.sampled_from(BY))
    reduce = data.draw(st.sampled_from([lambda k, vs: list(vs), reducers.collect, reducers.first]))
    sorts = data.draw(st.booleans())
    functions = assemble(identity, reduce, None, sorts, by)
    parts = run_job(functions, [items_split(split) for split in splits], 1)
    groups = {}
    for key, value in (pair for split in splits for pairs in split for pair in pairs):
        groups.setdefault(key, []).append(value)
    key = None if by is True else by
    expected = {k: reduce(k, in_order(values, key)) for k, values in groups.items()}
    got = [pair for part in parts for pair in part]
    assert repr(sorted(got)) == repr(sorted(expected.items()))


def test_incomparable_values_raise_error_naming_their_key():
    functions = assemble(identity, reducers.collect, None, False, True)
    with pytest.raises(AssertionError) as caught:
        run_job(functions, [items_split([[("k", 1), ("k", "x"), ("j", 2)]])], 1)
    for part in ("ReduceError", "sort_values", "cannot be compared", "they are str and int",
                 "at key 'k'"):  # fmt: skip
        assert part in str(caught.value).replace("\\", "")


def test_sort_values_disables_implicit_combiners_except_count():
    assert sums_values(assemble(identity, reducers.count, None, False, True))
    assert assemble(identity, reducers.min, None, False, True).combine is None
    assert assemble(identity, reducers.min, max, False, True).combine is max
    assert assemble(identity, min, max, False, False).combine is max


def test_invalid_sort_options_are_rejected():
    for wrong in ({"sort": 1}, {"sort": "keys"}, {"sort_values": "time"}, {"sort_values": None}):
        with pytest.raises(ConfigError, match="must be True"):
            Job(identity, max, **wrong)
