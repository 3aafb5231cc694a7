"""The mark ``medium``, for tests that every change must pass, but that ``scripts/test`` omits.

``medium.txt`` lists them, so that the everyday suite is tuned in one place. A line names a test
function, with all its cases, or a whole file. A line that matches no test has no effect.
"""

from __future__ import annotations

from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
LISTED = frozenset(Path(__file__).with_name("medium.txt").read_text(encoding="utf-8").splitlines())


def name_function(test_id: str) -> str:
    """Return the test's id without its parameters, as ``medium.txt`` spells it."""
    return test_id.partition("[")[0].removeprefix("tests/")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Skip importing the listed files, if medium tests are deselected."""
    if "and not medium and" in config.option.markexpr and TESTS in collection_path.parents:
        return collection_path.relative_to(TESTS).as_posix() in LISTED or None
    return None


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        name = name_function(item.nodeid)
        if name in LISTED or name.partition("::")[0] in LISTED:
            item.add_marker(pytest.mark.medium)
