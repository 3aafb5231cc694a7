"""The report of the option ``--costs``."""

from costs import FUNCTION_CPU_S_MAX, SUITE_CPU_S_MAX, describe_costs


def test_report_names_everyday_functions_whose_cases_exceed_the_budget() -> None:
    case_s = FUNCTION_CPU_S_MAX * 0.8
    *functions, total = describe_costs(
        [
            f"{case_s}\t9\teveryday\ttests/test_a.py::test_cases[1]",
            f"{case_s}\t9\teveryday\ttests/test_a.py::test_cases[2]",
            f"{case_s}\t9\teveryday\ttests/test_a.py::test_cheap",
            f"{SUITE_CPU_S_MAX}\t9\tmedium\ttests/test_a.py::test_moved",
        ]
    )
    assert functions == [f"{2 * case_s:.2f} s test_a.py::test_cases"]
    assert "within the budget" in total


def test_report_says_if_the_suite_exceeds_its_budget() -> None:
    lines = [f"0.1\t0.1\teveryday\ttests/test_a.py::test_{n}" for n in range(SUITE_CPU_S_MAX * 11)]
    [total] = describe_costs(lines)
    assert "over the budget" in total
