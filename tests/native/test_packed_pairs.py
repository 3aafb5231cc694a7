"""The C extension's packed pairs behave like lists of pairs, and reject unsupported values."""

from __future__ import annotations

import os
import pickle
import random
import sys
import threading
from itertools import groupby
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from map_reduce.execution.shuffle.keys import PRIMES, assign_partitions, hash_keys
from map_reduce.util import native

loops: Any = native.compiled
if loops is None:
    pytest.skip("installed without the compiled part", allow_module_level=True)

LOW, HIGH = -(2**63), 2**63 - 1


class Text(str):
    __slots__ = ()


def depth_of(value) -> int:
    """Return the nesting depth of tuples and lists."""
    return 1 + max(map(depth_of, value), default=0) if type(value) in (list, tuple) else 0


letters = st.sampled_from(["a", "b", "\0", "\x7f", "é", "漢", "\uffff", "😀", "\ud800", "\udfff"])
texts = st.one_of(
    st.text(letters, max_size=9),
    st.text(st.sampled_from("a\0"), max_size=30),
    st.tuples(st.integers(0, 40), st.text("ab\0é", max_size=3)).map(lambda of: "a" * of[0] + of[1]),
    st.sampled_from(["a" * 255, "a" * 256, "a" * 6, "a" * 7, "a" * 8, "a" * 7 + "\0", ""]),
)
ints = st.one_of(st.integers(-3, 300), st.integers(LOW, HIGH), st.sampled_from([LOW, HIGH, 2**31]))
scalars = st.one_of(
    *[texts, ints, st.binary(max_size=3), st.floats(allow_nan=False), st.booleans(), st.none()]
)
values = st.one_of(
    scalars,
    scalars,
    st.recursive(
        scalars,
        lambda inside: st.one_of(
            *[st.lists(inside, max_size=4).map(kind) for kind in (list, tuple)]
        ),
        max_leaves=5,
    ).filter(lambda value: depth_of(value) <= 8),
)
odd_pairs = st.sampled_from(
    [
        *[("a",), ["a", 1], "ab", None, (True, 1), (1.5, 1), (Text("a"), 1), (b"a", 1)],
        *[("a", 2**64), ("a", (1, {2})), ("a", [1j]), ("a", Text("a")), ("a", object())],
        *[(HIGH + 1, 1), (("a",), 1)],
    ]
)
lists_of_pairs = st.one_of(
    *[
        st.lists(st.tuples(keys, values), max_size=size)
        for keys in (texts, ints)
        for size in (9, 99)
    ]
)


def held(pairs):
    made = loops.Pairs()
    assert made.add_final(pairs) is None
    assert len(made) == len(pairs)
    return made


def pieces_of(pairs, first=0, last=None, most=7, most_bytes=1 << 20) -> list[bytes]:
    last = len(pairs) if last is None else last
    made = []
    while first < last:
        data, count = pairs.pickled(first, min(most, last - first), most_bytes)
        assert 0 < count <= most
        made.append(data)
        first += count
    return made


def pairs_in(pieces) -> list[tuple[Any, Any]]:
    found = []
    for data in pieces:
        keys, counts, of_keys = pickle.loads(data)
        assert counts == []
        found += zip(keys, of_keys, strict=True)
    return found


def groups_of(pairs, in_order, most=3, most_values=5) -> list[tuple[Any, list[Any]]]:
    count, most_of_one = pairs.group(in_order)
    found: list[tuple[Any, list[Any]]] = []
    while len(found) < count:
        keys, lists = pairs.groups(len(found), min(most, count - len(found)), most_values)
        assert keys
        found += zip(keys, lists, strict=True)
    assert most_of_one == max((len(key_values) for _, key_values in found), default=0)
    return found


@pytest.mark.long
@given(lists_of_pairs)
@example([("a" * 30 + end, at) for at, end in enumerate(["b", "", "\0", "ab", "b", "é" * 9])])
@example([("a" * size, size) for size in range(99, 0, -1)])
def test_sort_order_matches_python(pairs):
    made = held(pairs)
    assert list(made) == [key for key, _ in pairs]
    made.sort()
    expected = sorted(pairs, key=lambda pair: pair[0])
    assert repr(pairs_in(pieces_of(made))) == repr(expected)
    assert repr(pairs_in(pieces_of(made, most=99, most_bytes=20))) == repr(expected)
    assert list(made) == [key for key, _ in expected]


