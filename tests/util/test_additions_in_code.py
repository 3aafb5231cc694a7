"""The bytecode shows whether code adds to an object that other code can see."""

from __future__ import annotations

import pytest

from map_reduce.util.generator_code import can_add_to_yielded_item, can_change_borrowed_object


def compile_function(body: str):
    namespace: dict = {}
    exec("def function(items):\n " + body.replace("\n", "\n "), namespace)
    return namespace["function"].__code__


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("for x in items:\n if x: row['text'] += x\n else: row = {}; yield row", True),
        ("for x in items:\n row = Row(); yield row; row.lines.append(x)", True),
        ("for x in items:\n lines = []; row = {'a': lines}; yield row; lines.append(x)", True),
        ("with items as file:\n for x in file:\n  row = {}; row['a'] = x; yield row", False),
        ("with items as file:\n rows = []; rows.append(1); yield rows; yield 1", False),
        ("for x in items:\n yield x; log.info('done', x)", False),
        ("seen = []\nfor x in items:\n seen.append(x); yield x", False),
        ("buffer = []\nfor x in items:\n buffer.append(x); yield buffer", False),
    ],
)
def test_only_an_addition_to_an_earlier_item_counts(body, expected):
    assert can_add_to_yielded_item(compile_function(body)) is expected


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("items['a'] = 1", True),
        ("items['a'].append(1)", True),
        ("for row in items: row.total += 1", True),
        ("items = dict(items); items['a'] = 1", False),
        ("result = []\nfor row in items: result.append(row)", False),
        ("total = 0\nfor row in items: total += row", False),
        ("print(items); items.strip()", False),
    ],
)
def test_only_a_change_of_a_borrowed_object_counts(body, expected):
    assert can_change_borrowed_object(compile_function(body)) is expected
