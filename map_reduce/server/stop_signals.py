"""Turns the signals that stop a node or a local ring into an event."""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterable
from queue import SimpleQueue


def set_on_signal(stop: threading.Event, numbers: Iterable[int]) -> None:
    """Set ``stop`` when one of the given signals arrives. Call this in the main thread."""
    # The handler must not set the event itself. It would deadlock if it interrupted `stop.wait`
    # while that holds the event's lock. SimpleQueue.put is reentrant, so it is safe in a handler.
    received: SimpleQueue[int] = SimpleQueue()

    def relay() -> None:
        received.get()
        stop.set()

    for number in numbers:
        signal.signal(number, lambda number, _: received.put(number))
    threading.Thread(target=relay, name="map-reduce-signals", daemon=True).start()