@pytest.mark.parametrize("bits", [1, 7, 8, 9, 17, 40, 64])
@pytest.mark.parametrize("form", [int, str, "{:b}".format])
@pytest.mark.sampled
def test_large_sort_is_correct_for_keys_of_any_bit_width(bits, form):
    draw = random.Random(bits)
    numbers = [draw.getrandbits(draw.randint(1, bits)) - (1 << bits - 1) for _ in range(5_000)]
    pairs = [(form(number), at) for at, number in enumerate(numbers)]
    made = held(pairs)
    made.sort()
    assert pairs_in(pieces_of(made, most=999)) == sorted(pairs)


@given(lists_of_pairs, st.integers(1, 300))
def test_partitioning_matches_python(pairs, partitions):
    made = held(pairs)
    homes = assign_partitions(hash_keys([key for key, _ in pairs], True), partitions)
    first = 0
    for partition, count in enumerate(made.deal(partitions, PRIMES[0])):
        expected = [pair for pair, home in zip(pairs, homes, strict=True) if home == partition]
        assert repr(pairs_in(pieces_of(made, first, first + count))) == repr(expected)
        first += count
    assert first == len(pairs)


@given(lists_of_pairs, st.integers(1, 20))
def test_segments_are_grouped_in_sorted_or_insertion_order(pairs, most):
    taken = loops.Pairs()
    for data in pieces_of(held(pairs), most=most):
        assert taken.take(data)
    groups: dict[Any, list[Any]] = {}
    for key, value in pairs:
        groups.setdefault(key, []).append(value)
    assert repr(groups_of(taken, in_order=False)) == repr(list(groups.items()))
    assert repr(groups_of(taken, in_order=True)) == repr(sorted(groups.items()))
    assert repr(groups_of(held(pairs), in_order=False)) == repr(list(groups.items()))


@pytest.mark.long
@given(
    st.lists(st.dictionaries(texts, st.lists(scalars, min_size=1, max_size=9), min_size=1)),
    st.booleans(),
)
def test_segment_can_have_several_values_per_key(segments, in_order):
    taken = loops.Pairs()
    groups: dict[str, list[Any]] = {}
    for segment in segments:
        counts = [len(key_values) for key_values in segment.values()]
        flat = [value for key_values in segment.values() for value in key_values]
        assert taken.take(loops.dump_lists(([*segment], counts, flat)))
        for key, key_values in segment.items():
            groups.setdefault(key, []).extend(key_values)
    expected = sorted(groups.items()) if in_order else [*groups.items()]
    assert repr(groups_of(taken, in_order)) == repr(expected)


@pytest.mark.parametrize(
    "counts", [[1], [1, 1], [1, 2, 1], [0, 3], [3, 0], [-1, 4], [1, 1 << 40], [1, "a"], [1.0, 2]]
)
def test_inconsistent_value_counts_are_rejected(counts):
    taken = loops.Pairs()
    assert not taken.take(loops.dump_lists((["a", "b"], counts, [7, 8, 9])))
    assert taken.take(loops.dump_lists((["a", "b"], [1, 2], [7, 8, 9])))
    assert groups_of(taken, in_order=True) == [("a", [7]), ("b", [8, 9])]
    with pytest.raises(ValueError, match="that were added"):
        taken.pickled(0, 2, 99)


@pytest.mark.long
@given(lists_of_pairs, odd_pairs, lists_of_pairs)
def test_adding_stops_at_first_unsupported_pair(before, odd, after):
    made = loops.Pairs()
    assert made.add_final([*before, odd, *after]) == len(before)
    assert made.add_final(before) is None
    assert repr(pairs_in(pieces_of(made))) == repr(before * 2)


def has_lists(value) -> bool:
    return type(value) is list or (type(value) is tuple and any(map(has_lists, value)))


@given(st.lists(values, min_size=1))
def test_items_without_lists_round_trip(items):
    data = loops.Pairs().dumped(items)
    if any(map(has_lists, items)):
        assert data is None
    else:
        assert repr(pickle.loads(data)) == repr(loops.load_lists(data)) == repr(items)


@pytest.mark.parametrize("odd", [{}, [1], ("a", [1]), 2**64, Text("a"), {1}, object()])
def test_unsupported_items_fall_back_to_pickle(odd):
    made = loops.Pairs()
    assert made.dumped([("a", 1), odd]) is None
    assert made.dumped([]) is None
    assert made.dumped([("x" * 5000, n) for n in range(9)]) is not None
    long = "x" * 5000
    assert loops.Pairs().dumped([(long, n) for n in range(99)]) is None


