"""Values are summed incrementally only if the result equals that of summing the complete list."""

from __future__ import annotations

import enum
import functools
from contextlib import closing
from decimal import Decimal
from fractions import Fraction

import pytest
from execution_runs import attempt, folder, items_split, patch_everywhere, reduce_work, results_of
from execution_runs import run_job as run_parts
from gauges import UnboundedGauge
from hypothesis import example, given
from hypothesis import strategies as st

from map_reduce.counters import PlainSum
from map_reduce.execution.outputs.result_writer import ResultWriter
from map_reduce.execution.reduce.reducer import ReducePhase
from map_reduce.execution.shuffle.runs import decode_own_segment
from map_reduce.execution.shuffle.segments import encode_segment, mark_as_sums, read_header
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.execution.user_code.functions import LoadedFunctions, sums_values
from map_reduce.messages import Counts, MapWork, ReduceOutput, Tally
from map_reduce.shipping.functions import recognise_sum

pytestmark = pytest.mark.usefixtures("requires_c_extension")


def run_job(splits, map, reduce, combine, partitions):
    functions = LoadedFunctions(map, reduce, combine)
    parts = run_parts(functions, [items_split(split) for split in splits], partitions)
    return dict(pair for part in parts for pair in part)


def total(key, values):
    return sum(values)


def documented(word: str, counts: list[int]) -> int:
    """Sum the counts. This docstring must not prevent the function from being recognised."""
    return sum(counts)


def total_in_another_way(key, values):
    result = 0
    for value in values:
        result = result + value
    return result


def identity(number, pairs):
    return pairs


def shadowed():
    scope = {"sum": lambda values: -1}
    exec("def total(key, values): return sum(values)", scope)
    return scope["total"]


def nested():
    def total(key, values):
        return sum(values)

    return total


def enclosing():
    sum = max

    def total(key, values):
        return sum(values)

    return total


offset = 1


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (total, True),
        (documented, True),
        (lambda k, v: sum(v), True),
        (total_in_another_way, False),
        (lambda k, v: sum(v) + 1, False),
        (lambda k, v: sum(k), False),
        (lambda v, k: sum(k), True),
        (lambda k, v: sum(v, offset), False),
        (lambda k, v: max(v), False),
        (lambda k, *v: sum(v), False),
        (lambda k, v, w=3: sum(v), False),
        (functools.partial(total), False),
        (shadowed(), False),
        (nested(), True),
        (enclosing(), False),
        (max, False),
    ],
)
def test_functions_that_sum_their_values_are_recognised(function, expected):
    described = recognise_sum(function)
    assert isinstance(described, PlainSum) is expected
    assert (described.function if expected else described) is function
    assert sums_values(LoadedFunctions(identity, described, None)) is expected
    assert sums_values(LoadedFunctions(identity, max, described)) is expected
    assert sums_values(LoadedFunctions(identity, recognise_sum(total), max)) is False


class Level(enum.IntEnum):
    ONE = 1


numbers = st.one_of(
    st.integers(),
    st.booleans(),
    st.floats(allow_nan=False, allow_infinity=False, min_value=-1e9, max_value=1e9),
    st.sampled_from([Level.ONE, 0.1, 1e16]),
)
keys = st.sampled_from(["a", "b", 1, 1.0, True, None, float("nan"), (1, None), b"a"])


@pytest.mark.long
@given(
    splits=st.lists(st.lists(st.lists(st.tuples(keys, numbers), max_size=6)), max_size=4),
    partitions=st.integers(1, 3),
    combines=st.booleans(),
)
def test_incremental_sums_match_general_collector(splits, partitions, combines):
    # Omit floats if there is a combiner, because their sum depends on how they are grouped.
    exact = [
        [[(k, v) for k, v in pairs if not combines or type(v) is not float] for pairs in split]
        for split in splits
    ]
    got = run_job(exact, identity, total, total if combines else None, partitions)
    twin = total_in_another_way if combines else (lambda k, v: (sum(v),)[0])
    expected = run_job(exact, identity, twin, twin if combines else None, partitions)
    assert sorted(map(repr, got.items())) == sorted(map(repr, expected.items()))


edges = st.sampled_from([1, -1, 2**62, -(2**62), 2**63 - 1, 2**63, -(2**63), -(2**63) - 1, 2**65])
any_numbers = st.one_of(
    edges,
    st.booleans(),
    st.sampled_from([0.1, 0.2, -0.3, 1e16, -1e16, 1e300, -0.0, Fraction(1, 3), Fraction(-7)]),
    st.sampled_from([float("inf"), float("-inf"), float("nan")]),
)
digits = st.sampled_from([0.1, 0.2, -0.3])
split_values = st.one_of(
    st.lists(edges, max_size=4), st.lists(digits, max_size=9), st.lists(any_numbers, max_size=5)
)


