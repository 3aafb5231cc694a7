"""Constants on which the script and its workers must agree when they exchange pickles."""

PROTOCOL = 5

STREAM_PATHS = (
    *("/dev/stdout", "/dev/stderr"),
    *("/dev/fd/1", "/dev/fd/2", "/proc/self/fd/1", "/proc/self/fd/2"),
)
"""Workers look for these in the pickled functions (``workers/stream_pipes.py``)."""