def test_keys_of_mixed_types_are_rejected():
    assert held([("a", 1)]).add_final([("b", 1), (1, 1)]) == 1
    assert held([(1, 1)]).add_final([("b", 1)]) == 0
    taken = loops.Pairs()
    assert taken.take(pieces_of(held([("a", 1)]))[0])
    assert not taken.take(pieces_of(held([(1, 1)]))[0])
    assert taken.add_final([("b", 1)]) == 0
    assert not held([("a", 1)]).take(pieces_of(held([("a", 1)]))[0])
    assert groups_of(taken, in_order=True) == [("a", [1])]


def test_repeated_long_string_falls_back_to_pickle():
    same, long = "x" * 5000, "y" * 40
    for value in (same, (1, same), [[same, None]]):
        assert 10 < loops.Pairs().add_final([(str(n), value) for n in range(99)]) < 20
    assert held([(str(n), long[:-1] + str(n)) for n in range(9999)])
    assert held([(str(n), same[:20]) for n in range(9999)])


def test_repeated_value_is_detected_at_any_memory_address():
    # Objects are tracked by address. Some of these tuples map to the same slot as their string.
    texts = ["x" * (20_000 + n) for n in range(200)]
    for value in [(1, text) for text in texts]:
        assert loops.Pairs().add_final([(n, value) for n in range(20)]) == 4


def test_shared_lists_and_bytes_fall_back_to_pickle():
    texts = [f"word {n}" for n in range(1500)]
    for value in (texts, b"x" * 5000, ("a" * 20_000, "b" * 20_000)):
        assert loops.Pairs().add_final([(str(n), value) for n in range(1500)]) < 20
    # A small shared constant is accepted.
    assert held([(str(n), ("short", 1)) for n in range(9999)])


@pytest.mark.parametrize("count", [1, 50, 800])
@pytest.mark.parametrize("size", [2000, 200_000])
def test_rejected_pair_leaves_earlier_pairs_intact(count, size):
    pairs = [(n, f"value {n}") for n in range(count)]
    made = loops.Pairs()
    assert made.add_final([*pairs, (count, ("page " * size, set()))]) == count
    made.sort()
    assert [*made] == [n for n, _ in pairs]
    assert groups_of(made, in_order=True) == [(key, [value]) for key, value in pairs]


def whole(data):
    """Decode the data with pickle. Return None if it does not contain valid pairs."""
    try:
        keys, counts, of_keys = pickle.loads(data)
        kinds = set(map(type, keys))
        fit = counts == [] and len(keys) == len(of_keys) and (kinds == {str} or kinds == {int})
    except Exception:  # noqa: BLE001  damaged, or of something else
        return None
    return dict(zip(keys, of_keys, strict=True)) if fit else None


@given(lists_of_pairs, st.data())
def test_corrupt_or_foreign_pickles_are_rejected(pairs, data):
    pairs = [*pairs, (pairs[0][0] if pairs else "a", "é")]
    [good] = pieces_of(held(pairs), most=999)
    assert not loops.Pairs().take(loops.dump_lists(([(1, 2)], [], ["a"])))
    for bad in (pickle.dumps((["a"], [], [1])), pickle.dumps([1]), good[:-1], good + b".", b""):
        assert not loops.Pairs().take(bad)
    at = data.draw(st.integers(11, len(good) - 1))
    bad = good[:at] + bytes([data.draw(st.integers(0, 255))]) + good[at + 1 :]
    taken = loops.Pairs()
    if taken.take(bad):
        try:
            found = groups_of(taken, in_order=False)
        except UnicodeDecodeError:
            return
        expected = whole(bad)
        assert expected is None or repr(list(expected)) == repr([key for key, _ in found])


def test_corrupt_key_raises_unicode_decode_error():
    [good] = pieces_of(held([("", None), ("é", "\ud800"), ("", "é")]), most=999)
    refused = 0
    for at in range(11, len(good)):
        taken = loops.Pairs()
        if taken.take(good[:at] + b"\0" + good[at + 1 :]):
            try:
                groups_of(taken, in_order=False)
            except UnicodeDecodeError:
                refused += 1
    assert refused


