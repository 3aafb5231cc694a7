"""Waits for conditions in other processes, for which there is no event."""

import threading
import time

WAIT_S = 90


def eventually(call, seconds=WAIT_S):
    """Return the first true result of the call."""
    deadline_s, pause = time.monotonic() + seconds, threading.Event()
    while not (result := call()):
        assert time.monotonic() < deadline_s, "it does not happen"
        pause.wait(0.01)
    return result
