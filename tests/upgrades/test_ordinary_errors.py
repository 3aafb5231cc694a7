"""Errors that only resemble those of a broken worker cause as many calls as in 0.8.0."""

import json
import random

import ordinary_errors
import pytest
from ordinary_errors import KINDS, NUMBERS, draw_case, draw_error, failing_service
from releases import Versions

from map_reduce.execution.diagnostics import symptoms
from map_reduce.execution.diagnostics.symptoms import Symptom, diagnose
from map_reduce.pickling import PROCESS

REFERENCE = "0.8.0"
"""The last release that never took an error for a broken worker."""

ROUNDS_MAX = 6


@pytest.fixture(scope="module")
def url():
    with failing_service() as url:
        yield url


@pytest.mark.parametrize("kind", KINDS)
def test_ordinary_error_is_at_most_weak_evidence(url, kind, monkeypatch):
    monkeypatch.setattr(PROCESS, "holds_values", kind != "any error")
    # Another test can have imported a GPU library.
    monkeypatch.setattr(symptoms, "_GPU_LIBRARIES", [])
    draw = random.Random(kind)
    for _ in range(40):
        error = draw_error(draw, KINDS[kind])
        with pytest.raises(Exception) as raised:  # noqa: PT011  its class is random
            error.throw(url)
        symptom, is_weak = diagnose(raised.value)
        assert symptom is Symptom.NONE or (is_weak and kind == "own error with per_worker"), error


def list_differing_numbers(case, old, new):
    """Return the numbers whose calls differ between all old and all new reports of a case."""
    differing = []
    # After an error about memory or files, further calls find the good items of a batch.
    rescued = {number // 4 for number in set(new[-1]["outcome"]) - set(old[-1]["outcome"])}
    for number in NUMBERS:
        if case.shape == "batches" and number // 4 in rescued:
            continue
        old_calls = {report["calls"][number] for report in old}
        new_calls = {report["calls"][number] for report in new}
        if not case.is_suspicious:
            is_allowed = bool(old_calls & new_calls)
        else:
            # The guess can repeat a failed call, and a batch's call fails for all of its items.
            has_failed = number in case.errors or (
                case.shape == "batches" and number // 4 in {bad // 4 for bad in case.errors}
            )
            is_allowed = has_failed or min(new_calls) <= max(old_calls)
        if not is_allowed:
            differing.append(number)
    return differing


def check_outcome(case, old, new):
    assert isinstance(new["outcome"], list), (new["outcome"], case)
    # With call limits, connection errors can fail a batch as a whole.
    if case.shape != "batches" or not case.arguments:
        assert new["outcome"] == case.good, case
    elif not case.is_suspicious:
        assert set(old["outcome"]) <= set(new["outcome"]) <= set(case.good), case


def compare_with_reference(versions, url, seeds):
    """Run the cases with both versions, and return the differences that persist.

    In every release, a network error at the end of a task gets another call. Task boundaries depend
    on timing, so a case runs again until both versions have had the same count for each number.
    """
    reports = {seed: ([], []) for seed in seeds}
    for _ in range(ROUNDS_MAX):
        for index, version in enumerate([REFERENCE, None]):
            output = versions.run(version, ordinary_errors.__file__, url, *map(str, reports))
            for both, line in zip(reports.values(), output.splitlines(), strict=True):
                both[index].append(json.loads(line))
        for seed, (old, new) in [*reports.items()]:
            case = draw_case(seed)
            check_outcome(case, old[-1], new[-1])
            if not list_differing_numbers(case, old, new):
                del reports[seed]
        if not reports:
            break
    return {
        seed: {
            number: [[report["calls"][number] for report in one] for one in both]
            for number in list_differing_numbers(draw_case(seed), *both)
        }
        for seed, both in reports.items()
    }


@pytest.mark.long
@pytest.mark.posix
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "first", [0, 7, 14, *(pytest.param(one, marks=pytest.mark.slow) for one in range(21, 105, 7))]
)
def test_ordinary_errors_cause_as_many_calls_as_in_reference(url, first, tmp_path):
    assert compare_with_reference(Versions(tmp_path), url, range(first, first + 7)) == {}
