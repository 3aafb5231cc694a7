"""The standard streams of a command."""

from __future__ import annotations

import io
import os
import sys

from map_reduce.system import IS_WINDOWS


def write_output_as_utf8() -> None:
    """Give files and pipes the same bytes on all systems. Windows would use a code page that lacks
    most characters, unless PYTHONIOENCODING names another encoding, which then stays."""
    if IS_WINDOWS and not os.environ.get("PYTHONIOENCODING"):
        for stream in (sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper) and not stream.isatty():
                stream.reconfigure(encoding="utf-8", errors=stream.errors, newline="\n")
