"""Helpers for waiting when there is no event to wait for. They also work inside workers.

Workers import this module for many jobs, so it must not import slow packages such as pytest.
No other test module may sleep, which ``tests/project/test_tidy.py`` enforces.
"""

import threading
import time

WAIT_S = 90
POLL_S = 0.01


def eventually(call, seconds=WAIT_S, what="it"):
    """Poll ``call`` until it returns a truthy value, and return that value. Fail on timeout."""
    deadline_s = time.monotonic() + seconds
    while not (result := call()):
        assert time.monotonic() < deadline_s, f"{what} does not happen within {seconds:g} s"
        take_time(POLL_S)
    return result


def take_time(seconds):
    """Simulate slow work. Do not use this to wait for a condition."""
    threading.Event().wait(seconds)


def hang():
    """Block forever, to simulate a call that only a timeout or a kill can stop."""
    threading.Event().wait()


class Gate:
    """A file that functions in workers can wait for."""

    def __init__(self, path):
        self.path = path

    def open(self):
        self.path.touch()

    def waiter(self):
        """Return a function that blocks until the gate is open, and then returns True."""
        path = self.path
        return lambda: eventually(path.exists)
