"""Keeps a test file in ``sys.modules`` only while its own tests run.

The library and Hypothesis search all loaded modules of the user, and test files count as such. With
900 of them, these searches took 80 % of the time of an inline run with the cache.

A test file that another one imports is a helper, and stays loaded.
"""

from __future__ import annotations

import sys
from collections.abc import Generator, Iterator

import pytest


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    name = collector.path.stem
    is_new_module = isinstance(collector, pytest.Module) and name not in sys.modules
    report = yield
    if is_new_module:
        sys.modules.pop(name, None)
    return report


@pytest.fixture(scope="module", autouse=True)
def loaded_test_module(request: pytest.FixtureRequest) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, request.module.__name__, request.module)
        yield
