"""Writes to the script's standard streams, whatever the user did to them or to tqdm.

A stream can be None, closed, a pipe without a reader, or any object with a ``write`` method. tqdm
can be patched, or misconfigured by its environment variables. None of this must fail a run.
"""

from __future__ import annotations

import os
import signal
import sys
import traceback
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, TextIO

from map_reduce.util.deferred_signals import SIGNALS, deferred_signals


@contextmanager
def suppress_output_errors() -> Iterator[None]:
    """Abandon the block if a stream or tqdm fails. Exceptions from signal handlers propagate."""
    try:
        yield
    except BaseException as error:
        # Do not keep the frames, which would keep a partly initialized bar registered with tqdm.
        stack = traceback.walk_tb(error.__traceback__)
        modules = {frame.f_code: frame.f_globals.get("__name__") for frame, _ in stack}
        if "tqdm.std" in modules.values():
            _release_tqdm_lock()
        handlers = [getattr(signal.getsignal(number), "__code__", None) for number in SIGNALS]
        if not isinstance(error, Exception) or any(code in modules for code in handlers):
            raise
        if isinstance(error, OSError):
            _discard_unwritable_stderr()


def _release_tqdm_lock() -> None:
    """Release tqdm's lock if this thread holds it. tqdm does not do so after an exception."""
    for lock in getattr(getattr(_find_tqdm(), "_lock", None), "locks", ()):
        # The locks are reentrant, and raise one of these errors once they are fully released.
        with suppress(RuntimeError, AssertionError):
            while True:
                lock.release()


def _discard_unwritable_stderr() -> None:
    """Empty standard error's buffer. If Python cannot flush it, the exit status becomes 120."""
    with suppress(Exception):
        try:
            sys.stderr.flush()
        except OSError:
            descriptor = sys.stderr.fileno()
            with deferred_signals, open(os.devnull, "wb") as null:
                original = os.dup(descriptor)
                try:
                    os.dup2(null.fileno(), descriptor)
                    sys.stderr.flush()
                finally:
                    os.dup2(original, descriptor)
                    os.close(original)


def is_terminal(stream: TextIO) -> bool:
    """Return whether the stream is a terminal, or False if it cannot be queried."""
    result = False
    with suppress_output_errors():
        result = stream.isatty()
    return bool(result)


def print_escaped(text: str, stream: TextIO, end: str = "\n") -> None:
    """Print a string and flush the stream. Characters that it cannot encode are escaped."""
    try:
        stream.write(text + end)
    except UnicodeEncodeError:
        stream.write(text.encode("ascii", "backslashreplace").decode() + end)
    if hasattr(stream, "flush"):
        stream.flush()


@contextmanager
def hide_progress_bars(stream: TextIO) -> Iterator[None]:
    """Hide all tqdm bars during the block, including the user's, and redraw them afterwards."""
    bars = _find_tqdm()
    hidden = ExitStack()
    try:
        # Do not create tqdm's lock unless a bar exists, because multiprocessing.set_start_method()
        # fails once the lock has been created.
        if getattr(bars, "_instances", None):
            with suppress_output_errors():
                hidden.enter_context(bars.external_write_mode(file=stream))
        yield
    finally:
        with suppress_output_errors():
            hidden.close()


def _find_tqdm() -> Any:
    """Return the tqdm class if it is imported. Users often replace its alias ``tqdm.tqdm``."""
    return getattr(sys.modules.get("tqdm.std"), "tqdm", None)
