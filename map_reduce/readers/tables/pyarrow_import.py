"""Imports the optional dependency pyarrow for the readers that need it."""

from __future__ import annotations

from types import ModuleType

from map_reduce.errors import InputUnreadableError
from map_reduce.util import hints


def import_pyarrow(purpose: str = "to read Parquet and Arrow files") -> ModuleType:
    """Import pyarrow. Raises InputUnreadableError if it is not installed."""
    try:
        import pyarrow
    except ImportError as error:
        raise InputUnreadableError(f"{purpose}, {hints.install('pyarrow')} ({error})") from error
    module: ModuleType = pyarrow
    return module
