"""Which tests apply to which system.

A test that needs more than every system has gets the mark ``posix`` or ``linux``. A whole file or
folder is listed here instead, so that it is not even imported.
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
