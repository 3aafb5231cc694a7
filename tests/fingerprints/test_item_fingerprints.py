"""Which chunks of input have the same fingerprint."""

import datetime
import decimal
from collections import OrderedDict

import numpy as np
import pandas as pd
import pytest

from map_reduce.fingerprints import fingerprint_items
from map_reduce.readers.frames import DataFrameRows

FIRST, SECOND = object(), object()


def digest(items):
    return fingerprint_items(items).digest


@pytest.mark.long
@pytest.mark.parametrize("count", [1, 50])
def test_distinguishable_items_have_different_digests(count):
    items = [
        *(1, 1.0, True, "1", b"1", bytearray(b"1"), 0.0, -0.0, None, 1j, 10**5000, "\ud800"),
        *((1,), [1], {1}, frozenset({1}), {1: 2, 3: 4}, {3: 4, 1: 2}, OrderedDict({1: 2, 3: 4})),
        *(decimal.Decimal("1.0"), decimal.Decimal("1.00"), datetime.date(2020, 1, 1), range(1)),
        *(np.int64(1), np.zeros(2), np.zeros((1, 2)), np.zeros(2, int), np.array([1], object)),
        *(np.array(0.0), np.zeros(2, "M8[s]"), np.zeros(0), np.arange(4)[::2], FIRST, SECOND),
    ]
    digests = [digest([item] * count) for item in items]
    assert len({*digests}) == len(items)
    assert digests == [digest([item] * count) for item in items]


@pytest.mark.parametrize("count", [2, 50])
def test_digest_ignores_object_identity_and_set_order(count):
    row = ["a" * count, {0, 8}]
    assert digest([row] * count) == digest([["a" * count, {8, 0}] for _ in range(count)])


def test_digest_terminates_on_cycles_and_heavy_sharing():
    def make(last):
        circle, tower = [*range(20)], [last]
        circle.append(circle)
        for _ in range(60):
            tower = [tower, tower]
        return [circle, tower] * 10

    assert digest(make(1)) == digest(make(1)) != digest(make(2))


def test_anonymous_sentinel_objects_never_match():
    items = [object()]
    assert digest(items) != digest(items)


def test_data_frame_slice_digest_depends_only_on_its_rows():
    first, other = (DataFrameRows.of(pd.DataFrame({"a": [1, 2, last]})) for last in (3, 4))
    assert digest(first[:2]) == digest(other[:2])
    assert digest(first) != digest(other)


@pytest.mark.long
def test_dynamically_created_classes_are_digested_by_definition():
    first, again, other = ([*pd.DataFrame({name: [1]}).itertuples()] for name in "aab")
    assert digest(first) == digest(again) != digest(other)