@pytest.mark.long
@given(splits=st.lists(split_values, min_size=1, max_size=5))
@example([[2**63, -(2**63)], [0.1] * 10])
@example([[2**63], [-(2**63)], [0.1] * 10])
@example([[2**62, True], [2**62, -(2**62)], [0.1] * 10])
@example([[1e16, *[0.1] * 3], [2**63], [-(2**63)], [0.1] * 10])
def test_result_is_bit_identical_to_builtin_sum(splits):
    """Since Python 3.12, ``sum`` compensates for rounding errors, unless ints overflow 64 bits."""
    expected = sum(value for split in splits for value in split)
    items = [[[("a", value)] for value in split] for split in splits]
    if any(splits):
        for mapping in (identity, yielded):
            got = run_job(items, mapping, total, None, 1)
            assert repr(got) == repr({"a": expected})


def test_non_numeric_value_raises_reduce_error():
    with pytest.raises(AssertionError, match="ReduceError"):
        run_job([[[("a", 1)], [("a", "text")]]], identity, total, None, 1)


def test_float_after_many_ints_is_summed_correctly(monkeypatch):
    patch_everywhere(monkeypatch, PROBED_PAIRS=2)
    pairs = [("a", 1)] * 9 + [("a", 0.1)] * 10
    records = [[pair] for pair in pairs]
    assert run_job([records], identity, total, None, 2) == {"a": sum([1] * 9 + [0.1] * 10)}


LARGE = 1e16
"""A float so large that adding 1 is lost to rounding, while adding 2 is not."""


def mapped(here, splits, again=False, combine=None):
    """Map the splits and reduce their outputs. Return the reduce task's work and its result."""
    outputs = []
    functions = LoadedFunctions(identity, total, combine)
    for at, split in enumerate(splits):
        work = MapWork(items_split(split), 1, again=again)
        outcome, path = attempt(work, functions, here / f"m{at}")
        ints = all(type(value) is int for pairs in split for _, value in pairs)
        header = read_header(path.read_bytes(), "an output")
        assert header.added == (not again and combine is None and ints)
        outputs.append((path, outcome.sizes))
    work, local = reduce_work(outputs, 0, 1)
    return work, attempt(work, functions, here / "r", local)


ONES_OF_A = [[("a", 1), ("a", 1)]]
FLOAT_OF_A = [[("a", LARGE)]]


def test_map_tasks_are_rerun_if_their_int_sums_are_mixed_with_floats(tmp_path):
    _, done = mapped(tmp_path, [ONES_OF_A, ONES_OF_A])
    assert results_of(*done) == [("a", 4)]
    first, second = [FLOAT_OF_A, ONES_OF_A, ONES_OF_A], [ONES_OF_A, ONES_OF_A, FLOAT_OF_A]
    for splits, added, other in ((first, (1, 2), 0), (second, (0, 1), 2)):
        work, (failed, output) = mapped(tmp_path, splits)
        assert failed.lost_sources == tuple(work.sources[at] for at in added)
        assert (failed.retry, output) == (True, None)
        told = failed.failure.message
        assert f"ints in map output map-{added[0]} of node" in told
        assert f"other numbers in map output map-{other} of node" in told


def test_rerun_map_tasks_do_not_precompute_sums(tmp_path):
    _, done = mapped(tmp_path, [FLOAT_OF_A, ONES_OF_A, ONES_OF_A], again=True)
    assert results_of(*done) == [("a", sum([LARGE, 1, 1, 1, 1]))]


def test_precomputed_sums_are_kept_if_job_has_combiner(tmp_path):
    for again in (False, True):
        splits = [FLOAT_OF_A, ONES_OF_A]
        _, done = mapped(tmp_path, splits, again, combine=total)
        assert results_of(*done) == [("a", LARGE + 2)]


def test_pairs_that_are_lists_give_the_same_sums():
    assert run_job([[[["a", 1], ("a", 2)]]], identity, total, None, 1) == {"a": 3}


def test_decimals_enums_and_bools_sum_to_the_correct_type():
    pairs = [("a", Decimal("0.5")), ("a", 1), ("b", Level.ONE), ("c", True), ("c", True)]
    got = run_job([[pairs], [pairs]], identity, total, total, 2)
    assert got == {"a": Decimal("3.0"), "b": 2, "c": 4}
    assert {key: type(value) for key, value in got.items()} == {"a": Decimal, "b": int, "c": int}


class Plain:
    """Hashes by identity, so it cannot be a key."""


def yielded(number, pairs):
    yield from pairs


class Best:
    """A value for which ``sum`` returns the maximum, so partial sums must not be added."""

    def __init__(self, value):
        self.value = value

    def __radd__(self, other):
        return max(other, self.value)


class Capped(int):
    """An int subclass whose addition saturates at 10, so it must not be summed as a plain int."""

    def __radd__(self, other):
        return min(10, int(other) + int(self))

    __add__ = __radd__


@pytest.mark.parametrize("mapping", [identity, yielded])
def test_values_with_custom_addition_are_not_summed_as_ints(mapping):
    for kind, expected in ((Best, 9), (Capped, 10)):
        splits = [[[("a", kind(7)), ("a", kind(5))]], [[("a", kind(9))]]]
        assert run_job(splits, mapping, total, None, 1) == {"a": expected}


