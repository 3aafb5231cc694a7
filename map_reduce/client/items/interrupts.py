"""Notices a Ctrl-C that the script has caught. The terminal's signal does not reach workers."""

from __future__ import annotations

import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import Any


class _CountingHandler:
    """Python's default handler, with a count of the signals."""

    count = 0

    def __call__(self, number: int, frame: FrameType | None) -> None:
        self.count += 1
        signal.default_int_handler(number, frame)


HANDLER = _CountingHandler()


def watch() -> None:
    """Count from now on, unless the script has a handler of its own."""
    _replace_handler(signal.default_int_handler, HANDLER)


def unwatch() -> None:
    _replace_handler(HANDLER, signal.default_int_handler)


def is_being_handled() -> bool:
    """Whether this thread handles a KeyboardInterrupt, or an exception that has followed one."""
    error, seen = sys.exc_info()[1], set[int]()
    while error is not None and not isinstance(error, KeyboardInterrupt) and id(error) not in seen:
        seen.add(id(error))
        error = error.__context__
    return isinstance(error, KeyboardInterrupt)


def _replace_handler(old: Callable[..., Any], new: Callable[..., Any]) -> None:
    if signal.getsignal(signal.SIGINT) is old:
        with suppress(ValueError):  # only the main thread can do that
            signal.signal(signal.SIGINT, new)
