"""Timeouts, rates and buffering of single calls. Waits take virtual time."""

import asyncio
import contextvars
import io
import math
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, redirect_stderr, redirect_stdout

import pytest
from worker_fakes import START_S, Clock, catch, fail, make_call

from map_reduce.execution import inline
from map_reduce.execution.calls import invocation, partial_outputs, printing
from map_reduce.execution.calls.inline import ScriptInvoker, temporary_event_loop
from map_reduce.execution.calls.invocation import CallTimeoutError, Invoker
from map_reduce.execution.calls.rate_limiter import CATCH_UP_S, TURNS_MAX, PacedQueue, Pacer
from map_reduce.execution.calls.reorder_buffer import BUFFER_BYTES_MAX, ReorderBuffer
from map_reduce.messages.calls import Allowance
from map_reduce.util.record_clock import task_setup

VARIABLE = contextvars.ContextVar("variable")


@pytest.fixture
def clock(monkeypatch):
    return Clock(monkeypatch)


@pytest.fixture
def joined_threads(monkeypatch):
    with ExitStack() as stack:
        monkeypatch.setattr(
            invocation,
            "ThreadPoolExecutor",
            lambda *arguments: stack.enter_context(ThreadPoolExecutor(*arguments)),
        )
        yield


def test_each_call_times_out_at_its_own_deadline_and_is_cancelled(clock):
    invoker = Invoker(is_serial=False)

    async def time_out(timeout_s):
        _, error = await invoker.call(asyncio.sleep, (50,), timeout_s)
        assert isinstance(error, CallTimeoutError)
        assert f"after {timeout_s} s" in str(error)
        return clock.elapsed_s

    async def main():
        assert await asyncio.gather(*map(time_out, (12, 1, 3))) == [12, 1, 3]
        assert await time_out(2) == 14
        assert await invoker.call(asyncio.sleep, (1, "done"), 2) == ("done", None)
        assert [invoker.take_call_duration_s() for _ in range(2)] == [19, 0]

    clock.run(main())


def test_set_up_time_does_not_count_against_the_timeout(clock):
    async def function():
        await asyncio.sleep(1)
        with task_setup():
            await asyncio.sleep(6)
        await asyncio.sleep(50)

    _, error = clock.run(Invoker(is_serial=True).call(function, (), 4))
    assert (type(error), clock.elapsed_s) == (CallTimeoutError, 10)


def test_invoker_resolves_every_kind_of_result(clock, joined_threads):
    invoker = Invoker(is_serial=True)
    error = SystemExit()

    async def generate():
        yield VARIABLE.get()

    async def iterate():
        return iter([7])

    def work():
        clock.elapsed_s += 2
        yield VARIABLE.get()

    async def main():
        VARIABLE.set(7)
        for function in (generate, work, lambda: generate(), lambda: iterate(), iterate):
            assert await invoker.call(function, (), 60) == ([7], None)
        assert await invoker.call(fail, (error,), 60) == (None, error)
        calls = [invoker.call(threading.get_ident, (), 60) for _ in range(3)]
        [(thread, _)] = set(await asyncio.gather(*calls))
        assert thread != threading.get_ident()
        assert invoker.take_call_duration_s() == 2

    asyncio.run(main())


def test_serial_calls_continue_in_a_new_thread_after_a_timeout(clock, joined_threads):
    invoker = Invoker(is_serial=True)
    released = threading.Event()
    finished = []

    def hang():
        clock.elapsed_s += 1
        finished.append(released.wait(10))

    async def main():
        calls = [invoker.call(hang, (), 0.001), invoker.call(finished.append, ("queued",), 0)]
        assert [type(error) for _, error in await asyncio.gather(*calls)] == [CallTimeoutError] * 2
        assert await invoker.call(len, (finished,), 60) == (0, None)

    try:
        asyncio.run(main())
    finally:
        released.set()


def test_concurrent_calls_overlap(joined_threads):
    invoker = Invoker(is_serial=False)
    barrier = threading.Barrier(2, timeout=10)

    async def main():
        return await asyncio.gather(*(invoker.call(barrier.wait, (), 60) for _ in range(2)))

    assert set(asyncio.run(main())) == {(0, None), (1, None)}


def test_inline_call_sees_the_variables_of_the_script_and_of_the_call():
    of_script = contextvars.ContextVar("of script")
    script = contextvars.Context()
    script.run(of_script.set, 1)
    invoker = ScriptInvoker(script.run)
    error = SystemExit()

    async def main():
        VARIABLE.set(2)
        assert await invoker.call(fail, (error,), 0) == (None, error)
        return await invoker.call(lambda: iter([of_script.get(), VARIABLE.get()]), (), 0)

    with temporary_event_loop() as loop:
        pending = asyncio.run_coroutine_threadsafe(asyncio.Queue().get(), loop)
        assert asyncio.run_coroutine_threadsafe(main(), loop).result(10) == ([1, 2], None)
    assert pending.cancelled()
    assert VARIABLE not in script


