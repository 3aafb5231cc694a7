"""Fixtures that give all tests of a module the same working folder.

A node starts a new fork server whenever the script's working folder changes. With a shared node,
``working_folder`` is therefore much cheaper than changing into ``tmp_path`` for each test.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest


@pytest.fixture(scope="module")
def module_folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    folder = tmp_path_factory.mktemp("work")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        yield folder


@pytest.fixture
def working_folder(module_folder: Path) -> Path:
    """Empty the module's shared working directory, and return it."""
    for path in module_folder.iterdir():
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink()
    return module_folder
