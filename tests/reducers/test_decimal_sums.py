"""Decimal sums have the same digits with a combiner as in a sequential run."""

import decimal
import pickle
from decimal import Decimal

from hypothesis import example, given
from hypothesis import strategies as st

from map_reduce import reducers
from map_reduce.reducers.decimal_runs import WrittenRun

USUAL = ["1.004", "-1.004", "9.999", "7", "0.5", "0.00", "1000"]
UNUSUAL = ["-0", "1E+3", "0.333333333333333333333333333", "9" * 25, "NaN", "Infinity", "1E-200"]
RUNS = st.one_of(
    st.lists(st.sampled_from(USUAL), min_size=1, max_size=20),
    st.lists(st.sampled_from(USUAL + UNUSUAL), min_size=1, max_size=12),
    st.sampled_from(UNUSUAL).map(lambda text: [text] * 9),
)
CONTEXTS = st.builds(
    decimal.Context,
    prec=st.sampled_from([4, 28, 28, 200]),
    rounding=st.sampled_from([decimal.ROUND_HALF_EVEN, decimal.ROUND_FLOOR, decimal.ROUND_UP]),
)


def combine(reducer, runs):
    return [pickle.loads(pickle.dumps(reducer.combine("key", run))) for run in runs]


@given(st.lists(RUNS, min_size=1, max_size=4), CONTEXTS)
@example([["-0"] * 9], decimal.Context())
@example([["1E+3"] * 9], decimal.Context())
@example([["9.999"] * 9 + ["-9.999"] * 9], decimal.Context(prec=4))
@example([["1.004" + "1" * 30]], decimal.Context())
@example([["1.0001", "-1", "0"]], decimal.Context(prec=4))
@example([["1000"], ["1.004"] * 9], decimal.Context(prec=4))
def test_combined_decimal_sum_matches_sequential_sum(texts, context):
    runs = [[*map(Decimal, run)] for run in texts]
    values = [value for run in runs for value in run]
    with decimal.localcontext(context):
        if all(len(value.as_tuple().digits) <= context.prec for value in values):
            assert repr(reducers.sum("key", values)) == repr(sum(values[1:], values[0]))
        for reducer in (reducers.sum, reducers.mean):
            parts, expected = combine(reducer, runs), repr(reducer("key", values))
            assert repr(reducer("key", parts)) == expected
            again = combine(reducer, [[*parts[:-1], *runs[-1]]])
            assert repr(reducer("key", again)) == expected


def test_combiner_stores_mixed_decimals_and_ints_compactly():
    part = reducers.sum.combine("key", [Decimal("1.25"), 2] * 100)
    assert [*map(type, part.content[-1])] == [WrittenRun]
    assert repr(reducers.sum("key", [part])) == "Decimal('325.00')"


def test_exact_sum_preserves_decimal_context_flags():
    with decimal.localcontext(decimal.Context(flags=[decimal.Rounded])) as context:
        assert reducers.sum("key", [Decimal(1), Decimal(2)]) == 3
        assert context.flags[decimal.Rounded]
