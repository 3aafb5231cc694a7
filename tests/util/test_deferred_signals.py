"""Signal handlers are deferred while the main thread runs the embedded node's code."""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from types import FrameType

import pytest

from map_reduce.util.deferred_signals import DeferredSignals


@pytest.fixture(autouse=True)
def interruptible() -> Iterator[None]:
    """Restore the default SIGINT handler, because shells ignore SIGINT in background jobs."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


def test_signal_handler_runs_after_outermost_block_exits() -> None:
    deferred, done = DeferredSignals(), []

    def answer() -> None:
        with deferred:
            with deferred:
                signal.raise_signal(signal.SIGINT)
                done.append("inside")
            done.append("outside")

    before = signal.getsignal(signal.SIGINT)
    with pytest.raises(KeyboardInterrupt):
        answer()
    assert done == ["inside", "outside"]
    assert signal.getsignal(signal.SIGINT) is before
    with pytest.raises(KeyboardInterrupt):
        signal.raise_signal(signal.SIGINT)


def test_exception_in_one_signal_handler_does_not_affect_other_handlers() -> None:
    received: list[int] = []

    def note(number: int, frame: FrameType | None) -> None:
        received.append(number)
        raise TimeoutError

    def answer() -> None:
        with DeferredSignals():
            signal.raise_signal(signal.SIGINT)
            signal.raise_signal(signal.SIGALRM)
            assert not received

    before = signal.signal(signal.SIGALRM, note)
    interrupted = signal.getsignal(signal.SIGINT)
    try:
        with pytest.raises((TimeoutError, KeyboardInterrupt)):
            answer()
        assert received == [signal.SIGALRM]
        assert signal.getsignal(signal.SIGALRM) is note
        assert signal.getsignal(signal.SIGINT) is interrupted
    finally:
        signal.signal(signal.SIGALRM, before)


def test_deferred_signals_can_be_reentered_while_restoring_handlers() -> None:
    class Collecting(DeferredSignals):
        def _restore(self) -> None:
            with self:
                pass
            super()._restore()

    before = signal.getsignal(signal.SIGINT)
    with Collecting():
        assert signal.getsignal(signal.SIGINT) is not before
    assert signal.getsignal(signal.SIGINT) is before


def test_block_can_be_entered_from_non_main_thread() -> None:
    deferred, entered = DeferredSignals(), threading.Event()

    def enter() -> None:
        with deferred:
            entered.set()

    thread = threading.Thread(target=enter)
    thread.start()
    thread.join()
    assert entered.is_set()
