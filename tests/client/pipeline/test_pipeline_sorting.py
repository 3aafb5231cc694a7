"""``sort`` and ``top`` match the built-in ``sorted``."""

import math
from operator import itemgetter

import numpy as np
import pytest

from map_reduce.errors import BadKeyError


class Version:
    """An orderable value with identity-based hashing and equality."""

    def __init__(self, number):
        self.number = number

    def __lt__(self, other):
        return self.number < other.number


KEYS = {
    "number": lambda n: n % 7,
    "int or float": lambda n: n % 7 if n % 2 else float(n % 7),
    "numpy": lambda n: np.float32(n % 7),
    "list": lambda n: [n % 3, [n % 2]],
    "object": lambda n: Version(n % 7),
    "equal dicts": lambda n: (n % 7, {"a": 1}),
    "different dicts": lambda n: (n * 7 % 600, {"a": n}),
    "objects without order": lambda n: (n * 7 % 600, object()),
}


@pytest.mark.long
@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("key", KEYS.values(), ids=KEYS)
def test_a_sort_is_stable(read, key, reverse):
    numbers = read(range(300)).concat(read(range(300, 600))).sort(key, reverse=reverse)
    expected = sorted(range(600), key=key, reverse=reverse)
    assert numbers.collect() == expected
    assert numbers.take(100) == expected[:100]


def test_groups_of_rows_can_be_sorted(read):
    rows = [{"k": "b"}, {"k": "a"}]
    assert read(rows).group_by("k").sort().collect() == [("a", rows[1:]), ("b", rows[:1])]


def test_sort_by_several_columns_matches_sorted(read):
    rows = [{"a": n % 2, "b": -n % 5, "n": n} for n in range(40)]
    assert read(rows).sort(["a", "b"]).collect() == sorted(rows, key=itemgetter("a", "b"))


def test_none_is_first_and_nan_is_last(read):
    assert str(read([math.nan, 2, None, 1.5]).sort().collect()) == "[None, 1.5, 2, nan]"


@pytest.mark.long
def test_top_keeps_ties_in_their_order(read):
    assert read(range(9000)).top(4, key=lambda n: n % 3) == [2, 5, 8, 11]
    assert read([1, 2]).top(5) == [2, 1]
    assert read([]).top(5) == read([]).sort().collect() == []


@pytest.mark.parametrize(
    "keys",
    [
        [1, "a"],
        [{"a": 1}, {"a": 2}],
        [{1}, {2}],
        [np.arange(2), np.arange(2)],
        [(1, {"a": 1}), (1, {"a": 2})],
    ],
)
def test_incomparable_keys_raise_error_that_names_step(read, keys):
    with pytest.raises(BadKeyError, match=r"(?s)cannot be sorted.*in step 1, sort\(\) at ") as info:
        read(keys).sort().collect()
    assert "sort=True" not in str(info.value)
    assert "PositionedKey" not in str(info.value)
    with pytest.raises(BadKeyError, match=r"(?s)cannot be compared.*in top\(1\) at "):
        read(keys).top(1)


def test_exception_in_key_comparison_is_raised_as_user_error(read):
    class Broken:
        def __lt__(self, other):
            raise LookupError("no order today")

    with pytest.raises(LookupError, match=r"(?s)no order today.*in step 1, sort\(\) at "):
        read([Broken(), Broken()]).sort().collect()
