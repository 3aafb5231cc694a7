"""A reducer's result does not depend on which partial results replace its values.

A key's rows are cut anywhere. Each chunk stays raw, is combined in Python, or is condensed in C.
The results are then combined again, in any nesting, and must reduce to a plain loop's result.
"""

import math
import random
from datetime import date
from decimal import Decimal

import pyarrow as pa
import pytest
from exact_values import freeze
from plain_reducers import COMBINING, REDUCERS
from random_cells import DRAWS
from table_cases import Table

from map_reduce import reducers
from map_reduce.readers.columns.arrow import _describe_columns
from map_reduce.readers.columns.cells import AggregateFields, CellSelection, decode_cell
from map_reduce.reducers.columns import condense, condense_aggregates, condense_to_plain_parts
from map_reduce.reducers.figures import NO_ROW, Figure, FiguresReducer
from map_reduce.reducers.plain_parts import is_supported
from map_reduce.reducers.ready_made import MultiValueResult
from map_reduce.util.native import compiled

KEY = "key"

VALUES = {
    "ints": (pa.int64(), DRAWS[int]),
    "large ints": (pa.int64(), lambda chance: chance.choice([2**63 - 1, 2**62, -(2**63), 1])),
    "floats": (pa.float64(), lambda chance: chance.randrange(999) / 10),
    "distant floats": (pa.float64(), lambda chance: chance.choice([1e30, -1e30, 0.1, 1e-30])),
    "floats and NaN": (pa.float64(), lambda chance: chance.choice([math.nan, *[0.5, 2.0] * 30])),
    "Decimals": (pa.decimal128(12, 2), DRAWS[Decimal]),
    "strings": (pa.string(), DRAWS[str]),
    "dates": (pa.date32(), DRAWS[date]),
}

pytestmark = pytest.mark.sampled


def draw_values(chance, kind, missing_share):
    _, draw = VALUES[kind]
    count = chance.choice([9, 60, 400])
    return [None if chance.random() < missing_share else draw(chance) for _ in range(count)]


def list_suitable(candidates, values):
    table = Table("", "", (), [*zip(values)], [0], is_ordered=True)
    return [reducer for reducer in candidates if table.accepts(reducer, 0)]


def build(plain):
    return eval(plain.code, {"reducers": reducers})


def group_in_c(values, kind):
    batch = pa.record_batch({"k": [KEY] * len(values), "v": pa.array(values, VALUES[kind][0])})
    wanted = CellSelection(AggregateFields(("k",), True, ("v",)), scans=True)
    cells, end = compiled.scan_arrow(_describe_columns(batch, wanted), *wanted.roles, len(batch), 0)
    assert end == len(values)
    groups = compiled.ColumnGroups(bytes(16), 0, False, decode_cell, 1)
    groups.add(cells, 0, end)
    return groups


def combine(reducer, values):
    combined = reducer.combine(KEY, values)
    return list(combined) if type(combined) is MultiValueResult else [combined]


def draw_partial_results(chance, reducer, values, make_leaves):
    """Return a list that replaces the values. Each of ``make_leaves`` converts a chunk of them."""
    if len(values) == 1 or chance.random() < 0.35:
        parts = chance.choice(make_leaves)(values)
    else:
        cut = chance.randrange(1, len(values))
        parts = draw_partial_results(chance, reducer, values[:cut], make_leaves)
        parts = parts + draw_partial_results(chance, reducer, values[cut:], make_leaves)
    return combine(reducer, parts) if chance.random() < 0.4 else parts


def check_law(chance, reducer, values, make_leaves, expected):
    for _ in range(10):
        parts = draw_partial_results(chance, reducer, values, make_leaves)
        result = reducer(KEY, parts)
        assert freeze(result) == freeze(expected), f"{result} instead of {expected}"


