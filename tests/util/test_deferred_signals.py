"""Signal handlers are deferred while the script's main thread is inside its node."""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from types import FrameType

import pytest

from map_reduce.util.deferred_signals import DeferredSignals


@pytest.fixture(autouse=True)
def interruptible() -> Iterator[None]:
    """Also where the tests run in the background, whose shell has them ignore Ctrl-C."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


def test_a_handler_runs_when_the_answer_is_there() -> None:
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


def test_one_handler_that_raises_keeps_no_other_from_its_place() -> None:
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


def test_a_finalizer_may_ask_the_node_while_handlers_are_put_back() -> None:
    class Collecting(DeferredSignals):
        def _restore(self) -> None:
            with self:
                pass
            super()._restore()

    before = signal.getsignal(signal.SIGINT)
    with Collecting():
        assert signal.getsignal(signal.SIGINT) is not before
    assert signal.getsignal(signal.SIGINT) is before


def test_other_threads_are_not_concerned() -> None:
    deferred, entered = DeferredSignals(), threading.Event()

    def enter() -> None:
        with deferred:
            entered.set()

    thread = threading.Thread(target=enter)
    thread.start()
    thread.join()
    assert entered.is_set()
