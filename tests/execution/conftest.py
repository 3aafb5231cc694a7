"""Fixtures for all tests of this folder."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from execution_runs import patch_everywhere

from map_reduce.execution import text_batches
from map_reduce.execution.map import mapper
from map_reduce.execution.map.collectors import general
from map_reduce.readers.text import lines
from map_reduce.util import native


@pytest.fixture(autouse=True, scope="session")
def two_records_at_first():
    """Inputs of tests are short: the loop for those after the first few records, too, is to see
    some of them."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(mapper, "FIRST_BATCH_RECORDS", 2)
        yield


IN_PYTHON = pytest.param("python", marks=pytest.mark.slow if native.compiled else ())
"""Every day the loops that users have; all tests of an environment without the compiled part, and
``--all``, have these."""


@pytest.fixture
def with_compiled_part() -> None:
    """For tests of the collectors and mergers that need it."""
    if general.compiled is None:
        pytest.skip("without the compiled part, only the general collector and merger are used")


@pytest.fixture(
    autouse=True,
    scope="module",
    params=["compiled", IN_PYTHON] if native.compiled else [IN_PYTHON],
)
def loops(request: pytest.FixtureRequest) -> Iterator[None]:
    """With the compiled loops, where there are any, and without."""
    with pytest.MonkeyPatch.context() as patch:
        if request.param == "python":
            patch_everywhere(patch, compiled=None)
            patch.setattr(text_batches, "_try_lazy_lines", lambda data: None)
            patch.setattr(lines, "lines_of", native.python_lines_of)
        yield
