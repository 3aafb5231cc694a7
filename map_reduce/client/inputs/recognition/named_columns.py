"""Turns paths into tables for jobs that ask for columns by name. Other jobs import no more."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any

from map_reduce.files import Files


def with_columns(data: Any, names: Sequence[str]) -> Any:
    """Return the input in a form that has columns of these names, if it consists of paths."""
    first = data[0] if isinstance(data, list | tuple) and data else data
    if not (names and isinstance(first, str | os.PathLike | Files)):
        return data
    from map_reduce.client.inputs.recognition.kind_detection import as_table  # late: it reads files

    return as_table(data, names)
