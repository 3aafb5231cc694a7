"""Static analysis of the columns that a function uses. These tests need no optional package."""

import functools
import operator
import random
from types import ModuleType

import pytest

from map_reduce.analysis.column_usage import ColumnUsageAnalysis, find_accessed_keys, find_union

HELPERS = """
def get_a(row): return row["a"]
def second(other, row, last=0): return row["b"]
def whole(row): return len(row)
def spread(*rows): return len(rows[0])
def countdown(row, n): return countdown(row, 0) if n else row["c"]
def logged(function):
    @functools.wraps(function)
    def wrapper(*arguments): return len(arguments[0])
    return wrapper
decorated = logged(get_a)
peek = locals
def spy(): return len(__import__("sys")._getframe(1).f_locals["row"])
NAME = "d"
class Spy:
    def __or__(self, other): return {"a": len(other)}
    __ror__ = __or__
    def __repr__(self): return "spy"
"""

PROVED = {
    'row["a"] + row["b"]': "a b",
    'row.get("a")': "a",
    'row.get("x", row["b"])': "b x",
    'row.get("x", [])': "x",
    '("a" in row, "x" not in row)': "a x",
    "f\"{row['a']:3}\"": "a",
    'sum(row["a"] * n for n in range(3))': "a",
    '[row["b"] for _ in "xy"]': "b",
    '(lambda: row["c"])()': "c",
    'row["a"] if row["b"] > 1 else row["c"]': "a b c",
    "get_a(row)": "a",
    'second(row["c"], row, 1)': "b c",
    "[get_a(row) for _ in range(2)]": "a",
    "countdown(row, 1)": "c",
    "row is None": "",
    "1": "",
}

UNPROVED = [
    "spy()",
    *("row", "len(row)", "row[NAME]", 'f"{row}"', "{**row}", "[*row.values()]", "bool(row)"),
    *(
        "whole(row)",
        "spread(row)",
        "decorated(row)",
        "get_a(row=row)",
        "second(row, row) + len(row)",
    ),
    *('len(locals()["row"])', 'eval("len(row)")', 'len(vars()["row"])', 'len(peek()["row"])'),
    *('row.get("A".lower())', 'row.get("" + NAME)', 'row.get("a" if not NAME else "d")'),
    *('(NAME if NAME else "a") in row', "(lambda: len(row))()"),
    *("(whole if NAME else get_a)(row)", "[len(one) for one in [row]]", "(lambda r=row: len(r))()"),
    *('{}.get("a", row)', "(lambda get_a: get_a(row))(len)", "len(other := row)", "row == {}"),
    *("[(lambda: get_a(row))() for get_a in [len]]", 'row["a" if not NAME else "d"]'),
    *('(row.get if NAME else len)("d")', "[len(row) for row in [row]]", "get_a([row][0])"),
]

STATEMENTS = [
    "value = {}",
    "other = row\n    value = len(other)",
    'other = row\n    value = other["d"]',
    "row = dict(row)\n    value = {}",
    'try:\n        value = row["x"]\n    except KeyError:\n        value = {}',
    "for _ in range(2):\n        value = {}",
    "def inner():\n        return {}\n    value = inner()",
    "def inner():\n        nonlocal value\n        value = row\n    value = 0\n    inner()",
    "class Inner:\n        size = len(row)\n    value = Inner.size",
    "a, b, c, d, e = row\n    value = 0",
    'match row:\n        case {{"d": value}}: pass',
]


def define(source):
    namespace = {"functools": functools, "__name__": "__main__"}
    exec(HELPERS + source, namespace)
    return namespace["function"]


def find(function):
    return ColumnUsageAnalysis([function]).find(function)


@pytest.mark.parametrize("expression", PROVED)
def test_constant_column_accesses_are_detected(expression):
    paths = find(define(f"function = lambda row: {expression}")) - {(None,)}
    assert paths == {(name,) for name in PROVED[expression].split()}


@pytest.mark.parametrize("expression", UNPROVED)
def test_unanalyzable_row_use_requires_all_columns(expression):
    assert () in find(define(f"function = lambda row: {expression}"))


def test_columns_are_tracked_separately_for_each_side_of_pair():
    def unpacks(pair):
        (left, _), right = pair[0], pair[1]
        return left, right

    def names(pair):
        left, right = pair
        return left["a"] if right is None else right.get("b")

    assert find(lambda pair: (pair[0][1]["a"], pair[1])) == {(0, 1, "a"), (1,)}
    assert find(names) == {(0, None), (0, "a"), (1, None), (1, "b")}
    assert any(path in find(unpacks) for path in [(0,), (0, 0)])


def test_only_plain_functions_and_itemgetters_are_analyzed():
    class Getter:
        def __call__(self, row):
            return row["a"]

    assert find(operator.itemgetter("a", "b")) == {("a",), ("b",)}
    for function in (Getter(), Getter().__call__, functools.partial(lambda row: 1), len):
        assert find(function) == {()}


@pytest.mark.parametrize(
    "rebinding",
    [
        "def change():\n    global get_a\n    get_a = whole",
        "def change():\n    globals()['get_a'] = whole",
        "class Changer:\n    def run(self, module): module.get_a = whole\ndef use(): Changer()",
        "class Changer:\n    def run(self):\n        global get_a\n        get_a = whole",
        "@functools.cache\ndef change():\n    global get_a\n    get_a = whole",
    ],
)
def test_rebindable_global_function_is_not_analyzed(rebinding):
    assert find(define(f"{rebinding}\nfunction = lambda row: get_a(row)")) == {()}


