"""Fixtures for all tests of this folder."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from types import ModuleType

import pytest
from execution_runs import patch_everywhere

from map_reduce.execution.inputs import text_batches
from map_reduce.execution.map import mapper
from map_reduce.execution.map.collectors import general
from map_reduce.readers.text import lines
from map_reduce.util import native


@pytest.fixture(autouse=True, scope="session")
def small_first_batch():
    """Shrink the mapper's first batch, so that short inputs also exercise its main loop."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(mapper, "FIRST_BATCH_RECORDS", 2)
        yield


IN_PYTHON = pytest.param("python", marks=pytest.mark.slow if native.compiled else ())
"""The parameter for the Python fallback. If the C extension exists, it only runs with ``--all``."""


@pytest.fixture
def requires_c_extension() -> None:
    """Skip the test if the C extension is unavailable."""
    if general.compiled is None:
        pytest.skip("without the compiled part, only the general collector and merger are used")


@pytest.fixture(
    autouse=True,
    scope="module",
    params=["compiled", IN_PYTHON] if native.compiled else [IN_PYTHON],
)
def loops(request: pytest.FixtureRequest) -> Iterator[None]:
    """Run the test with the C extension, if it is available, and with the Python fallback."""
    with pytest.MonkeyPatch.context() as patch:
        if request.param == "python":
            patch_everywhere(patch, compiled=None)
            patch.setattr(text_batches, "_try_lazy_lines", lambda data: None)
            patch.setattr(lines, "lines_of", native.python_lines_of)
        yield


@pytest.fixture
def gpu_library(monkeypatch):
    """Provide the evidence that a CUDA error needs."""
    monkeypatch.setitem(sys.modules, "pycuda", ModuleType("pycuda"))
