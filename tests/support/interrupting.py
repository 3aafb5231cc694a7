"""Simulates Ctrl-C at an exact point of a call."""

import gc
import signal
import sys
from itertools import count


def interrupt_at(point, function, *arguments):
    """Call a function, and press Ctrl-C at the given point. Return whether that point was reached.

    The points are those at which Python runs signal handlers: when a Python function starts, and
    when a C function returns. They are numbered from 0.
    """
    points = count()

    def profile(frame, event, _):
        # Python ignores exceptions in weak reference callbacks.
        if "weakref" in frame.f_code.co_filename:
            return
        if event in ("call", "c_return") and next(points) == point:
            signal.raise_signal(signal.SIGINT)

    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    gc.disable()
    try:
        sys.setprofile(profile)
        function(*arguments)
    except KeyboardInterrupt:
        return True
    finally:
        sys.setprofile(None)
        gc.enable()
        signal.signal(signal.SIGINT, before)
    return False
