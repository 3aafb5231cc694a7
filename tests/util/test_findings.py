"""A check across tasks is decided by all findings, however many warnings a job has."""

import pytest

from map_reduce.util.user_warnings import (
    WARNINGS_MAX,
    find_failed_check,
    join_warnings,
    logged_warnings,
    report_finding,
    warn,
)


def run_task(kind, problem):
    with logged_warnings(raises=False) as log:
        for number in range(2 * WARNINGS_MAX):
            warn(f"warning {number}")
        report_finding("currency", kind, problem)
    return log.as_tuple()


@pytest.mark.parametrize(
    ("findings", "expected"),
    [
        ([("$", "mixed"), ("$", "mixed")], ""),
        ([("$", "mixed"), ("€", "mixed")], "mixed"),
        ([("$", "mixed"), ("€", "mixed"), ("fitting", "")], ""),
    ],
)
def test_findings_outlast_a_full_list_of_warnings(findings, expected):
    joined = join_warnings(*(run_task(*finding) for finding in findings))
    assert find_failed_check(joined) == expected
    assert len(joined) == WARNINGS_MAX + len({*findings})