@pytest.mark.parametrize("kind", VALUES)
@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("candidates", [COMBINING, REDUCERS], ids=["combining", "all"])
def test_aggregates_of_any_partial_results_match_plain_loops(kind, order, candidates):
    chance = random.Random(f"{kind} {order}")
    for missing_share in (0, 0.3, 0.95):
        values = draw_values(chance, kind, missing_share)
        chosen = list_suitable(candidates, values)[::order]
        figures = [Figure(plain.code, build(plain), 0, True, "") for plain in chosen]
        reducer = FiguresReducer((Figure("rows", reducers.count, None, False, ""), *figures))
        make_leaves = [lambda chunk: [*zip(chunk)], lambda chunk: [*zip(chunk), NO_ROW]]
        if compiled and reducer.merges_parts:
            make_leaves += 2 * [
                lambda chunk, by=reducer: condense_aggregates(by, [KEY], group_in_c(chunk, kind))
            ]
        expected = {"rows": len(values)} | {plain.code: plain.aggregate(values) for plain in chosen}
        check_law(chance, reducer, values, make_leaves, expected)


@pytest.mark.skipif(compiled is None, reason="needs the C extension")
@pytest.mark.parametrize("kind", VALUES)
def test_plain_parts_merge_with_rows_and_other_partial_results(kind):
    chance = random.Random(kind)
    for missing_share in (0, 0.3, 0.95):
        values = draw_values(chance, kind, missing_share)
        chosen = [one for one in list_suitable(COMBINING, values) if is_supported(build(one))]
        figures = [Figure(plain.code, build(plain), 0, True, "") for plain in chosen]
        reducer = FiguresReducer((Figure("rows", reducers.count, None, False, ""), *figures))

        def condense_plainly(chunk, by=reducer):
            return condense_to_plain_parts(by, [KEY], group_in_c(chunk, kind)) or [*zip(chunk)]

        make_leaves = [
            lambda chunk: [*zip(chunk), NO_ROW],
            lambda chunk, by=reducer: condense_aggregates(by, [KEY], group_in_c(chunk, kind)),
            *2 * [condense_plainly],
        ]
        expected = {"rows": len(values)} | {plain.code: plain.aggregate(values) for plain in chosen}
        check_law(chance, reducer, values, make_leaves, expected)

        reducer._unchecked = [0] * len(reducer.figures)
        parts = [*condense_plainly(values[:4]), *zip(values[4:6]), *condense_plainly(values[6:])]
        results = reducer.reduce_at_once([KEY], [parts])
        assert results or missing_share or kind not in ("ints", "floats", "strings")
        assert results is None or freeze(results) == freeze([expected])


@pytest.mark.skipif(compiled is None, reason="needs the C extension")
@pytest.mark.parametrize("extreme", [reducers.min, reducers.max], ids=repr)
def test_plain_part_never_holds_all_values_of_a_key(extreme):
    reducer = FiguresReducer((Figure("extreme", extreme, 0, True, ""),))
    values = [0.5] * 99
    assert condense_to_plain_parts(reducer, [KEY], group_in_c(values, "floats")) == [[99, (0.5,)]]
    groups = group_in_c([*values, math.nan], "floats")
    assert condense_to_plain_parts(reducer, [KEY], groups) is None


@pytest.mark.parametrize("kind", VALUES)
@pytest.mark.parametrize("order", [1, -1])
def test_reducers_of_any_partial_results_match_plain_loops(kind, order):
    chance = random.Random(f"{kind} {order}")
    values = draw_values(chance, kind, missing_share=0)
    chosen = list_suitable(COMBINING, values)[::order]
    together = reducers.as_reducer({plain.code: build(plain) for plain in chosen})
    cases = [(build(plain), plain.compute(values)) for plain in chosen]
    cases.append((together, {plain.code: plain.compute(values) for plain in chosen}))
    for reducer, expected in cases:
        make_leaves = [list]
        if compiled:
            make_leaves.append(
                lambda chunk, by=reducer: condense(by, [KEY], group_in_c(chunk, kind))[0]
            )
        check_law(chance, reducer, values, make_leaves, expected)
