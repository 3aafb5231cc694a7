"""The checks return Python's result, and warn only if numbers would give a different one."""

import operator
from itertools import product

from map_reduce.cli.text_checks import TextChecks
from map_reduce.util.user_warnings import logged_warnings

COMPARISONS = {
    "Eq": operator.eq,
    "NotEq": operator.ne,
    "Lt": operator.lt,
    "LtE": operator.le,
    "Gt": operator.gt,
    "GtE": operator.ge,
}
NUMBERS = "9", "10", "9.0", "-1", "-2", "95"


def check(method, *arguments, mark="."):
    """Return an operation's result, and whether it has caused a warning."""
    with logged_warnings(raises=False) as log:
        return getattr(TextChecks("--map", mark), method)(*arguments), bool(log.as_tuple())


def test_comparison_warns_exactly_if_the_numbers_compare_differently():
    for (name, compare), left, right in product(COMPARISONS.items(), NUMBERS, NUMBERS):
        result = compare(left, right)
        differs = result != compare(float(left), float(right))
        assert check("compare", name, left, right, False) == (result, differs)
        is_exact = name in ("Eq", "NotEq")
        assert check("compare", name, left, right, True) == (result, differs and not is_exact)


def test_equality_with_a_number_warns_but_equality_with_a_code_does_not():
    for name, left, right, is_quoted, expected in [
        ("Eq", "9", 9, True, (False, True)),
        ("Eq", 9, "9", False, (False, True)),
        ("Eq", "09", "9", False, (False, False)),
        ("Eq", "9", "09", False, (False, False)),
        ("Lt", "010", "9", False, (True, True)),
        ("Lt", "10", "nine", False, (True, False)),
        ("In", "9", [1, 9], False, (False, True)),
        ("In", "9", [1, 2], False, (False, False)),
        ("NotIn", "9", ["1", "9.0"], False, (True, True)),
        ("NotIn", "9", ["1", "9.0"], True, (True, False)),
    ]:
        assert check("compare", name, left, right, is_quoted) == expected, (name, left, right)


def test_ordering_warns_exactly_if_the_numbers_are_ordered_differently():
    for function, *texts in product([min, max, sorted], ["1", "9"], ["10", "20"], ["5", "95"]):
        result = function(texts)
        differs = result != function(texts, key=int)
        assert check("order", function, iter(texts)) == (result, differs)
        assert check("order", function, [*texts, " - "])[1] == differs
    assert check("order", max, "9", "10") == ("9", True)
    assert check("order", max, ["", "-"]) == ("-", False)
    assert check("order", sorted, []) == ([], False)


def test_arithmetic_warns_only_if_it_joins_or_repeats_numeric_strings():
    for method, left, right, expected in [
        ("add", "1", "2", ("12", True)),
        ("add", "1", "x", ("1x", False)),
        ("add", 1, 2, (3, False)),
        ("multiply", "1", 2, ("11", True)),
        ("multiply", 2, "1", ("11", True)),
        ("multiply", "x", 2, ("xx", False)),
        ("multiply", 3, 2, (6, False)),
    ]:
        assert check(method, left, right) == expected


def test_both_decimal_marks_are_tried_only_if_the_mark_is_unknown():
    for mark, warns in (".", False), (",", True), ("", True):
        assert check("add", "1,5", "2", mark=mark) == ("1,52", warns)
