"""The median, quantiles and the standard deviation, against ``statistics`` and numpy."""

from __future__ import annotations

import math
import pickle
import random
import statistics
import sys
from datetime import datetime, timedelta
from decimal import Decimal
from fractions import Fraction

import pytest

from map_reduce import reducers
from map_reduce.cli.functions import load_function
from map_reduce.errors import FunctionError
from map_reduce.reducers import median, quantile, stdev

DRAWS = {
    "ints": lambda draw: draw.randint(-9, 9),
    "long ints": lambda draw: 10**30 + draw.randint(0, 9),
    "floats": lambda draw: draw.gauss(0, 1),
    "floats with a large mean": lambda draw: 1e9 + draw.random() / 1000,
    "floats of all sizes": lambda draw: math.ldexp(draw.random(), draw.randint(-1074, 1000)),
    "tiny floats": lambda draw: 5e-324 * draw.randint(0, 99),
    "ints and floats": lambda draw: draw.choice([1, 1.0, True, 2, 0.1, 0.0]),
    "decimals": lambda draw: Decimal(draw.randint(-9999, 9999)).scaleb(-draw.choice([2, 40])),
    "fractions": lambda draw: Fraction(draw.randint(-99, 99), draw.randint(1, 12)),
}
ALL = [median, quantile(0.3), stdev]


def samples(name):
    draw = random.Random(name)
    return [[DRAWS[name](draw) for _ in range(size)] for size in [*range(2, 40), 2500]]


def combine_at_random(reducer, values, draw):
    values = list(values)
    for _ in range(4):
        start = draw.randrange(len(values))
        cut = slice(start, draw.randint(start + 1, len(values)))
        values[cut] = [pickle.loads(pickle.dumps(reducer.combine("k", values[cut])))]
    return values


@pytest.mark.parametrize("name", DRAWS)
def test_median_matches_statistics_module(name):
    for values in samples(name):
        before, expected = list(values), repr(statistics.median(values))
        assert repr(median("k", values)) == repr(quantile(0.5)("k", iter(values))) == expected
        assert values == before


@pytest.mark.parametrize("name", DRAWS)
def test_stdev_matches_statistics_module_for_any_combining_order(name):
    draw = random.Random(1)
    for values in samples(name):
        result = stdev("k", values)
        assert repr(stdev("k", combine_at_random(stdev, values, draw))) == repr(result)
        # Before Python 3.11, ``statistics.stdev`` rounds twice and can differ.
        if sys.version_info >= (3, 11):
            expected = statistics.stdev(values)
            assert (result, type(result)) == (expected, type(expected))


@pytest.mark.parametrize("name", ["ints", "floats", "floats of all sizes"])
def test_quantiles_match_numpy_including_tiny_and_sorted_data(name):
    numpy = pytest.importorskip("numpy")
    for values in [[7], *samples(name)]:
        for q in (0, 0.01, 0.25, 0.29, 1 / 3, 0.75, 0.95, 0.999, 1):
            expected = numpy.quantile(values, q)
            assert quantile(q)("k", values) == quantile(q)("k", sorted(values)) == expected


@pytest.mark.parametrize(
    ("reducer", "values", "expected"),
    [
        (stdev, [3.5], None),
        (stdev, [2, 2], 0.0),
        (stdev, [1, Decimal(2), 3], Decimal(1)),
        (stdev, [1.7e308, -1.7e308], math.inf),
        (stdev, [1.0, math.inf], math.nan),
        (stdev, [Decimal(1), Decimal("NaN")], Decimal("NaN")),
        *((reducer, [1.0, math.nan, 0.0, 2.0], math.nan) for reducer in ALL),
        (median, [Decimal(1), Decimal("NaN"), 2], Decimal("NaN")),
        (median, [datetime(2020, 1, 3), datetime(2020, 1, 1)], datetime(2020, 1, 2)),
        (quantile(0.25), [timedelta(0), timedelta(4)], timedelta(1)),
        (quantile(0.95), [Decimal(0), Decimal(10)], Decimal("9.5")),
        (quantile(0.1), [Fraction(0), Fraction(1, 3)], Fraction(1, 30)),
        (quantile(Fraction(1, 3)), [Fraction(0), Fraction(1)], Fraction(1, 3)),
        (quantile(0.9), [1.0, math.inf], math.inf),
        (quantile(0.1), [-math.inf, 1.0], -math.inf),
        (quantile(0.75), [-(2.0**1023), 2.0**1023], 2.0**1022),
    ],
    ids=repr,
)
def test_edge_cases_like_nan_infinity_and_dates_give_expected_results(reducer, values, expected):
    assert repr(reducer("k", values)) == repr(expected)


def test_numpy_scalars_do_not_overflow():
    numpy = pytest.importorskip("numpy")
    assert median("k", numpy.array([100, 120], "int8")) == 110
    assert quantile(numpy.float64(0.25))("k", numpy.array([-100, 100], "int8")) == -50
    assert median("k", numpy.array([True, True])) == 1
    assert median("k", numpy.array([60000, 60000], "float16")) == 60000
    assert median("k", [numpy.int64(1), Decimal(2)]) == Decimal("1.5")
    assert median("k", numpy.array([2, 4], "timedelta64[s]")) == numpy.timedelta64(3, "s")
    for kind in ("int8", "uint64", "float16", "float32", "float64", "longdouble"):
        assert stdev("k", numpy.array([100, 110, 120], kind)) == 10.0
    for reducer in ALL:
        with pytest.raises(TypeError, match=r"key 'k'"):
            reducer("k", [numpy.zeros(2), numpy.ones(2)])


@pytest.mark.parametrize("reducer", ALL, ids=repr)
@pytest.mark.parametrize("bad", [None, "12", (1, 2)])
def test_errors_name_the_key_and_the_value(reducer, bad):
    for values in ([bad], [1, bad, math.nan]):
        if reducer.combines:
            values = [reducer.combine("Oslo", values)]
        with pytest.raises(TypeError) as caught:
            reducer("Oslo", values)
        assert f"{reducer!r}: the value {bad!r} of key 'Oslo'" in str(caught.value)


@pytest.mark.parametrize("reducer", ALL, ids=repr)
@pytest.mark.parametrize("other", [Decimal(2), timedelta(2), 2j], ids=repr)
def test_incompatible_value_types_raise_error_naming_the_key(reducer, other):
    with pytest.raises(TypeError, match="key 'Oslo'") as caught:
        reducer("Oslo", [1.5, other])
    assert repr(other) in str(caught.value)


@pytest.mark.parametrize("q", [-0.1, 95, math.nan, Decimal("NaN"), "0.5", None, True, [0.5]])
def test_quantile_rejects_q_outside_0_to_1(q):
    with pytest.raises(FunctionError, match="q must be a number from 0 to 1"):
        quantile(q)


def test_statistics_reducers_load_by_name_and_are_picklable():
    assert load_function("median", "reduce") is reducers.median
    assert load_function("stdev", "reduce") is reducers.stdev
    loaded = pickle.loads(pickle.dumps(load_function("quantile(0.95)", "reduce")))
    assert (repr(loaded), loaded("k", [0, 100])) == ("reducers.quantile(0.95)", 95)
