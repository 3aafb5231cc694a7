"""Constants on which the script and its workers must agree when they exchange pickles."""

from typing import Any

PROTOCOL = 5

STREAM_PATHS = (
    *("/dev/stdout", "/dev/stderr"),
    *("/dev/fd/1", "/dev/fd/2", "/proc/self/fd/1", "/proc/self/fd/2"),
)
"""Standard stream paths that workers search for in pickles (``workers/stream_pipes.py``)."""

KeysAndValues = tuple[list[Any], list[Any]]
"""The form in which pairs are pickled: a list of keys, and a parallel list of values."""