@pytest.mark.parametrize("mapping", [identity, yielded])
def test_nan_and_none_keys_after_plain_keys_are_grouped_correctly(monkeypatch, mapping):
    patch_everywhere(monkeypatch, PROBED_PAIRS=2)
    pairs = [("a", 1)] * 9 + [(float("nan"), 1), (float("nan"), 2), ((1, None), 3), ((1, None), 4)]
    records = [[pair] for pair in pairs]
    got = run_job([records, records], mapping, total, None, 2)
    assert sorted(map(repr, got.items())) == ["('a', 18)", "((1, None), 14)", "(nan, 6)"]


def test_identity_hashed_key_after_plain_key_raises_bad_key_error():
    with pytest.raises(AssertionError, match=r"BadKeyError.*item 1"):
        run_job([[[("a", 1)], [(Plain(), 1)]]], identity, total, None, 1)


class Short:
    """A memory gauge that reports low memory once it has been checked ``after`` times."""

    bound_bytes = 1 << 20

    def __init__(self, after):
        self.looks_left = after

    def is_over(self):
        self.looks_left -= 1
        return self.looks_left < 0

    def should_spill_after(self, pickled_bytes):
        return self.is_over()

    def has_headroom(self):
        return False

    def record_spill(self):
        pass

    def growth(self):
        return 0.0


def reduced(segments, gauge=None, sorts=False, added=False, combine=total):
    """Reduce (keys, counts, values) segments. Return the results and the keys passed to reduce."""
    asked = []

    def reduce(key, values):
        asked.append(key)
        return sum(values)

    with folder() as here, closing(ResultWriter(here / "results")) as results:
        functions = LoadedFunctions(identity, PlainSum(reduce), combine, sorts)
        side = ReducePhase(functions, ProgressTracker(), results, gauge or UnboundedGauge(), here)
        made = (encode_segment(0, *map(list, segment)) for segment in segments)
        side.add(map(decode_own_segment, map(mark_as_sums, made) if added else made))
        assert side.values_in == sum(len(values) for _, _, values in segments)
        part = results.finish()
        assert side.keys == part.records
        return results_of(ReduceOutput(part, Counts(), Tally()), here / "results"), asked


ONES = (("a", "b"), (), (1, 2))
MORE = (("b", "c"), (), (5, 7))


def test_int_sums_are_merged_without_calling_reduce():
    assert reduced([ONES, MORE]) == ([("a", 1), ("b", 7), ("c", 7)], [])


def test_reduce_is_not_called_for_precomputed_sums():
    expected = [("a", 1), ("b", 7), ("c", 7)]
    assert reduced([ONES, MORE], added=True, combine=None) == (expected, [])
    assert reduced([ONES, MORE], combine=None) == (expected, ["a", "b", "c"])


def test_sorting_job_returns_sums_in_key_order():
    got, asked = reduced([MORE, ONES], sorts=True)
    assert got == [("a", 1), ("b", 7), ("c", 7)]
    assert asked == []
    got, asked = reduced([MORE, ONES, (("b",), (), (0.5,))], sorts=True)
    assert got == [("a", 1), ("b", 7.5), ("c", 7)]
    assert asked == ["a", "b", "c"]


@pytest.mark.parametrize(
    ("odd", "expected"),
    [
        ((("b",), (), (0.5,)), 7.5),
        ((("b",), (), (True,)), 8),
        ((("b",), (2,), (1, 1)), 9),
    ],
)
def test_unsupported_values_fall_back_to_general_merger(odd, expected):
    got, asked = reduced([ONES, MORE, odd])
    assert got == [("a", 1), ("b", expected), ("c", 7)]
    assert asked == ["a", "b", "c"]
    got, _ = reduced([odd, ONES, MORE])
    assert dict(got) == {"a": 1, "b": expected, "c": 7}


def values_and_total(key, values):
    return len(values), sum(values)


def test_reduce_receives_one_total_if_combiner_computes_sum():
    splits = [[[("a", 1), ("b", 2), ("a", 3)]], [[("b", 4), ("c", 5)]], [[("a", 6)]]]
    got = run_job(splits, identity, values_and_total, recognise_sum(total), 2)
    assert got == {"a": (1, 10), "b": (1, 6), "c": (1, 5)}


@pytest.mark.parametrize("odd", [0.5, 1 << 70, Fraction(1, 3)])
def test_totals_are_correct_if_a_partial_sum_is_not_a_small_int(odd):
    splits = [[[("a", 1), ("b", 2)]], [[("a", 3)]], [[("a", odd), ("c", 5)]], [[("a", 6)]]]
    got = run_job(splits, identity, values_and_total, recognise_sum(total), 1)
    assert {key: added for key, (_, added) in got.items()} == {"a": 4 + odd + 6, "b": 2, "c": 5}


@pytest.mark.parametrize("sorts", [False, True])
@pytest.mark.parametrize("after", range(4))
def test_sums_switch_to_the_general_merger_if_memory_is_short(after, sorts):
    got, _ = reduced([ONES, MORE, ONES], Short(after), sorts)
    assert (got if sorts else sorted(got)) == [("a", 2), ("b", 9), ("c", 7)]
