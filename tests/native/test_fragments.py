"""Splitting a pickle into fragments and splicing them must equal loading and pickling it again."""

import io
import pickle
import random
import sys
import uuid
from collections import Counter, deque, namedtuple
from dataclasses import dataclass
from datetime import date
from decimal import Decimal

import pytest

from map_reduce.execution.map.mutable_values import take_from_pairs
from map_reduce.execution.pipeline.later_steps import Deferred
from map_reduce.execution.shuffle import fragments, splitting
from map_reduce.execution.shuffle.fragments import Fragment, load_fragments, read_fragments
from map_reduce.execution.shuffle.pairs import Pairs
from map_reduce.execution.shuffle.segments import Segment, split_segment
from map_reduce.execution.shuffle.serialization import dump_lists, dumps
from map_reduce.execution.shuffle.values_in_use import has_repeated_objects
from map_reduce.util.native import compiled

pytestmark = pytest.mark.skipif(compiled is None, reason="needs the C extension")

Point = namedtuple("Point", "x y")


@dataclass
class Box:
    content: object


@dataclass(slots=True)
class Slotted:
    content: object


class Restored(Box):
    def __setstate__(self, state):
        self.content = state["content"]


class Converted(Box):
    def __reduce__(self):
        return Box, (self.content,)


class Normalized(Point):
    def __new__(cls, x, y):
        return super().__new__(cls, abs(x), y)


class Doubled(Slotted):
    content = property(
        Slotted.content.__get__, lambda self, value: Slotted.content.__set__(self, 2 * value)
    )


class Tags(set):
    pass


def split(values, keys=()):
    return read_fragments(io.BytesIO(dump_lists([*keys], values)))[1]


def splice(values):
    return compiled.dump_fragments(values, dumps) or dumps(([], values))


def count_fragments(values):
    return sum(type(value) is Fragment for value in values)


def make_value(rng, earlier, depth=0):
    """Return a random value, which can contain itself or parts of earlier values."""
    number = rng.randrange(1000)
    if earlier and number < 40:
        return rng.choice(earlier[-3:] if number < 30 else earlier)
    if depth > 2 or number > 900:
        scalars = None, True, -(number**9), 10**700, float("nan"), f"\ud800{number}", b"\x97.", ()
        return rng.choice([*scalars, date(2020, 1, 2), Decimal(number), uuid.UUID(int=number)])
    if number < 60:
        return {7, 15, number}
    parts = []
    value = rng.choice([parts, (parts, 1), {"a": parts}, Box(parts), Slotted(parts)])
    earlier.append(value)
    parts += (make_value(rng, earlier, depth + 1) for _ in range(rng.randrange(3)))
    return value


def describe(value, seen):
    """Return a comparable form that shows types, the order of sets, and shared mutable objects."""
    if isinstance(value, list | dict | set | Box | Slotted):
        if id(value) in seen:
            return seen[id(value)]
        seen[id(value)] = len(seen)
    if isinstance(value, Box | Slotted):
        return type(value), describe(value.content, seen)
    if isinstance(value, list | tuple | dict):
        parts = value.items() if isinstance(value, dict) else value
        return type(value), [describe(part, seen) for part in parts]
    return repr(value)


def make_values(seed):
    """Return 100 random values. The first and the last one define the classes of all others."""
    rng = random.Random(seed)
    earlier = []
    first, last = (Box([Slotted(0), date.min, Decimal(0), uuid.UUID(int=0)]) for _ in range(2))
    return [first, *(Box(make_value(rng, earlier)) for _ in range(98)), last]


@pytest.mark.parametrize("seed", range(12))
def test_random_values_equal_those_of_full_passes(seed, monkeypatch):
    monkeypatch.setattr(splitting, "has_mutable_values", lambda _: False)
    expected = actual = dumps(([*range(100)], make_values(seed)))
    for _ in range(2):
        kept = read_fragments(io.BytesIO(actual))[1]
        assert count_fragments(kept)
        loaded = pickle.loads(expected)[1]
        assert describe(load_fragments(kept), {}) == describe(loaded, {})
        actual = splice(pickle.loads(dumps(kept[::-1])))
        expected = dumps(([], pickle.loads(dumps(loaded[::-1]))))
        assert describe(pickle.loads(actual), {}) == describe(pickle.loads(expected), {})


@pytest.mark.parametrize("count", [5, 1000, 1001, 2500])
def test_consecutive_pickles_with_several_frames_are_split(count):
    values = [Point(number, Counter(a=f"{number:60}")) for number in range(count)]
    lists = [*range(count)], values
    file = io.BytesIO(dumps(lists) * 2)
    for _ in range(2):
        keys, kept = read_fragments(file)
        # The first value defines the classes. Some Python versions append the last one on its own.
        assert count_fragments(kept[1:-1]) == count - 2
        assert (keys, pickle.loads(splice(kept))[1]) == lists
    assert not file.read()


@pytest.mark.parametrize("seed", range(8))
def test_random_groups_equal_those_of_a_full_pass(seed, monkeypatch):
    monkeypatch.setattr(splitting, "has_mutable_values", lambda _: False)
    data = dumps((["a", 2.5], [40, 60], make_values(seed)))
    keys, counts, kept = split_segment(Segment.packed(data)).lists
    assert counts == [40, 60]
    assert count_fragments(kept)
    loaded = pickle.loads(data)[2]
    # Like a spilled group, a deque is not a list.
    actual = compiled.dump_fragments([deque(kept[:40]), kept[40:]], dumps, keys)
    expected = dumps((["a", 2.5], [loaded[:40], loaded[40:]]))
    assert describe(pickle.loads(actual), {}) == describe(pickle.loads(expected), {})


