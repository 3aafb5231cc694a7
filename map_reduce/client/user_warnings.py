"""Issues warnings that point to the user's own line of code."""

from __future__ import annotations

import sys
import warnings

from map_reduce.util.environment import PACKAGE_FOLDER


def warn(text: str) -> None:
    """Warn at the line of the user's code that called the library."""
    depth, frame = 1, sys._getframe()
    while frame.f_back is not None and frame.f_code.co_filename.startswith(PACKAGE_FOLDER):
        depth, frame = depth + 1, frame.f_back
    warnings.warn(text, stacklevel=depth)