def test_module_global_rebound_by_script_function_is_not_analyzed():
    library = ModuleType("library")
    exec("def get_a(row): return row['a']\ndef outer(row): return get_a(row)", vars(library))
    function = define("def change(): library.get_a = whole\nfunction = lambda row: change()")
    function.__globals__["library"] = library
    assert find(library.outer) == {("a",)}
    assert ColumnUsageAnalysis([function, library.outer]).find(library.outer) == {()}


def test_unpacking_a_row_needs_all_its_keys():
    assert find_accessed_keys(define("def function(row): first, second = row")) is None
    assert find_accessed_keys(lambda row: row["a"]) == {"a"}


def test_closure_variable_is_not_analyzed_if_it_can_be_reassigned():
    def helper(row):
        return row["a"]

    def change(row):
        nonlocal helper
        helper = len

    def function(row):
        return helper(row)

    assert find(function) == {("a",)}
    assert ColumnUsageAnalysis([function, {"step": functools.partial(change)}]).find(function) == {
        ()
    }


@pytest.mark.long
def test_random_functions_return_same_result_for_pruned_rows():
    row, chance, pruned = dict(zip("abcde", range(1, 6), strict=True)), random.Random(1), 0
    forms = ["({}, {})", "{} if {} else 0", "{} and {}", "second({}, row), {}", "[{}, str({})]"]

    def draw(depth):
        if not depth:
            return f"({chance.choice([*PROVED] if chance.random() < 0.85 else UNPROVED[:10])})"
        return f"({chance.choice(forms).format(draw(depth - 1), draw(chance.randrange(depth)))})"

    for _ in range(300):
        body = chance.choice(STATEMENTS).format(draw(chance.randrange(3)))
        function = define(f"def function(row):\n    {body}\n    return value")
        if all(path and not isinstance(path[0], int) for path in find(function)):
            seen = {name: row[name] for (name,) in find(function) if name in row}
            assert function(seen) == function(row), body
            pruned += len(seen) < len(row)
    assert pruned > 50


UNIONS = [
    "{**left, **right}",
    "{**pair[0], **pair[1]}",
    "left | right",
    "pair[0] | pair[1]",
    '{"x": 1, **left, "y": str(right["b"]).upper(), **right, "z": [1, 2]}',
    '{**left, **right, "x": 1 if 0 < left["a"] < 2 else get_a(left) or 2}',
    'left | right | {"x": 1, "y": 2}',
    '{"x": 1, **left} | right',
]

OTHER_RESULTS = [
    '{"x": 1} | left | {**right}',
    *("left | Spy()", "Spy() | left", "{**left} | Spy()", "left | right | Spy()"),
    *("left | (Spy() if NAME else right)", "left | (right if not NAME else Spy())"),
    *("(Spy() if NAME else left) | right", "(left if not NAME else Spy()) | right"),
    *('{"a": len({**left, **right})}', '{"a": {**left}}', '{"a": left, **right}', "dict(**left)"),
    *('{**left, "a": len(left)}', '{**(row := {**left}), "a": len(row)}', "{**left} and right"),
    *('{**left, "a": [*(left | right)]}', '{**left, "a": (lambda: len({**left}))()}'),
    *('{"a": {**left} == {"a": 1} == {"a": 1}}', '{**left, "a": len(locals()["left"])}'),
    *('{**left, "a": len(function(pair, 0)) if again else 0}', "{**left, **{len(right): 1}}"),
]

BEFORE_RESULTS = [
    "pass",
    "right = Spy()",
    "if NAME: left = Spy()",
    "left |= right",
    'if left["a"]: return {**right, "a": len(left)}',
    "def change():\n        nonlocal right\n        right = Spy()\n    change()",
]


def define_on_pairs(result, before="pass"):
    lines = "def function(pair, again=1):", "left, right = pair", before, f"return {result}"
    return define("\n    ".join(lines))


@pytest.mark.parametrize("result", UNIONS)
def test_columns_are_tracked_through_dict_union(result):
    union = find_union(function := define_on_pairs(result))
    assert union.parts == {(0,), (1,)}
    assert all(len(path) == 2 for path in ColumnUsageAnalysis([function]).find(function, union))
    assert find(function) >= union.parts


def test_find_union_reports_operands_that_must_be_dicts():
    assert find_union(lambda pair: {**pair[0]} | pair[1]).operands == {(1,)}
    assert find_union(lambda pair: pair[0][1]).operands == {(0, 1)}
    assert find_union(lambda row: {**row} if row["a"] else None) is None


@pytest.mark.long
def test_pruning_does_not_change_used_columns_of_function_result():
    pair, pruned = ({"a": 1, "c": 3, "d": 4}, {"b": 2, "c": 5, "e": 6}), 0

    def look(function, rows):
        try:
            result = function(tuple(map(dict, rows)))
            return [repr(result.get(name)) for name in ("a", "c", "y", 3)]
        except (TypeError, AttributeError) as error:
            return type(error)

    for result in (*UNIONS, *OTHER_RESULTS):
        for before in BEFORE_RESULTS:
            union = find_union(function := define_on_pairs(result, before))
            paths = ColumnUsageAnalysis([function]).find(function, union)
            paths |= {(*part, name) for part in (union.parts if union else ()) for name in "ac"}
            seen = [
                {name: row[name] for name in row if {(), (side,), (side, name)} & paths}
                for side, row in enumerate(pair)
            ]
            assert look(function, seen) == look(function, pair), (before, result)
            pruned += seen != [*pair]
    assert pruned > 40
