"""Defines which tests run on which operating system.

A test that is not portable gets the ``posix`` or ``linux`` mark. Whole files and folders are listed
here instead, so that they are not even imported on other systems.
"""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
HAS = {"posix": sys.platform != "win32", "linux": sys.platform == "linux"}

NEEDS = {
    "posix": (
        "client/reporting/test_screen.py",
        "workers/test_worker_user.py",
    ),
    "linux": (
        "workers/test_fork_server.py",
        "workers/test_oom_guard.py",
        "workers/test_preload.py",
        "workers/test_preloadable_modules.py",
    ),
}


def pytest_ignore_collect(collection_path: Path) -> bool | None:
    lacking = (TESTS / name for mark in NEEDS if not HAS[mark] for name in NEEDS[mark])
    return collection_path in lacking or None


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for mark in (mark for mark in HAS if not HAS[mark]):
        for item in items:
            if item.get_closest_marker(mark):
                item.add_marker(pytest.mark.skip(f"only for {mark}"))