def test_value_nesting_depth_is_limited():
    nested: Any = 1
    for depth in range(12):
        assert loops.Pairs().add_final([("a", nested)]) == (None if depth <= 8 else 0)
        nested = (nested,) if depth % 2 else [nested]
    itself: list[Any] = []
    itself.append(itself)
    assert loops.Pairs().add_final([("a", itself)]) == 0


def test_out_of_range_positions_are_rejected():
    made = held([("a", 1)])
    for first, most in ((-1, 1), (0, 2), (2, 1), (1, 1), (0, 0)):
        with pytest.raises(ValueError, match="not so many"):
            made.pickled(first, most, 9)
        with pytest.raises(ValueError, match="not so many"):
            made.groups(first, most, 9)
    with pytest.raises(ValueError, match="not so many"):
        made.groups(0, 1, 9)
    with pytest.raises(ValueError, match="at least 1"):
        made.deal(0, 7)
    with pytest.raises(IndexError):
        made[1]


def test_pairs_leak_no_references_or_memory():
    key, value, big = "a key of its own", "a value that is long enough to be known again", 1 << 70
    before = [sys.getrefcount(thing) for thing in (key, value, big)]
    held_bytes = loops.Table.held_bytes()
    for _ in range(100):
        made = held([(key, value), (key, 1.5)] * 20)
        made.add_final([(key, big), (key, value)])
        made.deal(3, 7)
        taken = loops.Pairs()
        assert taken.take(memoryview(pieces_of(made, most=99)[0]))
        groups_of(taken, in_order=False)
        assert loops.Table.held_bytes() > held_bytes
        made.clear()
        del taken
    assert len(made) == 0
    assert groups_of(made, in_order=True) == []
    assert [sys.getrefcount(thing) for thing in (key, value, big)] == before
    assert loops.Table.held_bytes() == held_bytes


@given(st.lists(texts, min_size=1))
def test_adjacent_keys_are_grouped_only_if_equal(keys):
    made = held([(key, None) for key in keys])
    assert [key for key, _ in groups_of(made, in_order=True)] == [
        key for key, _ in groupby(sorted(keys))
    ]


@pytest.mark.long
@pytest.mark.posix  # The minimum stack size depends on the platform.
def test_sorting_strings_with_long_common_prefix_does_not_overflow_stack():
    keys = ["a" * 7 * times for times in range(1000, 0, -1)]
    made = held([(key, None) for key in keys])
    before = threading.stack_size(max(64 * 1024, os.sysconf("SC_THREAD_STACK_MIN")))
    try:
        thread = threading.Thread(target=made.sort)
        thread.start()
        thread.join()
    finally:
        threading.stack_size(before)
    assert [len(key) for key in made] == sorted(map(len, keys))


def test_list_referenced_elsewhere_is_not_serialized_yet():
    made, row = loops.Pairs(), []
    pairs = [("a", [1]), ("b", (0, row)), ("c", [3])]
    assert (made.add(pairs), made.is_waiting()) == (1, True)
    del row
    assert (made.add([("d", {4})]), made.is_waiting()) == (0, False)
    del pairs[0]
    assert made.add(pairs) is None
    assert len(made) == 3


@pytest.mark.parametrize("seed", range(20))
def test_keys_of_mixed_kinds_are_grouped_in_order_of_appearance(seed):
    rng = random.Random(seed)
    choices = [1, 300, -1, HIGH, "1", "", "a" * 20, b"1", ("cell", 0, 1), ("cell", 0, 2), (1,)]
    merged = loops.Pairs(False, True)
    expected: dict[Any, list[int]] = {}
    for _ in range(4):
        keys = rng.choices(rng.sample(choices, rng.randint(1, 3)), k=10)
        pairs = [(key, rng.randrange(100)) for key in keys]
        buffer = loops.Pairs(False, True)
        assert buffer.add(pairs) is None
        assert buffer.has_only_ints() is ({*map(type, keys)} == {int})
        assert merged.take(buffer.pickled(0, 10, 1 << 20)[0])
        for key, value in pairs:
            expected.setdefault(key, []).append(value)
    count, _ = merged.group(False)
    assert merged.groups(0, count, 100) == ([*expected], [*expected.values()])


@pytest.mark.parametrize("keys", [(1, "a", 1.0), ("a", 1, True), (1.0, "a", 1), (1, 2, 1.0)])
def test_mixed_keys_reject_equal_numbers_of_different_types(keys):
    assert loops.Pairs(False, True).add([(key, 0) for key in keys]) == 2
