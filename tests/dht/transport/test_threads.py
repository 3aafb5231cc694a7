"""The thread pool and the periodic loop, and how they close."""

from __future__ import annotations

import logging
import threading
from types import SimpleNamespace

import pytest
from waiting import eventually, take_time

from map_reduce.dht.transport import threads as threads_module
from map_reduce.dht.transport.threads import (
    JITTER,
    DaemonThreadPool,
    PeriodicThread,
    map_concurrently,
    produce_ahead,
    run_logging_errors,
)
from map_reduce.errors import Unreachable


def test_calls_run_concurrently_up_to_thread_limit():
    threads = DaemonThreadPool("pool", threads_max=3)
    together = threading.Barrier(3, timeout=10)
    done = threading.Semaphore(0)
    # The barrier times out unless three calls run concurrently.
    for _ in range(6):
        threads.run(lambda: (together.wait(), done.release()))
    for _ in range(6):
        assert done.acquire(timeout=10)
    threads.close()


def test_failing_call_is_logged_and_next_call_runs(caplog):
    threads = DaemonThreadPool("pool", threads_max=1)
    done = threading.Event()
    with caplog.at_level(logging.ERROR):
        threads.run(lambda: 1 // 0)
        threads.run(done.set)
        assert done.wait(10)
    assert "ZeroDivisionError" in caplog.text
    threads.close()


def test_closed_pool_runs_no_calls_and_leaks_no_threads():
    threads = DaemonThreadPool("pool-x", threads_max=2)
    started, go = threading.Event(), threading.Event()
    ran = []
    threads.run(lambda: (started.set(), go.wait(10)))
    assert started.wait(10)
    closer = threading.Thread(target=threads.close)
    closer.start()
    go.set()
    closer.join(10)
    threads.run(lambda: ran.append(1))
    assert not ran
    assert not [t for t in threading.enumerate() if t.name.startswith("pool-x")]


def start_no_thread(*_):
    raise RuntimeError("can't create new thread")


def test_thread_start_failure_is_raised(monkeypatch):
    threads = DaemonThreadPool("pool", threads_max=1)
    monkeypatch.setattr(threading.Thread, "start", start_no_thread)
    with pytest.raises(RuntimeError, match="can't create"):
        threads.run(print)
    threads.close()


def test_call_during_python_3_12_shutdown_is_dropped(monkeypatch):
    threads = DaemonThreadPool("pool", threads_max=1)
    monkeypatch.setattr(threading.Thread, "start", start_no_thread)
    monkeypatch.setattr(threading.Thread, "is_alive", lambda thread: False)
    threads.run(print)
    threads.close()


def test_idle_threads_are_reused():
    threads = DaemonThreadPool("pool-y", threads_max=8)
    for _ in range(20):
        done = threading.Event()
        threads.run(done.set)
        assert done.wait(10)
        # The thread becomes idle shortly after the call returns.
        eventually(lambda: threads._outstanding == 0)
    assert len([t for t in threading.enumerate() if t.name.startswith("pool-y")]) == 1
    threads.close()


def test_blocked_call_does_not_delay_other_calls_below_thread_limit():
    threads = DaemonThreadPool("pool-w", threads_max=2)
    for _ in range(50):
        go, ran = threading.Event(), threading.Event()
        threads.run(lambda go=go: go.wait(10))
        threads.run(ran.set)
        assert ran.wait(10)
        go.set()
        eventually(lambda: threads._outstanding == 0)
    threads.close()


def test_periodic_thread_continues_after_error_and_stops_on_close():
    steps = threading.Semaphore(0)

    def step() -> None:
        steps.release()
        raise ValueError("once more")

    loop = PeriodicThread("loop-z", (step, lambda: 0.001))
    loop.start()
    for _ in range(3):
        assert steps.acquire(timeout=10)
    loop.close()
    assert not [t for t in threading.enumerate() if t.name == "loop-z"]


def test_idle_periodic_thread_sleeps_until_woken_or_closed():
    work, steps, looks = [], [], threading.Semaphore(0)

    def step() -> None:
        steps.append(work.pop() if work else None)

    def has_work() -> bool:
        found = bool(work)
        if threading.current_thread().name == "loop-w" and not found:
            looks.release()
        return found

    loop = PeriodicThread("loop-w", (step, lambda: 0.0), has_work=has_work)
    loop.start()
    assert looks.acquire(timeout=10)
    # Wake the thread while it still has no work.
    loop.wake()
    work += ["second", "first"]
    loop.wake()
    assert looks.acquire(timeout=10)
    loop.close()
    assert steps == [None, "first", "second"]
    assert not [t for t in threading.enumerate() if t.name == "loop-w"]


def test_periodic_thread_can_be_closed_before_start():
    PeriodicThread("never", (lambda: None, lambda: 1.0)).close()


def test_periodic_thread_runs_each_step_at_its_own_interval():
    """A failing step must not block the other steps or change their intervals."""
    often, seldom = threading.Semaphore(0), []

    def fails() -> None:
        often.release()
        raise ValueError("once more")

    rounds = PeriodicThread(
        "rounds-z", (fails, lambda: 0.001), (lambda: seldom.append(1), lambda: 600.0)
    )
    rounds.start()
    for _ in range(20):
        assert often.acquire(timeout=10)
    rounds.close()
    assert seldom == [1]
    assert not [t for t in threading.enumerate() if t.name == "rounds-z"]


def test_periodic_thread_reports_elapsed_time_of_current_step():
    begun, go_on = threading.Event(), threading.Event()

    def step():
        begun.set()
        assert go_on.wait(60)

    loop = PeriodicThread("loop-s", (step, lambda: 1e6))
    assert loop.step_elapsed_s == 0
    loop.start()
    assert begun.wait(60)
    first = loop.step_elapsed_s
    assert loop.step_elapsed_s > first > 0
    go_on.set()
    loop.close()
    assert loop.step_elapsed_s == 0


def test_close_discards_queued_calls():
    pool = DaemonThreadPool("pool", threads_max=1)
    queued, closed, ran = threading.Event(), threading.Event(), []
    pool.run(lambda: (queued.wait(60), pool.close(), closed.set()))
    pool.run(lambda: ran.append(1))
    queued.set()
    assert closed.wait(60)
    pool.close()
    assert ran == []


def test_periodic_thread_applies_initial_delay_and_jitter_and_reports_lateness(monkeypatch):
    now_s, waits, late, finished = [100.0], [], [], threading.Event()
    monkeypatch.setattr(threads_module, "time", SimpleNamespace(monotonic=lambda: now_s[0]))

    def oversleep(timeout_s):
        waits.append(timeout_s)
        now_s[0] += timeout_s + 3
        if len(waits) == 50:
            finished.set()
        return finished.is_set()

    loop = PeriodicThread("loop", (list, lambda: 10.0), after_s=7, on_late_wakeup=late.append)
    loop._stop.wait = oversleep
    loop._random.seed(0)
    loop.start()
    assert finished.wait(60)
    loop.close()
    assert waits[:2] == [7, 0]
    assert 10 * (1 - JITTER) <= min(waits[2:]) < 9 < 11 < max(waits[2:]) <= 10 * (1 + JITTER)
    assert late == pytest.approx([3] * 47)


def test_library_error_is_logged_as_warning_and_bug_as_error(caplog):
    def fail():
        raise Unreachable("no response")

    run_logging_errors(fail, "task")
    run_logging_errors(lambda: 1 // 0, "task")
    assert [record.levelname for record in caplog.records] == ["WARNING", "ERROR"]


def test_concurrent_map_keeps_order_and_starts_only_needed_threads(monkeypatch):
    start, started = threading.Thread.start, []
    monkeypatch.setattr(threading.Thread, "start", lambda t: (started.append(t), start(t)))
    for count, helpers in ((0, 0), (1, 0), (2, 1), (3, 2), (9, 2)):
        started.clear()
        assert map_concurrently(str, range(count), 3) == [*map(str, range(count))]
        assert len(started) == helpers


def test_concurrent_map_can_wait_for_running_calls_after_ctrl_c():
    together, finished = threading.Barrier(2, timeout=60), []
    caller = threading.current_thread()

    def call(item):
        together.wait()
        if threading.current_thread() is caller:
            raise KeyboardInterrupt
        take_time(0.05)
        finished.append(item)

    with pytest.raises(KeyboardInterrupt):
        map_concurrently(call, range(2), 2, always_waits=True)
    assert len(finished) == 1


def test_concurrent_map_stops_after_errors_and_raises_that_of_earliest_item():
    together, called = threading.Barrier(3, timeout=60), []

    def fail(item):
        called.append(item)
        if item < 3:
            together.wait()
        raise ValueError(item)

    with pytest.raises(ValueError, match="0"):
        map_concurrently(fail, range(6), 3)
    assert sorted(called) == [0, 1, 2]


def test_items_are_produced_ahead_in_order_and_then_the_error():
    has_reached_the_end = threading.Event()

    def produce():
        yield from range(3)
        has_reached_the_end.set()
        raise ValueError("damaged")

    items = produce_ahead(produce(), 3)
    assert next(items) == 0
    assert has_reached_the_end.wait(60)
    assert [next(items), next(items)] == [1, 2]
    with pytest.raises(ValueError, match="damaged"):
        next(items)


def test_closing_stops_a_producer_that_is_a_few_items_ahead():
    source = iter(range(100))
    items = produce_ahead(source, 3)
    assert next(items) == 0
    items.close()
    assert next(source) <= 4
    assert not [one for one in threading.enumerate() if one.name == "map-reduce-read"]
