"""Cache the generated inputs of benchmarks between runs."""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from pathlib import Path


def ensure(path: Path, write: Callable[[Path], object]) -> Path:
    """Return ``path``. If it does not exist yet, call ``write`` to create the file or folder."""
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        # The rename ensures that an interrupted run leaves no partial input behind.
        with tempfile.TemporaryDirectory(dir=path.parent) as staging:
            write(Path(staging, path.name))
            Path(staging, path.name).rename(path)
    return path