def test_pacer_spaces_calls_and_allows_no_burst_after_a_pause(clock):
    pacer = Pacer()

    async def start():
        await pacer.await_turn(lambda: (Allowance(rate_per_s=8, delay_s=0.25), START_S))
        return clock.elapsed_s

    async def main():
        assert await asyncio.gather(start(), start(), start()) == pytest.approx([0.25, 0.375, 0.5])
        await asyncio.sleep(1.5)
        assert [await start(), await start()] == pytest.approx([2, 2.125 - CATCH_UP_S])

    clock.run(main())


def test_pacer_waits_for_a_valid_quota(clock):
    quotas = [(Allowance(lease_s=1), START_S), (Allowance(rate_per_s=0), START_S)]
    quotas.append((Allowance(lease_s=1), START_S - 2))
    clock.run(Pacer().await_turn(quotas.pop))
    assert not quotas


def test_paced_queue_releases_oldest_calls_as_they_earn_their_turns():
    queue = PacedQueue(0.5)
    released = []

    def advance(turns, added=()):
        for number, failures in added:
            queue.add(number, failures, lambda number=number: released.append(number))
        released.clear()
        queue.advance(turns)
        return released

    assert advance(0.25, [(3, 99), (1, 0), (2, 2)]) == []
    assert advance(0.25) == [1]
    assert advance(1.5) == []
    assert advance(0.5) == [2]
    assert advance(TURNS_MAX) == [3]
    assert advance(math.inf, [(4, 0), (5, 0)]) == [4, 5]
    assert advance(math.nan) == []
    assert advance(0.5, [(6, 0)]) == []
    assert advance(0.5) == [6]


def test_buffer_lets_calls_run_ahead_from_given_record_unless_it_is_closed():
    buffer = ReorderBuffer(ahead_from=1)
    woken = []
    buffer.on_capacity = lambda: woken.append(True)
    for number in (2, 0, 1):
        buffer.put(make_call(number))
    for number, is_ahead in enumerate([False, True, True]):
        call = buffer.take(number)
        assert (call.number, call.item, len(woken)) == (number, None, is_ahead)
        assert buffer.has_capacity_for(number)
        assert buffer.has_capacity_for(number + 1) == is_ahead
    buffer.put(make_call(9, size_bytes=BUFFER_BYTES_MAX))
    assert not buffer.has_capacity_for(3)
    buffer.hand_over(lambda: buffer.put(make_call(3, result=buffer.is_awaited)))
    assert (buffer.take(3).result, buffer.is_awaited, len(woken)) == (True, False, 2)
    buffer.fail(EOFError())
    assert buffer.peek(9, 0) is buffer.take(9)
    assert buffer.has_capacity_for(10)
    buffer.is_draining = True
    assert not buffer.has_capacity_for(10)
    assert isinstance(catch(buffer.take, 10), EOFError)


def test_partial_outputs_end_early_at_first_and_then_evenly(clock):
    def list_ends(record_s, outputs_max, stops=False):
        buffer = ReorderBuffer(math.inf)
        buffer.put(make_call(14, error=ValueError()))
        buffer.put(make_call(15))
        splitter = partial_outputs.PartialOutputSplitter(range(10, 32), outputs_max, buffer)
        ends = []
        for number in range(11, 33):
            clock.elapsed_s += record_s
            if splitter.ends_before(number, stops_at_error=stops):
                splitter.start_partial_output(number)
                ends.append(number)
        return ends

    assert list_ends(1, 5) == [11, 12, 17, 22, 27]
    assert list_ends(1, 99) == [*range(11, 32)]
    assert list_ends(partial_outputs.PARTIAL_OUTPUT_S / 7.5, 99) == [18, 26]
    assert list_ends(0, 5, stops=True) == [14]
    assert list_ends(1, 0, stops=True) == []


def test_output_of_a_call_is_captured_from_both_streams_only_in_workers():
    printed = []

    def call():
        printing.collect_printed(printed)
        assert sys.stdout.write("out") == 3
        sys.stderr.writelines("ab")
        assert isinstance(catch(sys.stdout.write, b""), TypeError)

    with redirect_stdout(io.StringIO()) as stdout, redirect_stderr(io.StringIO()) as stderr:
        with inline.in_script():
            printing.divert_streams()
        inline.end_job()
        assert sys.stdout is stdout
        printing.divert_streams()
        wrapper = sys.stdout
        printing.divert_streams()
        assert sys.stdout is wrapper
        contextvars.Context().run(call)
        assert printed == [("stdout", "out"), ("stderr", "a"), ("stderr", "b")]
        printing.write_printed(printed)
        assert (sys.stdout.getvalue(), stderr.getvalue()) == ("out", "ab")
