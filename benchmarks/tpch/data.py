"""Makes the tables of TPC-H, and compares answers."""

from __future__ import annotations

import math
import shutil
import subprocess
import sysconfig
from collections.abc import Sequence
from decimal import Decimal
from pathlib import Path
from typing import Any

from lib import inputs

NUMBERS = range(1, 23)
SCALE = 0.3

Answer = Sequence[Sequence[Any]]


def make_tables(folder: Path, scale: float) -> None:
    """Write a Parquet file for each table. At scale 1, the largest has six million rows."""
    name = "tpchgen-cli"
    program = shutil.which(name, path=sysconfig.get_path("scripts")) or shutil.which(name)
    if program is None:
        raise SystemExit(f"{name} makes the tables; install it with: pip install '.[test]'")
    command = [program, "parquet", "-s", str(scale), "--output-dir", str(folder)]
    subprocess.run(command, check=True, capture_output=True)


def ensure_tables(folder: Path, scale: float) -> Path:
    """Return the subfolder with the tables of this scale, and generate them if necessary."""
    return inputs.ensure(folder / f"{scale:g}", lambda path: make_tables(path, scale))


def are_equal(answer: Answer, expected: Answer) -> bool:
    """Whether the rows are the same, in the same order. Only floats can be rounded."""
    return [*map(len, answer)] == [*map(len, expected)] and all(
        _is_close(value, wanted)
        for rows in zip(answer, expected, strict=True)
        for value, wanted in zip(*rows, strict=True)
    )


def _is_close(value: Any, wanted: Any) -> bool:
    if isinstance(wanted, float) and isinstance(value, int | float | Decimal):
        return math.isclose(value, wanted, rel_tol=1e-12)
    return bool(value == wanted)