def test_segment_of_plain_rows_is_split():
    rows = [{"day": date(2020, 1, day)} for day in range(1, 20)]
    segment = Segment.packed(dumps((["a"], [19], rows)))
    kept = split_segment(segment).values
    assert count_fragments(kept) == 18
    assert load_fragments(kept) == rows


@pytest.mark.parametrize("position", [0, 1])
def test_error_from_reading_a_group_propagates(position):
    groups = [split([*map(Box, range(4))])]
    groups.insert(position, map(int, "1x"))
    with pytest.raises(ValueError, match="invalid literal"):
        compiled.dump_fragments(groups, dumps, ["a", "b"])


def test_plain_tuples_are_fragments_only_without_keys():
    values = [(number, "a") for number in range(9)]
    assert split(values, keys=range(9)) == values
    assert count_fragments(split(values)) == 9
    assert pickle.loads(splice(split(values))) == ([], values)


@pytest.mark.parametrize(
    "make",
    [
        Restored,
        Converted,
        Doubled,
        Deferred,
        lambda n: Normalized(n, n),
        lambda n: Box({n}),
        lambda n: Box(frozenset([n])),
        lambda n: Box(Tags([n])),
        lambda n: Box(f"{n:10000}"),
        lambda n: Box(f"{n:70000}"),
        lambda n: Box([[number] for number in range(40)] * 2),
    ],
)
def test_sets_custom_pickling_and_large_values_are_loaded(make):
    values = [*map(make, range(9))]
    assert split(values) == pickle.loads(dumps(values))


class Logged(Box):
    loaded = []  # noqa: RUF012  shared by all instances

    def __setstate__(self, state):
        vars(self).update(state)
        Logged.loaded.append(state["number"])


def make_logged(number):
    # Values with a set, or with a part that the next value shares, cannot become fragments.
    value = Logged({number} if number % 5 == 3 else sys.intern(f"group {number // 7}"))
    value.number = number
    return value


@pytest.mark.parametrize("first", [0, 1, 10])
@pytest.mark.parametrize("count", [40, 1001, 2500])
def test_setstate_runs_once_per_value_in_order(first, count, monkeypatch):
    monkeypatch.setattr(Logged, "loaded", [])
    values = [*map(Box, range(first)), *map(make_logged, range(first, count))]
    assert load_fragments(split(values, keys=range(count))) == values
    assert Logged.loaded == [*range(first, count)]
    Logged.loaded.clear()
    segment = split_segment(Segment.packed(dumps((["a"], [count], values))))
    assert load_fragments(segment.values) == values
    assert Logged.loaded == [*range(first, count)]


def test_values_of_a_class_that_follows_the_first_fragment_are_loaded():
    values = [*map(Box, range(20)), *map(Restored, range(5))]
    kept = split(values)
    assert count_fragments(kept) == 19
    assert kept[20:] == values[20:]


def test_values_that_share_a_list_are_loaded_for_a_shuffle():
    values = [Box(shared) for number in range(9) for shared in [[number]] * 3]
    assert count_fragments(split(values)) == 18
    assert describe(split(values, keys=range(27)), {}) == describe(values, {})


def test_values_that_contain_their_keys_are_fragments():
    keys = [uuid.UUID(int=number) for number in range(3)] * 3
    assert count_fragments(split([*map(Box, keys)], keys)) == 8


def test_fragment_in_several_pairs_becomes_one_object():
    _, right, *lefts = split([*map(Box, range(4))])
    pairs = [(left, right) for left in lefts]
    in_separate_calls = [load_fragments([pair])[0] for pair in pickle.loads(dumps(pairs))]
    for first, second in (pickle.loads(splice(pairs))[1], in_separate_calls):
        assert (first, second) == ((Box(2), Box(1)), (Box(3), Box(1)))
        assert first[1] is second[1]


@pytest.mark.parametrize("length", [*range(65_480, 65_540, 7), 200_000])
def test_large_loaded_value_is_spliced_with_fragments(length):
    values = [*map(Box, range(4))]
    file = io.BytesIO(splice([*split(values), "a" * length]))
    assert load_fragments(read_fragments(file)[1]) == [*values, "a" * length]


def test_process_without_the_extension_loads_fragments_as_items(monkeypatch):
    values = [Box([[number]] * 2) for number in range(9)]
    data = dumps(split(values))
    monkeypatch.setattr(fragments, "Fragment", fragments._load_one)
    assert describe(pickle.loads(data), {}) == describe(values, {})


def test_truncated_pickle_is_not_split():
    data = dumps(([], [*map(Box, range(9))]))
    for length in range(len(data)):
        assert splitting.split_lists(io.BytesIO(data[:length]), pickle.loads) is None


def test_shared_objects_are_released():
    shared = Box(0)
    references = sys.getrefcount(shared)
    pairs = [(Fragment(pickle.NEXT_BUFFER, (shared,)), None)]
    assert pickle.loads(splice(pairs))[1] == load_fragments(pairs) == [(shared, None)]
    del pairs
    assert sys.getrefcount(shared) == references


def test_shuffle_detects_a_list_that_an_item_shares_with_fragments():
    shared = []
    assert has_repeated_objects(split([{"shared": shared} for _ in range(9)]))


def test_spill_keeps_the_order_of_loaded_items_and_fragments():
    shared = []
    values = [Box(shared) for _ in range(4)]
    current_batch = split(values)
    pairs = Pairs()
    pairs.add([*range(8)], split(values) + current_batch)
    unspilled, _ = take_from_pairs(pairs)
    assert pairs.keys + unspilled.keys == [*range(8)]
