"""Configures the standard streams of command-line programs."""

from __future__ import annotations

import io
import os
import sys

from map_reduce.system import IS_WINDOWS


def write_output_as_utf8() -> None:
    """Make redirected stdout and stderr use UTF-8 and LF line endings on Windows.

    Files and pipes then receive the same bytes on all systems. By default, Windows uses a code page
    that cannot encode most characters. An explicit PYTHONIOENCODING takes precedence.
    """
    if IS_WINDOWS and not os.environ.get("PYTHONIOENCODING"):
        for stream in (sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper) and not stream.isatty():
                stream.reconfigure(encoding="utf-8", errors=stream.errors, newline="\n")
