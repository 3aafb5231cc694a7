"""The mark ``sampled``, for a test with many combinations of parameters.

The everyday suite runs only enough of its cases to use each value of each parameter once. The other
cases are marked ``long``.
"""

from collections import defaultdict

import pytest


def list_values(item):
    return {(name, id(value)) for name, value in item.callspec.params.items()}


def choose_sample(cases):
    """Return a few of the cases, which together have every parameter value."""
    unused = set().union(*map(list_values, cases))
    sample = []
    while unused:
        sample.append(max(cases, key=lambda case: len(list_values(case) & unused)))
        unused -= list_values(sample[-1])
    return sample


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    tests = defaultdict(list)
    for item in items:
        if item.get_closest_marker("sampled") and not item.get_closest_marker("long"):
            tests[item.parent, item.originalname].append(item)
    for cases in tests.values():
        for case in {*cases} - {*choose_sample(cases)}:
            case.add_marker(pytest.mark.long)
