"""The C extension loads a packed row exactly as the pickle module does."""

import datetime as dt
import pickle
import random
import sys
from decimal import Decimal

import pytest

from map_reduce.util.native import compiled

pytestmark = pytest.mark.skipif(compiled is None, reason="needs the C extension")

ROW = {"day": dt.date(2020, 1, 2), "price": Decimal("1.50"), "id": 1 << 40}
CELLS = [
    *ROW.values(),
    *(None, True, False, -0.0, float("nan"), Decimal("NaN"), [1]),
    *("", "a", "é", "datetime", "\ud800", "long" * 99, b"", b"a", b"ab", b"long" * 99),
    *(dt.timedelta(-1, 2, 3), dt.time(1, fold=1), dt.datetime(2020, 1, 2, tzinfo=dt.timezone.utc)),
]


@pytest.mark.parametrize("seed", range(4))
def test_random_rows_have_the_same_values_and_shared_objects(seed):
    rng = random.Random(seed)
    for width in [*range(10)] * 20 + [200, 600, 1100]:
        numbers = [rng.choice([-1, 1]) * rng.getrandbits(rng.randrange(70)) for _ in range(9)]
        cells = rng.sample(CELLS + numbers, 4)
        data = pickle.dumps({str(column): rng.choice(cells) for column in range(width)}, 5)
        actual, expected = ([load(data), load(data)] for load in (compiled.load_row, pickle.loads))
        assert pickle.dumps(actual) == pickle.dumps(expected)


def test_truncated_row_is_rejected():
    data = pickle.dumps(ROW, 5)
    for length in range(len(data)):
        with pytest.raises((EOFError, pickle.UnpicklingError)):
            compiled.load_row(data[:length])


def test_patched_class_is_used(monkeypatch):
    data = pickle.dumps(ROW, 5)
    monkeypatch.setattr("decimal.Decimal", float)
    assert type(compiled.load_row(data)["price"]) is float


@pytest.mark.parametrize("last", [1, [1]])
def test_no_references_are_leaked(last):
    data = pickle.dumps(ROW | {"last": last}, 5)
    references = sys.getrefcount(Decimal)
    compiled.load_row(data)
    assert sys.getrefcount(Decimal) == references
