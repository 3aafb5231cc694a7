"""The comparison on the cost matrix covers all pairs of choices, and detects small changes."""

from itertools import product

import numpy as np
import pytest
from compare_matrix import Outcome, find_difference
from matrix_cases import CHOICES, SETTINGS, draw_cases, list_pairs
from matrix_operations import is_defined
from run_matrix import describe_result

from matrix.items import SaleData, SaleTuple


def to_outcome(result):
    return Outcome(list(describe_result(result)))


@pytest.mark.slow
def test_cases_cover_all_pairs_and_all_combinations_of_settings():
    rows = [case[: len(CHOICES)] for case in draw_cases(0)]
    covered = set().union(*map(list_pairs, rows))
    assert all(list_pairs(row) <= covered for row in product(*CHOICES) if is_defined(*row[:3]))
    assert {row[3:] for row in rows} == set(SETTINGS)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ([1, 2], [2, 1]),
        ([1, 2], [1]),
        ([0.1 + 0.2], [0.3]),
        ([{"a": 1, "b": 2}], [{"b": 2, "a": 1}]),
        ([SaleTuple(1, 2, 3, "")], [(1, 2, 3, "")]),
        ([SaleData(1, np.int64(2), 3, "")], [SaleData(1, 2, 3, "")]),
        ([np.array([0.1 + 0.2])], [np.array([0.3])]),
    ],
)
def test_changed_value_type_or_order_is_a_difference(old, new):
    assert find_difference(to_outcome(old), to_outcome(old)) is None
    assert find_difference(to_outcome(old), to_outcome(new))


def test_unspecified_order_is_not_a_difference():
    old = to_outcome([1, {7, 15}])
    assert find_difference(old, to_outcome([{15, 7}, 1]), is_ordered=False) is None
    assert find_difference(old, to_outcome([{15, 7}, 1, 1]), is_ordered=False)


def test_saved_files_are_compared_by_their_rows(tmp_path):
    def save(*texts):
        paths = [tmp_path / f"{number}.csv" for number in range(len(texts))]
        for path, text in zip(paths, texts, strict=True):
            path.write_text(text)
        return to_outcome(paths)

    old = save("a\n1\n2\n")
    assert find_difference(old, save("a\n1\n", "a\n2\n")) is None
    assert find_difference(old, save("a\n1\n3\n"))
    assert find_difference(old, save("b\n1\n2\n"))


def test_case_that_fails_with_both_versions_does_not_pass():
    assert find_difference(Outcome([], "NameError"), Outcome([], "NameError"))


def test_only_additional_paid_calls_are_a_difference():
    assert find_difference(Outcome([], calls=0), Outcome([], calls=1))
    assert find_difference(Outcome([], calls=1), Outcome([], calls=0)) is None
